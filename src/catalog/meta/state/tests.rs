//! Table commits: consecutive versions, retries and rejections.

use proptest::prelude::*;

use super::*;
use crate::meta::amendment::{Amendment, epoch_entry};
use crate::meta::command::RestoredTable;
use crate::store::catalog::actions::commit_lines;
use crate::store::catalog::{TableRules, TableSchema};
use metrolith_model::{Epoch, NodeId};
use metrolith_raft::ReplicaId;

fn tenant(name: &str) -> TenantId {
    TenantId::new(name).unwrap()
}

fn init() -> Command {
    Command::Init(Init {
        cluster: ClusterId(uuid::Uuid::from_u128(7)),
        node: Node {
            id: NodeId(1),
            name: "one".into(),
            zone: String::new(),
            meta_replica: Some(ReplicaId(7)),
            ..Node::default()
        },
        bucket: "memory://".into(),
        replication: 3,
        shards: 12,
        shard_replicas: (0..12).map(ReplicaId).collect(),
        epoch: Epoch(1),
        tables: Vec::new(),
    })
}

fn initialised_state() -> State {
    let mut state = State::default();
    assert_eq!(state.apply(init()), MetaReply::Done);
    state
}

fn commit(app: &str, sequence: u64, tenants: &[&str]) -> Commit {
    let mut commit = Commit::new(
        app.into(),
        sequence,
        1_000_000,
        999_000,
        TableSchema { version: 1, json: "{}".into(), rules: None },
    );
    for name in tenants {
        commit.table(tenant(name), &[], &[]);
    }
    commit
}

fn versions(reply: MetaReply) -> (Vec<u64>, bool) {
    match reply {
        MetaReply::Committed(c) => (c.versions.into_iter().map(|(_, version)| version).collect(), c.repeat),
        other => panic!("not committed: {other:?}"),
    }
}

#[test]
fn rejects_commands_before_init_and_a_second_cluster() {
    let mut state = State::default();
    let refusal = MetaReply::Refused(Refusal::NotInitialised);
    assert_eq!(state.apply(Command::RegisterTenant(tenant("a"))), refusal);
    assert_eq!(state.apply(Command::Commit(commit("s", 1, &["a"]))), refusal);
    state = initialised_state();
    let before = state.clone();
    assert_eq!(state.apply(init()), MetaReply::Done, "a repeat");
    let Command::Init(mut other) = init() else { unreachable!() };
    other.cluster = ClusterId(uuid::Uuid::from_u128(8));
    assert!(matches!(state.apply(Command::Init(other)), MetaReply::Refused(Refusal::OtherCluster(_))));
    assert_eq!(state, before);
}

#[test]
fn commit_is_atomic_across_tables_and_idempotent() {
    let mut state = initialised_state();
    assert_eq!(versions(state.apply(Command::Commit(commit("s", 1, &["a", "b"])))), (vec![0, 0], false));
    assert_eq!(versions(state.apply(Command::Commit(commit("s", 2, &["a"])))), (vec![1], false));
    assert_eq!(versions(state.apply(Command::Commit(commit("t", 1, &["b", "a"])))), (vec![1, 2], false));
    let before = state.clone();
    assert_eq!(versions(state.apply(Command::Commit(commit("s", 2, &["a"])))), (vec![1], true));
    assert_eq!(versions(state.apply(Command::Commit(commit("t", 1, &["b", "a"])))), (vec![1, 2], true));
    assert_eq!(
        versions(state.apply(Command::Commit(commit("s", 1, &["a"])))),
        (vec![1], true),
        "an older repeat gets a version that contains it"
    );
    assert_eq!(state, before, "repeats change nothing");
    state.check_invariants();
}

#[test]
fn a_table_gets_one_version_however_a_commit_is_split_and_repeated() {
    let mut state = initialised_state();
    let whole = commit("shard-1-0", 1, &["a", "b", "c"]);
    let table_bytes = whole.tables[0].lines.len();
    let (former, current) = (whole.clone().into_pieces(table_bytes), whole.into_pieces(2 * table_bytes));
    assert_eq!((former.len(), current.len()), (3, 2));
    let mut apply = |command: &Command| {
        let reply = state.apply(Command::decode(&command.encode()).unwrap());
        state.check_invariants();
        (versions(reply), state.applications.get("shard-1-0").copied())
    };
    // The former leader stalls after its first piece.
    assert_eq!(apply(&former[0]), ((vec![0], false), None));
    assert_eq!(apply(&current[0]), ((vec![0, 0], false), None));
    assert_eq!(apply(&current[1]), ((vec![0], false), Some(1)));
    assert_eq!(apply(&former[1]), ((vec![0], true), Some(1)));
    let late = state.apply(Command::CommitPiece(commit("shard-1-0", 1, &["d"])));
    assert_eq!(late, MetaReply::Refused(Refusal::NotARepeat("d".into())));
    assert_eq!(state.backlog().0, 3);
}

#[test]
#[should_panic(expected = "sequence of compact-a is missing")]
fn only_a_flush_may_have_an_undecided_transaction() {
    let mut state = initialised_state();
    state.apply(Command::CommitPiece(commit("compact-a", 1, &["a"])));
    state.check_invariants();
}

#[test]
fn snapshot_keeps_the_spread_tenants_with_and_without_a_recorded_time() {
    let mut state = initialised_state();
    let shards = vec![Placement::single(ReplicaId(99), NodeId(1))];
    let reshard = Command::Reshard { epoch: Epoch(2), shards, spread: Some([tenant("large")].into()) };
    for command in [reshard, Command::RecordTime(5)] {
        assert_eq!(state.apply(command), MetaReply::Done);
        assert_eq!(crate::meta::snapshot::decode(crate::meta::snapshot::encode(&state).into()).unwrap(), state);
    }
    assert_eq!(state.spread[&Epoch(2)].len(), 1);
}

#[test]
fn forgets_the_flushes_of_a_retired_epoch_and_refuses_later_ones() {
    let mut state = initialised_state();
    let shards = vec![Placement::single(ReplicaId(99), NodeId(1))];
    assert_eq!(state.apply(Command::Reshard { epoch: Epoch(2), shards, spread: None }), MetaReply::Done);
    for app in ["compact-a", "shard-1-0", "shard-2-0"] {
        versions(state.apply(Command::Commit(commit(app, 1, &["a"]))));
    }
    let forget = |state: &mut State| {
        assert_eq!(state.apply(Command::ForgetRetiredFlushes), MetaReply::Done);
        state.check_invariants();
        assert!(!state.has_retired_flushes());
        state.tables[&tenant("a")].transactions.keys().cloned().collect::<Vec<_>>()
    };
    assert_eq!(forget(&mut state), ["compact-a", "shard-1-0", "shard-2-0"], "the first epoch still has samples");
    for shard in 0..12 {
        state.apply(Command::Emptied(crate::meta::shard_group(Epoch(1), metrolith_model::ShardId(shard))));
    }
    assert!(state.has_retired_flushes());
    assert_eq!(forget(&mut state), ["compact-a", "shard-2-0"]);
    for sequence in [1, 2] {
        let late = state.apply(Command::Commit(commit("shard-1-0", sequence, &["a"])));
        assert_eq!(late, MetaReply::Refused(Refusal::NotARepeat("a".into())));
    }
    assert_eq!(crate::meta::snapshot::decode(crate::meta::snapshot::encode(&state).into()).unwrap(), state);
}

#[test]
fn rejects_a_repeat_that_names_another_table() {
    let mut state = initialised_state();
    state.apply(Command::Commit(commit("s", 5, &["a"])));
    let refusal = MetaReply::Refused(Refusal::NotARepeat("b".into()));
    assert_eq!(state.apply(Command::Commit(commit("s", 5, &["a", "b"]))), refusal);
    assert_eq!(state.apply(Command::Commit(commit("s", 4, &["b"]))), refusal);
    assert!(!state.tables.contains_key(&tenant("b")));
    assert!(matches!(
        state.apply(Command::Commit(commit("s", 6, &["a", "a"]))),
        MetaReply::Refused(Refusal::Invalid(_))
    ));
}

#[test]
fn rejects_uploads_that_may_have_been_swept() {
    let mut state = initialised_state();
    let mut late = commit("s", 1, &["a"]);
    late.uploaded_ms = late.timestamp_ms - UPLOAD_GRACE_MS - 1;
    assert!(matches!(state.apply(Command::Commit(late.clone())), MetaReply::Refused(Refusal::UploadTooOld(_))));
    late.uploaded_ms += 1;
    assert_eq!(versions(state.apply(Command::Commit(late))), (vec![0], false));
}

#[test]
fn rejects_commits_above_the_backlog_limit_until_copies_are_recorded() {
    let mut state = initialised_state();
    let mut big = commit("s", 1, &["a"]);
    big.tables[0].lines = vec![b'\n'; PENDING_MAX_BYTES as usize].into();
    assert_eq!(versions(state.apply(Command::Commit(big))), (vec![0], false), "the first always fits");
    assert!(matches!(state.apply(Command::Commit(commit("s", 2, &["b"]))), MetaReply::Refused(Refusal::Backlog(_))));
    assert_eq!(versions(state.apply(Command::Commit(commit("s", 1, &["a"])))), (vec![0], true));
    assert_eq!(state.apply(Command::Copied(vec![(tenant("a"), 0)])), MetaReply::Done);
    assert_eq!(versions(state.apply(Command::Commit(commit("s", 2, &["b"])))), (vec![0], false));
}

#[test]
fn full_backlog_of_one_table_does_not_block_others() {
    let mut state = initialised_state();
    let with_rules = |sequence, tenants: &[&str], bytes: u64| {
        let mut commit = commit("s", sequence, tenants);
        commit.schema = TableSchema { version: 2, json: "{}".into(), rules: Some(TableRules::read_only()) };
        commit.tables[0].lines = vec![b'\n'; bytes as usize].into();
        Command::Commit(commit)
    };
    let full = PENDING_MAX_BYTES;
    assert_eq!(versions(state.apply(with_rules(1, &["a"], full))), (vec![0], false), "the first always fits");
    assert_eq!(versions(state.apply(with_rules(2, &["b"], full))), (vec![0], false));
    match state.apply(with_rules(3, &["a", "c"], 1)) {
        MetaReply::Refused(refusal @ Refusal::TableBacklog { .. }) => {
            assert!(refusal.to_string().contains("of tenant a "), "{refusal}");
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(versions(state.apply(with_rules(3, &["c"], 1))), (vec![0], false));
    // A commit without rules is limited as on nodes of the first release.
    assert!(matches!(state.apply(Command::Commit(commit("s", 4, &["d"]))), MetaReply::Refused(Refusal::Backlog(_))));
    for (sequence, name) in (4..).zip(["d", "e", "f", "g", "h"]) {
        assert_eq!(versions(state.apply(with_rules(sequence, &[name], full))), (vec![0], false));
    }
    assert!(
        matches!(state.apply(with_rules(9, &["i"], full)), MetaReply::Refused(Refusal::Backlog(_))),
        "the limit for all tables together is reached"
    );
}

#[test]
fn table_rules_are_written_once_with_the_schema_upgrade() {
    let mut state = initialised_state();
    let mut versions = Vec::new();
    for (sequence, version, rules) in
        [(1, 1, None), (2, 2, Some(TableRules::read_only())), (3, 1, None), (4, 2, Some(TableRules::read_only()))]
    {
        let mut commit = commit("s", sequence, &["a"]);
        commit.schema = TableSchema { version, json: "{}".into(), rules };
        state.apply(Command::Commit(commit));
        let lines = state.tables[&tenant("a")].pending.back().unwrap().clone();
        versions.push(String::from_utf8(lines.to_vec()).unwrap());
    }
    let has = |word: &str| versions.iter().map(|text| text.contains(word)).collect::<Vec<_>>();
    assert_eq!(has("protocol\""), [true, true, false, false]);
    assert_eq!(has("writerFeatures"), [false, true, false, false]);
    assert_eq!(has("metaData"), [true, true, false, false]);
}

#[test]
fn table_keeps_its_original_directory() {
    let mut state = initialised_state();
    let with_rules = |app, tenants: &[&str]| {
        let mut commit = commit(app, 1, tenants);
        commit.schema = TableSchema { version: 2, json: "{}".into(), rules: Some(TableRules::read_only()) };
        Command::Commit(commit)
    };
    assert_eq!(versions(state.apply(Command::Commit(commit("a", 1, &["old*"])))), (vec![0], false));
    assert_eq!(versions(state.apply(with_rules("b", &["old*", "new*", "new"]))), (vec![1, 0, 0], false));
    let dir = |name| state.tables[&tenant(name)].dir(&tenant(name)).to_string();
    assert_eq!([dir("old*"), dir("new*"), dir("new")], ["tables/old%2A", "tables/new@", "tables/new"]);
    // A node that does not use table rules yet has uploaded to new%2A.
    let reply = state.apply(Command::Commit(commit("c", 1, &["old*", "new*"])));
    assert!(matches!(&reply, MetaReply::Refused(Refusal::Conflict(reason)) if reason.contains("new*")), "{reply:?}");
    assert_eq!(versions(state.apply(Command::Commit(commit("c", 1, &["old*", "new"])))), (vec![2, 1], false));
}

#[test]
fn metadata_is_written_only_on_creation_and_schema_upgrade() {
    let mut state = initialised_state();
    let lines = |state: &State, version| {
        String::from_utf8(state.tables[&tenant("a")].pending_at(version).unwrap().to_vec()).unwrap()
    };
    for (n, schema) in [1, 1, 3, 2].into_iter().enumerate() {
        let mut commit = commit("s", n as u64 + 1, &["a"]);
        commit.schema.version = schema;
        state.apply(Command::Commit(commit));
    }
    let texts: Vec<_> = (0..4).map(|version| lines(&state, version)).collect();
    assert_eq!(texts.iter().map(|t| t.contains("protocol")).collect::<Vec<_>>(), [true, false, false, false]);
    assert_eq!(texts.iter().map(|t| t.contains("metaData")).collect::<Vec<_>>(), [true, false, true, false]);
    assert!(texts[2].contains(&state.tables[&tenant("a")].id) && texts[0].contains(&state.tables[&tenant("a")].id));
    assert!(texts[1].ends_with(std::str::from_utf8(&commit_lines("s", 2, 1_000_000, &[], &[])).unwrap()));
}

#[test]
fn restored_tables_continue_from_their_version() {
    let mut state = State::default();
    let Command::Init(mut init) = init() else { unreachable!() };
    init.tables.push(RestoredTable {
        tenant: tenant("a"),
        table_id: "old".into(),
        version: 41,
        schema_version: 1,
        transactions: vec![("shard-1-0".into(), 9)],
    });
    init.epoch = Epoch(2);
    state.apply(Command::Init(init));
    state.check_invariants();
    assert_eq!(versions(state.apply(Command::Commit(commit("shard-1-0", 9, &["a"])))), (vec![41], true));
    assert_eq!(versions(state.apply(Command::Commit(commit("shard-2-0", 1, &["a"])))), (vec![42], false));
    assert_eq!(state.tables[&tenant("a")].pending().map(|(v, _)| v).collect::<Vec<_>>(), [42]);
    assert!(!String::from_utf8_lossy(&state.tables[&tenant("a")].pending[0]).contains("metaData"));
}

proptest! {
    /// In any order of commits, repeats and copies, each version holds one commit and versions have no gaps.
    #[test]
    fn no_order_of_commands_duplicates_or_loses_a_commit(
        steps in prop::collection::vec((0usize..3, 0u64..6, prop::bool::ANY, 0usize..3), 1..60),
    ) {
        let (mut state, mut contents) = (initialised_state(), BTreeMap::new());
        let names = ["a", "b", "c"];
        for (app, sequence, is_copy, table) in steps {
            if is_copy {
                if let Some(version) = state.tables.get(&tenant(names[table])).and_then(|t| t.version) {
                    state.apply(Command::Copied(vec![(tenant(names[table]), version - sequence.min(version))]));
                }
            } else {
                let reply = state.apply(Command::Commit(commit(names[app], sequence + 1, &names[..=table])));
                if let MetaReply::Committed(Committed { versions, repeat: false }) = reply {
                    for (tenant, version) in versions {
                        prop_assert_eq!(contents.insert((tenant, version), (app, sequence)), None);
                    }
                }
            }
            state.check_invariants();
        }
        for (tenant, table) in &state.tables {
            let table_versions: Vec<_> = contents.keys().filter(|(t, _)| t == tenant).map(|(_, v)| *v).collect();
            prop_assert_eq!(table_versions, (0..table.version.map_or(0, |v| v + 1)).collect::<Vec<_>>());
        }
    }
}

#[test]
fn widths_survive_their_entry_and_a_snapshot_and_go_with_their_epoch() {
    let mut state = initialised_state();
    let alone = |n: u64| Placement::single(ReplicaId(70 + n), NodeId(1));
    let widths = [("a", 1), ("b", 2), ("c", 9)].map(|(name, width)| (tenant(name), width));
    let entry = epoch_entry(Epoch(2), (0..4).map(alone).collect(), Some(widths.into()));
    assert!(Command::decode(&entry).is_err(), "two commands have one kind");
    assert_eq!(Amendment::decode(&entry).unwrap().apply(&mut state), MetaReply::Done);
    let mut state = crate::meta::snapshot::decode(crate::meta::snapshot::encode(&state).into()).unwrap();
    assert_eq!(["a", "b", "c", "d"].map(|name| state.tenant_map(state.shard_map, &tenant(name)).width()), [1, 2, 4, 1]);
    assert_eq!(state.apply(Command::decode(&epoch_entry(Epoch(3), vec![alone(9)], None)).unwrap()), MetaReply::Done);
    (0..4).for_each(|shard| {
        drop(state.apply(Command::Emptied(GroupId::of_shard(Epoch(2), metrolith_model::ShardId(shard)))))
    });
    assert!(state.widths.is_empty());
}
