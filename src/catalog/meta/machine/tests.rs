//! Tests of the state machine: published views, snapshots, and compatibility with other releases.

use proptest::prelude::*;

use super::*;
use crate::meta::cluster::{META, Node, NodeStatus, Placement, shard_group};
use crate::meta::command::{Commit, Init, JoinDetails, RestoredTable};
use crate::meta::recorded_time::RecordedTime;
use crate::meta::shard_map::ShardMap;
use crate::meta::state::{ClusterId, Table, TableTransaction};
use crate::store::catalog::TableSchema;
use metrolith_fixtures::golden::{golden, golden_list, released};
use metrolith_model::{Epoch, NodeId, ShardId, TenantId};
use metrolith_raft::ReplicaId;

fn entries() -> Vec<Bytes> {
    let tenant = |name| TenantId::new(name).unwrap();
    let init = Init {
        cluster: ClusterId(uuid::Uuid::from_u128(7)),
        node: Node {
            id: NodeId(1),
            name: "one".into(),
            zone: "z".into(),
            meta_replica: Some(ReplicaId(7)),
            ..Node::default()
        },
        bucket: "memory://".into(),
        replication: 3,
        shards: 12,
        shard_replicas: (0..12).map(ReplicaId).collect(),
        epoch: Epoch(2),
        tables: vec![RestoredTable {
            tenant: tenant("old"),
            table_id: "id".into(),
            version: 3,
            schema_version: 1,
            transactions: vec![("shard-1-0".into(), 4)],
        }],
    };
    let mut commit =
        Commit::new("shard-2-1".into(), 1, 10, 9, TableSchema { version: 1, json: "{}".into(), rules: None });
    commit.table(tenant("old"), &[], &[]).table(tenant("new"), &[], &[]);
    // A commit names the release of its proposer, and the golden files are from 0.1.0.
    for table in &mut commit.tables {
        table.lines = String::from_utf8_lossy(&table.lines).replace(env!("CARGO_PKG_VERSION"), "0.1.0").into();
    }
    let commands = [
        Command::Init(init),
        Command::RegisterTenant(tenant("idle")),
        Command::Commit(commit),
        Command::Copied(vec![(tenant("old"), 4)]),
        Command::Join(JoinDetails {
            name: "two".into(),
            grpc: "two:1".into(),
            meta_replica: Some(ReplicaId(8)),
            ..JoinDetails::default()
        }),
        Command::SetNodeStatus(NodeId(2), NodeStatus::Draining),
        Command::Reshard {
            epoch: Epoch(3),
            shards: vec![Placement::single(ReplicaId(u64::MAX), NodeId(2))],
            spread: None,
        },
        Command::Lease { name: "compact/old".into(), node: NodeId(2), expired_renewal: None },
    ];
    commands.iter().map(Command::encode).collect()
}

fn applied() -> (MetaMachine, Views) {
    let (mut machine, views) = MetaMachine::new();
    for (i, entry) in entries().iter().enumerate() {
        machine.apply(i as u64 + 1, entry);
    }
    (machine, views)
}

fn snapshot(machine: &mut MetaMachine) -> Vec<u8> {
    let mut bytes = Vec::new();
    machine.snapshot().unwrap()(&mut bytes).unwrap();
    bytes
}

#[test]
fn restored_machine_has_the_same_state_and_behaviour() {
    let (mut machine, views) = applied();
    let bytes = snapshot(&mut machine);
    let (mut other, other_views) = MetaMachine::new();
    other.restore(&mut &bytes[..]).unwrap();
    assert_eq!(*other_views.current(), *views.current());
    assert_eq!(snapshot(&mut other), bytes);
    for entry in entries() {
        assert_eq!(machine.apply(19, &entry), other.apply(19, &entry));
    }
    assert_eq!(*other_views.current(), *views.current());
    views.current().check_invariants();
}

#[test]
fn snapshot_excludes_later_entries() {
    let (mut machine, _views) = applied();
    let expected = snapshot(&mut machine);
    let writer = machine.snapshot().unwrap();
    machine.apply(99, &Command::RegisterTenant(TenantId::new("later").unwrap()).encode());
    let mut bytes = Vec::new();
    writer(&mut bytes).unwrap();
    assert_eq!(bytes, expected);
}

#[tokio::test]
async fn every_apply_is_published_and_old_views_are_unchanged() {
    let (mut machine, mut views) = applied();
    let old = views.current();
    assert_eq!(old.applied, 8);
    machine.apply(9, &Command::RegisterTenant(TenantId::new("later").unwrap()).encode());
    let new = views.applied(9).await.unwrap();
    assert_eq!((old.tables.len(), new.tables.len()), (3, 4));
    assert!(Arc::ptr_eq(&old.tables[&TenantId::new("old").unwrap()], &new.tables[&TenantId::new("old").unwrap()]));
    drop(machine);
    assert!(views.applied(10).await.is_none());
}

#[test]
fn an_unreadable_entry_is_refused_and_counted_as_applied() {
    let (mut machine, views) = applied();
    let reply = MetaReply::decode(&machine.apply(9, &Bytes::from_static(b"\x01\x02"))).unwrap();
    assert!(matches!(reply, MetaReply::Refused(Refusal::Invalid(_))));
    assert_eq!(views.current().applied, 9);
}

#[test]
fn every_damaged_snapshot_is_refused() {
    let (mut machine, _views) = applied();
    let bytes = snapshot(&mut machine);
    for at in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[at] ^= 1;
        assert!(machine.restore(&mut &damaged[..]).is_err(), "bit flipped at {at}");
        assert!(machine.restore(&mut &bytes[..at]).is_err(), "cut off at {at}");
    }
}

#[test]
fn reads_entries_and_snapshots_of_the_previous_release() {
    let (mut machine, views) = MetaMachine::new();
    for (index, entry) in (1..).zip(golden_list("meta_entries_1.bin", &entries())) {
        machine.apply(index, &entry);
    }
    assert_eq!(*views.current(), *applied().1.current());
    let golden_snapshot = released("meta_snapshot_3.bin");
    let (mut other, restored) = MetaMachine::new();
    other.restore(&mut &golden_snapshot[..]).unwrap();
    assert_eq!(*restored.current(), *views.current());
}

#[test]
fn recorded_time_survives_a_snapshot() {
    let (mut machine, views) = applied();
    let time_entries = [Command::RecordTime(1_700_000_000_000), Command::RecordTime(1_800_000_000_000)]
        .map(|command| command.encode());
    for (index, entry) in (9..).zip(golden_list("meta_noted_times_1.bin", &time_entries)) {
        machine.apply(index, &entry);
    }
    let expected = RecordedTime { last_ms: 1_800_000_000_000, jumped_ms: Some(1_800_000_000_000) };
    assert_eq!(views.current().time, Some(expected));
    let golden_snapshot = released("meta_snapshot_4.bin");
    let (mut other, restored) = MetaMachine::new();
    other.restore(&mut &golden_snapshot[..]).unwrap();
    assert_eq!(*restored.current(), *views.current());
}

#[test]
fn limits_survive_a_snapshot() {
    let (mut machine, views) = applied();
    let values = [("request_rate".to_owned(), "5".to_owned())].into();
    let commands = [values, [].into()].map(|values| Command::SetLimits(TenantId::anonymous(), values).encode());
    let entries = golden_list("meta_limits_1.bin", &commands);
    let without_limits = snapshot(&mut machine);
    machine.apply(9, &entries[0]);
    let (mut other, restored) = MetaMachine::new();
    other.restore(&mut &released("meta_snapshot_6.bin")[..]).unwrap();
    assert_eq!(*restored.current(), *views.current());
    other.restore(&mut &golden("meta_snapshot_7.bin", &snapshot(&mut machine))[..]).unwrap();
    assert_eq!(*restored.current(), *views.current());
    assert_eq!(restored.current().limits[&TenantId::anonymous()]["request_rate"], "5");
    // The snapshot holds the index of the last entry, so repeat the one from before the limits.
    machine.apply(8, &entries[1]);
    assert_eq!(snapshot(&mut machine), without_limits);
}

#[test]
fn restrictions_and_splits_survive_a_snapshot() {
    let (mut machine, views) = applied();
    let json = br#"{"guards":{"logins":true}}"#;
    let entry = crate::meta::amendment::Amendment::SetRestrictions(json[..].into()).encode();
    machine.apply(9, &golden("meta_restrictions_1.bin", &entry).into());
    let (map, tenant) = (ShardMap { shards: 12, ..views.current().shard_map }, metrolith_model::TenantId::anonymous());
    let home = map.with_width(&tenant, 1);
    let mut split = home.plan_split(home.home.unwrap(), 2).unwrap();
    split.keep([0, 7, u32::MAX - 7].map(metrolith_model::ShardKey));
    let entry = crate::meta::amendment::Amendment::Split { epoch: map.epoch, tenant, split: split.into() }.encode();
    machine.apply(10, &golden("meta_split_1.bin", &entry).into());
    let (mut other, restored) = MetaMachine::new();
    other.restore(&mut &golden("meta_snapshot_8.bin", &snapshot(&mut machine))[..]).unwrap();
    assert_eq!(restored.current().restrictions, json[..]);
    assert!(!views.current().splits.is_empty() && restored.current().splits == views.current().splits);
}

/// Snapshots of the first release must stay readable.
#[test]
fn reads_snapshots_of_the_first_release() {
    let (mut machine, views) = MetaMachine::new();
    let bytes: Vec<u8> = (0..SNAPSHOT_V1_HEX.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&SNAPSHOT_V1_HEX[at..at + 2], 16).unwrap())
        .collect();
    machine.restore(&mut &bytes[..]).unwrap();
    let map = ShardMap { epoch: Epoch(2), shards: 12 };
    let node = Node { id: NodeId(1), name: "one".into(), zone: "z".into(), ..Node::default() };
    let table = Table {
        id: "id".into(),
        version: Some(3),
        copied: Some(2),
        schema_version: 1,
        transactions: [("shard-1-0".into(), TableTransaction { sequence: 4, version: 3 })].into(),
        pending: [Bytes::from_static(b"{}\n")].into(),
    };
    let expected = State {
        applied: 300,
        cluster: Some(ClusterId(uuid::Uuid::from_u128(7))),
        replication: 3,
        nodes: [(NodeId(1), node)].into(),
        next_node: 2,
        shard_map: map,
        epochs: vec![map],
        tables: [(TenantId::new("old").unwrap(), Arc::new(table))].into(),
        applications: [("shard-1-0".into(), 4)].into(),
        ..State::default()
    };
    assert_eq!(*views.current(), expected);
    views.current().check_invariants();
}

/// A cluster of the first release becomes a normal cluster once its node has registered its replicas.
#[test]
fn cluster_of_the_first_release_is_upgraded() {
    let (mut machine, views) = MetaMachine::new();
    let bytes: Vec<u8> = (0..SNAPSHOT_V1_HEX.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&SNAPSHOT_V1_HEX[at..at + 2], 16).unwrap())
        .collect();
    machine.restore(&mut &bytes[..]).unwrap();
    let mut apply = |command: Command| {
        let index = views.current().applied + 1;
        MetaReply::decode(&machine.apply(index, &command.encode())).unwrap()
    };
    let join = JoinDetails {
        node: NodeId(1),
        name: "one".into(),
        grpc: "one:1".into(),
        meta_replica: Some(ReplicaId(70)),
        bucket: "file:///b".into(),
        ..JoinDetails::default()
    };
    assert_eq!(apply(Command::Join(join)), MetaReply::Joined { node: NodeId(1), meta_replica: ReplicaId(70) });
    let mut changes = vec![(META, Placement::single(ReplicaId(70), NodeId(1)))];
    changes.extend((0..12).map(|shard| {
        (shard_group(Epoch(2), ShardId(shard)), Placement::single(ReplicaId(u64::from(shard)), NodeId(1)))
    }));
    assert_eq!(apply(Command::Place { changes, based_on: 301 }), MetaReply::Done);
    let state = views.current();
    assert_eq!((state.groups.len(), state.bucket.as_str()), (13, "file:///b"));
    state.check_invariants();
}

const SNAPSHOT_V1_HEX: &str = "4d544c4d01ac0210000000000000000000000000000000070101036f6e65017a020c010973686172642d312d300401036f6c6402696404\
    0301010973686172642d312d30040301037b7d0acf9283a4";

proptest! {
    #[test]
    fn restoring_arbitrary_bytes_never_panics(version in 1u8..7, mut body in prop::collection::vec(any::<u8>(), 0..200)) {
        let mut bytes = b"MTLM".to_vec();
        bytes.push(version);
        bytes.append(&mut body);
        let crc = crc32fast::hash(&bytes);
        bytes.extend_from_slice(&crc.to_le_bytes());
        let _ = MetaMachine::new().0.restore(&mut &bytes[..]);
    }
}

#[test]
#[should_panic(expected = "from a later release (kind 99)")]
fn an_entry_of_a_later_release_ends_the_process() {
    applied().0.apply(10, &Bytes::from_static(&[1, 99]));
}
