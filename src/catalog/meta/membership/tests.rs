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

fn placement_of(voters: &[u64], preferred: Option<u64>) -> Placement {
    Placement { replicas: replicas(voters), learners: BTreeMap::new(), preferred: preferred.map(ReplicaId) }
}

/// The next step, assuming that every replica has responded to the leader before.
fn next(members: &Members, desired: &Placement, caught_up: &BTreeSet<ReplicaId>, me: ReplicaId) -> MembershipStep {
    super::next(members, desired, caught_up, &BTreeSet::new(), me, &|_| true)
}

#[test]
fn adds_the_replacement_before_it_removes_anything() {
    let desired = placement_of(&[1, 2, 4], Some(1));
    let step = |members: &Members, caught_up: &[u64]| next(members, &desired, &set(caught_up), ReplicaId(1));
    assert_eq!(step(&members(&[1, 2, 3], &[]), &[1, 2, 3]), MembershipStep::AddLearner(ReplicaId(4), NodeId(4)));
    assert_eq!(step(&members(&[1, 2, 3], &[4]), &[1, 2, 3]), MembershipStep::Nothing, "it is still behind");
    assert_eq!(step(&members(&[1, 2, 3], &[4]), &[2, 4]), MembershipStep::ChangeVoters(set(&[1, 2, 4])));
    assert_eq!(step(&members(&[1, 2, 4], &[3]), &[2, 4]), MembershipStep::RemoveLearners(set(&[3])));
    assert_eq!(step(&members(&[1, 2, 4], &[]), &[2, 4]), MembershipStep::Nothing);
}

#[test]
fn transfers_to_the_preferred_leader_once_it_has_caught_up() {
    let (current, desired) = (members(&[1, 2, 3], &[]), placement_of(&[1, 2, 3], Some(2)));
    assert_eq!(next(&current, &desired, &set(&[1, 3]), ReplicaId(1)), MembershipStep::Nothing);
    assert_eq!(next(&current, &desired, &set(&[2]), ReplicaId(1)), MembershipStep::TransferLeader(ReplicaId(2)));
    assert_eq!(next(&current, &desired, &set(&[1]), ReplicaId(2)), MembershipStep::Nothing);
}

#[test]
fn departing_leader_transfers_leadership_first() {
    let (current, desired) = (members(&[1, 2, 3], &[4]), placement_of(&[2, 3, 4], Some(4)));
    assert_eq!(next(&current, &desired, &set(&[2, 3, 4]), ReplicaId(1)), MembershipStep::TransferLeader(ReplicaId(2)));
    assert_eq!(next(&current, &desired, &set(&[3, 4]), ReplicaId(2)), MembershipStep::ChangeVoters(set(&[2, 3, 4])));
    let sole_voter_step = next(&members(&[1], &[4]), &placement_of(&[4], Some(4)), &set(&[4]), ReplicaId(1));
    assert_eq!(sole_voter_step, MembershipStep::ChangeVoters(set(&[4])), "there is no other voter yet");
}

#[test]
fn removed_leader_takes_no_step() {
    let after_removal = members(&[2, 3, 4], &[1]);
    assert_eq!(
        next(&after_removal, &placement_of(&[2, 3, 4], Some(2)), &set(&[2, 3, 4]), ReplicaId(1)),
        MembershipStep::Nothing
    );
}

#[test]
fn departing_leader_skips_nodes_that_may_not_lead() {
    let (current, desired) = (members(&[1, 2, 3], &[4]), placement_of(&[2, 3, 4], None));
    let step = |may_lead: &dyn Fn(NodeId) -> bool| {
        super::next(&current, &desired, &set(&[2, 3, 4]), &BTreeSet::new(), ReplicaId(1), may_lead)
    };
    assert_eq!(step(&|node| node == NodeId(3)), MembershipStep::TransferLeader(ReplicaId(3)));
    assert_eq!(step(&|_| false), MembershipStep::ChangeVoters(set(&[2, 3, 4])));
}

#[test]
fn finishes_a_joint_change_of_the_previous_leader() {
    let mut current = members(&[1, 2, 3, 4], &[]);
    current.voter_sets = vec![set(&[1, 2, 3]), set(&[1, 2, 4])];
    let desired = placement_of(&[1, 2, 4], None);
    assert_eq!(next(&current, &desired, &set(&[2, 3, 4]), ReplicaId(1)), MembershipStep::ChangeVoters(set(&[1, 2, 4])));
    assert_eq!(next(&current, &desired, &set(&[2, 3]), ReplicaId(1)), MembershipStep::ChangeVoters(set(&[1, 2, 3])));
    assert_eq!(
        next(&current, &desired, &set(&[3]), ReplicaId(1)),
        MembershipStep::Nothing,
        "only one follower has caught up"
    );
}

#[test]
fn voter_stays_if_the_placement_returns_to_its_node() {
    let fresh = ReplicaId(33);
    let mut desired = placement_of(&[1, 2], Some(1));
    desired.replicas.insert(fresh, NodeId(3));
    let step = |members: &Members| next(members, &desired, &set(&[1, 2, 3, 4]), ReplicaId(1));
    assert_eq!(step(&members(&[1, 2, 3], &[])), MembershipStep::Nothing, "a node holds only one replica of a group");
    assert_eq!(step(&members(&[1, 2, 3], &[4])), MembershipStep::RemoveLearners(set(&[4])));
    assert_eq!(step(&members(&[1, 2, 4], &[])), MembershipStep::AddLearner(fresh, NodeId(3)), "it has left");
    let behind = Members { learners: replicas(&[3]), ..members(&[1, 2, 4], &[]) };
    assert_eq!(step(&behind), MembershipStep::AddLearner(fresh, NodeId(3)), "a learner may never have started");
    let both = Members { learners: BTreeMap::from([(ReplicaId(3), NodeId(3)), (fresh, NodeId(3))]), ..behind };
    assert_eq!(step(&both), MembershipStep::RemoveLearners(set(&[3])));
    desired.preferred = Some(fresh);
    assert_eq!(
        next(&members(&[1, 2, 3], &[]), &desired, &set(&[2, 3]), ReplicaId(1)),
        MembershipStep::TransferLeader(ReplicaId(3))
    );
}

#[test]
fn voter_that_never_started_is_replaced_on_its_node() {
    let fresh = ReplicaId(33);
    let mut desired = placement_of(&[1, 2], None);
    desired.replicas.insert(fresh, NodeId(3));
    let step = |members: &Members, caught_up: &[u64], never_responded: &[u64]| {
        super::next(members, &desired, &set(caught_up), &set(never_responded), ReplicaId(1), &|_| true)
    };
    let current = members(&[1, 2, 3], &[]);
    assert_eq!(step(&current, &[2], &[3]), MembershipStep::AddLearner(fresh, NodeId(3)));
    let both = Members { learners: BTreeMap::from([(fresh, NodeId(3))]), ..current };
    assert_eq!(step(&both, &[2], &[3, 33]), MembershipStep::Nothing, "one of them will answer");
    assert_eq!(step(&both, &[2, 33], &[3]), MembershipStep::ChangeVoters(set(&[1, 2, 33])));
    assert_eq!(step(&both, &[2], &[33]), MembershipStep::RemoveLearners(set(&[33])), "the old voter came back");
}

#[test]
fn never_removes_all_voters() {
    assert_eq!(next(&members(&[1], &[]), &placement_of(&[], None), &set(&[1]), ReplicaId(1)), MembershipStep::Nothing);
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
                let sets = vec![voters.keys().copied().collect()];
                self.members = Members { voters, learners, voter_sets: sets };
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

fn replica_ids(min_len: usize) -> impl Strategy<Value = Vec<u64>> {
    prop::sample::subsequence((1..=9).collect::<Vec<u64>>(), min_len..=5)
}

proptest! {
    #[test]
    fn steps_converge_to_the_placement_from_any_membership(
        voter_sets in (replica_ids(1), replica_ids(1)),
        learners in replica_ids(0),
        desired in (replica_ids(1), replica_ids(0)),
        preferred_index in prop::option::of(any::<prop::sample::Index>()),
        joint: bool,
        order in Just((1..=9).collect::<Vec<u64>>()).prop_shuffle(),
    ) {
        let (old, new) = if joint { voter_sets } else { (voter_sets.0.clone(), voter_sets.0) };
        let voters: BTreeSet<u64> = old.iter().chain(&new).copied().collect();
        // Only a minimal majority of both voter sets has caught up.
        let mut caught_up = BTreeSet::new();
        for voter_set in [&old, &new] {
            let caught_up_count = |caught_up: &BTreeSet<ReplicaId>| voter_set.iter().filter(|r| caught_up.contains(&ReplicaId(**r))).count();
            for replica in order.iter().filter(|r| voter_set.contains(r)) {
                if caught_up_count(&caught_up) * 2 <= voter_set.len() {
                    caught_up.insert(ReplicaId(*replica));
                }
            }
        }
        let leader = *caught_up.iter().find(|r| voters.contains(&r.0)).unwrap();
        let learners: Vec<u64> = learners.into_iter().filter(|r| !voters.contains(r)).collect();
        let mut members = members(&voters.into_iter().collect::<Vec<_>>(), &learners);
        members.voter_sets = if joint { vec![set(&old), set(&new)] } else { vec![set(&old)] };
        let mut group = Group { members, caught_up, leader };
        let mut placement = placement_of(&desired.0, preferred_index.map(|index| *index.get(&desired.0)));
        let desired_learners: Vec<u64> = desired.1.into_iter().filter(|r| !desired.0.contains(r)).collect();
        placement.learners = replicas(&desired_learners);
        let (mut steps, mut idle) = (0, 0);
        while idle < 10 {
            let step = next(&group.members, &placement, &group.caught_up, group.leader);
            idle = if step == MembershipStep::Nothing { idle + 1 } else { 0 };
            group.take(step)?;
            let caught_up = group.members.voters.keys().filter(|r| group.caught_up.contains(r)).count();
            prop_assert!(joint || caught_up * 2 > group.members.voters.len(), "lost its majority");
            steps += 1;
            prop_assert!(steps < 100, "the steps do not converge");
        }
        prop_assert_eq!(&group.members.voters, &placement.replicas);
        prop_assert_eq!(&group.members.learners, &placement.learners);
        prop_assert!(!group.members.is_joint());
        if let Some(preferred) = placement.preferred {
            prop_assert_eq!(group.leader, preferred);
        }
    }
}
