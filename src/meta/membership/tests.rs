//! Tests individual steps, and convergence from any starting membership.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

fn replicas(ids: &[u64]) -> BTreeMap<ReplicaId, NodeId> {
    ids.iter().map(|id| (ReplicaId(*id), NodeId(*id))).collect()
}

fn set(ids: &[u64]) -> BTreeSet<ReplicaId> {
    ids.iter().map(|id| ReplicaId(*id)).collect()
}

fn members(voters: &[u64], learners: &[u64]) -> Members {
    Members { voters: replicas(voters), learners: replicas(learners), voter_sets: vec![set(voters)] }
}

fn wanted(voters: &[u64], preferred: Option<u64>) -> Placement {
    Placement { replicas: replicas(voters), learners: BTreeMap::new(), preferred: preferred.map(ReplicaId) }
}

/// The next step, assuming that every replica has responded to the leader before.
fn next(members: &Members, wanted: &Placement, caught_up: &BTreeSet<ReplicaId>, me: ReplicaId) -> MembershipStep {
    super::next(members, wanted, caught_up, &BTreeSet::new(), me, &|_| true)
}

#[test]
fn adds_the_replacement_before_it_removes_anything() {
    let to = wanted(&[1, 2, 4], Some(1));
    let step = |members: &Members, caught_up: &[u64]| next(members, &to, &set(caught_up), ReplicaId(1));
    assert_eq!(step(&members(&[1, 2, 3], &[]), &[1, 2, 3]), MembershipStep::AddLearner(ReplicaId(4), NodeId(4)));
    assert_eq!(step(&members(&[1, 2, 3], &[4]), &[1, 2, 3]), MembershipStep::Nothing, "it is still behind");
    assert_eq!(step(&members(&[1, 2, 3], &[4]), &[2, 4]), MembershipStep::ChangeVoters(set(&[1, 2, 4])));
    assert_eq!(step(&members(&[1, 2, 4], &[3]), &[2, 4]), MembershipStep::RemoveLearners(set(&[3])));
    assert_eq!(step(&members(&[1, 2, 4], &[]), &[2, 4]), MembershipStep::Nothing);
}

#[test]
fn transfers_to_the_preferred_leader_once_it_has_caught_up() {
    let (present, to) = (members(&[1, 2, 3], &[]), wanted(&[1, 2, 3], Some(2)));
    assert_eq!(next(&present, &to, &set(&[1, 3]), ReplicaId(1)), MembershipStep::Nothing);
    assert_eq!(next(&present, &to, &set(&[2]), ReplicaId(1)), MembershipStep::TransferLeader(ReplicaId(2)));
    assert_eq!(next(&present, &to, &set(&[1]), ReplicaId(2)), MembershipStep::Nothing);
}

#[test]
fn departing_leader_transfers_leadership_first() {
    let (present, to) = (members(&[1, 2, 3], &[4]), wanted(&[2, 3, 4], Some(4)));
    assert_eq!(next(&present, &to, &set(&[2, 3, 4]), ReplicaId(1)), MembershipStep::TransferLeader(ReplicaId(2)));
    assert_eq!(next(&present, &to, &set(&[3, 4]), ReplicaId(2)), MembershipStep::ChangeVoters(set(&[2, 3, 4])));
    let alone = next(&members(&[1], &[4]), &wanted(&[4], Some(4)), &set(&[4]), ReplicaId(1));
    assert_eq!(alone, MembershipStep::ChangeVoters(set(&[4])), "there is no other voter yet");
}

#[test]
fn a_leader_that_has_left_changes_nothing_any_more() {
    let left = members(&[2, 3, 4], &[1]);
    assert_eq!(next(&left, &wanted(&[2, 3, 4], Some(2)), &set(&[2, 3, 4]), ReplicaId(1)), MembershipStep::Nothing);
}

#[test]
fn departing_leader_skips_nodes_that_may_not_lead() {
    let (present, to) = (members(&[1, 2, 3], &[4]), wanted(&[2, 3, 4], None));
    let step = |may_lead: &dyn Fn(NodeId) -> bool| {
        super::next(&present, &to, &set(&[2, 3, 4]), &BTreeSet::new(), ReplicaId(1), may_lead)
    };
    assert_eq!(step(&|node| node == NodeId(3)), MembershipStep::TransferLeader(ReplicaId(3)));
    assert_eq!(step(&|_| false), MembershipStep::ChangeVoters(set(&[2, 3, 4])));
}

#[test]
fn ends_a_joint_change_left_behind() {
    let mut present = members(&[1, 2, 3, 4], &[]);
    present.voter_sets = vec![set(&[1, 2, 3]), set(&[1, 2, 4])];
    let to = wanted(&[1, 2, 4], None);
    assert_eq!(next(&present, &to, &set(&[2, 3, 4]), ReplicaId(1)), MembershipStep::ChangeVoters(set(&[1, 2, 4])));
    assert_eq!(next(&present, &to, &set(&[2, 3]), ReplicaId(1)), MembershipStep::ChangeVoters(set(&[1, 2, 3])));
    assert_eq!(
        next(&present, &to, &set(&[3]), ReplicaId(1)),
        MembershipStep::Nothing,
        "only one follower has caught up"
    );
}

#[test]
fn a_replica_that_is_wanted_back_before_it_has_left_stays() {
    let fresh = ReplicaId(33);
    let mut to = wanted(&[1, 2], Some(1));
    to.replicas.insert(fresh, NodeId(3));
    let step = |members: &Members| next(members, &to, &set(&[1, 2, 3, 4]), ReplicaId(1));
    assert_eq!(step(&members(&[1, 2, 3], &[])), MembershipStep::Nothing, "its node cannot take another one");
    assert_eq!(step(&members(&[1, 2, 3], &[4])), MembershipStep::RemoveLearners(set(&[4])));
    assert_eq!(step(&members(&[1, 2, 4], &[])), MembershipStep::AddLearner(fresh, NodeId(3)), "it has left");
    let behind = Members { learners: replicas(&[3]), ..members(&[1, 2, 4], &[]) };
    assert_eq!(step(&behind), MembershipStep::AddLearner(fresh, NodeId(3)), "a learner may never have started");
    let both = Members { learners: BTreeMap::from([(ReplicaId(3), NodeId(3)), (fresh, NodeId(3))]), ..behind };
    assert_eq!(step(&both), MembershipStep::RemoveLearners(set(&[3])));
    to.preferred = Some(fresh);
    assert_eq!(
        next(&members(&[1, 2, 3], &[]), &to, &set(&[2, 3]), ReplicaId(1)),
        MembershipStep::TransferLeader(ReplicaId(3))
    );
}

#[test]
fn voter_that_never_started_is_replaced_on_its_node() {
    let fresh = ReplicaId(33);
    let mut to = wanted(&[1, 2], None);
    to.replicas.insert(fresh, NodeId(3));
    let step = |members: &Members, caught_up: &[u64], unheard: &[u64]| {
        super::next(members, &to, &set(caught_up), &set(unheard), ReplicaId(1), &|_| true)
    };
    let present = members(&[1, 2, 3], &[]);
    assert_eq!(step(&present, &[2], &[3]), MembershipStep::AddLearner(fresh, NodeId(3)));
    let both = Members { learners: BTreeMap::from([(fresh, NodeId(3))]), ..present };
    assert_eq!(step(&both, &[2], &[3, 33]), MembershipStep::Nothing, "one of them will answer");
    assert_eq!(step(&both, &[2, 33], &[3]), MembershipStep::ChangeVoters(set(&[1, 2, 33])));
    assert_eq!(step(&both, &[2], &[33]), MembershipStep::RemoveLearners(set(&[33])), "the old voter came back");
}

#[test]
fn never_removes_all_voters() {
    assert_eq!(next(&members(&[1], &[]), &wanted(&[], None), &set(&[1]), ReplicaId(1)), MembershipStep::Nothing);
}

/// A model of a group with up to nine replicas.
struct Group {
    members: Members,
    caught_up: BTreeSet<ReplicaId>,
    leader: ReplicaId,
}

impl Group {
    fn take(&mut self, step: MembershipStep) -> Result<(), TestCaseError> {
        match step {
            MembershipStep::Nothing => {
                // Time passes: lagging members catch up, one at a time.
                let all = self.members.voters.keys().chain(self.members.learners.keys());
                let behind = all.copied().find(|replica| !self.caught_up.contains(replica));
                self.caught_up.extend(behind);
            }
            MembershipStep::AddLearner(replica, node) => {
                prop_assert!(!self.members.voters.contains_key(&replica));
                self.members.learners.insert(replica, node);
            }
            MembershipStep::ChangeVoters(voters) => {
                prop_assert!(voters.is_subset(&self.caught_up), "a voter that has not caught up");
                let all: BTreeMap<_, _> =
                    self.members.voters.iter().chain(&self.members.learners).map(|(r, n)| (*r, *n)).collect();
                prop_assert!(voters.iter().all(|r| all.contains_key(r)), "a voter that is not in the group");
                let learners = std::mem::take(&mut self.members.learners);
                let learners = learners.into_iter().filter(|(r, _)| !voters.contains(r)).collect();
                let voters: BTreeMap<_, _> = voters.into_iter().map(|r| (r, all[&r])).collect();
                let sides = vec![voters.keys().copied().collect()];
                self.members = Members { voters, learners, voter_sets: sides };
                if !self.members.voters.contains_key(&self.leader) {
                    self.leader = *self.members.voters.keys().find(|r| self.caught_up.contains(r)).unwrap();
                }
            }
            MembershipStep::RemoveLearners(learners) => {
                prop_assert!(!learners.is_empty());
                for replica in learners {
                    prop_assert!(self.members.learners.remove(&replica).is_some());
                }
            }
            MembershipStep::TransferLeader(replica) => {
                prop_assert!(self.members.voters.contains_key(&replica) && self.caught_up.contains(&replica));
                self.leader = replica;
            }
        }
        Ok(())
    }
}

fn some(min_len: usize) -> impl Strategy<Value = Vec<u64>> {
    prop::sample::subsequence((1..=9).collect::<Vec<u64>>(), min_len..=5)
}

proptest! {
    #[test]
    fn steps_end_in_the_wanted_membership_from_anywhere(
        sides in (some(1), some(1)),
        learners in some(0),
        to in (some(1), some(0)),
        prefer in prop::option::of(any::<prop::sample::Index>()),
        joint: bool,
        order in Just((1..=9).collect::<Vec<u64>>()).prop_shuffle(),
    ) {
        let (old, new) = if joint { sides } else { (sides.0.clone(), sides.0) };
        let voters: BTreeSet<u64> = old.iter().chain(&new).copied().collect();
        // Only a minimal majority of both voter sets has caught up.
        let mut caught_up = BTreeSet::new();
        for side in [&old, &new] {
            let of_side = |caught_up: &BTreeSet<ReplicaId>| side.iter().filter(|r| caught_up.contains(&ReplicaId(**r))).count();
            for replica in order.iter().filter(|r| side.contains(r)) {
                if of_side(&caught_up) * 2 <= side.len() {
                    caught_up.insert(ReplicaId(*replica));
                }
            }
        }
        let leader = *caught_up.iter().find(|r| voters.contains(&r.0)).unwrap();
        let learners: Vec<u64> = learners.into_iter().filter(|r| !voters.contains(r)).collect();
        let mut members = members(&voters.into_iter().collect::<Vec<_>>(), &learners);
        members.voter_sets = if joint { vec![set(&old), set(&new)] } else { vec![set(&old)] };
        let mut group = Group { members, caught_up, leader };
        let mut placement = wanted(&to.0, prefer.map(|index| *index.get(&to.0)));
        let watching: Vec<u64> = to.1.into_iter().filter(|r| !to.0.contains(r)).collect();
        placement.learners = replicas(&watching);
        let (mut steps, mut idle) = (0, 0);
        while idle < 10 {
            let step = next(&group.members, &placement, &group.caught_up, group.leader);
            idle = if step == MembershipStep::Nothing { idle + 1 } else { 0 };
            group.take(step)?;
            let caught_up = group.members.voters.keys().filter(|r| group.caught_up.contains(r)).count();
            prop_assert!(joint || caught_up * 2 > group.members.voters.len(), "lost its majority");
            steps += 1;
            prop_assert!(steps < 100, "does not end");
        }
        prop_assert_eq!(&group.members.voters, &placement.replicas);
        prop_assert_eq!(&group.members.learners, &placement.learners);
        prop_assert!(!group.members.is_joint());
        if let Some(preferred) = placement.preferred {
            prop_assert_eq!(group.leader, preferred);
        }
    }
}
