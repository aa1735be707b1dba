//! Reads the heads of all shards: local replicas directly, the others as parts fetched from remote nodes.
//!
//! *Terms:*
//! - *barrier*: waiting until local replicas have applied every write acknowledged before the query.
//! - *part*: the subset of a remote head that one request needs, decoded into a `Head`.
//!
//! *Flow:*
//! 1. The barrier determines which local replicas are usable.
//! 2. Parts of the remaining shards are fetched, and all heads are visited.
//! 3. The table is read at a version that includes everything those heads have flushed.
//!
//! *Invariants:*
//! - A request gets the same answer from its part as from the full head, so shard placement cannot change a result.
//! - Heads are visited in group order, regardless of arrival order. A sequential read visits the remote ones first.
//! - Every head includes all writes acknowledged before the query began: local replicas wait for a read index at the
//!   barrier, remote ones before extracting a part. Only a stranded node's own rules and partial answers go without.
//!
//! *Not here:* reading blocks (`select`), fetching parts (`query::remote::heads_client`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, OptionFuture, join_all};
use parking_lot::Mutex;

use super::bucket_probe::BucketRead;
use super::partitions::{ShardSubset, sole_shard_of};
use super::read_trace::ReadTrace;
use super::sample_filter::SampleFilter;
use crate::cache::label_cache::LabelCache;
use crate::error::storage_error;
use crate::jobs::budget::QueryBudget;
use crate::querier::Querier;
use crate::remote::heads_client::RemotePart;
use crate::remote::wire::HeadQuery;
use crate::rule::is_lone;
use metrolith_catalog::meta::{self, TenantMap, shard_of_group};
use metrolith_catalog::store::catalog::horizon::Horizon;
use metrolith_catalog::store::catalog::snapshot::TableSnapshot;
use metrolith_catalog::store::layout::{HOURLY, RAW};
use metrolith_env::LongLock;
use metrolith_ingest::shard::ingester::Shard;
use metrolith_ingest::shard::machine::LockedShard;
use metrolith_ingest::stranded::StrandedHead;
use metrolith_model::error::{Error, Kind};
use metrolith_model::work_limit;
use metrolith_model::{Matcher, TenantId, TimeRange};
use metrolith_raft::{Group, GroupId, ReplicaStatuses};
use metrolith_storage::head::HeadPartKind;
use metrolith_storage::head::HeadReader;

/// How long to wait for the local meta replica to reach a table version reported by a shard.
const META_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
const STRANDED_WARNING: &str = "partial answer: a majority of replicas is missing, so this node has only its own replicas and what it has scraped since";

tokio::task_local! {
    static PASSED: Option<Arc<LocalShards>>;
}

/// Runs the work of a job. If that has `passed` the barrier, its reads do not wait for it again.
pub(crate) fn behind<T>(passed: Option<Arc<LocalShards>>, work: impl FnOnce() -> T) -> T {
    PASSED.sync_scope(passed, work)
}

/// A query's view of a tenant's table.
enum TableLookup {
    /// The tenant has no table.
    None,
    /// The caller needed only the table's horizon, so the catalog was not read.
    HorizonOnly(Horizon),
    /// The full catalog snapshot.
    Read(Arc<TableSnapshot>),
}

/// The result of reading one shard's head.
pub(crate) struct HeadRead<T> {
    pub(crate) group: GroupId,
    /// The sequence number of the shard's last completed flush.
    pub(crate) flushed: u64,
    /// The version of the tenant's table that includes everything the shard has flushed.
    pub(crate) table_version: Option<u64>,
    /// The version of the tenant's last delete that the shard has applied; 0 if there is none.
    pub(crate) last_delete: u64,
    /// Whether the shard has stopped accepting writes.
    sealed: bool,
    /// How often the shard has split for the tenant.
    splits: u32,
    pub(crate) found: T,
}

impl<T> HeadRead<T> {
    /// Visits a part and releases its memory.
    fn of_part(
        part: RemotePart<'_>,
        tenant: &TenantId,
        from_head: &mut impl FnMut(&mut HeadReader<'_>, &[Matcher]) -> T,
    ) -> Self {
        Self {
            group: part.group,
            flushed: part.flushed,
            table_version: part.table_version,
            last_delete: part.last_delete,
            sealed: part.sealed,
            splits: part.splits,
            found: from_head(&mut HeadReader::new(&mut &part.head, tenant), &[]),
        }
    }

    fn of_stranded(
        head: &StrandedHead,
        query: HeadQuery<'_>,
        from_head: &mut impl FnMut(&mut HeadReader<'_>, &[Matcher]) -> T,
    ) -> Self {
        let found = from_head(&mut HeadReader::new(&mut head.read(), query.tenant), query.matchers);
        let group = GroupId::ALERTING;
        Self { group, flushed: 0, table_version: None, last_delete: 0, sealed: false, splits: 0, found }
    }

    /// Whether the shard is sealed or has split, and `state` lacks the shards that its series go to.
    fn has_unknown_successors(&self, state: &meta::State, tenant: &TenantId) -> bool {
        shard_of_group(self.group).is_some_and(|(epoch, shard)| {
            (self.sealed && epoch == state.shard_map.epoch)
                || self.splits as usize > state.splits_of(epoch, tenant).of_shard(shard).count()
        })
    }

    pub(crate) fn epoch(&self) -> u64 {
        // The head of a stranded node comes after all shards, and repeats their series.
        shard_of_group(self.group).map_or(u64::MAX, |(epoch, _)| epoch.0)
    }
}

/// Replicas of this node that have applied everything acknowledged before the query began.
#[derive(Clone, Default)]
pub(crate) struct LocalShards {
    /// Sorted by group id.
    shards: Vec<Arc<Shard>>,
    /// Whether this node has applied everything meta committed before the query began.
    is_meta_current: bool,
    /// Restricts the read to these shards.
    pub(crate) subset: Option<ShardSubset>,
    /// Set if the client allows a partial response.
    pub(crate) missing_data: Option<Arc<MissingData>>,
    /// Set if the query is explained.
    pub(crate) trace: Option<Arc<ReadTrace>>,
    /// Set if selections may use the node's cache.
    pub(crate) label_cache: Option<Arc<LabelCache>>,
    /// Set if only these samples are wanted.
    pub(crate) sample_filter: Option<Arc<SampleFilter>>,
    /// Whether each part is released before the next is fetched.
    is_sequential: bool,
    /// If set, the replicas have passed no barrier, and no other node is asked.
    pub(crate) stranded: Option<Arc<StrandedHead>>,
}

/// Warnings about the data missing from a partial response.
#[derive(Default)]
pub(crate) struct MissingData(Mutex<BTreeSet<String>>);

impl LocalShards {
    /// Whether the group has a usable local replica.
    pub(crate) fn has(&self, group: GroupId) -> bool {
        self.get(group).is_some()
    }

    pub(crate) fn get(&self, group: GroupId) -> Option<&Arc<Shard>> {
        self.shards.get(self.shards.binary_search_by_key(&group, |shard| shard.group.id()).ok()?)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.shards.is_empty()
    }

    pub(crate) fn groups(&self) -> Vec<GroupId> {
        self.shards.iter().map(|shard| shard.group.id()).collect()
    }

    /// Restricts reads to some shards.
    pub(crate) fn restricted(&self, subset: ShardSubset) -> Self {
        let is_wanted = |(epoch, shard)| epoch != subset.epoch() || subset.may_overlap(shard);
        let is_wanted_replica = |shard: &&Arc<Shard>| shard_of_group(shard.group.id()).is_some_and(is_wanted);
        let shards = self.shards.iter().filter(is_wanted_replica).cloned().collect();
        Self {
            shards,
            is_meta_current: self.is_meta_current,
            subset: Some(subset),
            missing_data: self.missing_data.clone(),
            trace: self.trace.clone(),
            label_cache: self.label_cache.clone(),
            sample_filter: self.sample_filter.clone(),
            is_sequential: self.is_sequential,
            stranded: self.stranded.clone(),
        }
    }

    /// Fetches one part at a time. This is slower, but a read that keeps no samples needs the memory of only one shard.
    pub(crate) fn sequential(self) -> Self {
        Self { is_sequential: true, ..self }
    }

    /// Allows a partial response if `missing_data` is set.
    pub(crate) fn with_missing_data(self, missing_data: Option<Arc<MissingData>>) -> Self {
        if let Some(missing_data) = missing_data.as_ref().filter(|_| self.stranded.is_some()) {
            missing_data.0.lock().insert(STRANDED_WARNING.to_owned());
        }
        Self { missing_data, ..self }
    }

    /// Records all reads in `trace`, if it is set.
    pub(crate) fn with_trace(self, trace: Option<Arc<ReadTrace>>) -> Self {
        Self { trace, ..self }
    }

    /// Lets selections use `label_cache`, if it is set.
    pub(crate) fn with_label_cache(self, label_cache: Option<Arc<LabelCache>>) -> Self {
        Self { label_cache: label_cache.filter(|_| self.stranded.is_none()), ..self }
    }

    /// Whether a partial response may skip the data that `e` reports as unavailable. If so, records a warning.
    pub(crate) fn skip_unavailable(&self, e: &Error) -> bool {
        let Some(missing_data) = self.missing_data.as_ref().filter(|_| e.kind == Kind::Unavailable) else {
            return false;
        };
        missing_data.0.lock().insert(format!("partial answer: {}", e.message));
        true
    }

    /// Warnings for the data skipped so far.
    pub(crate) fn warnings(&self) -> Vec<String> {
        self.missing_data.as_ref().map_or_else(Vec::new, |missing_data| missing_data.0.lock().iter().cloned().collect())
    }
}

impl Querier {
    /// Waits until this node has applied all acknowledged writes and has the current shard map. A replica that cannot
    /// get a read index is treated as absent, so its shard is read from another node.
    pub(crate) async fn barrier(&self) -> LocalShards {
        match PASSED.try_with(|passed| passed.as_deref().cloned()) {
            Ok(Some(passed)) => passed,
            _ => match self.stranded_shards().filter(|_| is_lone()) {
                Some(stranded) => stranded,
                None => self.remote.with_quorum_probes(self.ready_shards()).await,
            },
        }
    }

    /// All that this node has, if it is stranded.
    pub(crate) fn stranded_shards(&self) -> Option<LocalShards> {
        let stranded = Some(self.shards.stranded()?);
        let (mut shards, state) = (Vec::clone(&self.shards.all()), self.meta.current());
        shards.retain(|shard| !has_retired(&state, shard));
        Some(LocalShards { shards, is_meta_current: true, stranded, ..LocalShards::default() })
    }

    /// Passes the barrier ahead of a job that has arrived; see [`behind`].
    pub(crate) fn pass_barrier(&self) -> BoxFuture<'_, Arc<LocalShards>> {
        Box::pin(async { Arc::new(self.barrier().await) })
    }

    async fn ready_shards(&self) -> LocalShards {
        // Skip learners: the query would have to wait for them to catch up.
        let mut shards = Vec::clone(&self.shards.all());
        shards.retain(|shard| shard.group.is_voter());
        let meta_barrier = self.meta_barrier.as_ref();
        let meta = meta_barrier.and_then(meta::MetaBarrier::group);
        let groups: Vec<&Group> = shards.iter().map(|shard| &shard.group).chain(meta).collect();
        let statuses = ReplicaStatuses::fetch(&groups).await;
        // Catch up with meta, or the shards of a newer epoch would be missed.
        let is_meta_current =
            OptionFuture::from(meta_barrier.map(|meta_barrier| meta_barrier.catch_up(&statuses))).await;
        let state = self.meta.current();
        // Skip shards that meta dropped after a reshard: their other replicas may be gone, so a read index would stall.
        shards.retain(|shard| !has_retired(&state, shard));
        let statuses = &statuses;
        let (mut ready, lagging): (Vec<_>, Vec<_>) =
            shards.into_iter().partition(|shard| shard.group.has_applied_all(statuses));
        let caught_up = join_all(lagging.into_iter().map(|shard| async move {
            let index = async { shard.group.read_index_from(statuses).await.map_err(storage_error) };
            let result = self.remote.unless_quorum_lost(&[shard.group.id()], index).await;
            let log_failure =
                |e| tracing::debug!(group = %shard.group.id(), error = %e, "no read index, trying other replicas");
            result.map_err(log_failure).is_ok().then_some(shard)
        }));
        ready.extend(caught_up.await.into_iter().flatten());
        ready.sort_by_key(|shard| shard.group.id());
        let is_meta_current = is_meta_current == Some(true);
        LocalShards { shards: ready, is_meta_current, ..LocalShards::default() }
    }

    /// Calls `from_head` on every head that may hold the tenant, with the matchers still to apply (none for remote
    /// parts, which are already filtered).
    pub(crate) async fn read_heads<T>(
        &self,
        local: &LocalShards,
        query: HeadQuery<'_>,
        budget: &QueryBudget,
        mut from_head: impl FnMut(&mut HeadReader<'_>, &[Matcher]) -> T,
    ) -> Result<Vec<HeadRead<T>>, Error> {
        check_branch(query, budget)?;
        let state = self.meta.current();
        if state.epochs.is_empty() {
            // Every cluster has shards, so an empty result would be wrong.
            return Err(Error::new(Kind::Unavailable, "this node has not received the shard map yet"));
        }
        let is_selected =
            |group| local.subset.as_ref().is_none_or(|subset| subset.overlaps(&state, group, query.tenant));
        let is_used = |group| state.may_hold(group, query.tenant) && is_selected(group);
        let is_remote = |group: &GroupId| local.stranded.is_none() && !local.has(*group) && is_used(*group);
        let mut remote_groups = Vec::from_iter(state.live_shards().filter(is_remote));
        let may_skip = |e: &Error| local.skip_unavailable(e);
        let mut found = Vec::with_capacity(local.shards.len() + remote_groups.len());
        if local.is_sequential {
            for group in std::mem::take(&mut remote_groups) {
                let parts = Box::pin(self.remote.parts(vec![group], query, budget, &self.meta, may_skip)).await?;
                found.extend(parts.into_iter().map(|part| HeadRead::of_part(part, query.tenant, &mut from_head)));
            }
        }
        let parts = match remote_groups.is_empty() {
            true => Vec::new(),
            false => Box::pin(self.remote.parts(remote_groups, query, budget, &self.meta, may_skip)).await?,
        };
        let mut parts = parts.into_iter().peekable();
        for shard in local.shards.iter().filter(|shard| is_used(shard.group.id())) {
            let group = shard.group.id();
            while let Some(part) = parts.next_if(|part| part.group < group) {
                found.push(HeadRead::of_part(part, query.tenant, &mut from_head));
            }
            let mut locked = LockedShard(shard.state.lock_read());
            let value = from_head(&mut HeadReader::new(&mut locked, query.tenant), query.matchers);
            // Read the ledger (the shard's record of flushes and deletes) after the head, so that its table version
            // covers anything flushed meanwhile.
            let ledger = &locked.0.ledger;
            found.push(HeadRead {
                group,
                flushed: ledger.flushed,
                table_version: ledger.tables.get(query.tenant.as_str()).copied(),
                last_delete: ledger.last_delete(query.tenant).version,
                sealed: ledger.sealed,
                splits: ledger.split_count(query.tenant),
                found: value,
            });
        }
        found.extend(parts.map(|part| HeadRead::of_part(part, query.tenant, &mut from_head)));
        found.extend(local.stranded.as_ref().map(|head| HeadRead::of_stranded(head, query, &mut from_head)));
        if !local.is_meta_current && found.iter().any(|head| head.has_unknown_successors(&state, query.tenant)) {
            let message = "this node has not learnt of the cluster's newest shards, and meta is unavailable";
            let error = Error::new(Kind::Unavailable, message);
            if !local.skip_unavailable(&error) {
                return Err(error);
            }
        }
        Ok(found)
    }

    /// Returns a version of the tenant's table that includes everything `heads` have flushed; `None` if the tenant
    /// has no table, or if a cached horizon shows that `range` starts after the table's newest sample. In both cases
    /// the bucket is not read.
    pub(crate) async fn table_for<T>(
        &self,
        tenant: &TenantId,
        heads: &[HeadRead<T>],
        range: TimeRange,
    ) -> Result<Option<Arc<TableSnapshot>>, Error> {
        match self.table(tenant, heads, |horizon| horizon.newest_ms < range.start).await? {
            TableLookup::Read(table) => Ok(Some(table)),
            TableLookup::None | TableLookup::HorizonOnly(_) => Ok(None),
        }
    }

    /// Whether the table had samples from `start` on when it was last read. This is only a hint.
    pub(crate) fn has_blocks_from(&self, tenant: &TenantId, start: i64) -> bool {
        self.tables.horizons().get(tenant).is_some_and(|horizon| horizon.newest_ms >= start)
    }

    /// Whether `range` may have a block that several shards of `map` share. This too is a hint, and reads no table.
    pub(crate) fn has_shared_blocks(&self, tenant: &TenantId, map: &TenantMap, range: TimeRange) -> bool {
        let is_shared = |table: Arc<TableSnapshot>| {
            let mut blocks = table.blocks_in(RAW, range).chain(table.blocks_in(HOURLY, range));
            blocks.any(|block| sole_shard_of(block, map).is_none())
        };
        let table = || self.tables.loaded(&self.meta.current().tables.get(tenant)?.dir(tenant));
        self.has_blocks_from(tenant, range.start) && table().is_none_or(is_shared)
    }

    /// The last table version that added or deleted samples. Flushes and compactions do not count: they only move
    /// samples.
    pub(crate) async fn history_version<T>(
        &self,
        tenant: &TenantId,
        heads: &[HeadRead<T>],
    ) -> Result<Option<u64>, Error> {
        Ok(match self.table(tenant, heads, |_| true).await? {
            TableLookup::None => None,
            TableLookup::HorizonOnly(horizon) => horizon.history,
            TableLookup::Read(table) => table.history_version(),
        })
    }

    /// Timestamp of the newest sample in the tenant's table.
    pub(crate) async fn newest_in_table<T>(
        &self,
        tenant: &TenantId,
        heads: &[HeadRead<T>],
    ) -> Result<Option<i64>, Error> {
        Ok(match self.table(tenant, heads, |_| true).await? {
            TableLookup::None => None,
            TableLookup::HorizonOnly(horizon) => Some(horizon.newest_ms),
            TableLookup::Read(table) => Horizon::of(&table).map(|horizon| horizon.newest_ms),
        })
    }

    /// Returns the tenant's table at a version that includes everything `heads` have flushed. The catalog is read only
    /// if `is_sufficient` rejects the horizon.
    async fn table<T>(
        &self,
        tenant: &TenantId,
        heads: &[HeadRead<T>],
        is_sufficient: impl Fn(&Horizon) -> bool,
    ) -> Result<TableLookup, Error> {
        let flushed_version = heads.iter().filter_map(|h| h.table_version).max();
        let state = match flushed_version {
            Some(version) => self.wait_for_table_version(tenant, version).await?,
            None => self.meta.current(),
        };
        // Meta holds the *pending* commits, which may not be in the bucket yet.
        let pending = state.tables.get(tenant).cloned();
        let committed_version = pending.as_ref().and_then(|t| t.version);
        let (Some(version), Some(dir)) =
            (committed_version.max(flushed_version), pending.as_ref().map(|t| t.dir(tenant)))
        else {
            // The tenant has never flushed. Cache nothing for it: clients can invent any number of tenant names.
            return Ok(TableLookup::None);
        };
        let pending = move |v| pending.as_ref().and_then(|t| t.pending_at(v));
        let horizon = self.tables.horizon(&dir, version, &pending).filter(&is_sufficient);
        // A horizon cached on disk may belong to a table version that the cluster no longer has.
        let is_committed = |horizon: &Horizon| {
            let state = self.meta.current();
            state.tables.get(tenant).and_then(|table| table.version) >= Some(horizon.version)
        };
        if let Some(horizon) = horizon.filter(is_committed) {
            return Ok(TableLookup::HorizonOnly(horizon));
        }
        if work_limit::is_attempt() && !self.tables.has_version(&dir, version) {
            // Applying versions takes as long as the table is large.
            work_limit::give_up();
        }
        let read = Box::pin(async { self.tables.at(&dir, Some(version), pending).await.map_err(storage_error) });
        self.blocks.probe.guard(self.tables.bucket().store(), BucketRead::Catalog, read).await.map(TableLookup::Read)
    }

    /// Waits until the local meta replica has table version `version`. The bucket may not have that commit yet.
    async fn wait_for_table_version(&self, tenant: &TenantId, version: u64) -> Result<Arc<meta::State>, Error> {
        let mut views = self.meta.clone();
        let limit = self.remote.timing.deadline(META_CATCH_UP_TIMEOUT);
        let result = tokio::time::timeout(limit, views.wait_for_table(tenant, version)).await;
        result.ok().flatten().ok_or_else(|| {
            let message = format!("version {version} of the table of tenant {tenant} is not known to this node yet");
            Error::new(Kind::Unavailable, message)
        })
    }
}

/// Whether the shard is emptied or dropped after a reshard. If so, all its samples are in the tables of `state`.
fn has_retired(state: &meta::State, shard: &Shard) -> bool {
    // An epoch newer than the local shard map is not retired, only not applied here yet.
    let group = shard.group.id();
    shard.epoch < state.shard_map.epoch && (!state.has_group(group) || state.emptied.contains(&group))
}

/// Fails if a read has bypassed `federated::Branch`.
fn check_branch(query: HeadQuery<'_>, budget: &QueryBudget) -> Result<(), Error> {
    if query.tenant.is_union() {
        return Err(Error::new(Kind::Internal, "BUG: a union of tenants is read like one tenant"));
    }
    let has_series = !matches!(query.kind, HeadPartKind::Tenant | HeadPartKind::Metadata(_));
    if has_series && budget.reader.filter.as_ref().is_some_and(|filter| !filter.is_part_of(query.matchers)) {
        return Err(Error::new(Kind::Internal, "BUG: series are read without the reader's filter"));
    }
    Ok(())
}
