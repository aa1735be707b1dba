//! The shards with a replica on this node.
//!
//! *Invariants:* the list is sorted by group and copied on write, so a returned list never changes. The state of a
//! removed replica is kept for some minutes if it is sealed and flushed, because it remembers its recent series.
//!
//! *Not here:* which shards belong on this node (`meta::placement`), starting and stopping them (`node`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use futures::future::join_all;
use hashbrown::HashSet;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::ingester::Shard;
use super::machine::SharedShard;
use super::release::release_entry;
use crate::stranded::StrandedHead;
use metrolith_catalog::meta::{self, ShardMap, protocol, shard_of_group};
use metrolith_env::memory::Memory;
use metrolith_env::{LongLock, work};
use metrolith_model::{Epoch, TenantId};
use metrolith_raft::GroupId;

/// How many calls of [`Shards::age`] an earlier epoch is remembered for: at least the five minutes for which a head
/// remembers a flushed series.
const REMEMBERED_MINUTES: u8 = 7;
/// Half of the time for which a quota coordinator waits for a count.
const CATCH_UP_TIME: Duration = Duration::from_millis(250);

/// The shards of this node; clones share them.
#[derive(Clone, Default, metrolith_macros::SendSync)]
pub struct Shards {
    list: Arc<ArcSwap<Vec<Arc<Shard>>>>,
    earlier: Arc<Mutex<EarlierEpochs>>,
    totals_announced: Arc<Notify>,
    stranded: Arc<ArcSwapOption<StrandedHead>>,
    /// The budget from which work on these shards reserves.
    pub(crate) memory: Memory,
}

#[derive(Default)]
struct EarlierEpochs {
    /// The removed replicas of sealed shards.
    removed: Vec<(GroupId, SharedShard)>,
    /// The hashes of the series that have been handed over. Their append may fail, and then asks again.
    moved: HashSet<u64>,
    /// The newest epoch at the last call of [`Shards::age`].
    newest: Option<Epoch>,
    minutes_left: u8,
}

impl EarlierEpochs {
    /// Whether the live epochs are other than the single one that was last seen.
    fn has_changed(&self, live: &[ShardMap]) -> bool {
        !live.iter().map(|map| map.epoch).eq(self.newest)
    }
}

impl Shards {
    pub fn within(memory: Memory) -> Self {
        Self { memory, ..Self::default() }
    }

    /// The current list of shards.
    pub fn all(&self) -> Arc<Vec<Arc<Shard>>> {
        self.list.load_full()
    }

    /// Whether the tenant has a table, or series in a head of this node.
    pub fn has_data(&self, state: &meta::State, tenant: &TenantId) -> bool {
        let has_series = |shard: &Arc<Shard>| {
            shard.state.lock_read().head.tenant_stats(tenant).is_some_and(|stats| stats.series > 0)
        };
        state.tables.get(tenant).is_some_and(|table| table.version.is_some()) || self.all().iter().any(has_series)
    }

    /// What this node has scraped and recorded since it lost its majority, unless it has one.
    pub fn stranded(&self) -> Option<Arc<StrandedHead>> {
        self.stranded.load_full()
    }

    pub fn set_stranded(&self, head: Option<Arc<StrandedHead>>) {
        self.stranded.store(head);
    }

    /// The replica of one group.
    pub fn get(&self, group: GroupId) -> Option<Arc<Shard>> {
        let all = self.list.load();
        let at = all.binary_search_by_key(&group, |shard| shard.group.id()).ok()?;
        Some(Arc::clone(&all[at]))
    }

    /// Adds a replica, or replaces the one of the same group.
    pub fn add(&self, shard: Arc<Shard>) {
        self.list.rcu(|all| {
            let mut all = Vec::clone(all);
            match all.binary_search_by_key(&shard.group.id(), |shard| shard.group.id()) {
                Ok(at) => all[at] = Arc::clone(&shard),
                Err(at) => all.insert(at, Arc::clone(&shard)),
            }
            all
        });
    }

    /// Removes the replica of a group.
    pub fn remove(&self, group: GroupId) {
        let is_worth_keeping = |state: &SharedShard| {
            let state = state.lock_read();
            state.ledger.sealed && state.head.stats().series == 0
        };
        let state = self.get(group).map(|shard| Arc::clone(&shard.state)).filter(is_worth_keeping);
        self.earlier.lock().removed.extend(state.map(|state| (group, state)));
        self.list.rcu(|all| all.iter().filter(|shard| shard.group.id() != group).cloned().collect::<Vec<_>>());
    }

    /// Whether any replica has totals of delta points.
    pub fn have_totals(&self) -> bool {
        self.list.load().iter().any(|shard| !shard.state.lock_read().head.totals().is_empty())
    }

    /// Wakes the task that looks after totals, if there are any.
    pub(crate) fn announce_totals(&self) {
        if self.have_totals() {
            self.totals_announced.notify_one();
        }
    }

    pub(crate) async fn totals_announced(&self) {
        self.totals_announced.notified().await;
    }

    /// The state of each replica that may count series, also of the removed ones.
    pub(crate) fn counting_states(&self) -> BTreeMap<GroupId, SharedShard> {
        // A removed replica is added to `removed` first, so this order misses none.
        let mut states = BTreeMap::from_iter(self.all().iter().map(|it| (it.group.id(), Arc::clone(&it.state))));
        states.extend(self.earlier.lock().removed.iter().cloned());
        states
    }

    /// Waits a moment for the replicas that have just started or changed their leader: they count too few series.
    pub(crate) async fn catch_up(&self) {
        join_all(self.all().iter().map(|shard| shard.group.catch_up(CATCH_UP_TIME))).await;
    }

    /// Hands series over to a shard of the epoch `to`: earlier shards stop counting them. Returns those that they had.
    /// At the protocol `level` of splits, their leaders log it, so that it outlasts a restart.
    pub(crate) fn hand_over(&self, tenant: &TenantId, hashes: &[u64], to: Epoch, level: u32) -> Vec<u64> {
        for (group, state) in self.counting_states() {
            // A follower may not have applied the seal yet, and a node of 0.3.0 names no epoch.
            let has_ended = shard_of_group(group).is_some_and(|(epoch, _)| epoch < to);
            let known = {
                let state = state.lock_read();
                let candidates = if has_ended || state.ledger.sealed { hashes } else { &[] };
                Vec::from_iter(candidates.iter().copied().filter(|hash| state.head.knows_hash(tenant, *hash)))
            };
            if !known.is_empty() {
                // Before the head forgets them, so that a concurrent request finds them in one place.
                self.earlier.lock().moved.extend(known.iter().copied());
                state.lock_write().head.release(tenant, &known);
                if let Some(shard) = self.get(group).filter(|it| it.group.is_leader() && level >= protocol::SPLITS) {
                    let entry = release_entry(tenant, &known);
                    // The write that moves the series does not wait for the log of the old shard.
                    work::spawn(async move {
                        if let Err(error) = shard.group.propose(entry).await {
                            tracing::debug!(shard = %shard.id, %error, "cannot log the series that have moved");
                        }
                    });
                }
            }
        }
        let earlier = self.earlier.lock();
        Vec::from_iter(hashes.iter().copied().filter(|hash| earlier.moved.contains(hash)))
    }

    /// Whether an earlier epoch than the newest of the `live` ones may have existed in the last minutes.
    pub(crate) fn is_epoch_recent(&self, live: &[ShardMap]) -> bool {
        let earlier = self.earlier.lock();
        earlier.minutes_left > 0 || earlier.has_changed(live)
    }

    /// Forgets earlier epochs some minutes after they ended. Call it once a minute.
    pub fn age(&self, live: &[ShardMap]) {
        let mut earlier = self.earlier.lock();
        earlier.minutes_left =
            if earlier.has_changed(live) { REMEMBERED_MINUTES } else { earlier.minutes_left.saturating_sub(1) };
        earlier.newest = live.last().map(|map| map.epoch);
        if earlier.minutes_left == 0 {
            (earlier.removed, earlier.moved) = Default::default();
        }
    }
}
