//! Presents a tenant's heads and blocks as one source.
//!
//! *Invariants:* a query passes the read barrier once, before its first selection. It gets one read index per shard
//! there, so it sees every write acknowledged before it.
//!
//! *Not here:* reading a selector's series (`select`), look-ups without samples (`lookups::lookup`), evaluation
//! (`promql`).

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;

use super::federated::{Branch, select_branches};
use super::heads::{LocalShards, MissingData};
use super::read_trace::ReadTrace;
use super::rollups::ReadMode;
use super::select::{SelectOptions, SeriesOrder};
use crate::cache::label_cache::{LabelCache, SelectorKey};
use crate::cache::selections::Selections;
use crate::jobs::active::ActiveQuery;
use crate::jobs::budget::{QueryBudget, cancellable};
use crate::querier::Querier;
use crate::servers::select::RemoteSelect;
use metrolith_catalog::meta::shard_group;
use metrolith_catalog::store::FetchStats;
use metrolith_catalog::store::fetch_stats::with_fetch_stats;
use metrolith_env::LongLock;
use metrolith_ingest::shard::ingester::Shard;
use metrolith_ingest::shard::machine::LockedShard;
use metrolith_model::error::{Error, Kind};
use metrolith_model::{Matcher, ORIGINAL_TENANT_LABEL, ShardId, TenantId};
use metrolith_promql::batches::{BatchSource, Delivery, SelectKind, Selected};
use metrolith_promql::exec::divided::Read;
use metrolith_promql::plan::HoursRequest;
use metrolith_promql::source::{SelectRequest, SeriesSet, Source};
use metrolith_raft::GroupId;
use metrolith_storage::head::HeadReader;

/// Counts the series of a tenant that match in the head of a shard.
type HeadCount<'a> = dyn Fn(&mut HeadReader<'_>, (&TenantId, GroupId), &[Matcher]) -> u64 + 'a;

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
            source_tenants: if active.job.tenant.is_union() { active.job.tenant.members() } else { Vec::new() },
            selections: None,
            label_cache: None,
            mode: ReadMode::Raw,
            allows_estimates: false,
        }
    }
}

/// One tenant's samples, for one query.
pub struct TenantSource {
    pub(crate) querier: Arc<Querier>,
    pub(crate) tenant: TenantId,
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
    label_cache: Option<Arc<LabelCache>>,
    /// The read mode of selectors that do not ask for hourly summaries.
    mode: ReadMode,
    /// Whether another Metrolith may answer with hourly resolution.
    allows_estimates: bool,
}

impl TenantSource {
    /// Reads `tenants`, if not empty, instead of the query's own tenant.
    pub(crate) fn with_source_tenants(self, tenants: &[TenantId]) -> Self {
        if tenants.is_empty() { self } else { Self { source_tenants: tenants.to_vec(), ..self } }
    }

    /// Records all reads in `trace`, if it is set.
    pub(crate) fn with_trace(self, trace: Option<Arc<ReadTrace>>) -> Self {
        Self { trace, ..self }
    }

    /// Caches the results of selectors, so that queries that share this source read identical selectors once.
    pub(crate) fn with_selection_cache(self) -> Self {
        Self { selections: Some(Selections::default()), ..self }
    }

    /// Reuses the labels and order of series that earlier queries selected.
    pub(crate) fn with_label_cache(self, cache: Arc<LabelCache>) -> Self {
        Self { label_cache: Some(cache), ..self }
    }

    /// If `allowed`, reads rollups where they give the same result as raw samples. A query then fails if it needs raw
    /// samples that have expired and whose rollups remain.
    pub(crate) fn with_rollups(self, allowed: bool) -> Self {
        Self { mode: if allowed { ReadMode::Samples } else { ReadMode::Raw }, ..self }
    }

    pub(crate) fn with_estimates(self, allows_estimates: bool) -> Self {
        Self { allows_estimates, ..self }
    }

    pub(crate) fn allows_estimates(&self) -> bool {
        self.allows_estimates
    }

    /// The read mode of a selector in a tenant that has rollups.
    fn mode_of(&self, kind: SelectKind) -> ReadMode {
        match kind {
            SelectKind::Hours(hours) => ReadMode::Hours(hours),
            SelectKind::Estimated(request) => ReadMode::Estimated(request),
            SelectKind::Sorted | SelectKind::Unsorted | SelectKind::Unlabelled => self.mode,
        }
    }

    pub(crate) fn branches(&self, request: &SelectRequest) -> Vec<Branch> {
        match self.is_federated() {
            true => Branch::across(&self.source_tenants, &request.matchers, &self.budget),
            false => Branch::all_of(&self.tenant, &request.matchers, &self.budget),
        }
    }

    /// Selects from the shards of `subsets`, or from all.
    pub(crate) fn select_in<'a>(
        &'a self,
        subsets: Option<&'a Subsets>,
        Read { request, narrowing, kind, labels, part }: Read<'a>,
        delivery: Delivery,
    ) -> BoxFuture<'a, Result<Selected<'a>, Error>> {
        let key = (request, self.mode_of(kind));
        let future = async move {
            if request.sight.range.is_empty() {
                return Ok(Selected::default());
            }
            let selections = self.selections.as_ref().filter(|_| subsets.is_none());
            if let Some(cached) = selections.and_then(|selections| selections.find(key)) {
                return Ok(Selected::from(cached));
            }
            let order = match kind {
                // A later query may need the cached series in order.
                _ if selections.is_some() => SeriesOrder::Labels,
                SelectKind::Unsorted => SeriesOrder::Any,
                SelectKind::Unlabelled => SeriesOrder::Unlabelled,
                // A piece takes its series in any order.
                SelectKind::Hours(_) | SelectKind::Estimated(_) if subsets.is_some() => SeriesOrder::Any,
                SelectKind::Sorted | SelectKind::Hours(_) | SelectKind::Estimated(_) => SeriesOrder::Labels,
            };
            // Such a label is stored under another name.
            let labels =
                labels.as_deref().filter(|names| !names.iter().any(|name| name.ends_with(ORIGINAL_TENANT_LABEL)));
            // The tenant's label is added afterwards, and may decide the part.
            let part = part.as_ref().filter(|_| !self.is_federated());
            let options = SelectOptions { order, delivery, narrowing, labels, part };
            let selected = if self.is_federated() || self.budget.reader.filter.is_some() {
                let select = |branch: &Branch| {
                    let (tenant, matchers) = (branch.tenant.clone(), branch.matchers.clone());
                    let request = SelectRequest { matchers, sight: request.sight };
                    async move { self.select_of(&tenant, subsets, &request, kind, options).await }.boxed()
                };
                Box::pin(select_branches(self.branches(request), order, &self.budget, select)).await?
            } else {
                self.select_of(&self.tenant, subsets, request, kind, options).await?
            };
            Ok(match selections {
                Some(selections) if selected.batches.is_none() => selections.insert(key, selected.set).into(),
                _ => selected,
            })
        };
        Box::pin(with_fetch_stats(Arc::clone(&self.stats), self.unless_cancelled(future)))
    }

    async fn select_of<'a>(
        &'a self,
        tenant: &TenantId,
        subsets: Option<&'a Subsets>,
        request: &SelectRequest,
        kind: SelectKind,
        options: SelectOptions<'_>,
    ) -> Result<Selected<'a>, Error> {
        let local = match subsets.map(|subsets| subsets.get(tenant)) {
            None => self.local().await,
            Some(Some(subset)) => subset,
            Some(None) => return Ok(Selected::default()),
        };
        let (querier, selector) = (&self.querier, (&request.matchers[..], request.sight.range));
        // Other servers have no shards, so only a read of the whole tenant asks them.
        let is_whole = local.subset.is_none();
        let lacks_hours = matches!(kind, SelectKind::Hours(_)) && !querier.config.limits_of(tenant).rollups;
        let mode = if lacks_hours { self.mode } else { self.mode_of(kind) };
        if querier.config.is_remote(tenant) {
            let remote = RemoteSelect { querier, local, tenant, matchers: &request.matchers, budget: &self.budget };
            match (is_whole, querier.is_stored(tenant)) {
                (false, _) => return Ok(Selected::default()),
                (true, false) => return Ok(remote.live(request.sight.range).await?.into()),
                (true, true) if self.budget.reader.is_server => {}
                (true, true) => return Ok(remote.with_stored(request, mode).await?.into()),
            }
        }
        let mut warnings = Vec::new();
        if is_whole && querier.config.has_secondaries(tenant) {
            let secondary = querier.select_secondaries(tenant, selector, &self.budget).await?;
            if !secondary.is_empty() {
                let own = querier.select(local, tenant, (request, self.mode), SeriesOrder::Any, &self.budget);
                return Ok(secondary.with_local(Box::pin(own).await?, request.sight.range).into());
            }
            warnings = secondary.warnings;
        }
        let found = querier.select_as(local, tenant, (request, mode), options, &self.budget).await?;
        let mut selected = found.into_selected(&self.stats, &self.stop);
        selected.set.warnings.append(&mut warnings);
        Ok(selected)
    }

    /// The source of one piece of the query, which charges `budget`.
    pub(crate) fn for_piece(&self, budget: &Arc<QueryBudget>) -> Self {
        Self {
            querier: Arc::clone(&self.querier),
            tenant: self.tenant.clone(),
            stats: Arc::clone(&self.stats),
            budget: Arc::clone(budget),
            stop: self.stop.clone(),
            barrier: OnceCell::new_with(self.barrier.get().cloned()),
            missing_data: self.missing_data.clone(),
            trace: self.trace.clone(),
            source_tenants: self.source_tenants.clone(),
            selections: None,
            label_cache: self.label_cache.clone(),
            ..*self
        }
    }

    /// Whether [`Self::head_series`] exceeds `limit`. For most selectors, the sizes of postings rule that out.
    pub(crate) fn has_more_head_series(&self, request: &SelectRequest, limit: u64) -> bool {
        self.count_in_heads(request, &[], &|head, _, matchers| head.most_series(matchers)) > limit
            && self.head_series(request, &[]) > limit
    }

    /// Estimates the series of a request in all heads. One local head stands for all that have not split.
    pub(crate) fn head_series(&self, request: &SelectRequest, narrowing: &[Matcher]) -> u64 {
        self.count_in_heads(request, narrowing, &|head, (tenant, group), matchers| {
            let key = || SelectorKey::new(tenant, matchers, vec![group]);
            let Some(mut known) = self.label_cache.as_ref().and_then(|cache| cache.matches.entry(matchers, key)) else {
                return head.matches(matchers, None).count();
            };
            let count = known.next_head(head, matchers).count();
            known.store(matchers);
            count
        })
    }

    fn count_in_heads(&self, request: &SelectRequest, narrowing: &[Matcher], count: &HeadCount<'_>) -> u64 {
        let (state, mut series) = (self.querier.meta.current(), 0);
        for Branch { tenant, matchers, .. } in self.branches(request) {
            let matchers = cancellable(&[&matchers, narrowing].concat(), &self.budget);
            let count = |shard: Arc<Shard>| {
                let mut locked = LockedShard(shard.state.lock_read());
                let is_read = locked.0.head.windows().iter().any(|window| window.min_t <= request.sight.range.end);
                let head = &mut HeadReader::new(&mut locked, &tenant);
                if is_read { count(head, (&tenant, shard.group.id()), &matchers) } else { 0 }
            };
            for map in state.epochs.iter().map(|map| state.tenant_map(*map, &tenant)) {
                let local = |shard: &ShardId| self.querier.shards.get(shard_group(map.map.epoch, *shard));
                let (split, others): (Vec<_>, Vec<_>) = (map.map.ids().filter(|shard| map.uses(*shard)))
                    .partition(|shard| map.splits.of_shard(*shard).next().is_some());
                let in_split = Vec::from_iter(split.iter().filter_map(local).map(count));
                let typical = others.iter().find_map(local).map(count).or(in_split.last().copied()).unwrap_or(0);
                series += in_split.iter().sum::<u64>() + typical * (u64::from(map.width()) - in_split.len() as u64);
            }
        }
        series
    }

    pub(crate) fn source_tenants(&self) -> &[TenantId] {
        &self.source_tenants
    }

    pub(crate) fn trace(&self) -> Option<&ReadTrace> {
        self.trace.as_deref()
    }

    pub(crate) fn reads_rollups(&self) -> bool {
        self.mode != ReadMode::Raw
    }

    /// Fails if `requests` together match more series than the tenant's limit allows. Reads no samples.
    pub(crate) async fn check_series_limit(&self, requests: &[SelectRequest]) -> Result<(), Error> {
        let mut series = 0;
        for request in requests {
            for Branch { tenant, matchers, .. } in self.branches(request) {
                let selectors = [matchers];
                let found =
                    self.querier.first_series(&tenant, &selectors, (request.sight.range, usize::MAX), &self.budget);
                let found = with_fetch_stats(Arc::clone(&self.stats), self.unless_cancelled(Box::pin(found)));
                series += found.await?.len() as u64;
                self.budget.check_series(series)?;
            }
        }
        Ok(())
    }

    /// Whether the source reads other tenants and labels each series with its tenant.
    pub(crate) fn is_federated(&self) -> bool {
        !self.source_tenants.is_empty()
    }

    /// The tenants that are read.
    pub(crate) fn tenants(&self) -> &[TenantId] {
        if self.is_federated() { &self.source_tenants } else { std::slice::from_ref(&self.tenant) }
    }

    /// Where the raw samples of the selected series begin; `None` if they are complete.
    pub(crate) async fn border(&self, request: &SelectRequest) -> Result<Option<i64>, Error> {
        let (local, mut borders) = (self.local().await, Vec::new());
        for Branch { tenant, matchers, .. } in self.branches(request) {
            borders.extend(self.querier.border(local, &tenant, (&matchers, request.sight.range), &self.budget).await?);
        }
        Ok(borders.into_iter().max())
    }

    /// If `allowed`, skips unavailable data with a warning.
    pub(crate) fn partial(self, allowed: bool) -> Self {
        Self { missing_data: allowed.then(Arc::default), ..self }
    }

    /// Whether a partial response is allowed.
    pub(crate) fn is_partial(&self) -> bool {
        self.missing_data.is_some()
    }

    /// Returns the local replicas that have passed the read barrier. The barrier runs once per query, so all selectors
    /// see at least the writes acknowledged before the first selector began.
    pub(crate) async fn local(&self) -> &LocalShards {
        match self.barrier.get() {
            Some(local) => local,
            None => {
                let begin = || async {
                    let local = match self.querier.stranded_shards().filter(|_| self.is_partial()) {
                        Some(stranded) => stranded,
                        None => self.querier.barrier().await,
                    };
                    local
                        .with_missing_data(self.missing_data.clone())
                        .with_trace(self.trace.clone())
                        .with_label_cache(self.label_cache.clone())
                };
                Box::pin(self.barrier.get_or_init(begin)).await
            }
        }
    }

    /// Awaits `future` unless the query is cancelled: retries against an unavailable bucket would outlast the client.
    pub(crate) async fn unless_cancelled<T>(&self, future: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        unless_cancelled(&self.stop, future).await
    }
}

/// Awaits `future` unless `stop` fires first.
pub(crate) async fn unless_cancelled<T>(
    stop: &CancellationToken,
    future: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    tokio::select! {
        biased;
        () = stop.cancelled() => Err(Error::new(Kind::Cancelled, "the query was cancelled")),
        read = future => read,
    }
}

impl BatchSource for TenantSource {
    fn select_as<'a>(
        &'a self,
        request: &'a SelectRequest,
        kind: SelectKind,
        delivery: Delivery,
    ) -> BoxFuture<'a, Result<Selected<'a>, Error>> {
        self.select_in(None, Read::whole(request, kind), delivery)
    }
}

impl Source for TenantSource {
    fn select<'a>(&'a self, request: &'a SelectRequest) -> BoxFuture<'a, Result<SeriesSet, Error>> {
        self.select_whole(request, SelectKind::Sorted)
    }

    fn select_unsorted<'a>(&'a self, request: &'a SelectRequest) -> BoxFuture<'a, Result<SeriesSet, Error>> {
        self.select_whole(request, SelectKind::Unsorted)
    }

    fn select_unlabelled<'a>(&'a self, request: &'a SelectRequest) -> BoxFuture<'a, Result<SeriesSet, Error>> {
        self.select_whole(request, SelectKind::Unlabelled)
    }

    fn select_hours<'a>(
        &'a self,
        request: &'a SelectRequest,
        hours: HoursRequest,
    ) -> BoxFuture<'a, Result<SeriesSet, Error>> {
        self.select_whole(request, SelectKind::Hours(hours))
    }
}

/// The shards to read of each tenant. A tenant that uses none of them is absent.
pub(crate) type Subsets = BTreeMap<TenantId, LocalShards>;

/// A source whose selects read only `subsets`, or have another delivery.
pub(crate) struct ShapedSource<'a> {
    pub source: &'a TenantSource,
    pub subsets: Option<&'a Subsets>,
    pub delivery: Option<Delivery>,
}

impl BatchSource for ShapedSource<'_> {
    fn select_as<'a>(
        &'a self,
        request: &'a SelectRequest,
        kind: SelectKind,
        delivery: Delivery,
    ) -> BoxFuture<'a, Result<Selected<'a>, Error>> {
        self.source.select_in(self.subsets, Read::whole(request, kind), self.delivery.unwrap_or(delivery))
    }
}
