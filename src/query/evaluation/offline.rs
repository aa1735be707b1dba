//! Queries a table in the bucket, without a cluster.
//!
//! *Invariants:* results equal those of a node whose heads are empty: deleted samples are hidden and rollups are used.
//!
//! *Not here:* the commands (`cli::query`, `cli::export`).

use std::sync::Arc;

use futures::future::BoxFuture;
use object_store::ObjectStore;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::estimated::{Attempts, find_borders};
use super::resolution::Resolution;
use crate::error::QueryError;
use crate::jobs::budget::QueryBudget;
use crate::lookups::export::Export;
use crate::storage::blocks::BlockReaders;
use crate::storage::rollups::{BlockSelector, ReadMode, TableBlocks};
use crate::storage::scan::Scan;
use crate::storage::select::SeriesOrder;
use metrolith_catalog::store::{FetchStats, TableSnapshot, fetch_stats};
use metrolith_env::work::WaitFor;
use metrolith_model::error::Error;
use metrolith_model::hours::whole_hours;
use metrolith_model::{Matcher, TimeRange, TimeRanges};
use metrolith_promql::ast::Ast;
use metrolith_promql::batches::{BatchSource, Delivery, SelectKind, Selected};
use metrolith_promql::exec::control::CancelToken;
use metrolith_promql::exec::error::Remedy;
use metrolith_promql::exec::result::QueryResult;
use metrolith_promql::exec::{Engine, Times};
use metrolith_promql::plan::estimated::Borders;
use metrolith_promql::source::{SelectRequest, SeriesSet, Source};

/// Memory for the indexes of open blocks.
const READER_CACHE_BYTES: usize = 256 << 20;

/// One version of a table as a source of samples.
pub struct TableSource {
    table: Arc<TableSnapshot>,
    store: Arc<dyn ObjectStore>,
    readers: BlockReaders,
    /// Has no limit, because no other query shares the process. Batches have one of their own.
    budget: QueryBudget,
    /// Never fires: an interrupt ends the process.
    stop: CancellationToken,
    resolution: Resolution,
    pub stats: Arc<FetchStats>,
}

impl TableSource {
    pub fn new(store: Arc<dyn ObjectStore>, table: Arc<TableSnapshot>, resolution: Resolution) -> Self {
        let readers = BlockReaders::new(Arc::clone(&store), READER_CACHE_BYTES);
        let budget = QueryBudget::unlimited();
        Self { table, store, readers, budget, stop: CancellationToken::new(), resolution, stats: Arc::default() }
    }

    pub fn export(&self, matchers: &[Matcher], range: TimeRange) -> Export<'_> {
        let (blocks, unflushed) = (TableBlocks::of(&self.table, whole_hours(range), true), TimeRanges::default());
        Export { blocks, readers: &self.readers, budget: &self.budget, matchers: matchers.to_vec(), range, unflushed }
    }
}

/// A query of a table. It blocks on `runtime`.
pub struct TableQuery<'a> {
    pub source: TableSource,
    pub ast: &'a Ast,
    pub times: Times,
    pub runtime: Handle,
}

impl TableQuery<'_> {
    async fn border(&self, request: &SelectRequest) -> Result<Option<i64>, Error> {
        let (TableSource { table, readers, budget, .. }, range) = (&self.source, request.sight.range);
        TableBlocks::of(table, range, true).border(readers, &request.matchers, range, &|_, _| true, budget).await
    }
}

impl Attempts for TableQuery<'_> {
    fn evaluate(&mut self, engine: &Engine) -> Result<QueryResult, QueryError> {
        let (plan, cancel) = (engine.plan(self.ast, self.times)?, CancelToken::default());
        let evaluate = |engine: &Engine| {
            let selected = self.runtime.wait_for(engine.select(&self.source, &plan, |_| true, &cancel))?;
            engine.evaluate_selected(&plan, selected, self.times, &cancel, None)
        };
        Ok(match evaluate(engine) {
            Err(e) if e.remedy() == Remedy::RawSamples => evaluate(&engine.without_hours()),
            outcome => outcome,
        }?)
    }

    fn borders(&self, requests: &[SelectRequest]) -> Result<Borders, Error> {
        let borders = find_borders(requests, |request| Box::pin(self.border(request)));
        self.runtime.wait_for(fetch_stats::with_fetch_stats(Arc::clone(&self.source.stats), borders))
    }
}

impl BatchSource for TableSource {
    fn select_as<'a>(
        &'a self,
        request: &'a SelectRequest,
        kind: SelectKind,
        delivery: Delivery,
    ) -> BoxFuture<'a, Result<Selected<'a>, Error>> {
        // The retention settings are unknown here, so any rollup may have outlived its raw samples.
        let blocks = TableBlocks::of(&self.table, request.sight.range, true);
        // Read hourly summaries if they are faster (`is_preferred`), or if raw samples in the range have expired.
        let mode = match (self.resolution, kind) {
            (Resolution::Raw, _) => ReadMode::Raw,
            (Resolution::Auto, SelectKind::Hours(hours)) if hours.is_preferred || blocks.needs_rollups() => {
                ReadMode::Hours(hours)
            }
            (Resolution::Auto, SelectKind::Estimated(request)) => ReadMode::Estimated(request),
            (Resolution::Auto, _) => ReadMode::Samples,
        };
        let selector = BlockSelector {
            readers: &self.readers,
            bucket: &self.store,
            budget: &self.budget,
            matchers: request.matchers.clone(),
            selection: request.sight,
            blocks,
            order: SeriesOrder::Labels,
            retention: None,
            part: None,
            local: None,
            trace: None,
        };
        Box::pin(fetch_stats::with_fetch_stats(Arc::clone(&self.stats), async move {
            let found = Scan::select(selector, Vec::new(), mode, delivery).await;
            found.map(|found| found.into_selected(&self.stats, &self.stop))
        }))
    }
}

impl Source for TableSource {
    fn select<'a>(&'a self, request: &'a SelectRequest) -> BoxFuture<'a, Result<SeriesSet, Error>> {
        self.select_whole(request, SelectKind::Sorted)
    }
}
