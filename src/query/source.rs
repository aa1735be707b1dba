//! Presents a tenant's heads and blocks as one source.
//!
//! *Terms:*
//! - *flush floor*: the sequence number of a shard's last completed flush.
//! - *partition*: the series of one shard.
//!
//! *Flow:*
//! 1. Pass the read barrier, once per query: wait until local replicas have applied all acknowledged writes.
//! 2. For each selector, read all heads, then the blocks up to each shard's flush floor.
//! 3. Group the samples by series and return one cursor per series.
//!
//! *Invariants:*
//! - A read starts with one read index per shard, so it sees every write acknowledged before it.
//! - A shard's flush floor is read after its head, and the table is read at a version that includes all those flushes.
//!   Blocks of later flushes are skipped, because the head still held their samples.
//! - Samples flushed during a head read may appear in both head and block; `query::merge` keeps one copy.
//!
//! *Not here:* local and remote heads (`query::heads`), look-ups without samples (`query::lookup`), assembling series
//! (`query::gather`, `query::merge`), evaluation (`promql`).

use std::collections::HashMap;
use std::sync::Arc;

use futures::future::BoxFuture;
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;

use super::active::ActiveQuery;
use super::budget::{BatchedCharge, QueryBudget, cancellable};
use super::gather::SERIES_BYTES;
use super::heads::{HeadRead, LocalShards, MissingData};
use super::partitions::{Partitioner, ShardSubset, sole_shard_map};
use super::querier::Querier;
use super::read_trace::ReadTrace;
use super::remote::wire::HeadQuery;
use super::rollups::{BlockSelector, ReadMode, TableBlocks, expired_warning};
use super::selections::Selections;
use crate::error::{Error, Kind};
use crate::head::{HeadPartKind, HeadReader, HeadSeries};
use crate::meta::shard_group;
use crate::model::{Matcher, SampleSelection, TenantId};
use crate::promql::plan::HoursRequest;
use crate::promql::source::{SelectRequest, SeriesSet, Source};
use crate::raft::GroupId;
use crate::store::FetchStats;
use crate::store::catalog::Block;
use crate::store::fetch_stats::with_fetch_stats;

/// The order in which a selection returns its series.
#[derive(Debug, Clone, Copy)]
pub(super) enum SeriesOrder {
    Labels,
    Any,
    /// Any order, and the labels may be left out.
    Unlabelled,
}

/// The series selected from one head, unless they exceeded the query's budget.
type SelectedHead = HeadRead<Result<Vec<HeadSeries>, Error>>;

impl Querier {
    /// Creates the source for one query. Fetches and memory are accounted to `active`.
    pub fn source(self: &Arc<Self>, active: &ActiveQuery) -> TenantSource {
        TenantSource {
            querier: Arc::clone(self),
            tenant: active.job.tenant.clone(),
            stats: Arc::clone(&active.fetched),
            budget: Arc::clone(&active.budget),
            stop: active.stop.clone(),
            barrier: OnceCell::new(),
            missing_data: None,
            trace: None,
            source_tenants: Vec::new(),
            selections: None,
            mode: ReadMode::Raw,
        }
    }

    /// Selects the matching series with their samples or hourly summaries.
    pub(super) async fn select(
        &self,
        local: &LocalShards,
        tenant: &TenantId,
        (request, mode): (&SelectRequest, ReadMode),
        order: SeriesOrder,
        budget: &QueryBudget,
    ) -> Result<SeriesSet, Error> {
        // `sight` is the samples that the selector needs. The budget clips it to the tenant's `max_query_lookback`.
        let Some(range) = budget.visible(request.sight.range) else { return Ok(SeriesSet::default()) };
        let selection = SampleSelection { range, ..request.sight };
        let matchers = cancellable(&request.matchers, budget);
        let trace = local.trace.as_ref().map(|trace| trace.begin(&request.matchers));
        let query = HeadQuery { tenant, kind: HeadPartKind::Samples, matchers: &matchers, range };
        // An instant query rarely overlaps a block.
        let with_labels = !(matches!(order, SeriesOrder::Unlabelled) && selection.is_newest_only());
        let (heads, blocks) = self.select_heads(local, query, selection, with_labels, budget).await?;
        if let Some(trace) = &trace {
            for head in &heads {
                trace.record_head(head.group, local.has(head.group), head.found.as_ref().map_or(0, Vec::len));
            }
        }
        let heads = heads.into_iter().map(|head| Ok((head.epoch(), head.found?))).collect::<Result<Vec<_>, Error>>()?;
        let is_wanted = |hash| local.subset.as_ref().is_none_or(|subset| subset.has_hash(hash));
        let limits = self.config.limits_of(tenant);
        let selector = BlockSelector {
            retention: Some(&*limits).filter(|limits| limits.has_retention_rules() && limits.rollups_outlive_raw()),
            readers: &self.blocks,
            budget,
            matchers: &matchers,
            selection,
            blocks: &blocks,
            is_wanted: &is_wanted,
            may_skip: &|e| local.skip_unavailable(e),
            trace: trace.as_ref(),
        };
        // Where raw samples may have expired, only hourly summaries can answer, even if they are not faster.
        let needs_hours = blocks.outlive_raw || blocks.needs_rollups();
        let mode = match mode {
            // A range that `max_query_lookback` has clipped may begin within an hour, so it is read as samples.
            ReadMode::Hours(hours) if range == request.sight.range && (hours.is_preferred || needs_hours) => mode,
            mode => mode.without_hours(),
        };
        let collector = selector.collect(heads, mode).await?;
        // A cancelled regex matcher returns unreliable matches.
        budget.check()?;
        let map =
            local.subset.as_ref().map(|subset| subset.map).or_else(|| sole_shard_map(&self.meta.current(), tenant));
        let mut warnings = local.warnings();
        warnings.extend(collector.expired_until.and_then(|until| expired_warning(until, &limits, budget.now_ms())));
        let partitioner = Partitioner::new(map, tenant);
        let series = match order {
            SeriesOrder::Labels => collector.into_series(|labels| partitioner.of(labels)),
            SeriesOrder::Any | SeriesOrder::Unlabelled => {
                collector.into_series_in_any_order(|labels| partitioner.of(labels))
            }
        };
        budget.check_series(series.len() as u64)?;
        Ok(SeriesSet { series, warnings })
    }

    /// Like [`Querier::read`], for the samples of `selection`. Unless `with_labels`, the series have no labels if each
    /// is known to be in one head only.
    async fn select_heads(
        &self,
        local: &LocalShards,
        query: HeadQuery<'_>,
        selection: SampleSelection,
        mut with_labels: bool,
        budget: &QueryBudget,
    ) -> Result<(Vec<SelectedHead>, TableBlocks), Error> {
        loop {
            let (mut charges, mut charged_bytes) = (BatchedCharge::new(budget), 0);
            let from_head = |head: &mut HeadReader<'_>, matchers: &[Matcher]| {
                head.select_series(matchers, selection, with_labels, |series| {
                    let bytes = (series.bytes() + SERIES_BYTES) as u64;
                    charges.charge(bytes).map(|()| charged_bytes += bytes)
                })
            };
            let (heads, blocks) = self.read(local, query, budget, from_head).await?;
            let has_one_epoch = heads.iter().all(|head| head.epoch() == heads[0].epoch());
            if with_labels || (has_one_epoch && blocks.raw.is_empty() && blocks.rollups.is_empty()) {
                return Ok((heads, blocks));
            }
            // Only its labels tell that a series in several places is the same.
            drop(heads);
            budget.release(charged_bytes);
            with_labels = true;
        }
    }

    /// Reads all heads, and lists the blocks that hold the rest of the range.
    pub(super) async fn read<T>(
        &self,
        local: &LocalShards,
        query: HeadQuery<'_>,
        budget: &QueryBudget,
        from_head: impl FnMut(&mut HeadReader<'_>, &[Matcher]) -> T,
    ) -> Result<(Vec<HeadRead<T>>, TableBlocks), Error> {
        let heads = self.read_heads(local, query, budget, from_head).await?;
        let table = match self.table_for(query.tenant, &heads, query.range).await {
            Err(e) if local.skip_unavailable(&e) => None,
            table => table?,
        };
        let Some(table) = table else { return Ok((heads, TableBlocks::default())) };
        let mut blocks =
            TableBlocks::of(&table, query.range, self.config.limits_of(query.tenant).rollups_outlive_raw());
        let floors: HashMap<GroupId, u64> = heads.iter().map(|h| (h.group, h.flushed)).collect();
        let is_needed = |block: &Arc<Block>| match block.tags.epoch.zip(block.tags.shard) {
            // Skip shards outside the requested partitions; their flush floors were not read.
            Some((epoch, shard)) if local.subset.as_ref().is_some_and(|o| o.epoch() == epoch && !o.has(shard)) => false,
            Some((epoch, shard)) => {
                floors.get(&shard_group(epoch, shard)).is_none_or(|floor| block.tags.sequence <= *floor)
            }
            None => true,
        };
        blocks.raw.retain(is_needed);
        Ok((heads, blocks))
    }
}

/// One tenant's samples, for one query.
pub struct TenantSource {
    pub(super) querier: Arc<Querier>,
    pub(super) tenant: TenantId,
    stats: Arc<FetchStats>,
    budget: Arc<QueryBudget>,
    stop: CancellationToken,
    /// The local replicas, once they have passed the read barrier.
    barrier: OnceCell<LocalShards>,
    /// Set if the client allows a partial response.
    missing_data: Option<Arc<MissingData>>,
    /// Set if the query is explained.
    trace: Option<Arc<ReadTrace>>,
    /// Tenants to read instead of `tenant`, if not empty.
    source_tenants: Vec<TenantId>,
    /// The cached results of selectors. Set if several queries share this source.
    selections: Option<Selections>,
    /// The read mode of selectors that do not ask for hourly summaries.
    mode: ReadMode,
}

impl TenantSource {
    /// Reads `tenants`, if not empty, instead of the query's own tenant.
    pub(super) fn with_source_tenants(self, tenants: &[TenantId]) -> Self {
        Self { source_tenants: tenants.to_vec(), ..self }
    }

    /// Records all reads in `trace`, if it is set.
    pub(super) fn with_trace(self, trace: Option<Arc<ReadTrace>>) -> Self {
        Self { trace, ..self }
    }

    /// Caches the results of selectors, so that queries that share this source read identical selectors once.
    pub(super) fn with_selection_cache(self) -> Self {
        Self { selections: Some(Selections::default()), ..self }
    }

    /// If `allowed`, reads rollups where they give the same result as raw samples. A query then fails if it needs raw
    /// samples that have expired and whose rollups remain.
    pub(super) fn with_rollups(self, allowed: bool) -> Self {
        Self { mode: if allowed { ReadMode::Samples } else { ReadMode::Raw }, ..self }
    }

    /// The read mode of a selector that hourly summaries can answer.
    fn hours_mode(&self, hours: HoursRequest) -> ReadMode {
        let has_rollups = self.querier.config.limits_of(&self.tenant).rollups;
        if has_rollups && !self.is_federated() { ReadMode::Hours(hours) } else { self.mode }
    }

    /// Selects from the shards of `subset`, or from all.
    fn select_in<'a>(
        &'a self,
        subset: Option<&'a LocalShards>,
        request: (&'a SelectRequest, ReadMode),
        order: SeriesOrder,
    ) -> BoxFuture<'a, Result<SeriesSet, Error>> {
        let future = async move {
            let selections = self.selections.as_ref().filter(|_| subset.is_none());
            if let Some(cached) = selections.and_then(|selections| selections.find(request)) {
                return Ok(cached);
            }
            // A later query may need the cached series in order.
            let order = if selections.is_some() { SeriesOrder::Labels } else { order };
            let (querier, budget) = (&self.querier, &self.budget);
            let found = match subset {
                Some(subset) => querier.select(subset, &self.tenant, request, order, budget).await?,
                None if self.is_federated() => {
                    Box::pin(querier.select_federated(self.local().await, &self.source_tenants, request, budget))
                        .await?
                }
                None => querier.select(self.local().await, &self.tenant, request, order, budget).await?,
            };
            Ok(match selections {
                Some(selections) => selections.insert(request, found),
                None => found,
            })
        };
        Box::pin(with_fetch_stats(Arc::clone(&self.stats), self.unless_cancelled(future)))
    }

    /// Fails if `requests` together match more series than the tenant's limit allows. Reads no samples.
    pub(super) async fn check_series_limit(&self, requests: &[SelectRequest]) -> Result<(), Error> {
        let tenants = if self.is_federated() { &self.source_tenants[..] } else { std::slice::from_ref(&self.tenant) };
        let mut series = 0;
        for tenant in tenants {
            for request in requests {
                let selectors = [request.matchers.to_vec()];
                let found = self.querier.series(tenant, &selectors, request.sight.range, &self.budget);
                let found = with_fetch_stats(Arc::clone(&self.stats), self.unless_cancelled(Box::pin(found)));
                series += found.await?.len() as u64;
                self.budget.check_series(series)?;
            }
        }
        Ok(())
    }

    /// Whether the source reads other tenants and labels each series with its tenant.
    pub(super) fn is_federated(&self) -> bool {
        !self.source_tenants.is_empty()
    }

    /// If `allowed`, skips unavailable data with a warning.
    pub(super) fn partial(self, allowed: bool) -> Self {
        Self { missing_data: allowed.then(Arc::default), ..self }
    }

    /// Whether a partial response is allowed.
    pub(super) fn is_partial(&self) -> bool {
        self.missing_data.is_some()
    }

    /// Returns the local replicas that have passed the read barrier. The barrier runs once per query, so all selectors
    /// see at least the writes acknowledged before the first selector began.
    pub(super) async fn local(&self) -> &LocalShards {
        match self.barrier.get() {
            Some(local) => local,
            None => {
                let begin = || async {
                    self.querier
                        .barrier()
                        .await
                        .with_missing_data(self.missing_data.clone())
                        .with_trace(self.trace.clone())
                };
                Box::pin(self.barrier.get_or_init(begin)).await
            }
        }
    }

    /// Awaits `future` unless the query is cancelled: retries against an unavailable bucket would outlast the client.
    pub(super) async fn unless_cancelled<T>(&self, future: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        unless_cancelled(&self.stop, future).await
    }
}

/// Awaits `future` unless `stop` fires first.
pub(super) async fn unless_cancelled<T>(
    stop: &CancellationToken,
    future: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    tokio::select! {
        biased;
        () = stop.cancelled() => Err(Error::new(Kind::Cancelled, "the query was cancelled")),
        read = future => read,
    }
}

impl Source for TenantSource {
    fn select<'a>(&'a self, request: &'a SelectRequest) -> BoxFuture<'a, Result<SeriesSet, Error>> {
        self.select_in(None, (request, self.mode), SeriesOrder::Labels)
    }

    fn select_unsorted<'a>(&'a self, request: &'a SelectRequest) -> BoxFuture<'a, Result<SeriesSet, Error>> {
        self.select_in(None, (request, self.mode), SeriesOrder::Any)
    }

    fn select_unlabelled<'a>(&'a self, request: &'a SelectRequest) -> BoxFuture<'a, Result<SeriesSet, Error>> {
        self.select_in(None, (request, self.mode), SeriesOrder::Unlabelled)
    }

    fn select_hours<'a>(
        &'a self,
        request: &'a SelectRequest,
        hours: HoursRequest,
    ) -> BoxFuture<'a, Result<SeriesSet, Error>> {
        self.select_in(None, (request, self.hours_mode(hours)), SeriesOrder::Labels)
    }
}

/// A source that restricts some requests to a subset of the partitions.
pub(super) struct RestrictedSource<'a> {
    pub(super) source: &'a TenantSource,
    /// The shards read for `requests`.
    pub(super) local: LocalShards,
    /// The restricted requests, compared by address.
    pub(super) requests: Vec<&'a SelectRequest>,
}

impl RestrictedSource<'_> {
    /// Selects a restricted request; `None` for any other.
    fn restricted<'a>(
        &'a self,
        request: &'a SelectRequest,
        mode: ReadMode,
        order: SeriesOrder,
    ) -> Option<BoxFuture<'a, Result<SeriesSet, Error>>> {
        self.requests.iter().find(|r| std::ptr::eq(**r, request))?;
        if self.local.subset.as_ref().is_some_and(ShardSubset::is_empty) {
            return Some(Box::pin(async { Ok(SeriesSet::default()) }));
        }
        Some(self.source.select_in(Some(&self.local), (request, mode), order))
    }
}

impl Source for RestrictedSource<'_> {
    fn select<'a>(&'a self, request: &'a SelectRequest) -> BoxFuture<'a, Result<SeriesSet, Error>> {
        self.restricted(request, self.source.mode, SeriesOrder::Labels).unwrap_or_else(|| self.source.select(request))
    }

    fn select_unsorted<'a>(&'a self, request: &'a SelectRequest) -> BoxFuture<'a, Result<SeriesSet, Error>> {
        self.restricted(request, self.source.mode, SeriesOrder::Any)
            .unwrap_or_else(|| self.source.select_unsorted(request))
    }

    fn select_unlabelled<'a>(&'a self, request: &'a SelectRequest) -> BoxFuture<'a, Result<SeriesSet, Error>> {
        self.restricted(request, self.source.mode, SeriesOrder::Unlabelled)
            .unwrap_or_else(|| self.source.select_unlabelled(request))
    }

    fn select_hours<'a>(
        &'a self,
        request: &'a SelectRequest,
        hours: HoursRequest,
    ) -> BoxFuture<'a, Result<SeriesSet, Error>> {
        let mode = self.source.hours_mode(hours);
        self.restricted(request, mode, SeriesOrder::Labels).unwrap_or_else(|| self.source.select_hours(request, hours))
    }
}
