//! A query source backed by a real head and real blocks.
//!
//! *Invariants:* samples take the real flush path: close the window, write the block, reopen its Parquet files, drop
//! the window. Results are merged by the same code as a node's queries.
//!
//! *Not here:* the log, several shards, the catalog (`tests/e2e/node.rs`).

use std::collections::HashMap;
use std::sync::Arc;

use futures::executor::block_on;
use futures::future::BoxFuture;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};

use super::script::Storage;
use metrolith_ingest::flush::blocks;
use metrolith_ingest::shard::machine::ClosedWindow;
use metrolith_model::error::{self, Error};
use metrolith_model::labels::series_hash;
use metrolith_model::{BlockName, Epoch, Histogram, Labels, ShardId, TenantId, is_stale};
use metrolith_promql::memory::Point;
use metrolith_promql::source::{SelectRequest, SeriesSet, Source};
use metrolith_query::storage::gather::SeriesCollector;
use metrolith_storage::block::{BlockReader, StoredFile, StoredKind};
use metrolith_storage::head::{Head, HeadOptions, Verdict};

const EPOCH: Epoch = Epoch(1);
const SHARD: ShardId = ShardId(0);

/// Where samples are when they are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SampleLocation {
    /// All in the head.
    Head,
    /// All in blocks.
    Blocks,
    /// The earlier half of each `load` command of a test script is in blocks, the later half in the head.
    Both,
}

/// One sample of a load.
struct Row {
    labels: Labels,
    t: i64,
    start: i64,
    point: Point,
}

pub struct StoredSource {
    location: SampleLocation,
    tenant: TenantId,
    head: Head,
    /// The flushed blocks, each with its sequence number.
    blocks: Vec<(u64, BlockReader)>,
    /// The samples of the `load` command that is not committed yet.
    rows: Vec<Row>,
    /// For each series, whether its newest sample is a histogram.
    histograms: HashMap<Labels, bool>,
}

impl StoredSource {
    pub fn new(location: SampleLocation) -> Self {
        Self {
            location,
            tenant: TenantId::anonymous(),
            head: Head::new(HeadOptions::default(), 1),
            blocks: Vec::new(),
            rows: Vec::new(),
            histograms: HashMap::new(),
        }
    }

    fn put(&mut self, row: &Row) -> Result<(), String> {
        let Row { labels, t, start, point } = row;
        let canonical = labels.canonical();
        let id = self.head.get_or_create(&self.tenant, series_hash(self.tenant.as_str(), canonical), canonical);
        // `i64::MAX` accepts samples however far out of order they are.
        let verdict = match point {
            Point::Float(v) => self.head.append_float(id, *t, *v, *start, i64::MAX),
            Point::Histogram(h) => self.head.append_histogram(id, *t, Arc::clone(h), *start, i64::MAX),
        };
        match verdict {
            Verdict::Accepted | Verdict::Duplicate => Ok(()),
            rejection => Err(format!("{labels} at {t}: {rejection:?}")),
        }
    }

    /// Writes all windows to blocks and drops them from the head.
    fn flush(&mut self) -> Result<(), String> {
        for window in self.head.windows() {
            let start = window.start;
            let Some(generation) = self.head.close(start) else { continue };
            let series = self.head.window_snapshot(start, generation);
            let sequence = self.blocks.len() as u64 + 1;
            let name = BlockName::of_flush(EPOCH, SHARD, start, sequence);
            let closed = ClosedWindow { sequence, start, generation };
            let new_blocks = blocks::build((series, Default::default()), name, SHARD, EPOCH, closed, 0)
                .map_err(|e| e.to_string())?;
            for block in new_blocks {
                let reader = block_on(open(block)).map_err(|e| e.to_string())?;
                self.blocks.push((sequence, reader));
            }
            self.head.mark_flushed(start, generation);
        }
        Ok(())
    }
}

/// Uploads a block and opens it.
async fn open(block: blocks::FlushBlock) -> Result<BlockReader, Error> {
    let internal_error = |e: &dyn std::fmt::Display| Error::new(error::Kind::Internal, e.to_string());
    let store: Arc<dyn ObjectStore> = Arc::new(InMemory::new());
    let mut files = Vec::new();
    for (add, bytes) in block.files {
        let path = Path::from(add.file.relative());
        let kind = StoredKind::parse(&add.file.kind).ok_or_else(|| internal_error(&"unknown kind of file"))?;
        store.put(&path, bytes.into()).await.map_err(|e| internal_error(&e))?;
        files.push(StoredFile::new(kind, path, add.size));
    }
    BlockReader::open_stored(store, files).await.map_err(|e| internal_error(&e))
}

impl Storage for StoredSource {
    fn clear(&mut self) {
        *self = Self::new(self.location);
    }

    fn append(&mut self, labels: &Labels, t: i64, start: i64, point: &Point) -> Result<(), String> {
        let mut point = point.clone();
        let follows_histogram = self.histograms.get(labels).copied().unwrap_or(false);
        match &point {
            // Stale markers of a histogram series are histograms.
            Point::Float(v) if is_stale(*v) && follows_histogram => {
                point = Point::Histogram(Arc::new(Histogram { sum: *v, ..Histogram::default() }));
            }
            Point::Float(_) => {}
            Point::Histogram(h) => h.validate().map_err(|e| format!("{labels}: {e}"))?,
        }
        self.histograms.insert(labels.clone(), matches!(point, Point::Histogram(_)));
        self.rows.push(Row { labels: labels.clone(), t, start, point });
        Ok(())
    }

    fn commit(&mut self) -> Result<(), String> {
        let rows = std::mem::take(&mut self.rows);
        let (first, last) = rows.iter().fold((i64::MAX, i64::MIN), |(a, b), row| (a.min(row.t), b.max(row.t)));
        let in_block = |row: &&Row| match self.location {
            SampleLocation::Head => false,
            SampleLocation::Blocks => true,
            SampleLocation::Both => row.t <= first + (last - first) / 2,
        };
        let (block_rows, head_rows): (Vec<&Row>, Vec<&Row>) = rows.iter().partition(in_block);
        block_rows.into_iter().try_for_each(|row| self.put(row))?;
        if self.location != SampleLocation::Head {
            self.flush()?;
        }
        head_rows.into_iter().try_for_each(|row| self.put(row))
    }
}

impl StoredSource {
    async fn collect(&self, request: &SelectRequest) -> Result<SeriesCollector, Error> {
        let mut collector = SeriesCollector::default();
        collector.add_head(EPOCH.0, self.head.select(&self.tenant, &request.matchers, request.sight));
        for (sequence, block) in &self.blocks {
            let found = block.select_packed(&request.matchers, request.sight).await;
            let found = found.map_err(|e| Error::new(error::Kind::Internal, e.to_string()))?;
            collector.add_block((EPOCH.0, *sequence), found);
        }
        Ok(collector)
    }
}

impl Source for StoredSource {
    fn select<'a>(&'a self, request: &'a SelectRequest) -> BoxFuture<'a, Result<SeriesSet, Error>> {
        Box::pin(
            async move { Ok(SeriesSet { series: self.collect(request).await?.into_sorted(), warnings: Vec::new() }) },
        )
    }

    fn select_unsorted<'a>(&'a self, request: &'a SelectRequest) -> BoxFuture<'a, Result<SeriesSet, Error>> {
        Box::pin(async move {
            Ok(SeriesSet { series: self.collect(request).await?.into_reading_order(), warnings: Vec::new() })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_stored_in_the_chosen_location() {
        let labels = Labels::from_pairs([("__name__", "a")]);
        for (location, blocks, in_head) in
            [(SampleLocation::Head, 0, 10), (SampleLocation::Blocks, 1, 0), (SampleLocation::Both, 1, 5)]
        {
            let mut stored = StoredSource::new(location);
            for i in 0..10 {
                stored.append(&labels, i * 1000, 0, &Point::Float(i as f64)).unwrap();
            }
            stored.commit().unwrap();
            assert_eq!((stored.blocks.len(), stored.head.stats().samples), (blocks, in_head), "{location:?}");
            stored.clear();
            assert_eq!((stored.blocks.len(), stored.head.stats().samples), (0, 0));
        }
    }
}
