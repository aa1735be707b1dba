//! Computes the next step from a group's current membership towards its placement.
//!
//! *Invariants:* the computation is pure, and only the group's leader executes steps. No step promotes a replica that
//! has not caught up, or removes a voter before its replacement votes, so a caught-up majority is preserved. Steps may
//! be repeated or lost, because each is derived from the current membership.
//!
//! *Not here:* computing placements (`placement`), executing changes (`raft`).

use std::collections::BTreeSet;

use super::cluster::Placement;
use crate::model::NodeId;
use crate::raft::{Members, ReplicaId};

/// The leader's next action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// The group matches its placement, or must wait for replicas to catch up.
    Nothing,
    AddLearner(ReplicaId, NodeId),
    /// Replaces the voters; the other voters leave the group.
    ChangeVoters(BTreeSet<ReplicaId>),
    RemoveLearners(BTreeSet<ReplicaId>),
    TransferLeader(ReplicaId),
}

/// Adapts a placement to the existing members. A voter on a desired node stays even if the placement names a new
/// replica there: the placement moved away and back before the voter left, and a node has only one replica per group. A
/// learner is replaced instead, because its node may never have started it and the leader would wait for ever.
pub fn attainable(wanted: &Placement, members: &Members) -> Placement {
    let stays = |node: &NodeId| {
        let on = |(_, at): &(&ReplicaId, &NodeId)| *at == node;
        members.voters.iter().find(on).map(|(replica, _)| *replica)
    };
    let known = |(replica, node): (&ReplicaId, &NodeId)| (stays(node).unwrap_or(*replica), *node);
    let preferred = wanted.preferred.map(|replica| wanted.replicas.get(&replica).and_then(stays).unwrap_or(replica));
    let [replicas, learners] = [&wanted.replicas, &wanted.learners].map(|side| side.iter().map(known).collect());
    Placement { replicas, learners, preferred }
}

/// Returns the next step for the leader `me` from `members` towards `desired`. `caught_up` and `never_responded`
/// describe replication from this leader. Leadership is transferred only to nodes that satisfy `may_lead`.
pub fn next(
    members: &Members,
    wanted: &Placement,
    caught_up: &BTreeSet<ReplicaId>,
    unheard: &BTreeSet<ReplicaId>,
    me: ReplicaId,
    may_lead: &dyn Fn(NodeId) -> bool,
) -> Step {
    if !members.is_joint() && !members.voters.contains_key(&me) {
        // This replica was removed and leads only until that commits; the next leader continues.
        return Step::Nothing;
    }
    // An initial member may never have started, and its node may run the newly placed replica instead. Adding the new
    // replica reveals which one exists, since only that one can catch up.
    let mut heard = members.clone();
    heard.voters.retain(|replica, _| *replica == me || !unheard.contains(replica));
    let wanted = &attainable(wanted, &heard);
    let close = |replica: &ReplicaId| *replica == me || caught_up.contains(replica);
    let present = |replica: &ReplicaId| members.voters.contains_key(replica) || members.learners.contains_key(replica);
    let ready = !wanted.replicas.is_empty() && wanted.replicas.keys().all(|r| present(r) && close(r));
    let voters: BTreeSet<ReplicaId> = wanted.replicas.keys().copied().collect();
    if members.is_joint() {
        // First finish the joint change left by another leader. A new leader has no replication progress yet, so wait
        // for a majority of both voter sets; otherwise entries would end up on fewer nodes.
        let able: BTreeSet<ReplicaId> = members.voters.keys().copied().filter(|r| close(r)).collect();
        let holds = |side: &BTreeSet<ReplicaId>| side.intersection(&able).count() * 2 > side.len();
        if ready {
            return Step::ChangeVoters(voters);
        }
        return if members.sides.iter().all(holds) { Step::ChangeVoters(able) } else { Step::Nothing };
    }
    let all = || wanted.replicas.iter().chain(&wanted.learners);
    if let Some((replica, node)) = all().find(|(replica, _)| !present(replica)) {
        return Step::AddLearner(*replica, *node);
    }
    let right = members.voters.keys().eq(wanted.replicas.keys());
    if !right && ready {
        // A departing leader transfers leadership first if it can, to spare the group an election timeout.
        let takes_over = |replica: &ReplicaId| members.voters.get(replica).is_some_and(|node| may_lead(*node));
        let heir = wanted.preferred.into_iter().chain(voters.iter().copied()).find(takes_over);
        return match heir {
            Some(heir) if !voters.contains(&me) => Step::TransferLeader(heir),
            _ => Step::ChangeVoters(voters),
        };
    }
    let surplus: BTreeSet<ReplicaId> = (members.learners.keys().copied())
        .filter(|r| !wanted.replicas.contains_key(r) && !wanted.learners.contains_key(r))
        .collect();
    if !surplus.is_empty() {
        return Step::RemoveLearners(surplus);
    }
    match wanted.preferred {
        Some(preferred) if preferred != me && close(&preferred) => match members.voters.get(&preferred) {
            Some(node) if may_lead(*node) => Step::TransferLeader(preferred),
            _ => Step::Nothing,
        },
        _ => Step::Nothing,
    }
}

#[cfg(test)]
mod tests;
