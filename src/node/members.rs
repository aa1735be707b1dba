//! Brings the groups that are led here to the members the cluster wants, and lets meta want what is best.
//!
//! *Invariants:* one step of a group at a time, each decided from what the group is then: whoever leads next goes on where
//! this one stopped.
//!
//! *Not here:* the decisions (`meta::membership`, `meta::placement`), replicas of this node (`node::replicas`).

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

/// How often groups are looked at.
const CHECK: Duration = Duration::from_millis(500);

/// How long groups may take to follow a placement before the next one is made.
const FOLLOW: Duration = Duration::from_secs(30);

/// Groups whose members change at the same time: each may send a snapshot.
const AT_ONCE: usize = 4;

/// How long a lead that was handed over is kept when it comes back.
const KEEP_LEAD: Duration = Duration::from_secs(5);

/// How often to look whether the lead was taken over.
const HAND_OVER: Duration = Duration::from_millis(10);

/// How long a node may take to show that it is there before it is given the lead.
const ANSWER: Duration = Duration::from_millis(200);

/// How long one step may take before the next look.
const STEP: Duration = Duration::from_secs(10);

/// Keeps the members of groups as they are wanted.
pub struct Reconciler {
    /// This node's groups.
    pub host: Host,
    /// What is wanted.
    pub meta: meta::Client,
    /// For how long groups have been following.
    pub clock: Arc<dyn Clock>,
    /// How long a node is silent before its replicas are given to others.
    pub replace_after: Duration,
}

impl Reconciler {
    /// Works until dropped, which is safe at any moment.
    pub async fn run(self) {
        let (mut placed, mut heard, handed) = (Duration::ZERO, Heard::default(), HandedOver::default());
        let mut begins = BTreeMap::new();
        loop {
            tokio::time::sleep(CHECK).await;
            let state = self.meta.views.current();
            let now = self.clock.monotonic();
            heard.look(self.meta.group.is_leader().then(|| self.meta.group.silent_for()), now);
            // A node that is gone never follows: after a while that is not waited for.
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
                    tracing::debug!(clock_is_wrong, "this node should lead nothing, and not every lead was taken over");
                }
                if self.host.is_stalled() {
                    // Proposals are refused here until the disk has room; elsewhere they are not.
                    continue;
                }
                led.retain(|(group, _)| group.is_leader());
            }
            self.note_begun(&state, &led, &mut begins, now).await;
            let step = |(group, wanted)| take_step(group, wanted, (&self.meta.peers, &may_lead), &handed, now);
            stream::iter(led).for_each_concurrent(AT_ONCE, step).await;
        }
    }

    /// Tells meta of groups that have a leader whom all first replicas follow: they may move from then on. One that does not
    /// come for as long as a node may be silent is not waited for: the majority has the group by then, and whoever begins
    /// later asks its leader. `since` has the groups that wait and how long they have been led here.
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
            Ok(Err(e)) => tracing::debug!(error = %e, "meta does not know yet that groups have begun"),
            Err(_) => tracing::debug!("meta does not know yet that groups have begun: no answer"),
        }
    }

    /// Whether the groups of this node have the members they should have: more is not asked of them before.
    fn has_settled(&self, state: &State) -> bool {
        state.groups.iter().all(|(id, wanted)| {
            let Some(group) = self.host.group(*id) else { return true };
            let members = group.members();
            !members.is_joint() && members.voters == membership::attainable(wanted, &members).replicas
        })
    }

    /// Proposes better placements; whether there were any.
    async fn place(&self, state: &State, silent_for: impl Fn(ReplicaId) -> Option<Duration>) -> bool {
        let me = self.meta.group.replica();
        let live = |node: NodeId| {
            let other = state.nodes.get(&node).filter(|node| node.meta_replica != Some(me));
            // One that has lost its disk never comes back: nothing is to be waited for.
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
                Ok(_) => tracing::info!("created the group of rules and alerts"),
                Err(e) => tracing::debug!(error = %e, "rules and alerts have no group yet"),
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

/// When this node, leading meta, last heard of each replica of it.
#[derive(Default)]
struct Heard(BTreeMap<ReplicaId, Duration>);

impl Heard {
    /// Takes over for how long each replica is silent now; `None` where nobody asks it, because another node leads. A
    /// replica that never answered is silent from the first look on, not from never.
    fn look(&mut self, silent: Option<BTreeMap<ReplicaId, Option<Duration>>>, now: Duration) {
        let Some(silent) = silent else { return self.0.clear() };
        self.0.retain(|replica, _| silent.contains_key(replica));
        for (replica, silent) in silent {
            let said = silent.map(|silent| now.saturating_sub(silent));
            let at = self.0.get(&replica).copied().max(said).unwrap_or(now);
            self.0.insert(replica, at);
        }
    }

    /// For how long a replica is silent; `None` if it is not in the group yet.
    fn silent_for(&self, replica: ReplicaId, now: Duration) -> Option<Duration> {
        Some(now.saturating_sub(*self.0.get(&replica)?))
    }
}

/// When the lead of each group was last handed over here. One that comes back at once is kept for a while: a machine too
/// slow for its elections would do nothing else.
#[derive(Default)]
struct HandedOver(Mutex<BTreeMap<GroupId, Duration>>);

impl HandedOver {
    /// Notes a hand-over; whether one is due.
    fn due(&self, group: GroupId, now: Duration) -> bool {
        let mut handed = self.0.lock();
        let due = handed.get(&group).is_none_or(|at| now.saturating_sub(*at) >= KEEP_LEAD);
        if due {
            handed.insert(group, now);
        }
        due
    }
}

/// The other nodes, and whether the clock of one lets it lead.
pub type Others<'a> = (&'a Peers, &'a (dyn Fn(NodeId) -> bool + Sync));

/// Takes the next step of a group that is led here, within its time.
async fn take_step(group: Group, wanted: Placement, others: Others<'_>, handed: &HandedOver, now: Duration) {
    if let Ok(Err(e)) = tokio::time::timeout(STEP, step(&group, &wanted, others, handed, now)).await {
        tracing::debug!(group = group.id().0, error = %e, "members are not changed yet");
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
            // A node that has just gone takes over nothing, and nobody would lead until the others notice.
            let Some(node) = members.voters.get(&replica) else { return Ok(()) };
            if !peers.answers(*node, ANSWER).await || !handed.due(group.id(), now) {
                return Ok(());
            }
            tracing::info!(group = group.id().0, %replica, "handing over the lead");
            group.transfer_leader(replica).await
        }
    }
}

/// Lets others lead what is led here, and waits until they do; groups that nobody else can lead stay where they are.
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
        tracing::debug!(group = group.id().0, error = %e, "the lead is not handed over");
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
        // The lead was lost and won again between two looks: what was heard before still counts.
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
