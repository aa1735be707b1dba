//! All samples of a tenant: heads and blocks as one source.
//!
//! *Invariants:* a read begins with one read-index per shard, so it sees everything acknowledged before it began. A
//! shard's flush floor is read when its head has been read; the table view is at least as new as what any shard says it has
//! flushed, and blocks above a shard's floor are left out, because the head still held them. What was flushed while the head
//! was read may be found in both, as the same samples, of which `query::merge` keeps one.
//!
//! *Not here:* heads of this and of other nodes (`query::heads`), look-ups without samples (`query::lookup`), putting series together (`query::gather`, `query::merge`),
//! evaluation (`promql`).

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;

use super::active::Active;
use super::blocks::Blocks;
use super::budget::{QueryBudget, Steps};
use super::distribute::AskEvaluate;
use super::gather::{Gathered, SERIES_BYTES};
use super::heads::{Ask, Gaps, HeadRead, Here};
use super::lookup::giving_up;
use super::partitions::{Numbering, Partitions, only_map};
use super::remote::Remote;
use super::selections::Selections;
use crate::block::{self, PackedSeries};
use crate::config::LiveConfig;
use crate::error::{Error, HasKind, Kind};
use crate::head::{HeadReader, Want};
use crate::ingest::Shards;
use crate::meta::{self, Views, shard_group};
use crate::model::{Matcher, Sight, TenantId};
use crate::promql::source::{SelectRequest, SeriesSet, Source};
use crate::raft::GroupId;
use crate::store::catalog::snapshot::Block;
use crate::store::counted::counting;
use crate::store::timely::Away;
use crate::store::{FetchStats, Tables};

/// Blocks read at a time by one select.
const BLOCKS_IN_FLIGHT: usize = 8;

/// What this node can answer from.
pub struct Leaf {
    /// Shards with a replica here.
    pub shards: Shards,
    /// Catalogs.
    pub tables: Arc<Tables>,
    /// Which table versions are decided.
    pub meta: Views,
    /// Lets reads see what meta decided before them; without it they see what the views hold.
    pub recent: Option<meta::Recent>,
    /// Open blocks.
    pub blocks: Blocks,
    /// Settings, for how late samples may come.
    pub config: LiveConfig,
    /// The heads of other nodes.
    pub remote: Remote,
    /// Asks other nodes to evaluate; without it everything is evaluated here.
    pub evaluate: Option<AskEvaluate>,
}

impl Leaf {
    /// The source of one query: what is fetched and held for it is counted there.
    pub fn source(self: &Arc<Self>, active: &Active) -> TenantSource {
        TenantSource {
            leaf: Arc::clone(self),
            tenant: active.job.tenant.clone(),
            stats: Arc::clone(&active.fetched),
            budget: Arc::clone(&active.budget),
            stop: active.stop.clone(),
            barrier: OnceCell::new(),
            gaps: None,
            others: Vec::new(),
            selections: None,
        }
    }

    /// Series that match, with their samples.
    pub(super) async fn select(
        &self,
        here: &Here,
        tenant: &TenantId,
        request: &SelectRequest,
        budget: &QueryBudget,
    ) -> Result<SeriesSet, Error> {
        let Some(range) = budget.visible(request.sight.range) else { return Ok(SeriesSet::default()) };
        let sight = Sight { range, ..request.sight };
        let matchers = giving_up(&request.matchers, budget);
        let mut steps = Steps::new(budget);
        let from_head = |head: &mut HeadReader<'_>, matchers: &[Matcher]| {
            head.select_within(matchers, sight, |one| steps.charge((one.bytes() + SERIES_BYTES) as u64))
        };
        let ask = Ask { tenant, want: Want::Samples, matchers: &matchers, range };
        let (heads, blocks) = self.read(here, ask, budget, from_head).await?;
        let mut gathered = Gathered::default();
        for head in heads {
            gathered.add_head(head.epoch(), head.found?);
        }
        if !blocks.is_empty() {
            // Apart, as all that most selects do without: it would make every one of them larger.
            Box::pin(self.add_blocks(&mut gathered, blocks, (&matchers, sight, here), budget)).await?;
        }
        // What patterns found is worth nothing once they gave up.
        budget.check()?;
        let map = here.only.as_ref().map(|only| only.map).or_else(|| only_map(&self.meta.current()));
        let numbering = Numbering::new(map, tenant);
        let series = gathered.into_series(|labels| numbering.of(labels));
        budget.check_series(series.len() as u64)?;
        Ok(SeriesSet { series, warnings: here.warnings() })
    }

    async fn add_blocks(
        &self,
        gathered: &mut Gathered,
        blocks: Vec<Arc<Block>>,
        (matchers, sight, here): (&[Matcher], Sight, &Here),
        budget: &QueryBudget,
    ) -> Result<(), Error> {
        let only = &here.only;
        let read = |block: Arc<Block>| async move {
            let reader = self.blocks.open(&block).await?;
            let before = AtomicU64::new(0);
            let admit = |bytes: usize| {
                before.fetch_add(bytes as u64, Ordering::Relaxed);
                budget.charge(bytes as u64).map_err(block::Error::Refused)
            };
            let wanted = |hash| only.as_ref().is_none_or(|only| only.has_hash(hash));
            let found = reader.select_hashes(matchers, sight, wanted, &admit).await.map_err(storage)?;
            // What comes to be held while it is decoded is known only now.
            let shared = found.first().map_or(0, PackedSeries::shared_bytes);
            let each = |s: &PackedSeries| size_of_val(s) + s.labels.heap_bytes() + SERIES_BYTES;
            let bytes = (shared + found.iter().map(each).sum::<usize>()) as u64;
            budget.charge(bytes.saturating_sub(before.into_inner()))?;
            Ok::<_, Error>((block, found))
        };
        let reads = blocks.into_iter().map(|block| async move {
            match read(block).await {
                Err(e) if here.does_without(&e) => Ok(None),
                read => read.map(Some),
            }
        });
        let read: Vec<_> = stream::iter(reads).buffered(BLOCKS_IN_FLIGHT).try_collect().await?;
        for (block, found) in read.into_iter().flatten() {
            gathered.add_block((block.tags.epoch.map_or(0, |e| e.0), block.tags.sequence), found);
        }
        Ok(())
    }

    /// Reads all heads, and says which blocks hold the rest of the range.
    pub(super) async fn read<T>(
        &self,
        here: &Here,
        ask: Ask<'_>,
        budget: &QueryBudget,
        from_head: impl FnMut(&mut HeadReader<'_>, &[Matcher]) -> T,
    ) -> Result<(Vec<HeadRead<T>>, Vec<Arc<Block>>), Error> {
        let heads = self.read_heads(here, ask, budget, from_head).await?;
        let blocks = match self.blocks_in(ask.tenant, &heads, ask.range).await {
            Err(e) if here.does_without(&e) => Vec::new(),
            blocks => blocks?,
        };
        let floors: HashMap<GroupId, u64> = heads.iter().map(|h| (h.group, h.flushed)).collect();
        let in_table = |block: &Arc<Block>| match block.tags.epoch.zip(block.tags.shard) {
            // Series of the other shards are not wanted, and their floors not known.
            Some((epoch, shard)) if here.only.as_ref().is_some_and(|o| o.map.epoch == epoch && !o.has(shard)) => false,
            Some((epoch, shard)) => {
                floors.get(&shard_group(epoch, shard)).is_none_or(|floor| block.tags.sequence <= *floor)
            }
            None => true,
        };
        Ok((heads, blocks.into_iter().filter(in_table).collect()))
    }
}

/// Storage that cannot be read now, in the words of a query: whoever asks did nothing wrong.
pub(super) fn storage(e: impl HasKind + std::error::Error + 'static) -> Error {
    if let Some(away) = Away::behind(&e) {
        return Error::new(Kind::Unavailable, away.to_string());
    }
    let kind = match e.kind() {
        Kind::NotFound | Kind::Invalid => Kind::Internal,
        kind => kind,
    };
    Error::new(kind, e.to_string())
}

/// One tenant's samples, for one query.
pub struct TenantSource {
    pub(super) leaf: Arc<Leaf>,
    pub(super) tenant: TenantId,
    stats: Arc<FetchStats>,
    budget: Arc<QueryBudget>,
    stop: CancellationToken,
    barrier: OnceCell<Here>,
    /// Where a partial answer was asked for.
    gaps: Option<Arc<Gaps>>,
    /// Whose samples are read in place of the tenant's, if any are.
    others: Vec<TenantId>,
    /// Where several queries read.
    selections: Option<Selections>,
}

impl TenantSource {
    /// Reads the samples of these tenants, if there are any, in place of its own.
    pub(super) fn of_tenants(self, tenants: &[TenantId]) -> Self {
        Self { others: tenants.to_vec(), ..self }
    }

    /// For several queries, which select what is equal once.
    pub(super) fn shared(self) -> Self {
        Self { selections: Some(Selections::default()), ..self }
    }

    /// Whether series say whose they are.
    pub(super) fn is_federated(&self) -> bool {
        !self.others.is_empty()
    }

    /// Leaves out what cannot be read now, if that `is_wanted`, and says so.
    pub(super) fn partial(self, is_wanted: bool) -> Self {
        Self { gaps: is_wanted.then(Arc::default), ..self }
    }

    /// Whether something may be left out.
    pub(super) fn is_partial(&self) -> bool {
        self.gaps.is_some()
    }

    /// What is here, once per query: all its selectors see at least what was acknowledged when the first one began.
    pub(super) async fn here(&self) -> &Here {
        match self.barrier.get() {
            Some(here) => here,
            None => {
                let begin = || async { self.leaf.barrier().await.with_gaps(self.gaps.clone()) };
                Box::pin(self.barrier.get_or_init(begin)).await
            }
        }
    }

    /// What `reading` comes to, unless the query is ended: a bucket that is away is waited for longer than anybody waits.
    pub(super) async fn unless_ended<T>(&self, reading: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        unless_ended(&self.stop, reading).await
    }
}

/// What `reading` comes to, unless `stop` comes first.
pub(super) async fn unless_ended<T>(
    stop: &CancellationToken,
    reading: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    tokio::select! {
        biased;
        () = stop.cancelled() => Err(Error::new(Kind::Cancelled, "the query was ended")),
        read = reading => read,
    }
}

impl Source for TenantSource {
    fn select<'a>(&'a self, request: &'a SelectRequest) -> BoxFuture<'a, Result<SeriesSet, Error>> {
        let reading = async {
            if let Some(known) = self.selections.as_ref().and_then(|selections| selections.find(request)) {
                return Ok(known);
            }
            let here = self.here().await;
            let found = match self.is_federated() {
                true => Box::pin(self.leaf.select_of(here, &self.others, request, &self.budget)).await?,
                false => self.leaf.select(here, &self.tenant, request, &self.budget).await?,
            };
            Ok(match &self.selections {
                Some(selections) => selections.keep(request, found),
                None => found,
            })
        };
        Box::pin(counting(Arc::clone(&self.stats), self.unless_ended(reading)))
    }
}

/// The same samples, for some requests those of some partitions only.
pub(super) struct InParts<'a> {
    pub(super) source: &'a TenantSource,
    /// What is read for those requests.
    pub(super) here: Here,
    /// Those requests.
    pub(super) requests: Vec<&'a SelectRequest>,
}

impl Source for InParts<'_> {
    fn select<'a>(&'a self, request: &'a SelectRequest) -> BoxFuture<'a, Result<SeriesSet, Error>> {
        let TenantSource { leaf, tenant, stats, budget, .. } = self.source;
        if !self.requests.iter().any(|r| std::ptr::eq(*r, request)) {
            return self.source.select(request);
        }
        if self.here.only.as_ref().is_some_and(Partitions::is_empty) {
            return Box::pin(async { Ok(SeriesSet::default()) });
        }
        let reading = leaf.select(&self.here, tenant, request, budget);
        Box::pin(counting(Arc::clone(stats), self.source.unless_ended(reading)))
    }
}
