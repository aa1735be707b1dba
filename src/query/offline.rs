//! Queries a table in the bucket, without a cluster.
//!
//! *Invariants:* results equal those of a node whose heads are empty: deleted samples are hidden and rollups are used.
//! A sum may differ in its last digits, because a node sums each shard separately and this source has no shards.
//!
//! *Not here:* the commands (`cli::query`, `cli::export`).

use std::sync::Arc;

use futures::future::BoxFuture;
use object_store::ObjectStore;

use super::blocks::BlockReaders;
use super::budget::{NodeBudget, QueryBudget};
use super::raw_gaps::RawGaps;
use super::resolution::Resolution;
use super::rollups::{BlockSelector, ReadMode, TableBlocks};
use crate::error::Error;
use crate::model::{Matcher, TimeRange};
use crate::promql::exec::control::CancelToken;
use crate::promql::plan::HoursRequest;
use crate::promql::source::{SelectRequest, SeriesSet, Source};
use crate::store::{FetchStats, TableSnapshot, fetch_stats};

/// Memory for the indexes of open blocks.
const READER_CACHE_BYTES: usize = 256 << 20;

/// One version of a table as a source of samples.
pub(crate) struct TableSource {
    table: Arc<TableSnapshot>,
    readers: BlockReaders,
    resolution: Resolution,
    pub stats: Arc<FetchStats>,
}

impl TableSource {
    pub(crate) fn new(store: Arc<dyn ObjectStore>, table: Arc<TableSnapshot>, resolution: Resolution) -> Self {
        Self { table, readers: BlockReaders::new(store, READER_CACHE_BYTES), resolution, stats: Arc::default() }
    }

    pub(crate) async fn raw_gaps(&self, matchers: &[Matcher], range: TimeRange) -> Result<RawGaps, Error> {
        let blocks = TableBlocks::of(&self.table, range, true);
        let expired_until_ms = blocks.expired_until(&self.readers, matchers, range).await?;
        Ok(RawGaps { exceeds_lookback: false, expired_until_ms })
    }

    async fn read(&self, request: &SelectRequest, hours: Option<HoursRequest>) -> Result<SeriesSet, Error> {
        // The retention settings are unknown here, so any rollup may have outlived its raw samples.
        let blocks = TableBlocks::of(&self.table, request.sight.range, true);
        // Read hourly summaries if they are faster (`is_preferred`), or if raw samples in the range have expired.
        let mode = match (self.resolution, hours) {
            (Resolution::Raw, _) => ReadMode::Raw,
            (Resolution::Auto, Some(hours)) if hours.is_preferred || blocks.needs_rollups() => ReadMode::Hours(hours),
            (Resolution::Auto, _) => ReadMode::Samples,
        };
        let selector = BlockSelector {
            readers: &self.readers,
            // No other query shares the process.
            budget: &QueryBudget::new(NodeBudget::new(u64::MAX), u64::MAX, CancelToken::default()),
            matchers: &request.matchers,
            selection: request.sight,
            blocks: &blocks,
            retention: None,
            is_wanted: &|_| true,
            may_skip: &|_| false,
            trace: None,
        };
        let collector =
            fetch_stats::with_fetch_stats(Arc::clone(&self.stats), selector.collect(Vec::new(), mode)).await?;
        // Without shards, all series are in partition 0.
        Ok(SeriesSet { series: collector.into_series(|_| 0), warnings: Vec::new() })
    }
}

impl Source for TableSource {
    fn select<'a>(&'a self, request: &'a SelectRequest) -> BoxFuture<'a, Result<SeriesSet, Error>> {
        Box::pin(self.read(request, None))
    }

    fn select_hours<'a>(
        &'a self,
        request: &'a SelectRequest,
        hours: HoursRequest,
    ) -> BoxFuture<'a, Result<SeriesSet, Error>> {
        Box::pin(self.read(request, Some(hours)))
    }
}
