//! Reads and changes the membership of a group.
//!
//! *Invariants:* every membership change is idempotent and runs only on the leader. Voters change by joint consensus,
//! one change at a time. A removed voter leaves the group and does not become a learner.
//!
//! *Not here:* the desired membership (`meta::placement`), the order of the steps (`meta::membership`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::errors::ClientWriteError;
use openraft::{ChangeMembers, Instant as _};

use crate::error::RaftError;
use crate::group::Group;
use crate::types::{Peer, ReplicaId, StoredMembership, TypeConfig};
use metrolith_env::work::spawn;
use metrolith_model::NodeId;
use metrolith_model::cold::{CollectTree, Tree};

/// Maximum lag, in entries, of a replica that counts as caught up. Not zero, because the leader keeps appending.
const MAX_CAUGHT_UP_LAG: u64 = 64;

const KEEP_UP_TIMEOUT: Duration = Duration::from_millis(250);

/// Interval at which an unfinished leadership transfer is retried.
const TRANSFER_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The membership of a group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members {
    /// During joint consensus, the union of both voter sets.
    pub voters: BTreeMap<ReplicaId, NodeId>,
    pub learners: BTreeMap<ReplicaId, NodeId>,
    /// The sets that must each provide a majority: two during joint consensus, otherwise one.
    pub voter_sets: Vec<BTreeSet<ReplicaId>>,
}

impl Members {
    /// Whether a change of voters is under way.
    pub fn is_joint(&self) -> bool {
        self.voter_sets.len() > 1
    }
}

pub(crate) type ChangeResult = Result<(), RaftError>;

fn members_in(stored: &StoredMembership) -> Members {
    let members = stored.membership();
    let voter_ids: BTreeSet<u64> = members.voter_ids().collect_tree();
    let all = members.nodes().map(|(id, peer)| (ReplicaId(*id), peer.node));
    let (voters, learners) = all.partition(|(id, _)| voter_ids.contains(&id.0));
    let voter_sets =
        members.get_joint_config().iter().map(|voter_set| voter_set.iter().copied().map(ReplicaId).collect_tree());
    Members { voters, learners, voter_sets: voter_sets.collect() }
}

impl Group {
    /// The current leader, according to this replica.
    pub fn leader(&self) -> Option<(ReplicaId, NodeId)> {
        let metrics = self.inner.server_metrics.borrow_watched();
        let leader = metrics.current_leader?;
        let members = metrics.membership_config.membership();
        members.get_node(&leader).map(|peer| (ReplicaId(leader), peer.node))
    }

    /// The latest membership on this replica, which may be uncommitted.
    pub fn members(&self) -> Members {
        members_in(&self.inner.server_metrics.borrow_watched().membership_config)
    }

    /// The committed membership; `None` while a change is uncommitted. A replica must not delete itself before its
    /// removal commits: a new leader could discard the removal, leaving a member that has lost its vote and entries.
    pub fn committed_members(&self) -> Option<Members> {
        let metrics = self.inner.server_metrics.borrow_watched();
        let is_committed = metrics.membership_config.log_id() == metrics.committed_membership_config.log_id();
        is_committed.then(|| members_in(&metrics.committed_membership_config))
    }

    /// The committed membership, if this replica is the confirmed leader.
    pub async fn members_if_leader(&self) -> Option<Members> {
        self.leader_read_index().await.ok()?;
        self.committed_members()
    }

    /// Whether `replica` is in this replica's latest membership.
    pub fn has_member(&self, replica: ReplicaId) -> bool {
        let metrics = self.inner.server_metrics.borrow_watched();
        metrics.membership_config.membership().get_node(&replica.0).is_some()
    }

    /// Whether the latest membership is just these voters, without learners or a change under way.
    pub fn consists_of(&self, voters: &BTreeMap<ReplicaId, NodeId>) -> bool {
        let metrics = self.inner.server_metrics.borrow_watched();
        let members = metrics.membership_config.membership();
        matches!(&members.get_joint_config()[..], [only] if only.len() == voters.len())
            && members.nodes().map(|(id, _)| *id).eq(voters.keys().map(|id| id.0))
    }

    /// Whether there is another replica to replicate to.
    pub fn is_replicated(&self) -> bool {
        let metrics = self.inner.server_metrics.borrow_watched();
        metrics.membership_config.membership().nodes().nth(1).is_some()
    }

    /// Whether this replica is a voter in its latest membership; `false` while it is a learner or not yet added.
    pub fn is_voter(&self) -> bool {
        let metrics = self.inner.server_metrics.borrow_watched();
        let voter_sets = metrics.membership_config.membership().get_joint_config();
        voter_sets.iter().any(|voter_set| voter_set.contains(&self.replica().0))
    }

    /// The replicas that have caught up with this leader; empty on a non-leader.
    pub fn caught_up(&self) -> BTreeSet<ReplicaId> {
        let metrics = self.inner.data_metrics.borrow_watched();
        let last = metrics.last_log.map_or(0, |id| id.index());
        let Some(replication) = &metrics.replication else { return BTreeSet::new() };
        let is_caught_up =
            |matched: &Option<crate::types::LogId>| matched.is_some_and(|id| id.index() + MAX_CAUGHT_UP_LAG >= last);
        replication.iter().filter(|(_, matched)| is_caught_up(matched)).map(|(id, _)| ReplicaId(*id)).collect_tree()
    }

    /// Waits briefly until `replica` has the entries that this leader has now. Behind a narrow link, even a few entries
    /// take long, and a leadership transfer would stop all writes meanwhile.
    #[metrolith_macros::boxed]
    pub async fn keeps_up(&self, replica: ReplicaId) -> bool {
        let last = self.inner.log.state.lock().last();
        let has_all = |metrics: &openraft::RaftMetrics<TypeConfig>| {
            metrics.replication.as_ref().and_then(|all| all.get(&replica.0)).is_some_and(|matched| *matched >= last)
        };
        self.inner.raft.wait(Some(self.timing().deadline(KEEP_UP_TIMEOUT))).metrics(has_all, "keep up").await.is_ok()
    }

    /// The commit time among the voters. Other nodes have no part in an election, however slow they are.
    pub fn vote_time(&self) -> Duration {
        let metrics = self.inner.server_metrics.borrow_watched();
        let members = metrics.membership_config.membership();
        let voters = || members.get_joint_config().iter().flatten().filter_map(|id| members.get_node(id));
        self.timing().commit_time_among(|node| voters().any(|peer| peer.node == node))
    }

    /// Time since each replica last responded to this leader (`None` if it never has); empty on a non-leader.
    pub fn time_since_response(&self) -> BTreeMap<ReplicaId, Option<Duration>> {
        let metrics = self.inner.data_metrics.borrow_watched();
        let Some(heartbeats) = &metrics.heartbeat else { return BTreeMap::new() };
        heartbeats.iter().map(|(id, at)| (ReplicaId(*id), at.map(|at| at.elapsed()))).collect_tree()
    }

    /// The replicas that have never responded to this leader; empty on a non-leader.
    pub fn never_responded(&self) -> BTreeSet<ReplicaId> {
        self.time_since_response()
            .into_iter()
            .filter(|(_, elapsed)| elapsed.is_none())
            .map(|(replica, _)| replica)
            .collect_tree()
    }

    /// Adds a learner and starts replicating to it.
    #[metrolith_macros::boxed]
    pub async fn add_learner(&self, replica: ReplicaId, node: NodeId) -> ChangeResult {
        self.change(ChangeMembers::AddNodes(BTreeMap::of([(replica.0, Peer { node })])), true).await
    }

    /// Replaces the voters with `voters`, which must already be members. Other voters leave the group.
    #[metrolith_macros::boxed]
    pub async fn change_voters(&self, voters: &BTreeSet<ReplicaId>) -> ChangeResult {
        let voters = voters.iter().map(|id| id.0).collect_tree();
        self.change(ChangeMembers::ReplaceAllVoters(voters), false).await
    }

    #[metrolith_macros::boxed]
    pub async fn remove_learners(&self, learners: &BTreeSet<ReplicaId>) -> ChangeResult {
        self.change(ChangeMembers::RemoveNodes(learners.iter().map(|id| id.0).collect_tree()), false).await
    }

    /// Whether this replica has neither a vote nor an entry, as after a power failure during its creation.
    pub fn is_blank(&self) -> bool {
        let state = self.inner.log.state.lock();
        state.vote.is_none() && state.last().is_none()
    }

    /// Gives a blank replica the initial members of its group; does nothing if the replica is initialised.
    pub async fn bootstrap(&self, members: &BTreeMap<ReplicaId, Peer>) -> ChangeResult {
        self.initialize(members.iter().map(|(replica, peer)| (replica.0, *peer)).collect_tree()).await
    }

    /// Stores the initial members, which also starts an election.
    pub(crate) async fn initialize(&self, members: BTreeMap<u64, Peer>) -> ChangeResult {
        use openraft::errors::{InitializeError, RaftError as OpenraftError};
        match self.inner.raft.initialize(members).await {
            // `NotAllowed`: another initial member was faster and has already replicated to this one.
            Ok(()) | Err(OpenraftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(OpenraftError::Fatal(e)) => Err(self.fatal(&e)),
            Err(e) => Err(RaftError::fatal(format!("start group {}: {e}", self.id()))),
        }
    }

    /// Starts a leadership transfer to the voter `to` and notifies the others, without waiting for the result. Until it
    /// completes, this replica accepts no proposals and sends no heartbeats. The request is retried: if it were lost,
    /// quiesced followers would start no election, and the group would stay unavailable.
    #[metrolith_macros::boxed]
    pub async fn transfer_leader(&self, to: ReplicaId) -> ChangeResult {
        if to == self.replica() {
            // A transfer to itself would never complete.
            return Ok(());
        }
        self.inner.raft.trigger().transfer_leader(to.0).await.map_err(|e| self.fatal(&e))?;
        if !self.inner.is_transferring.swap(true, Ordering::Relaxed) {
            spawn(self.clone().retry_transfer(to));
        }
        Ok(())
    }

    async fn retry_transfer(self, to: ReplicaId) {
        let vote = || self.inner.log.state.lock().vote;
        let initial_vote = vote();
        loop {
            tokio::time::sleep(TRANSFER_RETRY_INTERVAL).await;
            let is_finished = vote() != initial_vote || !self.is_leader();
            if is_finished || self.inner.raft.trigger().transfer_leader(to.0).await.is_err() {
                break;
            }
        }
        self.inner.is_transferring.store(false, Ordering::Relaxed);
    }

    async fn change(&self, change: ChangeMembers<u64, Peer>, keep_removed_as_learners: bool) -> ChangeResult {
        use openraft::errors::RaftError as OpenraftError;
        // Confirm leadership first, because openraft's leader lease may have expired while the group was idle.
        self.leader_read_index().await?;
        match self.inner.raft.change_membership(change, keep_removed_as_learners).await {
            Ok(_) => Ok(()),
            Err(OpenraftError::Fatal(e)) => Err(self.fatal(&e)),
            Err(OpenraftError::APIError(ClientWriteError::ForwardToLeader(f))) => Err(self.not_leader(f)),
            Err(OpenraftError::APIError(e)) => Err(self.change_error::<ClientWriteError<TypeConfig>>(&e)),
        }
    }

    fn change_error<E: std::fmt::Display>(&self, e: &E) -> RaftError {
        self.unavailable(&format!("change members: {e}"))
    }
}
