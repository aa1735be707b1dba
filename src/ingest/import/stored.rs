//! Tells a client which hours of some series a table has already.
//!
//! Raw samples are merged by timestamp, but two summaries of the same time cannot be. So a client leaves these hours
//! out of the rollups that it imports, and what is stored stays.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{ImportedBlock, Importer, invalid};
use metrolith_catalog::meta::editor::to_error;
use metrolith_env::work;
use metrolith_model::TimeRange;
use metrolith_model::error::{Error, Kind};
use metrolith_model::hours::{self, Aggregates, Summary};
use metrolith_model::time::DAY_MS;
use metrolith_storage::block::{self, BlockFooters, HourSelection, OpenBlock, PieceCache};

const BATCH_SERIES: usize = 1024;
const CACHE_BYTES: usize = 32 << 20;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StoredRequest {
    /// The start of a day.
    pub day_ms: i64,
    pub series_hashes: HashSet<u64>,
}

/// The times of the first and last sample of each hour, by series hash. An hour may occur several times.
pub type StoredHours = BTreeMap<u64, Vec<[i64; 2]>>;

/// The raw samples of an uploaded block that the summaries of their hours ignore (`query::services::uncounted`).
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct UncountedSamples {
    pub samples: u64,
    pub example: Option<String>,
}

impl Importer<'_> {
    /// Opens an uploaded block, before or after the commit.
    pub async fn open(&self, block: &ImportedBlock) -> Result<OpenBlock, Error> {
        let view = self.editor.read_or_create(self.tenant).await?;
        let sequence = self.sequence(&view)?.ok_or_else(|| invalid(format!("import {} is not registered", self.id)))?;
        let (_, files) = self.files_of(&view, sequence & !1, block, None)?;
        let footers = BlockFooters::open(Arc::clone(self.editor.bucket.store()), files).await.map_err(to_error)?;
        Ok(OpenBlock::new(&footers, &PieceCache::new(CACHE_BYTES)))
    }

    #[metrolith_macros::boxed]
    pub async fn stored(&self, request: StoredRequest) -> Result<StoredHours, Error> {
        let Some(view) = self.editor.read(self.tenant).await? else { return Ok(StoredHours::new()) };
        let day = TimeRange::new(request.day_ms, request.day_ms.saturating_add(DAY_MS - 1));
        let blocks = view.table.blocks().iter().filter(|block| block.tags.range.overlaps(&day));
        // A pending delete hides whole hours of a rollup, whose other raw samples remain.
        let blocks: Vec<_> = blocks.filter(|b| !b.tags.is_rolled_up || b.has_pending_deletes()).cloned().collect();
        let store = Arc::clone(self.editor.bucket.store());
        let read = async move {
            let (cache, mut found) = (PieceCache::new(CACHE_BYTES), StoredHours::new());
            for block in blocks {
                let reader = block.open_lazily(Arc::clone(&store), &cache).await?;
                add_hours(&reader, block.is_rollup(), day, &request.series_hashes, &mut found).await?;
            }
            block::Result::Ok(found)
        };
        work::offload(read).await.map_err(|_| Error::new(Kind::Unavailable, "the node is stopping"))?.map_err(to_error)
    }
}

async fn add_hours(
    reader: &OpenBlock,
    is_rollup: bool,
    day: TimeRange,
    hashes: &HashSet<u64>,
    found: &mut StoredHours,
) -> block::Result<()> {
    let (mut candidates, mut hours) = (reader.cursor(&[]).await?, Vec::new());
    let mut add = |hash: u64, hours: &mut Vec<Summary>| {
        let in_day = hours.drain(..).filter(|hour| day.contains(hour.last_t));
        found.entry(hash).or_default().extend(in_day.map(|hour| [hour.first_t, hour.last_t]));
    };
    while candidates.remaining() > 0 {
        let ids = candidates.take_ids(BATCH_SERIES);
        let rows = reader.rows(&ids, &[], day, &|it| hashes.contains(&it.hash), &|_| Ok(())).await?;
        if is_rollup {
            let selection = HourSelection { samples: day.into(), aggregates: Aggregates::default() };
            for series in reader.fetch_hours(&rows, selection, &|_| Ok(())).await? {
                series.append_to(&mut hours)?;
                add(series.hash, &mut hours);
            }
        } else {
            for series in reader.fetch_series(&rows, day.into(), &|_| Ok(())).await? {
                let hash = series.hash;
                hours::summarise(&series.samples()?, &mut hours);
                add(hash, &mut hours);
            }
        }
    }
    Ok(())
}
