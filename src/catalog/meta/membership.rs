//! Computes the next step from a group's current membership towards its placement.
//!
//! *Terms:* a *step* here is one membership change or leadership transfer.
//!
//! *Invariants:* the computation is pure, and only the group's leader executes steps. A step changes the voters only
//! if all resulting voters have caught up. Steps may be repeated or lost, because each is derived from the current
//! membership.
//!
//! *Not here:* computing placements (`placement`), executing changes (`raft`).

use std::collections::BTreeSet;

use super::cluster::Placement;
use metrolith_model::NodeId;
use metrolith_model::cold::CollectTree;
use metrolith_raft::{Members, ReplicaId};

/// The leader's next action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipStep {
    /// The group matches its placement, or must wait for replicas to catch up.
    Nothing,
    AddLearner(ReplicaId, NodeId),
    /// Makes these replicas the voters. Current voters that are not listed leave the group.
    ChangeVoters(BTreeSet<ReplicaId>),
    RemoveLearners(BTreeSet<ReplicaId>),
    TransferLeader(ReplicaId),
}

/// Adapts a placement to the existing members. A voter on a desired node stays even if the placement names a new
/// replica there: the placement moved away and back before the voter left, and a node has only one replica per group. A
/// learner is replaced instead, because its node may never have started it and the leader would wait for ever.
pub fn attainable(desired: &Placement, members: &Members) -> Placement {
    let existing_voter = |node: &NodeId| {
        let is_on_node = |(_, voter_node): &(&ReplicaId, &NodeId)| *voter_node == node;
        members.voters.iter().find(is_on_node).map(|(replica, _)| *replica)
    };
    let resolve = |(replica, node): (&ReplicaId, &NodeId)| (existing_voter(node).unwrap_or(*replica), *node);
    // `preferred` is the voter that should lead.
    let preferred =
        desired.preferred.map(|replica| desired.replicas.get(&replica).and_then(existing_voter).unwrap_or(replica));
    let [replicas, learners] = [&desired.replicas, &desired.learners].map(|set| set.iter().map(resolve).collect_tree());
    Placement { replicas, learners, preferred }
}

/// Returns the next step for the leader `me` from `members` towards `desired`. `caught_up` and `never_responded`
/// describe replication from this leader. Leadership is transferred only to nodes that satisfy `may_lead`.
pub fn next(
    members: &Members,
    desired: &Placement,
    caught_up: &BTreeSet<ReplicaId>,
    never_responded: &BTreeSet<ReplicaId>,
    me: ReplicaId,
    may_lead: &dyn Fn(NodeId) -> bool,
) -> MembershipStep {
    if !members.is_joint() && !members.voters.contains_key(&me) {
        // This replica was removed and leads only until that commits; the next leader continues.
        return MembershipStep::Nothing;
    }
    // An initial member may never have started, and its node may run the newly placed replica instead. So a voter that
    // never responded is not kept in place of the new replica: the new one is added as a learner, and can catch up only
    // if the node runs it.
    let mut responsive = members.clone();
    responsive.voters.retain(|replica, _| *replica == me || !never_responded.contains(replica));
    let desired = &attainable(desired, &responsive);
    let is_caught_up = |replica: &ReplicaId| *replica == me || caught_up.contains(replica);
    let is_member =
        |replica: &ReplicaId| members.voters.contains_key(replica) || members.learners.contains_key(replica);
    let is_ready = !desired.replicas.is_empty() && desired.replicas.keys().all(|r| is_member(r) && is_caught_up(r));
    let voters: BTreeSet<ReplicaId> = desired.replicas.keys().copied().collect_tree();
    if members.is_joint() {
        // First finish the joint change left by another leader. A new leader has no replication progress yet, so wait
        // for a majority of both voter sets; otherwise entries would end up on fewer nodes.
        let caught_up_voters: BTreeSet<ReplicaId> =
            members.voters.keys().copied().filter(|r| is_caught_up(r)).collect_tree();
        let has_majority =
            |voter_set: &BTreeSet<ReplicaId>| voter_set.intersection(&caught_up_voters).count() * 2 > voter_set.len();
        if is_ready {
            return MembershipStep::ChangeVoters(voters);
        }
        return if members.voter_sets.iter().all(has_majority) {
            MembershipStep::ChangeVoters(caught_up_voters)
        } else {
            MembershipStep::Nothing
        };
    }
    let all = || desired.replicas.iter().chain(&desired.learners);
    if let Some((replica, node)) = all().find(|(replica, _)| !is_member(replica)) {
        return MembershipStep::AddLearner(*replica, *node);
    }
    let voters_match = members.voters.keys().eq(desired.replicas.keys());
    if !voters_match && is_ready {
        // A departing leader transfers leadership first if it can, to spare the group an election timeout.
        let can_lead = |replica: &ReplicaId| members.voters.get(replica).is_some_and(|node| may_lead(*node));
        let next_leader = desired.preferred.into_iter().chain(voters.iter().copied()).find(can_lead);
        return match next_leader {
            Some(next_leader) if !voters.contains(&me) => MembershipStep::TransferLeader(next_leader),
            _ => MembershipStep::ChangeVoters(voters),
        };
    }
    let surplus: BTreeSet<ReplicaId> = (members.learners.keys().copied())
        .filter(|r| !desired.replicas.contains_key(r) && !desired.learners.contains_key(r))
        .collect_tree();
    if !surplus.is_empty() {
        return MembershipStep::RemoveLearners(surplus);
    }
    match desired.preferred {
        Some(preferred) if preferred != me && is_caught_up(&preferred) => match members.voters.get(&preferred) {
            Some(node) if may_lead(*node) => MembershipStep::TransferLeader(preferred),
            _ => MembershipStep::Nothing,
        },
        _ => MembershipStep::Nothing,
    }
}

#[cfg(test)]
mod tests;
