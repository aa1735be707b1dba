//! Starts and removes this node's replicas to match the placements. The meta replica is managed separately.
//!
//! *Invariants:*
//! - A replica with no state in the local log starts only after a fresh read of meta confirms its placement. A stale
//!   view could bootstrap a group twice, or revive a removed replica without its votes and acknowledged entries.
//! - A replica with state in the local log keeps voting until the leader reports that the replica has left the group,
//!   so no group loses a vote that it relies on.
//!
//! *Not here:* choosing placements (`meta::placement`), group membership (`node::reconciler`).

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use parking_lot::{Mutex, RwLock};

use metrolith_catalog::meta::{self, META, State, shard_of_group};
use metrolith_env::clock::until_next;
use metrolith_env::memory::Memory;
use metrolith_env::{Clock, Rng, SystemRng};
use metrolith_ingest::Shards;
use metrolith_ingest::limits::series_budget::SeriesBudgets;
use metrolith_ingest::shard::ingester::Shard;
use metrolith_ingest::shard::machine::{ShardMachine, ShardState};
use metrolith_ingest::shard::pace::Pace;
use metrolith_model::NodeId;
use metrolith_model::cold::CollectTree;
use metrolith_raft::{Bootstrap, GroupId, GroupKind, Host, Peer, RaftError, ReplicaId};
use metrolith_storage::head::{Head, HeadOptions};

/// Reconciliation interval while meta does not change.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long a retired group (a shard of an old epoch that meta no longer lists) is kept for queries that refer to it.
const RETIRED_GRACE_PERIOD: Duration = Duration::from_secs(60);

/// What a group holds while it starts, beside its state: its snapshot, and then 64 entries at a time.
const REPLAY_BYTES: usize = 10 << 20;

/// Reconciles this node's replicas with the placements.
pub(super) struct ReplicaManager {
    pub me: NodeId,
    pub host: Host,
    pub shards: Shards,
    pub pace: Arc<Pace>,
    pub memory: Memory,
    pub meta: meta::Client,
    /// Counts the series in this node's heads.
    pub budgets: SeriesBudgets,
    pub alerting: metrolith_alerting::AlertingStateHandle,
    pub clock: Arc<dyn Clock>,
    /// When each retired group was first seen to be retired.
    pub retired: Mutex<HashMap<GroupId, Duration>>,
}

impl ReplicaManager {
    /// Runs until dropped, which is safe at any point.
    pub(super) async fn run(self) {
        let mut views = self.meta.views.clone();
        loop {
            let state = views.current();
            if let Err(e) = self.reconcile(&state).await {
                tracing::warn!(error = %e, "replicas could not be started or stopped, trying again");
            }
            tokio::select! {
                changed = views.changed() => if changed.is_none() { return },
                () = tokio::time::sleep(until_next(CHECK_INTERVAL, &*self.clock)) => {}
            }
        }
    }

    /// Starts the replicas stored in the local log, which needs no other node. This includes replicas now placed
    /// elsewhere, because their votes count until they leave the group.
    pub(super) async fn resume(&self) -> Result<(), RaftError> {
        let is_running = |group: &GroupId| *group == META || self.shards.get(*group).is_some();
        let stored = self.host.stored_groups().into_iter().filter(|group| !is_running(group));
        // A node that has filled its memory must not need more to start again.
        let at_once = (self.memory.margin() / REPLAY_BYTES).max(1);
        let starts = Vec::from_iter(stored.map(|group| self.start(group, Bootstrap::Resume)));
        let mut starts = stream::iter(starts).buffer_unordered(at_once);
        while let Some(started) = starts.next().await {
            started?;
        }
        Ok(())
    }

    /// Starts and removes replicas to match `state`.
    pub(super) async fn reconcile(&self, state: &State) -> Result<(), RaftError> {
        let desired = self.desired(state);
        self.resume().await?;
        let mut is_view_confirmed = false;
        for (group, replica) in &desired {
            let initial_members =
                state.initial_members.get(group).filter(|initial_members| initial_members.contains_key(replica));
            // An initial member that lost power before storing its membership must bootstrap again. Otherwise it would
            // wait for a leader, for ever if all members did the same.
            // Such a replica is *blank*: it has neither a vote nor an entry.
            let blank_replica = self
                .host
                .group(*group)
                .filter(|blank_replica| blank_replica.replica() == *replica && blank_replica.is_blank());
            if self.host.stored_replica(*group).is_some() && (initial_members.is_none() || blank_replica.is_none()) {
                continue;
            }
            if !std::mem::replace(&mut is_view_confirmed, true) {
                self.meta.barrier().await?;
                if self.meta.views.current().groups != state.groups {
                    // The view was stale. The new one triggers another pass at once.
                    return Ok(());
                }
            }
            let is_initial_member = initial_members.is_some();
            let members = |initial_members: &BTreeMap<ReplicaId, NodeId>| {
                initial_members.iter().map(|(id, node)| (*id, Peer { node: *node })).collect_tree()
            };
            match (blank_replica, initial_members.map(members)) {
                (Some(blank_replica), Some(members)) => blank_replica.bootstrap(&members).await?,
                (_, Some(members)) => self.start(*group, Bootstrap::Members { replica: *replica, members }).await?,
                (_, None) => self.start(*group, Bootstrap::Joining { replica: *replica }).await?,
            }
            match is_initial_member {
                true => tracing::debug!(group = group.0, %replica, "a replica of a new group has started"),
                false => tracing::info!(group = group.0, %replica, "replica started"),
            }
        }
        for group in self.host.stored_groups().into_iter().filter(|group| *group != META) {
            let Some(replica) = self.host.stored_replica(group) else { continue };
            if desired.get(&group) != Some(&replica) && self.is_removable(state, group, replica).await {
                // Removal is permanent, so confirm that no placement has changed since the leader was queried.
                self.meta.barrier().await?;
                if self.meta.views.current().groups != state.groups {
                    return Ok(());
                }
                match group.kind() {
                    GroupKind::Shard(..) => self.shards.remove(group),
                    GroupKind::Alerting => self.alerting.clear(),
                    GroupKind::Meta => {}
                }
                self.host.delete_group(group).await?;
                self.retired.lock().remove(&group);
                tracing::info!(group = group.0, %replica, "replica removed");
            }
        }
        Ok(())
    }

    /// The replicas placed on this node.
    fn desired(&self, state: &State) -> BTreeMap<GroupId, ReplicaId> {
        let local_replica =
            |(group, placement): (&GroupId, &meta::Placement)| Some((*group, placement.replica_on(self.me)?));
        state.groups.iter().filter(|(group, _)| **group != META).filter_map(local_replica).collect_tree()
    }

    async fn start(&self, id: GroupId, bootstrap: Bootstrap) -> Result<(), RaftError> {
        let shard = match id.kind() {
            GroupKind::Shard(_, shard) if self.shards.get(id).is_none() => shard,
            GroupKind::Alerting if self.host.group(id).is_none() => {
                let machine = metrolith_alerting::Machine::new(self.alerting.clone());
                let group = self.host.start_group(id, Box::new(machine), bootstrap).await?;
                // After a crash, a pulse is out of date anyway.
                group.set_expendable(metrolith_alerting::Machine::is_pulse);
                return Ok(());
            }
            // The replica is already running. The meta replica always is, because it starts first.
            _ => return Ok(()),
        };
        let state = Arc::new(RwLock::new(ShardState::new(Head::new(HeadOptions::default(), SystemRng.next_u64()))));
        let machine = ShardMachine::new(Arc::clone(&state), self.budgets.clone());
        let group = self.host.start_group(id, Box::new(machine), bootstrap).await?;
        self.shards.add(Arc::new(Shard::paced(shard, state, group, Arc::clone(&self.pace))));
        Ok(())
    }

    /// Whether a replica that is no longer placed here can be deleted: its leader confirms that it has left, or the
    /// group has retired.
    async fn is_removable(&self, state: &State, group: GroupId, replica: ReplicaId) -> bool {
        let excludes_replica = |initial_members: &BTreeMap<ReplicaId, NodeId>| !initial_members.contains_key(&replica);
        if group == GroupId::ALERTING && state.initial_members.get(&group).is_some_and(excludes_replica) {
            // The replica belongs to an earlier, abandoned alerting group.
            return true;
        }
        let Some(placement) = state.groups.get(&group) else {
            if !has_retired(state, group) {
                return false;
            }
            // A query planned before the epoch retired may still read the group.
            let now = self.clock.monotonic();
            let since = *self.retired.lock().entry(group).or_insert(now);
            return now.saturating_sub(since) >= RETIRED_GRACE_PERIOD;
        };
        let members = match self.meta.fetch_members(group, placement.voting_nodes()).await {
            // A single-replica group may still be led from the node where it was placed before.
            None => self.meta.fetch_members(group, state.nodes.keys().copied().collect_tree()).await,
            members => members,
        };
        members.is_some_and(|m| !m.voters.contains_key(&replica) && !m.learners.contains_key(&replica))
    }
}

/// Whether a group missing from `state` belongs to a retired epoch. After a restart the view of meta can lag, so a
/// merely unknown group must keep its acknowledged writes.
fn has_retired(state: &State, group: GroupId) -> bool {
    shard_of_group(group).is_some_and(|(epoch, _)| epoch < state.shard_map.epoch)
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_catalog::meta::{ShardMap, shard_group};
    use metrolith_model::{Epoch, ShardId};

    #[test]
    fn a_group_of_a_future_epoch_is_not_retired() {
        let state = State { shard_map: ShardMap { epoch: Epoch(2), shards: 1 }, ..State::default() };
        let retired = |epoch| has_retired(&state, shard_group(Epoch(epoch), ShardId(0)));
        assert_eq!([retired(1), retired(2), retired(3)], [true, false, false]);
    }
}
