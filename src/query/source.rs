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
use std::sync::atomic::{AtomicU64, Ordering};

use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;

use super::active::ActiveQuery;
use super::budget::{BatchedCharge, QueryBudget, cancellable};
use super::error::storage_error;
use super::gather::{SERIES_BYTES, SeriesCollector};
use super::heads::{HeadRead, LocalShards, MissingData};
use super::partitions::{Partitioner, ShardSubset, sole_shard_map};
use super::querier::Querier;
use super::remote::wire::HeadQuery;
use super::selections::Selections;
use crate::block::{self, PackedSeries};
use crate::error::{Error, Kind};
use crate::head::{HeadPartKind, HeadReader};
use crate::meta::shard_group;
use crate::model::{Matcher, SampleSelection, TenantId};
use crate::promql::source::{SelectRequest, SeriesSet, Source};
use crate::raft::GroupId;
use crate::store::FetchStats;
use crate::store::catalog::snapshot::Block;
use crate::store::fetch_stats::with_fetch_stats;

/// Blocks read concurrently by one select.
const BLOCKS_IN_FLIGHT: usize = 8;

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
            source_tenants: Vec::new(),
            selections: None,
        }
    }

    /// Selects the matching series with their samples.
    pub(super) async fn select(
        &self,
        local: &LocalShards,
        tenant: &TenantId,
        request: &SelectRequest,
        budget: &QueryBudget,
    ) -> Result<SeriesSet, Error> {
        let Some(range) = budget.visible(request.sight.range) else { return Ok(SeriesSet::default()) };
        let selection = SampleSelection { range, ..request.sight };
        let matchers = cancellable(&request.matchers, budget);
        let mut charges = BatchedCharge::new(budget);
        let from_head = |head: &mut HeadReader<'_>, matchers: &[Matcher]| {
            head.select_within(matchers, selection, |head_series| {
                charges.charge((head_series.bytes() + SERIES_BYTES) as u64)
            })
        };
        let query = HeadQuery { tenant, kind: HeadPartKind::Samples, matchers: &matchers, range };
        let (heads, blocks) = self.read(local, query, budget, from_head).await?;
        let mut collector = SeriesCollector::default();
        for head in heads {
            collector.add_head(head.epoch(), head.found?);
        }
        if !blocks.is_empty() {
            // Boxed, like other rare paths, to keep the future of every select small.
            Box::pin(self.add_blocks(&mut collector, blocks, (&matchers, selection, local), budget)).await?;
        }
        // A cancelled regex matcher returns unreliable matches.
        budget.check()?;
        let map = local.subset.as_ref().map(|subset| subset.map).or_else(|| sole_shard_map(&self.meta.current()));
        let partitioner = Partitioner::new(map, tenant);
        let series = collector.into_series(|labels| partitioner.of(labels));
        budget.check_series(series.len() as u64)?;
        Ok(SeriesSet { series, warnings: local.warnings() })
    }

    async fn add_blocks(
        &self,
        collector: &mut SeriesCollector,
        blocks: Vec<Arc<Block>>,
        (matchers, selection, local): (&[Matcher], SampleSelection, &LocalShards),
        budget: &QueryBudget,
    ) -> Result<(), Error> {
        let subset = &local.subset;
        let read = |block: Arc<Block>| async move {
            let reader = self.blocks.open(&block).await?;
            let charged_bytes = AtomicU64::new(0);
            let admit = |bytes: usize| {
                charged_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
                budget.charge(bytes as u64).map_err(block::Error::Refused)
            };
            let is_wanted = |hash| subset.as_ref().is_none_or(|subset| subset.has_hash(hash));
            let found = reader.select_hashes(matchers, selection, is_wanted, &admit).await.map_err(storage_error)?;
            // The memory needed for decoding is known only now.
            let shared_bytes = found.first().map_or(0, PackedSeries::shared_bytes);
            let series_bytes = |s: &PackedSeries| size_of_val(s) + s.labels.heap_bytes() + SERIES_BYTES;
            let bytes = (shared_bytes + found.iter().map(series_bytes).sum::<usize>()) as u64;
            budget.charge(bytes.saturating_sub(charged_bytes.into_inner()))?;
            Ok::<_, Error>((block, found))
        };
        let reads = blocks.into_iter().map(|block| async move {
            match read(block).await {
                Err(e) if local.skip_unavailable(&e) => Ok(None),
                read => read.map(Some),
            }
        });
        let read: Vec<_> = stream::iter(reads).buffered(BLOCKS_IN_FLIGHT).try_collect().await?;
        for (block, found) in read.into_iter().flatten() {
            collector.add_block(block.rank(), found);
        }
        Ok(())
    }

    /// Reads all heads, and lists the blocks that hold the rest of the range.
    pub(super) async fn read<T>(
        &self,
        local: &LocalShards,
        query: HeadQuery<'_>,
        budget: &QueryBudget,
        from_head: impl FnMut(&mut HeadReader<'_>, &[Matcher]) -> T,
    ) -> Result<(Vec<HeadRead<T>>, Vec<Arc<Block>>), Error> {
        let heads = self.read_heads(local, query, budget, from_head).await?;
        let blocks = match self.blocks_in(query.tenant, &heads, query.range).await {
            Err(e) if local.skip_unavailable(&e) => Vec::new(),
            blocks => blocks?,
        };
        let floors: HashMap<GroupId, u64> = heads.iter().map(|h| (h.group, h.flushed)).collect();
        let is_needed = |block: &Arc<Block>| match block.tags.epoch.zip(block.tags.shard) {
            // Skip shards outside the requested partitions; their flush floors were not read.
            Some((epoch, shard)) if local.subset.as_ref().is_some_and(|o| o.map.epoch == epoch && !o.has(shard)) => {
                false
            }
            Some((epoch, shard)) => {
                floors.get(&shard_group(epoch, shard)).is_none_or(|floor| block.tags.sequence <= *floor)
            }
            None => true,
        };
        Ok((heads, blocks.into_iter().filter(is_needed).collect()))
    }
}

/// One tenant's samples, for one query.
pub struct TenantSource {
    pub(super) querier: Arc<Querier>,
    pub(super) tenant: TenantId,
    stats: Arc<FetchStats>,
    budget: Arc<QueryBudget>,
    stop: CancellationToken,
    barrier: OnceCell<LocalShards>,
    /// Set if the client allows a partial response.
    missing_data: Option<Arc<MissingData>>,
    /// Tenants to read instead of `tenant`, if not empty.
    source_tenants: Vec<TenantId>,
    /// Set if a batch of queries shares this source.
    selections: Option<Selections>,
}

impl TenantSource {
    /// Reads `tenants`, if not empty, instead of the query's own tenant.
    pub(super) fn with_source_tenants(self, tenants: &[TenantId]) -> Self {
        Self { source_tenants: tenants.to_vec(), ..self }
    }

    /// Caches selections, so that a batch of queries reads identical ones once.
    pub(super) fn with_selection_cache(self) -> Self {
        Self { selections: Some(Selections::default()), ..self }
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
                let begin = || async { self.querier.barrier().await.with_missing_data(self.missing_data.clone()) };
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
        let future = async {
            if let Some(cached) = self.selections.as_ref().and_then(|selections| selections.find(request)) {
                return Ok(cached);
            }
            let local = self.local().await;
            let found = match self.is_federated() {
                true => {
                    Box::pin(self.querier.select_federated(local, &self.source_tenants, request, &self.budget)).await?
                }
                false => self.querier.select(local, &self.tenant, request, &self.budget).await?,
            };
            Ok(match &self.selections {
                Some(selections) => selections.insert(request, found),
                None => found,
            })
        };
        Box::pin(with_fetch_stats(Arc::clone(&self.stats), self.unless_cancelled(future)))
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

impl Source for RestrictedSource<'_> {
    fn select<'a>(&'a self, request: &'a SelectRequest) -> BoxFuture<'a, Result<SeriesSet, Error>> {
        let TenantSource { querier, tenant, stats, budget, .. } = self.source;
        if !self.requests.iter().any(|r| std::ptr::eq(*r, request)) {
            return self.source.select(request);
        }
        if self.local.subset.as_ref().is_some_and(ShardSubset::is_empty) {
            return Box::pin(async { Ok(SeriesSet::default()) });
        }
        let future = querier.select(&self.local, tenant, request, budget);
        Box::pin(with_fetch_stats(Arc::clone(stats), self.source.unless_cancelled(future)))
    }
}
