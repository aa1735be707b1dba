//! Counts what a delete covers in a block, for the report of its undo.
//!
//! *Invariants:* only the selected series are read, a few at a time.
//!
//! *Not here:* the undo (`recovery::undo`).

use std::sync::Arc;
use std::time::Duration;

use super::scope::hull;
use super::{CompactError, Compactor};
use metrolith_catalog::store::catalog::{Block, Delete};
use metrolith_env::{Clock, work};
use metrolith_model::hours::{Aggregates, whole_hours};
use metrolith_model::matcher::all_match;
use metrolith_model::{Columns, SampleSelection, TimeRange};
use metrolith_storage::block::{self, HourSelection, OpenBlock, SeriesRow};

const SERIES_PER_READ: usize = 256;

#[derive(Default)]
pub struct Covered {
    /// Of a raw block.
    pub samples: u64,
    /// `None` if the delete covers no sample and no hour.
    pub times: Option<TimeRange>,
}

impl Compactor {
    /// Leaves out what the block's pending deletes hide. Returns `None` once the monotonic clock reaches `deadline`.
    #[metrolith_macros::boxed]
    pub async fn count_covered(
        &self,
        block: &Arc<Block>,
        delete: &Arc<Delete>,
        deadline: Duration,
    ) -> Result<Option<Covered>, CompactError> {
        if self.clock.monotonic() >= deadline {
            return Ok(None);
        }
        let Some(input) = self.open(std::slice::from_ref(block)).await?.pop() else { return Ok(None) };
        let count = Count {
            reader: input.reader.decoding_at_most(self.job_bytes() / 6),
            is_rollup: block.is_rollup(),
            delete: Arc::clone(delete),
            clock: Arc::clone(&self.clock),
        };
        let covered = work::offload(count.until(deadline)).await.map_err(|_| CompactError::Stopping)?;
        covered.map_err(|source| CompactError::Block { block: block.name.clone(), source })
    }
}

struct Count {
    reader: OpenBlock,
    is_rollup: bool,
    delete: Arc<Delete>,
    clock: Arc<dyn Clock>,
}

impl Count {
    async fn until(self, deadline: Duration) -> block::Result<Option<Covered>> {
        let mut covered = Covered::default();
        for (at, matchers) in self.delete.matchers.iter().enumerate() {
            let (mut cursor, earlier) = (self.reader.cursor(matchers).await?, &self.delete.matchers[..at]);
            while cursor.remaining() > 0 {
                if self.clock.monotonic() >= deadline {
                    return Ok(None);
                }
                let ids = cursor.take_ids(SERIES_PER_READ);
                let mut rows = self.reader.rows(&ids, matchers, self.delete.range, &|_| true, &|_| Ok(())).await?;
                rows.retain(|row| !earlier.iter().any(|other| all_match(other, row.labels.canonical())));
                if self.is_rollup {
                    self.add_hours(&rows, &mut covered).await?;
                } else {
                    self.add_samples(&rows, &mut covered).await?;
                }
            }
        }
        Ok(Some(covered))
    }

    async fn add_samples(&self, rows: &[SeriesRow], covered: &mut Covered) -> block::Result<()> {
        for packed in self.reader.fetch_series(rows, SampleSelection::from(self.delete.range), &|_| Ok(())).await? {
            let mut samples = Columns::default();
            packed.append_to(&mut samples)?;
            let ends = samples.timestamps.first().zip(samples.timestamps.last());
            let span = ends.map(|(first, last)| TimeRange::new(*first, *last));
            covered.times = span.into_iter().chain(covered.times).reduce(hull);
            covered.samples += samples.len() as u64;
        }
        Ok(())
    }

    async fn add_hours(&self, rows: &[SeriesRow], covered: &mut Covered) -> block::Result<()> {
        let range = self.delete.range;
        let selection =
            HourSelection { samples: SampleSelection::from(whole_hours(range)), aggregates: Aggregates::ALL };
        for packed in self.reader.fetch_hours(rows, selection, &|_| Ok(())).await? {
            let mut hours = Vec::new();
            packed.append_to(&mut hours)?;
            let spans = hours.iter().filter_map(|hour| hour.span().intersection(range));
            covered.times = spans.chain(covered.times).reduce(hull);
        }
        Ok(())
    }
}
