//! Reconciles the membership of groups led by this node, and proposes better placements to meta.
//!
//! *Invariants:* a group makes one membership change or leadership transfer (a *step*) at a time. Each is computed from
//! its current membership, so a new leader continues where the previous one stopped.
//!
//! *Not here:* choosing steps and placements (`meta::membership`, `meta::placement`), local replicas
//! (`node::replicas`).

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt, stream};

use super::cooldowns::Cooldowns;
use super::stateless;
use metrolith_catalog::meta::membership::{self, MembershipStep};
use metrolith_catalog::meta::{self, Command, Placement, State, placement};
use metrolith_env::clock::until_next;
use metrolith_env::{CLOCK_TOLERANCE_MS, Clock, Rng, SystemRng};
use metrolith_model::NodeId;
use metrolith_raft::peers::Peers;
use metrolith_raft::{Group, GroupId, Host, RaftError, ReplicaId};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How long groups get to converge on a placement before the next one is planned.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of groups changing membership at once. Each may send a snapshot.
const MAX_CONCURRENT_CHANGES: usize = 4;

/// Minimum time between two leadership transfers of the same group.
const TRANSFER_COOLDOWN: Duration = Duration::from_secs(5);

/// How often to check whether a leadership transfer has completed.
const TRANSFER_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Timeout of the probe that checks a node before leadership is transferred to it.
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);

/// Timeout of one reconciliation step.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// Moves the membership of groups towards their placement.
pub(super) struct Reconciler {
    pub host: Host,
    pub meta: meta::Client,
    pub clock: Arc<dyn Clock>,
    /// How long a node must be unreachable before its replicas are moved to other nodes.
    pub replace_after: Duration,
}

impl Reconciler {
    /// Runs until dropped, which is safe at any point.
    pub(super) async fn run(self) {
        let (mut placed_at, mut contacts, cooldowns) =
            (Duration::ZERO, LastContacts::default(), Cooldowns::new(TRANSFER_COOLDOWN));
        let (mut bootstrapping_since, mut settled_for) = (BTreeMap::new(), None::<(u64, Vec<ReplicaId>)>);
        loop {
            tokio::time::sleep(until_next(CHECK_INTERVAL, &*self.clock)).await;
            let state = self.meta.views.current();
            let now = self.clock.monotonic();
            contacts.update(self.meta.group.is_leader().then(|| self.meta.group.time_since_response()), now);
            self.remove_dead_stateless_nodes(&state, &contacts, now).await;
            // Groups with a dead node never converge, so the wait is limited.
            let has_timed_out = now.saturating_sub(placed_at) > CONVERGENCE_TIMEOUT;
            if self.meta.group.is_leader() {
                // A plan depends only on the state and on which nodes are due for replacement.
                let is_dead =
                    |replica: &ReplicaId| contacts.unresponsive_for(*replica, now) >= Some(self.replace_after);
                let dead: Vec<ReplicaId> =
                    state.nodes.values().filter_map(|node| node.meta_replica).filter(is_dead).collect();
                let inputs = Some((state.applied, dead));
                if inputs != settled_for && (has_timed_out || self.has_converged(&state)) {
                    match self.propose_placements(&state, |replica| contacts.unresponsive_for(replica, now)).await {
                        true => placed_at = now,
                        false => settled_for = inputs,
                    }
                }
            }
            let mut led_groups = self.unsettled_groups(&state);
            let clock_is_wrong = self.clock.deviation_ms(self.clock.machine_ms()).abs() > CLOCK_TOLERANCE_MS;
            let may_lead = |node| {
                let offset_ms = self.meta.peers.probes().clock_deviation_ms(node, &*self.clock);
                offset_ms.is_none_or(|offset_ms| offset_ms.abs() <= CLOCK_TOLERANCE_MS)
            };
            // A node whose log waits for disk space (is stalled), or whose clock is wrong, gives up all leaderships.
            if self.host.is_stalled() || clock_is_wrong {
                let targets: TransferTargets<'_> = (&self.meta.peers, &may_lead);
                let limit = self.meta.deadline(STEP_TIMEOUT);
                if tokio::time::timeout(limit, transfer_all_leadership(&self.host, targets)).await.is_err() {
                    tracing::debug!(clock_is_wrong, "this node is unfit to lead, but leadership transfer timed out");
                }
                if self.host.is_stalled() {
                    // This node rejects proposals until it has disk space again; other nodes still accept them.
                    continue;
                }
                led_groups.retain(|(group, _)| group.is_leader());
            }
            self.report_bootstrapped(&state, &led_groups, &mut bootstrapping_since, now).await;
            let step =
                |(group, desired)| step_with_timeout(group, desired, (&self.meta.peers, &may_lead), &cooldowns, now);
            stream::iter(led_groups).for_each_concurrent(MAX_CONCURRENT_CHANGES, step).await;
        }
    }

    /// The groups that this node leads, except those that are plainly as their placement says.
    fn unsettled_groups(&self, state: &State) -> Vec<(Group, Placement)> {
        let unsettled = |(id, desired): (&GroupId, &Placement)| {
            let group = self.host.group(*id).filter(Group::is_leader)?;
            let is_settled = !state.initial_members.contains_key(id)
                && desired.learners.is_empty()
                && desired.preferred.is_none_or(|preferred| preferred == group.replica())
                && group.consists_of(&desired.replicas);
            (!is_settled).then(|| (group, desired.clone()))
        };
        state.groups.iter().filter_map(unsettled).collect()
    }

    /// Does nothing unless this node leads meta, because `contacts` is then empty.
    async fn remove_dead_stateless_nodes(&self, state: &State, contacts: &LastContacts, now: Duration) {
        let limit = self.replace_after.min(stateless::REMOVE_AFTER);
        let is_dead = |replica: ReplicaId| contacts.unresponsive_for(replica, now) >= Some(limit);
        let mut removals = Vec::new();
        for node in state.nodes.values().filter(|node| node.meta_replica.is_some_and(is_dead) && node.is_stateless()) {
            removals.push(stateless::remove(&self.meta, node.id));
        }
        join_all(removals).await;
    }

    /// Reports to meta the new groups whose initial members have all caught up, which allows them to be moved. After
    /// `replace_after` a majority is enough: it has the group's log by then, and a late member joins via the leader.
    /// `since` records when this node started leading each unreported group.
    async fn report_bootstrapped(
        &self,
        state: &State,
        led_groups: &[(Group, Placement)],
        since: &mut BTreeMap<GroupId, Duration>,
        now: Duration,
    ) {
        let bootstrapping: Vec<_> =
            led_groups.iter().filter(|(group, _)| state.initial_members.contains_key(&group.id())).collect();
        since.retain(|id, _| bootstrapping.iter().any(|(group, _)| group.id() == *id));
        let is_bootstrapped = |(group, desired): &&&(Group, Placement)| {
            let waited = now.saturating_sub(*since.entry(group.id()).or_insert(now));
            let caught_up = group.caught_up();
            let caught_up_count =
                desired.replicas.keys().filter(|r| **r == group.replica() || caught_up.contains(r)).count();
            // A node that has lost its disk never catches up.
            let is_awaited =
                |node: &&NodeId| waited < self.replace_after && !state.nodes.get(node).is_some_and(meta::Node::is_lost);
            let awaited = desired.replicas.values().filter(is_awaited).count();
            caught_up_count >= awaited.max(desired.replicas.len() / 2 + 1)
        };
        let bootstrapped: Vec<GroupId> =
            bootstrapping.iter().filter(is_bootstrapped).map(|(group, _)| group.id()).collect();
        if bootstrapped.is_empty() {
            return;
        }
        let limit = self.meta.deadline(STEP_TIMEOUT);
        match tokio::time::timeout(limit, self.meta.propose(Command::Bootstrapped(bootstrapped))).await {
            Ok(Ok(_)) => {}
            Ok(Err(e)) => tracing::debug!(error = %e, "cannot report bootstrapped groups to meta"),
            Err(_) => tracing::debug!("cannot report bootstrapped groups to meta: timed out"),
        }
    }

    /// Whether all local groups have their target membership. Further placement changes wait for this.
    fn has_converged(&self, state: &State) -> bool {
        state.groups.iter().all(|(id, desired)| {
            let Some(group) = self.host.group(*id) else { return true };
            let members = group.members();
            // `attainable` keeps an existing voter where the placement names a new replica on the same node.
            !members.is_joint() && members.voters == membership::attainable(desired, &members).replicas
        })
    }

    /// Proposes the alerting group if it is missing, otherwise better placements. Returns whether it made a proposal,
    /// even one that failed.
    async fn propose_placements(
        &self,
        state: &State,
        unresponsive_for: impl Fn(ReplicaId) -> Option<Duration>,
    ) -> bool {
        let me = self.meta.group.replica();
        let is_live = |node: NodeId| {
            let other = state.nodes.get(&node).filter(|node| node.meta_replica != Some(me));
            // A node that lost its disk never returns, so it is replaced without waiting.
            let is_unreachable = |node: &meta::Node| {
                node.is_lost()
                    || node
                        .meta_replica
                        .and_then(&unresponsive_for)
                        .is_some_and(|unresponsive| unresponsive >= self.replace_after)
            };
            !other.is_some_and(is_unreachable)
        };
        let mut new_replica_id = || ReplicaId(SystemRng.next_u64().max(1));
        if !state.groups.contains_key(&GroupId::ALERTING)
            && let Some(placement) = placement::place_alerting(state, &is_live, &mut new_replica_id)
        {
            match self.meta.propose(Command::CreateAlerting(placement)).await {
                Ok(_) => tracing::info!("created the alerting group"),
                Err(e) => tracing::debug!(error = %e, "cannot create the alerting group yet"),
            }
            return true;
        }
        let changes = placement::plan(state, &is_live, &mut new_replica_id);
        if changes.is_empty() {
            return false;
        }
        let groups: Vec<u64> = changes.iter().map(|(group, _): &(GroupId, Placement)| group.0).collect();
        match self.meta.propose(Command::Place { changes, based_on: state.applied }).await {
            Ok(meta::MetaReply::Refused(refusal)) => {
                tracing::info!(%refusal, "meta refused an outdated placement change")
            }
            Ok(_) => tracing::info!(?groups, "placement changed"),
            Err(e) => tracing::debug!(error = %e, "placement could not be changed"),
        }
        true
    }
}

/// The time of the last response from each meta replica, tracked while this node leads meta.
#[derive(Default)]
struct LastContacts(BTreeMap<ReplicaId, Duration>);

impl LastContacts {
    /// Updates the times from how long each replica has been unresponsive, or clears them on `None` (another node
    /// leads). A replica that has never responded is timed from the first update that includes it.
    fn update(&mut self, unresponsive: Option<BTreeMap<ReplicaId, Option<Duration>>>, now: Duration) {
        let Some(unresponsive) = unresponsive else { return self.0.clear() };
        self.0.retain(|replica, _| unresponsive.contains_key(replica));
        for (replica, unresponsive) in unresponsive {
            let responded_at = unresponsive.map(|unresponsive| now.saturating_sub(unresponsive));
            let at = self.0.get(&replica).copied().max(responded_at).unwrap_or(now);
            self.0.insert(replica, at);
        }
    }

    /// Time since the replica last responded, or `None` if it is not in the group yet.
    fn unresponsive_for(&self, replica: ReplicaId, now: Duration) -> Option<Duration> {
        Some(now.saturating_sub(*self.0.get(&replica)?))
    }
}

/// By group and target. Without a cooldown, this node would be re-elected and transfer again and again to a node that
/// is too slow to stay leader.
type TransferCooldowns = Cooldowns<(GroupId, ReplicaId)>;

/// The peers, and a predicate for whether a node's clock is accurate enough to lead.
pub(super) type TransferTargets<'a> = (&'a Peers, &'a (dyn Fn(NodeId) -> bool + Sync));

/// Runs the next membership step of a group led by this node, with a timeout.
async fn step_with_timeout(
    group: Group,
    desired: Placement,
    targets: TransferTargets<'_>,
    cooldowns: &TransferCooldowns,
    now: Duration,
) {
    let limit = group.timing().deadline(STEP_TIMEOUT);
    if let Ok(Err(e)) = tokio::time::timeout(limit, step(&group, &desired, targets, cooldowns, now)).await {
        tracing::debug!(group = group.id().0, error = %e, "membership change failed, retrying");
    }
}

async fn step(
    group: &Group,
    desired: &Placement,
    (peers, may_lead): TransferTargets<'_>,
    cooldowns: &TransferCooldowns,
    now: Duration,
) -> Result<(), RaftError> {
    let members = group.members();
    match membership::next(&members, desired, &group.caught_up(), &group.never_responded(), group.replica(), may_lead) {
        MembershipStep::Nothing => Ok(()),
        MembershipStep::AddLearner(replica, node) => {
            tracing::info!(group = group.id().0, %replica, %node, "adding a replica");
            group.add_learner(replica, node).await
        }
        MembershipStep::ChangeVoters(voters) => {
            tracing::info!(group = group.id().0, voters = voters.len(), "changing voters");
            group.change_voters(&voters).await
        }
        MembershipStep::RemoveLearners(learners) => group.remove_learners(&learners).await,
        MembershipStep::TransferLeader(replica) => {
            // A transfer to a node that has just died would leave the group leaderless until the next election.
            let Some(node) = members.voters.get(&replica) else { return Ok(()) };
            if !peers.is_reachable(*node, PROBE_TIMEOUT).await
                || !group.keeps_up(replica).await
                || !cooldowns.try_acquire((group.id(), replica), now)
            {
                return Ok(());
            }
            tracing::info!(group = group.id().0, %replica, "transferring leadership");
            group.transfer_leader(replica).await
        }
    }
}

/// Transfers the leadership of all groups led by this node and waits for completion. Skips groups with no eligible
/// target.
pub(super) async fn transfer_all_leadership(host: &Host, targets: TransferTargets<'_>) {
    let groups = host.groups();
    join_all(groups.iter().filter(|group| group.is_leader()).map(|group| transfer_leadership(group, targets))).await;
}

async fn transfer_leadership(group: &Group, (peers, may_lead): TransferTargets<'_>) {
    let (members, caught_up) = (group.members(), group.caught_up());
    let is_eligible = |replica: &ReplicaId, node: &NodeId| {
        *replica != group.replica() && caught_up.contains(replica) && may_lead(*node)
    };
    let candidates = members.voters.into_iter().filter(|(replica, node)| is_eligible(replica, node));
    let reachable = stream::iter(candidates).filter(|(_, node)| peers.is_reachable(*node, PROBE_TIMEOUT));
    let Some((transferee, _)) = pin!(reachable).next().await else { return };
    if let Err(e) = group.transfer_leader(transferee).await {
        tracing::debug!(group = group.id().0, error = %e, "leadership transfer failed");
        return;
    }
    while group.is_leader() {
        tokio::time::sleep(TRANSFER_POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: ReplicaId = ReplicaId(1);
    const B: ReplicaId = ReplicaId(2);

    fn secs(n: u64) -> Duration {
        Duration::from_secs(n)
    }

    #[test]
    fn a_replica_that_never_responded_is_timed_from_the_first_update() {
        let mut contacts = LastContacts::default();
        let unresponsive = |a: Option<u64>| Some(BTreeMap::from([(A, a.map(secs)), (B, None)]));
        contacts.update(unresponsive(None), secs(100));
        assert_eq!([A, B].map(|r| contacts.unresponsive_for(r, secs(100))), [Some(secs(0)); 2]);
        contacts.update(unresponsive(Some(2)), secs(110));
        assert_eq!([A, B].map(|r| contacts.unresponsive_for(r, secs(110))), [Some(secs(2)), Some(secs(10))]);
        // Leadership was lost and regained between two updates: earlier responses still count.
        contacts.update(unresponsive(None), secs(111));
        assert_eq!([A, B].map(|r| contacts.unresponsive_for(r, secs(111))), [Some(secs(3)), Some(secs(11))]);
    }

    #[test]
    fn unresponsive_time_counts_only_while_this_node_leads() {
        let mut contacts = LastContacts::default();
        contacts.update(Some(BTreeMap::from([(A, Some(secs(9)))])), secs(100));
        assert_eq!(
            [A, B].map(|r| contacts.unresponsive_for(r, secs(100))),
            [Some(secs(9)), None],
            "B is not in the group"
        );
        contacts.update(None, secs(200));
        contacts.update(Some(BTreeMap::from([(A, None)])), secs(300));
        assert_eq!(contacts.unresponsive_for(A, secs(301)), Some(secs(1)));
        contacts.update(Some(BTreeMap::new()), secs(302));
        assert_eq!(contacts.unresponsive_for(A, secs(302)), None, "it has left the group");
    }
}
