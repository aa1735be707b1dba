//! Reconciles the membership of groups led by this node, and proposes better placements to meta.
//!
//! *Invariants:* a group takes one step at a time, each computed from its current membership, so a new leader continues
//! where the previous one stopped.
//!
//! *Not here:* choosing steps and placements (`meta::membership`, `meta::placement`), local replicas
//! (`node::replicas`).

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt, stream};
use parking_lot::Mutex;

use crate::env::{CLOCK_TOLERANCE_MS, Clock, Rng, SystemRng};
use crate::meta::membership::{self, Step};
use crate::meta::{self, Command, Placement, State, placement, protocol};
use crate::model::NodeId;
use crate::peers::Peers;
use crate::raft::{Group, GroupId, Host, RaftError, ReplicaId};

const CHECK: Duration = Duration::from_millis(500);

/// How long groups get to converge on a placement before the next one is planned.
const FOLLOW: Duration = Duration::from_secs(30);

/// Maximum number of groups changing membership at once. Each may send a snapshot.
const AT_ONCE: usize = 4;

/// Minimum time between two leadership transfers of the same group.
const KEEP_LEAD: Duration = Duration::from_secs(5);

/// How often to check whether a leadership transfer has completed.
const HAND_OVER: Duration = Duration::from_millis(10);

/// Timeout of the probe that checks a node before leadership is transferred to it.
const ANSWER: Duration = Duration::from_millis(200);

/// Timeout of one reconciliation step.
const STEP: Duration = Duration::from_secs(10);

/// Moves the membership of groups towards their placement.
pub struct Reconciler {
    pub host: Host,
    pub meta: meta::Client,
    pub clock: Arc<dyn Clock>,
    /// How long a node must be unreachable before its replicas are moved to other nodes.
    pub replace_after: Duration,
}

impl Reconciler {
    /// Runs until dropped, which is safe at any point.
    pub async fn run(self) {
        let (mut placed, mut heard, handed) = (Duration::ZERO, Heard::default(), HandedOver::default());
        let mut begins = BTreeMap::new();
        loop {
            tokio::time::sleep(CHECK).await;
            let state = self.meta.views.current();
            let now = self.clock.monotonic();
            heard.look(self.meta.group.is_leader().then(|| self.meta.group.silent_for()), now);
            // Groups with a dead node never converge, so the wait is limited.
            let waited = now.saturating_sub(placed) > FOLLOW;
            if self.meta.group.is_leader()
                && (waited || self.has_settled(&state))
                && self.place(&state, |replica| heard.silent_for(replica, now)).await
            {
                placed = now;
            }
            let mut led: Vec<(Group, Placement)> = (state.groups.iter())
                .filter_map(|(id, wanted)| Some((self.host.group(*id).filter(Group::is_leader)?, wanted.clone())))
                .collect();
            let clock_is_wrong = self.clock.off_by(self.clock.machine_ms()).abs() > CLOCK_TOLERANCE_MS;
            let may_lead = |node| {
                let off = self.meta.peers.pulses().clock_off_by(node, &*self.clock);
                off.is_none_or(|off| off.abs() <= CLOCK_TOLERANCE_MS)
            };
            if self.host.is_stalled() || clock_is_wrong {
                let others: Others<'_> = (&self.meta.peers, &may_lead);
                if tokio::time::timeout(STEP, hand_over(&self.host, others)).await.is_err() {
                    tracing::debug!(clock_is_wrong, "this node is unfit to lead, but leadership transfer timed out");
                }
                if self.host.is_stalled() {
                    // This node rejects proposals until it has disk space again; other nodes still accept them.
                    continue;
                }
                led.retain(|(group, _)| group.is_leader());
            }
            self.note_begun(&state, &led, &mut begins, now).await;
            let step = |(group, wanted)| take_step(group, wanted, (&self.meta.peers, &may_lead), &handed, now);
            stream::iter(led).for_each_concurrent(AT_ONCE, step).await;
        }
    }

    /// Reports to meta the new groups whose initial members have all caught up, which allows them to be moved. After
    /// `replace_after` a majority is enough: it holds the group by then, and a late member joins through the leader.
    /// `since` records when this node started leading each unreported group.
    async fn note_begun(
        &self,
        state: &State,
        led: &[(Group, Placement)],
        since: &mut BTreeMap<GroupId, Duration>,
        now: Duration,
    ) {
        let begin: Vec<_> = led.iter().filter(|(group, _)| state.founders.contains_key(&group.id())).collect();
        since.retain(|id, _| begin.iter().any(|(group, _)| group.id() == *id));
        let has_begun = |(group, wanted): &&&(Group, Placement)| {
            let waited = now.saturating_sub(*since.entry(group.id()).or_insert(now));
            let close = group.caught_up();
            let follow = wanted.replicas.keys().filter(|r| **r == group.replica() || close.contains(r)).count();
            let enough =
                if waited < self.replace_after { wanted.replicas.len() } else { wanted.replicas.len() / 2 + 1 };
            follow >= enough
        };
        let begun: Vec<GroupId> = begin.iter().filter(has_begun).map(|(group, _)| group.id()).collect();
        if begun.is_empty() {
            return;
        }
        match tokio::time::timeout(STEP, self.meta.propose(Command::Begun(begun))).await {
            Ok(Ok(_)) => {}
            Ok(Err(e)) => tracing::debug!(error = %e, "cannot report bootstrapped groups to meta"),
            Err(_) => tracing::debug!("cannot report bootstrapped groups to meta: timed out"),
        }
    }

    /// Whether all local groups have their target membership. Further placement changes wait for this.
    fn has_settled(&self, state: &State) -> bool {
        state.groups.iter().all(|(id, wanted)| {
            let Some(group) = self.host.group(*id) else { return true };
            let members = group.members();
            !members.is_joint() && members.voters == membership::attainable(wanted, &members).replicas
        })
    }

    /// Proposes better placements, and returns whether there were any.
    async fn place(&self, state: &State, silent_for: impl Fn(ReplicaId) -> Option<Duration>) -> bool {
        let me = self.meta.group.replica();
        let live = |node: NodeId| {
            let other = state.nodes.get(&node).filter(|node| node.meta_replica != Some(me));
            // A node that lost its disk never returns, so it is replaced without waiting.
            let is_silent = |node: &meta::Node| {
                node.is_lost()
                    || node.meta_replica.and_then(&silent_for).is_some_and(|silent| silent >= self.replace_after)
            };
            !other.is_some_and(is_silent)
        };
        let mut fresh = || ReplicaId(SystemRng.next_u64().max(1));
        if state.protocol_level() >= protocol::ALERTING
            && !state.groups.contains_key(&GroupId::ALERTING)
            && let Some(placement) = placement::place_alerting(state, &live, &mut fresh)
        {
            match self.meta.propose(Command::FoundAlerting(placement)).await {
                Ok(_) => tracing::info!("created the alerting group"),
                Err(e) => tracing::debug!(error = %e, "cannot create the alerting group yet"),
            }
            return true;
        }
        let changes = placement::plan(state, &live, &mut fresh);
        if changes.is_empty() {
            return false;
        }
        let groups: Vec<u64> = changes.iter().map(|(group, _): &(GroupId, Placement)| group.0).collect();
        match self.meta.propose(Command::Place { changes, based_on: state.applied }).await {
            Ok(meta::Answer::Refused(refusal)) => tracing::info!(%refusal, "placement was changed meanwhile"),
            Ok(_) => tracing::info!(?groups, "placement changed"),
            Err(e) => tracing::debug!(error = %e, "placement could not be changed"),
        }
        true
    }
}

/// The time of the last response from each meta replica, tracked while this node leads meta.
#[derive(Default)]
struct Heard(BTreeMap<ReplicaId, Duration>);

impl Heard {
    /// Updates the times from how long each replica has been unresponsive, or clears them on `None` (another node
    /// leads). A replica that has never responded is timed from the first update that includes it.
    fn look(&mut self, silent: Option<BTreeMap<ReplicaId, Option<Duration>>>, now: Duration) {
        let Some(silent) = silent else { return self.0.clear() };
        self.0.retain(|replica, _| silent.contains_key(replica));
        for (replica, silent) in silent {
            let said = silent.map(|silent| now.saturating_sub(silent));
            let at = self.0.get(&replica).copied().max(said).unwrap_or(now);
            self.0.insert(replica, at);
        }
    }

    /// Time since the replica last responded, or `None` if it is not in the group yet.
    fn silent_for(&self, replica: ReplicaId, now: Duration) -> Option<Duration> {
        Some(now.saturating_sub(*self.0.get(&replica)?))
    }
}

/// When this node last transferred the leadership of each group. Leadership that returns at once is kept for a while;
/// otherwise a machine too slow for its elections would do nothing but transfer.
#[derive(Default)]
struct HandedOver(Mutex<BTreeMap<GroupId, Duration>>);

impl HandedOver {
    /// Returns whether a transfer is allowed now, and records it if so.
    fn due(&self, group: GroupId, now: Duration) -> bool {
        let mut handed = self.0.lock();
        let due = handed.get(&group).is_none_or(|at| now.saturating_sub(*at) >= KEEP_LEAD);
        if due {
            handed.insert(group, now);
        }
        due
    }
}

/// The peers, and a predicate for whether a node's clock is accurate enough to lead.
pub type Others<'a> = (&'a Peers, &'a (dyn Fn(NodeId) -> bool + Sync));

/// Runs the next membership step of a group led by this node, with a timeout.
async fn take_step(group: Group, wanted: Placement, others: Others<'_>, handed: &HandedOver, now: Duration) {
    if let Ok(Err(e)) = tokio::time::timeout(STEP, step(&group, &wanted, others, handed, now)).await {
        tracing::debug!(group = group.id().0, error = %e, "membership change failed, retrying");
    }
}

async fn step(
    group: &Group,
    wanted: &Placement,
    (peers, may_lead): Others<'_>,
    handed: &HandedOver,
    now: Duration,
) -> Result<(), RaftError> {
    let members = group.members();
    match membership::next(&members, wanted, &group.caught_up(), &group.unheard(), group.replica(), may_lead) {
        Step::Nothing => Ok(()),
        Step::AddLearner(replica, node) => {
            tracing::info!(group = group.id().0, %replica, %node, "adding a replica");
            group.add_learner(replica, node).await
        }
        Step::ChangeVoters(voters) => {
            tracing::info!(group = group.id().0, voters = voters.len(), "changing voters");
            group.change_voters(&voters).await
        }
        Step::RemoveLearners(learners) => group.remove_learners(&learners).await,
        Step::TransferLeader(replica) => {
            // A transfer to a node that has just died would leave the group leaderless until the next election.
            let Some(node) = members.voters.get(&replica) else { return Ok(()) };
            if !peers.answers(*node, ANSWER).await || !handed.due(group.id(), now) {
                return Ok(());
            }
            tracing::info!(group = group.id().0, %replica, "transferring leadership");
            group.transfer_leader(replica).await
        }
    }
}

/// Transfers the leadership of all groups led by this node and waits for completion. Skips groups with no eligible
/// target.
pub async fn hand_over(host: &Host, others: Others<'_>) {
    let groups = host.groups();
    join_all(groups.iter().filter(|group| group.is_leader()).map(|group| hand_over_group(group, others))).await;
}

async fn hand_over_group(group: &Group, (peers, may_lead): Others<'_>) {
    let (members, close) = (group.members(), group.caught_up());
    let is_heir =
        |replica: &ReplicaId, node: &NodeId| *replica != group.replica() && close.contains(replica) && may_lead(*node);
    let others = members.voters.into_iter().filter(|(replica, node)| is_heir(replica, node));
    let ready = stream::iter(others).filter(|(_, node)| peers.answers(*node, ANSWER));
    let Some((heir, _)) = pin!(ready).next().await else { return };
    if let Err(e) = group.transfer_leader(heir).await {
        tracing::debug!(group = group.id().0, error = %e, "leadership transfer failed");
        return;
    }
    while group.is_leader() {
        tokio::time::sleep(HAND_OVER).await;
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
    fn a_replica_that_never_answered_a_new_leader_is_missed_like_one_that_did() {
        let mut heard = Heard::default();
        let silent = |a: Option<u64>| Some(BTreeMap::from([(A, a.map(secs)), (B, None)]));
        heard.look(silent(None), secs(100));
        assert_eq!([A, B].map(|r| heard.silent_for(r, secs(100))), [Some(secs(0)); 2]);
        heard.look(silent(Some(2)), secs(110));
        assert_eq!([A, B].map(|r| heard.silent_for(r, secs(110))), [Some(secs(2)), Some(secs(10))]);
        // Leadership was lost and regained between two updates: earlier responses still count.
        heard.look(silent(None), secs(111));
        assert_eq!([A, B].map(|r| heard.silent_for(r, secs(111))), [Some(secs(3)), Some(secs(11))]);
    }

    #[test]
    fn a_lead_that_comes_back_is_kept_for_a_while() {
        let handed = HandedOver::default();
        let due = |group, at| handed.due(GroupId(group), secs(at));
        assert_eq!([due(1, 0), due(1, 4), due(2, 4), due(1, 5), due(1, 9)], [true, false, true, true, false]);
    }

    #[test]
    fn silence_counts_only_while_this_node_asks() {
        let mut heard = Heard::default();
        heard.look(Some(BTreeMap::from([(A, Some(secs(9)))])), secs(100));
        assert_eq!([A, B].map(|r| heard.silent_for(r, secs(100))), [Some(secs(9)), None], "B is not in the group");
        heard.look(None, secs(200));
        heard.look(Some(BTreeMap::from([(A, None)])), secs(300));
        assert_eq!(heard.silent_for(A, secs(301)), Some(secs(1)));
        heard.look(Some(BTreeMap::new()), secs(302));
        assert_eq!(heard.silent_for(A, secs(302)), None, "it has left the group");
    }
}
