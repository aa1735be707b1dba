//! Any sequence of cluster events converges to a good placement, without losing a group on the way.

use proptest::prelude::*;

use super::*;
use crate::meta::command::{Command, Init, JoinDetails};
use crate::meta::reply::MetaReply;
use crate::meta::state::ClusterId;

const SHARDS: u32 = 12;

pub(super) struct World {
    pub(super) state: State,
    pub(super) dead: BTreeSet<NodeId>,
    replicas: u64,
}

impl World {
    fn new(replication: u32) -> Self {
        let init = Init {
            cluster: ClusterId(uuid::Uuid::from_u128(1)),
            node: Node { id: NodeId(1), name: "1".into(), meta_replica: Some(ReplicaId(1)), ..Node::default() },
            bucket: String::new(),
            replication,
            shards: SHARDS,
            shard_replicas: (0..SHARDS).map(|n| ReplicaId(u64::from(n))).collect(),
            epoch: Epoch(1),
            tables: Vec::new(),
        };
        let mut world = Self { state: State::default(), dead: BTreeSet::new(), replicas: 1000 };
        assert_eq!(world.apply(Command::Init(init)), MetaReply::Done);
        world.finish_bootstrap();
        world
    }

    /// Marks all groups as bootstrapped.
    fn finish_bootstrap(&mut self) {
        let groups = self.state.groups.keys().copied().collect();
        assert_eq!(self.apply(Command::Bootstrapped(groups)), MetaReply::Done);
    }

    /// Builds a converged cluster of `nodes` nodes, assigned to `zones` zones round-robin.
    pub(super) fn with_nodes(nodes: usize, zones: usize) -> Self {
        let mut world = Self::new(3);
        // The first node has the zone "".
        for n in 1..nodes {
            world.join(n % zones);
        }
        world.converge();
        world
    }

    pub(super) fn apply(&mut self, command: Command) -> MetaReply {
        self.state.applied += 1;
        let reply = self.state.apply(command);
        self.state.check_invariants();
        reply
    }

    fn join(&mut self, zone: usize) {
        self.replicas += 1;
        let name = (self.state.next_node).to_string();
        let zone = if zone == 0 { String::new() } else { zone.to_string() };
        let meta_replica = Some(ReplicaId(self.replicas));
        let join = JoinDetails { grpc: name.clone(), name, zone, meta_replica, ..JoinDetails::default() };
        assert!(matches!(self.apply(Command::Join(join)), MetaReply::Joined { .. }));
    }

    fn plan(&mut self) -> Vec<(GroupId, Placement)> {
        let Self { state, dead, replicas } = self;
        plan(state, &|node| !dead.contains(&node), &mut || {
            *replicas += 1;
            ReplicaId(*replicas)
        })
    }

    pub(super) fn is_live(&self, node: NodeId) -> bool {
        !self.dead.contains(&node)
    }

    fn usable(&self) -> Vec<NodeId> {
        let usable = |node: &&Node| node.status == NodeStatus::Active && self.is_live(node.id);
        self.state.nodes.values().filter(usable).map(|node| node.id).collect()
    }

    fn has_majority(&self, placement: &Placement) -> bool {
        let live = placement.replicas.values().filter(|node| self.is_live(**node)).count();
        live * 2 > placement.replicas.len()
    }

    /// Applies one plan; returns the numbers of changed groups and created replicas.
    fn step(&mut self) -> (usize, usize) {
        let (changes, mut created) = (self.plan(), 0);
        assert!(changes.len() <= MAX_MOVES);
        for (group, after) in &changes {
            let before = &self.state.groups[group];
            assert_ne!(before, after, "a change that changes nothing");
            assert!(self.has_majority(before), "changed a group that cannot change");
            assert_eq!(after.replicas.len() % 2, 1, "an even number of voters");
            for node in after.voting_nodes().difference(&before.voting_nodes()) {
                assert!(self.usable().contains(node), "a new replica on an unusable node");
                created += 1;
            }
            let kept = before.replicas.iter().filter(|(_, node)| after.voting_nodes().contains(node));
            assert!(
                kept.into_iter().all(|(replica, _)| after.replicas.contains_key(replica)),
                "a replica was replaced in place"
            );
        }
        let (changed, based_on) = (changes.len(), self.state.applied);
        assert_eq!(self.apply(Command::Place { changes, based_on }), MetaReply::Done);
        (changed, created)
    }

    /// Plans until nothing changes; returns the number of created replicas.
    pub(super) fn converge(&mut self) -> usize {
        let mut created = 0;
        for _ in 0..100 {
            match self.step() {
                (0, _) => return created,
                (_, count) => created += count,
            }
        }
        panic!("does not converge: {:?}", self.plan());
    }

    fn load(&self, node: NodeId) -> usize {
        let shards = self.state.groups.iter().filter(|(group, _)| **group != META);
        shards.filter(|(_, placement)| placement.voting_nodes().contains(&node)).count()
    }

    fn leader_count(&self, node: NodeId) -> usize {
        let leader_nodes =
            self.state.groups.values().filter_map(|placement| placement.replicas.get(&placement.preferred?));
        leader_nodes.filter(|leader_node| **leader_node == node).count()
    }

    fn zone(&self, node: NodeId) -> &str {
        &self.state.nodes[&node].zone
    }

    /// The ideal distribution of `n` replicas over the zones, sorted ascending.
    fn best_spread(&self, n: usize) -> Vec<usize> {
        let mut zones: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
        for node in self.usable() {
            zones.entry(self.zone(node)).or_default().1 += 1;
        }
        for _ in 0..n {
            let Some(zone) = zones.values_mut().filter(|(used, available)| used < available).min() else { break };
            zone.0 += 1;
        }
        let mut spread: Vec<usize> = zones.into_values().map(|(used, _)| used).filter(|n| *n > 0).collect();
        spread.sort_unstable();
        spread
    }

    fn spread(&self, placement: &Placement) -> Vec<usize> {
        let mut zones: BTreeMap<&str, usize> = BTreeMap::new();
        for node in placement.replicas.values() {
            *zones.entry(self.zone(*node)).or_default() += 1;
        }
        let mut spread: Vec<usize> = zones.into_values().collect();
        spread.sort_unstable();
        spread
    }

    /// Panics if a group is badly placed after convergence.
    fn check_converged(&self, replication: usize) {
        let usable: BTreeSet<NodeId> = self.usable().into_iter().collect();
        if usable.is_empty() {
            return;
        }
        for (group, placement) in self.state.groups.iter().filter(|(_, placement)| self.has_majority(placement)) {
            let max_voters = if *group == META { META_VOTERS } else { replication };
            let nodes = placement.voting_nodes();
            if nodes.is_subset(&usable) {
                let more_would_fall_with_a_zone =
                    *group == META && self.spread(placement) == [1, 1, 1] && self.best_spread(META_VOTERS) == [1, 1, 3];
                assert!(
                    more_would_fall_with_a_zone || nodes.len() >= round_down_to_odd(max_voters.min(usable.len())),
                    "group {group} could have more replicas"
                );
                assert_eq!(self.spread(placement), self.best_spread(nodes.len()), "spread of group {group}: {nodes:?}");
            } else {
                assert!(
                    usable.is_subset(&nodes),
                    "group {group} keeps an unusable node although another is free: {nodes:?}"
                );
            }
            assert!(nodes.len() <= max_voters);
            let leader = placement.preferred.map(|replica| placement.replicas[&replica]);
            assert!(leader.is_some_and(|node| usable.contains(&node)), "group {group} prefers {leader:?}");
            let draining = |node: &&NodeId| self.state.nodes[node].status == NodeStatus::Draining;
            assert_eq!(nodes.iter().find(draining), None, "group {group} stays on a draining node");
        }
        let meta = &self.state.groups[&META];
        assert_eq!(meta.replicas.len() + meta.learners.len(), self.state.nodes.len(), "every node has a replica");
    }
}

#[test]
fn groups_have_one_voter_on_two_nodes_and_three_on_three() {
    let mut world = World::with_nodes(2, 1);
    assert!(world.state.groups.values().all(|placement| placement.replicas.len() == 1));
    assert!(world.load(NodeId(1)).abs_diff(world.load(NodeId(2))) <= 2);
    world.join(0);
    world.converge();
    assert!(world.state.groups.values().all(|placement| placement.replicas.len() == 3));
    let leader_counts: Vec<usize> = (1..=3).map(|node| world.leader_count(NodeId(node))).collect();
    assert!(leader_counts.iter().max().unwrap() - leader_counts.iter().min().unwrap() <= 1, "{leader_counts:?}");
}

#[test]
fn dead_node_keeps_its_replicas_until_another_can_take_them() {
    let mut world = World::with_nodes(3, 1);
    world.dead.insert(NodeId(3));
    world.converge();
    assert_eq!(world.load(NodeId(3)), 12);
    assert_eq!(world.leader_count(NodeId(3)), 0);
    world.join(0);
    world.converge();
    assert_eq!((world.load(NodeId(3)), world.load(NodeId(4))), (0, 12));
}

#[test]
fn lost_node_is_not_kept_to_make_the_voter_count_odd() {
    let mut world = World::with_nodes(4, 1);
    let lost = world.state.groups[&META].voting_nodes().into_iter().max().unwrap();
    let name = world.state.nodes[&lost].name.clone();
    let replacement =
        JoinDetails { grpc: name.clone(), name, meta_replica: Some(ReplicaId(1 << 40)), ..JoinDetails::default() };
    assert_eq!(
        world.apply(Command::Join(replacement)),
        MetaReply::Joined { node: NodeId(5), meta_replica: ReplicaId(1 << 40) }
    );
    world.dead.insert(lost);
    world.converge();
    assert!(world.state.groups.values().all(|placement| !placement.voting_nodes().contains(&lost)));
}

#[test]
fn healthy_replicas_stay_while_a_lost_one_cannot_be_replaced() {
    let mut world = World::with_nodes(3, 1);
    let name = world.state.nodes[&NodeId(3)].name.clone();
    let replacement =
        JoinDetails { grpc: name.clone(), name, meta_replica: Some(ReplicaId(1 << 40)), ..JoinDetails::default() };
    assert!(matches!(world.apply(Command::Join(replacement)), MetaReply::Joined { .. }));
    world.dead.extend([NodeId(3), NodeId(4)]);
    world.converge();
    let healthy = BTreeSet::from([NodeId(1), NodeId(2)]);
    assert!(world.state.groups.values().all(|placement| placement.voting_nodes().is_superset(&healthy)));
}

#[test]
fn a_group_without_a_majority_is_left_alone() {
    let mut world = World::with_nodes(3, 1);
    world.dead.extend([NodeId(2), NodeId(3)]);
    world.join(0);
    let before: Vec<_> = world.state.groups.iter().map(|(g, p)| (*g, p.replicas.clone())).collect();
    world.converge();
    assert_eq!(before, world.state.groups.iter().map(|(g, p)| (*g, p.replicas.clone())).collect::<Vec<_>>());
}

#[test]
fn draining_empties_a_node_a_few_groups_at_a_time() {
    let mut world = World::with_nodes(4, 1);
    let initial_load = world.load(NodeId(2));
    world.apply(Command::SetNodeStatus(NodeId(2), NodeStatus::Draining));
    world.step();
    assert!(world.load(NodeId(2)) >= initial_load - MAX_MOVES);
    world.converge();
    assert_eq!((world.load(NodeId(2)), world.leader_count(NodeId(2))), (0, 0));
    assert_eq!(world.apply(Command::RemoveNode { node: NodeId(2), force: false }), MetaReply::Done);
    assert_eq!(world.converge(), 0);
}

#[test]
fn with_three_zones_of_any_size_every_group_outlives_each_zone() {
    let mut world = World::with_nodes(3, 3);
    let check = |world: &mut World, meta_voters: usize| {
        world.converge();
        assert_eq!(world.state.groups[&META].replicas.len(), meta_voters);
        for (group, placement) in &world.state.groups {
            let spread = world.spread(placement);
            assert!(spread.iter().all(|n| 2 * n < placement.replicas.len()), "group {group}: {spread:?}");
        }
    };
    for (zone, meta_voters) in [(0, 3), (0, 3), (0, 3), (1, 5)] {
        world.join(zone);
        check(&mut world, meta_voters);
    }
    // The third zone is away long enough to lose its replicas.
    world.dead.insert(NodeId(3));
    world.converge();
    world.dead.clear();
    check(&mut world, 5);
}

#[test]
fn a_growing_cluster_leaves_no_node_empty() {
    for zones in [1, 3] {
        let mut world = World::with_nodes(6, zones);
        world.converge();
        for nodes in 6..24 {
            world.join(nodes % zones);
            let (moved, new) = (world.converge(), NodeId(nodes as u64 + 1));
            assert!(moved > 0 && moved == world.load(new), "{moved} moves for node {new}");
            let mut in_zone = world.usable().into_iter().filter(|node| world.zone(*node) == world.zone(new));
            assert!(in_zone.all(|node| world.load(node).abs_diff(moved) <= 1), "node {new}");
        }
    }
}

#[test]
fn stateless_nodes_get_no_replica_and_no_vote() {
    let mut world = World::with_nodes(3, 1);
    for id in [NodeId(4), NodeId(5)] {
        world.join(1);
        world.state.nodes.get_mut(&id).unwrap().version = "0.1.0+level.11.roles.query".into();
    }
    assert_eq!(world.converge(), 0);
    world.dead.insert(NodeId(3));
    assert_eq!(world.converge(), 0, "not even in place of a dead node");
    assert_eq!(world.apply(Command::RemoveNode { node: NodeId(4), force: false }), MetaReply::Done);
}

#[test]
fn a_new_epoch_is_spread_like_the_old_one() {
    let mut world = World::with_nodes(6, 3);
    let live = |_: NodeId| true;
    let mut replica = 1 << 40;
    let shards = place_epoch(&world.state, Epoch(2), 24, &live, &mut || {
        replica += 1;
        ReplicaId(replica)
    });
    assert_eq!(shards.len(), 24);
    assert_eq!(world.apply(Command::Reshard { epoch: Epoch(2), shards, spread: None }), MetaReply::Done);
    world.check_converged(3);
    let drain = Command::SetNodeStatus(NodeId(6), NodeStatus::Draining);
    assert_eq!(world.apply(drain), MetaReply::Done);
    while world.step().0 > 0 {}
    let remaining = world.state.groups.iter().filter(|(_, placement)| placement.voting_nodes().contains(&NodeId(6)));
    assert!(
        remaining.into_iter().all(|(group, _)| world.state.initial_members.contains_key(group)),
        "only new groups stay"
    );
    assert!(world.load(NodeId(6)) > 0);
    assert_eq!(world.apply(Command::SetNodeStatus(NodeId(6), NodeStatus::Active)), MetaReply::Done);
    world.finish_bootstrap();
    world.converge();
    world.check_converged(3);
    for node in world.usable() {
        assert!((14..=22).contains(&world.load(node)), "node {node} holds {}", world.load(node));
    }
    world.converge();
    for shard in (0..12).map(ShardId) {
        assert_eq!(world.apply(Command::Emptied(shard_group(Epoch(1), shard))), MetaReply::Done);
    }
    assert_eq!(world.state.epochs.len(), 1);
    world.converge();
    world.check_converged(3);
}

#[derive(Debug, Clone)]
enum Event {
    Join(usize),
    Drain(usize),
    Activate(usize),
    Die(usize),
    Return(usize),
    Remove(usize, bool),
    Plan(usize),
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        3 => (0usize..4).prop_map(Event::Join),
        1 => (0usize..9).prop_map(Event::Drain),
        1 => (0usize..9).prop_map(Event::Activate),
        1 => (0usize..9).prop_map(Event::Die),
        1 => (0usize..9).prop_map(Event::Return),
        1 => (0usize..9, any::<bool>()).prop_map(|(node, force)| Event::Remove(node, force)),
        3 => (1usize..9).prop_map(Event::Plan),
    ]
}

impl World {
    fn handle(&mut self, event: Event) {
        let pick = |nth: usize| *self.state.nodes.keys().nth(nth % self.state.nodes.len()).unwrap();
        match event {
            Event::Join(zone) if self.state.nodes.len() < 9 => self.join(zone),
            Event::Join(_) => {}
            Event::Drain(nth) => {
                let command = Command::SetNodeStatus(pick(nth), NodeStatus::Draining);
                assert_eq!(self.apply(command), MetaReply::Done);
            }
            Event::Activate(nth) => {
                let command = Command::SetNodeStatus(pick(nth), NodeStatus::Active);
                assert_eq!(self.apply(command), MetaReply::Done);
            }
            Event::Die(nth) => {
                self.dead.insert(pick(nth));
            }
            Event::Return(nth) => {
                let node = pick(nth);
                self.dead.remove(&node);
            }
            Event::Remove(nth, force) => {
                let node = pick(nth);
                self.apply(Command::RemoveNode { node, force });
            }
            Event::Plan(times) => (0..times).for_each(|_| {
                self.step();
            }),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, ..ProptestConfig::default() })]
    #[test]
    fn any_event_sequence_converges_to_a_good_placement(
        replication in 1u32..6,
        events in prop::collection::vec(event(), 1..30),
    ) {
        let mut world = World::new(replication);
        for event in events {
            world.handle(event);
        }
        world.converge();
        world.check_converged(replication as usize);
        // Once all nodes are back, every group can move again.
        world.dead.clear();
        world.converge();
        world.check_converged(replication as usize);
        let usable = world.usable();
        let zones: BTreeSet<&str> = usable.iter().map(|node| world.zone(*node)).collect();
        if zones.len() == 1 {
            let replicas: usize = usable.iter().map(|node| world.load(*node)).sum();
            let share = replicas.div_ceil(usable.len()) + 1;
            prop_assert!(usable.iter().all(|node| world.load(*node) <= share));
        }
    }
}
