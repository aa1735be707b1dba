//! Accepted and rejected commands for joining, leaving, placing and resharding.

use super::*;
use crate::meta::command::Command;
use crate::meta::state::ClusterId;
use metrolith_model::ShardId;
use metrolith_raft::ReplicaId;

const CLUSTER: ClusterId = ClusterId(uuid::Uuid::from_u128(7));

struct World(State);

impl World {
    fn new() -> Self {
        let init = Init {
            cluster: CLUSTER,
            node: Node { id: NodeId(1), name: "one".into(), meta_replica: Some(ReplicaId(1)), ..Node::default() },
            bucket: "file:///b".into(),
            replication: 3,
            shards: 2,
            shard_replicas: vec![ReplicaId(10), ReplicaId(11)],
            epoch: Epoch(4),
            tables: Vec::new(),
        };
        let mut world = Self(State::default());
        assert_eq!(world.apply(Command::Init(init)), MetaReply::Done);
        assert_eq!(world.apply(Command::Bootstrapped(vec![shard(0), shard(1)])), MetaReply::Done);
        world
    }

    fn apply(&mut self, command: Command) -> MetaReply {
        self.0.applied += 1;
        let reply = self.0.apply(command);
        self.0.check_invariants();
        reply
    }

    /// Applies a command that must be refused and change nothing.
    fn expect_refusal(&mut self, command: Command) -> Refusal {
        let before = self.0.clone();
        let MetaReply::Refused(refusal) = self.apply(command) else { panic!("accepted") };
        self.0.applied = before.applied;
        assert_eq!(self.0, before);
        refusal
    }

    fn join(&mut self, name: &str, replica: u64) -> MetaReply {
        self.apply(Command::Join(join(name, replica)))
    }
}

fn join(name: &str, replica: u64) -> JoinDetails {
    let meta_replica = Some(ReplicaId(replica));
    JoinDetails { name: name.into(), grpc: format!("{name}:1"), meta_replica, ..JoinDetails::default() }
}

fn joined(node: u64, replica: u64) -> MetaReply {
    MetaReply::Joined { node: NodeId(node), meta_replica: ReplicaId(replica) }
}

fn shard(n: u32) -> GroupId {
    shard_group(Epoch(4), metrolith_model::ShardId(n))
}

fn placement_of(replicas: &[(u64, u64)]) -> Placement {
    let replicas = replicas.iter().map(|(replica, node)| (ReplicaId(*replica), NodeId(*node))).collect();
    Placement { replicas, ..Placement::default() }
}

#[test]
fn the_first_node_has_one_replica_of_everything() {
    let world = World::new();
    let groups: Vec<_> = world.0.groups.iter().map(|(group, placement)| (*group, placement.clone())).collect();
    let single = |replica| Placement::single(ReplicaId(replica), NodeId(1));
    assert_eq!(groups, [(META, single(1)), (shard(0), single(10)), (shard(1), single(11))]);
    assert_eq!((world.0.replication, world.0.next_node), (3, 2));
    assert_eq!([META, shard(1)].map(shard_of_group), [None, Some((Epoch(4), metrolith_model::ShardId(1)))]);
}

#[test]
fn new_node_gets_an_id_and_becomes_a_meta_learner() {
    let mut world = World::new();
    assert_eq!(world.join("two", 2), joined(2, 2));
    assert_eq!(world.join("two", 2), joined(2, 2), "the reply was lost");
    assert_eq!(world.0.groups[&META].learners, [(ReplicaId(2), NodeId(2))].into());
    assert_eq!(world.join("three", 3), joined(3, 3));
    assert_eq!(world.0.find_node("three").map(|node| node.id), Some(NodeId(3)));
    assert_eq!(world.0.find_node("2").map(|node| node.name.as_str()), Some("two"));
    assert_eq!(world.0.find_node("four"), None);
}

#[test]
fn known_node_updates_its_address_and_keeps_its_replica() {
    let mut world = World::new();
    world.join("two", 2);
    world.apply(Command::SetNodeStatus(NodeId(2), NodeStatus::Draining));
    let update = JoinDetails {
        node: NodeId(2),
        cluster: Some(CLUSTER),
        name: "zwei".into(),
        grpc: "elsewhere:1".into(),
        http: "elsewhere:2".into(),
        zone: "z".into(),
        version: "0.2".into(),
        meta_replica: Some(ReplicaId(99)),
        bucket: "file:///b".into(),
    };
    assert_eq!(world.apply(Command::Join(update)), joined(2, 2));
    let node = &world.0.nodes[&NodeId(2)];
    assert_eq!((node.name.as_str(), node.grpc.as_str(), node.zone.as_str()), ("zwei", "elsewhere:1", "z"));
    assert_eq!((node.status, node.version.as_str()), (NodeStatus::Draining, "0.2"));
}

#[test]
fn the_protocol_level_is_the_lowest_that_a_node_announces() {
    let mut world = World::new();
    let announce = |world: &mut World, node: u64, version: &str| {
        let name = ["one", "two"][node as usize - 1];
        let join = JoinDetails { node: NodeId(node), version: version.into(), ..join(name, node) };
        assert_eq!(world.apply(Command::Join(join)), joined(node, node));
        world.0.protocol_level()
    };
    assert_eq!(State::default().protocol_level(), 0);
    assert_eq!(world.0.protocol_level(), 0, "the node announces no level");
    assert_eq!(announce(&mut world, 1, "0.3.0+level.2"), 2);
    world.join("two", 2);
    assert_eq!(world.0.protocol_level(), 0, "a node of an earlier release has joined");
    assert_eq!(announce(&mut world, 2, "0.2.0+level.1"), 1);
    assert_eq!(announce(&mut world, 2, "0.3.0+level.2"), 2);
    assert_eq!(announce(&mut world, 1, "0.1.0"), 0, "it was downgraded");
    assert_eq!(announce(&mut world, 1, "0.3.0+level.2"), 2);
    announce(&mut world, 2, "0.1.0");
    let replacement = JoinDetails { version: "0.3.0+level.2".into(), ..join("two", 3) };
    assert_eq!(world.apply(Command::Join(replacement)), joined(3, 3));
    assert_eq!(world.0.protocol_level(), 2, "a node whose disk is lost never comes back");
    let witness = JoinDetails { node: NodeId(3), version: "0.3.0+level.2.reached.2".into(), ..join("two", 3) };
    assert_eq!(world.apply(Command::Join(witness)), joined(3, 3));
    assert_eq!(announce(&mut world, 1, "0.1.0"), 2, "a downgrade does not lower a level that a member has recorded");
}

#[test]
fn node_that_lost_its_disk_rejoins_with_a_new_id_and_its_old_name() {
    let mut world = World::new();
    world.join("two", 2);
    let placement = placement_of(&[(1, 1), (2, 2)]);
    world.0.groups.insert(META, placement.clone());
    assert_eq!(world.join("two", 3), joined(3, 3));
    assert_eq!(world.join("two", 3), joined(3, 3), "the reply was lost");
    let (old, new) = (&world.0.nodes[&NodeId(2)], &world.0.nodes[&NodeId(3)]);
    assert_eq!((old.name.as_str(), old.grpc.as_str(), old.status), ("two-lost-2", "", NodeStatus::Active));
    assert_eq!((new.name.as_str(), new.grpc.as_str()), ("two", "two:1"));
    assert_eq!(world.0.groups[&META].replicas, placement.replicas, "its replicas are only moved later");
    let old_disk = JoinDetails { node: NodeId(2), ..join("two", 2) };
    assert!(matches!(world.expect_refusal(Command::Join(old_disk)), Refusal::Conflict(_)), "the old disk came back");
    assert!(
        matches!(world.expect_refusal(Command::Join(join("two", 2))), Refusal::Invalid(_)),
        "its replica is already in use"
    );
}

#[test]
fn rejects_invalid_and_conflicting_joins() {
    let mut world = World::new();
    world.join("two", 2);
    let refusal = world.expect_refusal(Command::Join(JoinDetails { grpc: "elsewhere:1".into(), ..join("two", 3) }));
    assert!(refusal.to_string().contains("named \"two\" already, node 2 at two:1"), "{refusal}");
    let duplicate_name = JoinDetails { node: NodeId(1), ..join("two", 3) };
    assert!(matches!(world.expect_refusal(Command::Join(duplicate_name)), Refusal::Conflict(_)));
    let other = JoinDetails { cluster: Some(ClusterId(uuid::Uuid::from_u128(8))), ..join("three", 3) };
    assert_eq!(world.expect_refusal(Command::Join(other)), Refusal::OtherCluster(CLUSTER.to_string()));
    let refusal = world.expect_refusal(Command::Join(JoinDetails { bucket: "s3://other".into(), ..join("three", 3) }));
    assert!(refusal.to_string().contains("configured with bucket s3://other, the cluster uses file:///b"), "{refusal}");
    let unknown = JoinDetails { node: NodeId(9), ..join("three", 3) };
    assert_eq!(world.expect_refusal(Command::Join(unknown)), Refusal::UnknownNode(NodeId(9)));
    for bad in [join("", 3), join("three", 2), JoinDetails { meta_replica: None, ..join("three", 3) }] {
        assert!(matches!(world.expect_refusal(Command::Join(bad)), Refusal::Invalid(_)));
    }
}

#[test]
fn removal_checks_replicas_and_never_reuses_the_node_id() {
    let mut world = World::new();
    world.join("two", 2);
    let based_on = world.0.applied;
    let changes = vec![(shard(0), placement_of(&[(10, 1), (12, 2)]))];
    assert_eq!(world.apply(Command::Place { changes, based_on }), MetaReply::Done);
    let remove = |node, force| Command::RemoveNode { node: NodeId(node), force };
    let refusal = world.expect_refusal(remove(2, false));
    assert!(refusal.to_string().contains("holds replicas of 1 groups: drain it first"), "{refusal}");
    let refusal = world.expect_refusal(remove(1, true));
    assert!(refusal.to_string().contains("the only replica of 2 groups"), "{refusal}");
    assert_eq!(world.expect_refusal(remove(3, true)), Refusal::UnknownNode(NodeId(3)));
    assert_eq!(world.apply(remove(2, true)), MetaReply::Done);
    assert_eq!(world.apply(remove(2, true)), MetaReply::Done, "a repeat");
    assert_eq!(world.0.groups[&shard(0)], placement_of(&[(10, 1)]));
    assert!(world.0.groups[&META].learners.is_empty());
    assert_eq!(world.join("two", 3), joined(3, 3));
    assert_eq!(
        world.expect_refusal(Command::SetNodeStatus(NodeId(2), NodeStatus::Active)),
        Refusal::UnknownNode(NodeId(2))
    );
}

#[test]
fn stale_placement_is_rejected() {
    let mut world = World::new();
    world.join("two", 2);
    let based_on = world.0.applied;
    let place = |group, replica| Command::Place { changes: vec![(group, placement_of(&[(replica, 2)]))], based_on };
    assert_eq!(world.apply(place(shard(0), 12)), MetaReply::Done);
    assert_eq!(world.expect_refusal(place(shard(0), 13)), Refusal::Stale(shard(0)));
    assert_eq!(world.apply(place(shard(1), 14)), MetaReply::Done, "another group did not change");
    let both = vec![(shard(1), placement_of(&[(15, 1)])), (shard(0), placement_of(&[(16, 1)]))];
    let based_on = world.0.applied - 1;
    assert_eq!(world.expect_refusal(Command::Place { changes: both, based_on }), Refusal::Stale(shard(1)));
    let unknown = vec![(shard(2), placement_of(&[(15, 1)]))];
    assert_eq!(world.expect_refusal(Command::Place { changes: unknown, based_on: 99 }), Refusal::Stale(shard(2)));
}

#[test]
fn initial_members_are_not_replaced_during_bootstrap() {
    let mut world = World::new();
    world.join("two", 2);
    let shards = vec![placement_of(&[(30, 1)])];
    assert_eq!(world.apply(Command::Reshard { epoch: Epoch(5), shards, spread: None }), MetaReply::Done);
    let group = shard_group(Epoch(5), ShardId(0));
    let place = |placement| Command::Place { changes: vec![(group, placement)], based_on: 99 };
    assert!(matches!(world.expect_refusal(place(placement_of(&[(31, 2)]))), Refusal::Conflict(_)));
    assert_eq!(
        world.apply(place(Placement::single(ReplicaId(30), NodeId(1)))),
        MetaReply::Done,
        "the preferred leader may change"
    );
    assert_eq!(world.apply(Command::Bootstrapped(vec![group])), MetaReply::Done);
    assert_eq!(world.apply(place(placement_of(&[(31, 2)]))), MetaReply::Done);
}

#[test]
fn invalid_placements_are_rejected() {
    let mut world = World::new();
    world.join("two", 2);
    let learner = Placement { learners: [(ReplicaId(12), NodeId(2))].into(), ..placement_of(&[(10, 1)]) };
    let preferred = Placement { preferred: Some(ReplicaId(12)), ..placement_of(&[(10, 1)]) };
    for (group, placement, reason) in [
        (shard(0), placement_of(&[]), "has no replica"),
        (shard(0), placement_of(&[(10, 1), (12, 1)]), "two replicas on one node"),
        (shard(0), learner, "has learners"),
        (shard(0), preferred, "prefers a replica"),
        (shard(0), placement_of(&[(10, 1), (12, 9)]), "node 9 is not part"),
        (META, placement_of(&[(1, 1), (12, 2)]), "which has another meta replica"),
    ] {
        let changes = vec![(shard(1), placement_of(&[(20, 2)])), (group, placement)];
        let refusal = world.expect_refusal(Command::Place { changes, based_on: 99 });
        assert!(refusal.to_string().contains(reason), "{refusal}");
    }
}

#[test]
fn a_new_epoch_takes_over_and_the_old_one_stays_until_it_is_retired() {
    let mut world = World::new();
    let reshard = |epoch, n| Command::Reshard {
        spread: None,
        epoch: Epoch(epoch),
        shards: (0..n).map(|n| placement_of(&[(30 + n, 1)])).collect(),
    };
    assert!(matches!(world.expect_refusal(reshard(6, 3)), Refusal::Conflict(_)));
    assert!(matches!(world.expect_refusal(reshard(5, 0)), Refusal::Invalid(_)));
    assert_eq!(world.apply(reshard(5, 3)), MetaReply::Done);
    assert!(matches!(world.expect_refusal(reshard(5, 3)), Refusal::Conflict(_)), "the epoch already exists");
    let epochs: Vec<_> = world.0.epochs.iter().map(|map| (map.epoch.0, map.shards)).collect();
    assert_eq!((epochs, world.0.shard_map.shards), (vec![(4, 2), (5, 3)], 3));
    assert_eq!(world.0.groups.len(), 6);
    let emptied = |epoch, shard| Command::Emptied(shard_group(Epoch(epoch), ShardId(shard)));
    assert!(matches!(world.expect_refusal(emptied(5, 0)), Refusal::Conflict(_)));
    let shards = world.0.epochs[0].shards;
    for shard in 0..shards {
        assert_eq!(world.0.epochs.len(), 2, "shards of the old epoch are left");
        let listed: u32 = world.0.epochs.iter().map(|map| map.shards).sum();
        assert_eq!(world.0.live_shards().count(), listed as usize - world.0.emptied.len());
        assert_eq!(world.apply(emptied(4, shard)), MetaReply::Done);
    }
    assert_eq!(world.apply(emptied(4, 0)), MetaReply::Done, "a repeat");
    assert_eq!((world.0.groups.len(), world.0.has_group(shard(0))), (4, false));
}
