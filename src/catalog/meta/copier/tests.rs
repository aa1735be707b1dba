//! Tests of the copier: a crash at every step from upload to recorded copy, bucket outages and foreign commits.

use std::sync::atomic::{AtomicI64, Ordering};

use object_store::memory::InMemory;
use parking_lot::Mutex;

use super::*;
use crate::meta::cluster::Node;
use crate::meta::command::{Commit, Init};
use crate::meta::machine::MetaMachine;
use crate::meta::rebuild;
use crate::meta::reply::Committed;
use crate::meta::state::ClusterId;
use crate::store::catalog::{AddFile, BlockTags, FileStats, TableSchema};
use crate::store::faulty::{Fault, FaultyStore, StoreOp};
use crate::store::layout::{self, DataFile, DirEncoding};
use metrolith_env::SystemClock;
use metrolith_model::{BlockName, Epoch, NodeId, ShardId, TimeRange};
use metrolith_raft::{ReplicaId, StateMachine};

const TENANTS: [&str; 2] = ["a", "b"];
const APP: &str = "shard-1-0";

fn tenant(name: &str) -> TenantId {
    TenantId::new(name).unwrap()
}

fn dir(name: &str) -> TableDir {
    TableDir::new(&tenant(name), DirEncoding::At)
}

/// The state that survives a crash: meta's log and the bucket.
#[derive(Clone, Default)]
struct DurableState {
    log: Arc<Mutex<Vec<Bytes>>>,
    bucket: Arc<InMemory>,
}

/// One run of a node, which crashes after a given number of steps (bucket operations or proposals).
struct NodeRun {
    durable: DurableState,
    machine: Arc<Mutex<MetaMachine>>,
    views: Views,
    bucket: Bucket,
    /// Steps until the crash. The last of them fails, as do all later ones.
    steps: Arc<AtomicI64>,
    /// Whether the failing step still takes effect.
    crash_after_effect: bool,
}

fn next_step(steps: &AtomicI64, crash_after_effect: bool) -> Fault {
    match steps.fetch_sub(1, Ordering::SeqCst) {
        2.. => Fault::None,
        1 if crash_after_effect => Fault::LostResponse,
        _ => Fault::Reject,
    }
}

impl NodeRun {
    fn start(durable: &DurableState, steps: i64, crash_after_effect: bool) -> Self {
        let (mut machine, views) = MetaMachine::new();
        for (i, entry) in durable.log.lock().iter().enumerate() {
            machine.apply(i as u64 + 1, entry);
        }
        let steps = Arc::new(AtomicI64::new(steps));
        let steps_left = steps.clone();
        let bucket = FaultyStore::over(durable.bucket.clone(), move |op, _| {
            match (op, next_step(&steps_left, crash_after_effect)) {
                (StoreOp::Put | StoreOp::Create, fault) => fault,
                (_, Fault::None) => Fault::None,
                _ => Fault::Reject,
            }
        });
        Self {
            durable: durable.clone(),
            machine: Arc::new(Mutex::new(machine)),
            views,
            bucket,
            steps,
            crash_after_effect,
        }
    }

    fn propose(&self) -> Propose {
        let (machine, log) = (self.machine.clone(), self.durable.log.clone());
        let (steps, crash_after_effect) = (self.steps.clone(), self.crash_after_effect);
        Arc::new(move |entry: Bytes| {
            let fault = next_step(&steps, crash_after_effect);
            let mut reply = Err(Error::new(Kind::Unavailable, "dead"));
            if fault != Fault::Reject {
                let mut log = log.lock();
                log.push(entry.clone());
                let applied = machine.lock().apply(log.len() as u64, &entry);
                if fault == Fault::None {
                    reply = Ok(applied);
                }
            }
            Box::pin(async move { reply })
        })
    }

    /// Uploads and commits, as a shard's leader does.
    async fn flush(&self, sequence: u64) -> Option<Committed> {
        let mut commit =
            Commit::new(APP.into(), sequence, 1000, 999, TableSchema { version: 1, json: "{}".into(), rules: None });
        for name in TENANTS {
            let adds = [file(sequence)];
            self.bucket.put(&adds[0].file.key(&dir(name)), Bytes::from(format!("{name} {sequence}"))).await.ok()?;
            commit.table(tenant(name), &adds, &[]);
        }
        let reply = (self.propose())(Command::Commit(commit).encode()).await.ok()?;
        match MetaReply::decode(&reply).unwrap() {
            MetaReply::Committed(committed) => Some(committed),
            other => panic!("{other:?}"),
        }
    }

    fn copier(&self) -> Copier {
        Copier {
            bucket: self.bucket.clone(),
            tables: Arc::new(Tables::new(self.bucket.clone(), store::Metrics::default())),
            views: self.views.clone(),
            propose: self.propose(),
            schema: TableSchema { version: 1, json: "{}".into(), rules: None },
            is_leader: Arc::new(|| true),
            backoff: (Duration::from_millis(1), Duration::from_millis(2)),
            clock: Arc::new(SystemClock::new()),
            metrics: Metrics::default(),
            store_metrics: store::Metrics::default(),
        }
    }

    /// Uploads, commits, copies and records the copy. Returns whether the node finished without crashing.
    async fn flush_and_copy(&self, sequence: u64) -> bool {
        self.flush(sequence).await.is_some() && self.copier().copy_pending(&self.views.current()).await
    }
}

fn file(sequence: u64) -> AddFile {
    let block = BlockName::of_flush(Epoch(1), ShardId(0), 0, sequence);
    let range = TimeRange::new(0, 7_199_999);
    let tags = BlockTags { samples: 1, ..BlockTags::new(range, 0, sequence) };
    AddFile {
        file: DataFile::new("raw", "samples", 0, block),
        size: 3,
        modified_ms: 5,
        stats: FileStats::default(),
        tags,
    }
}

fn init(durable: &DurableState) {
    let init = Init {
        cluster: ClusterId(uuid::Uuid::from_u128(1)),
        node: Node {
            id: NodeId(1),
            name: "n".into(),
            zone: String::new(),
            meta_replica: Some(ReplicaId(7)),
            ..Node::default()
        },
        bucket: "memory://".into(),
        replication: 3,
        shards: 1,
        shard_replicas: (0..1).map(ReplicaId).collect(),
        epoch: Epoch(1),
        tables: Vec::new(),
    };
    durable.log.lock().push(Command::Init(init).encode());
}

/// Checks that every table in the bucket holds exactly these flushes, and that there is no backlog.
async fn assert_tables_hold(durable: &DurableState, flushes: &[u64], context: &str) {
    let run = NodeRun::start(durable, i64::MAX, true);
    let state = run.views.current();
    state.check_invariants();
    assert_eq!(state.backlog(), (0, 0), "{context}");
    for name in TENANTS {
        let table = Tables::new(run.bucket.clone(), store::Metrics::default()).latest(&dir(name)).await.unwrap();
        let sequences: Vec<u64> = table.blocks().iter().map(|block| block.tags.sequence).collect();
        assert_eq!(sequences, flushes, "{context}: flushes in the table of {name}");
        assert_eq!(table.version(), Some(flushes.len() as u64 - 1), "{context}");
        assert_eq!(table.version(), state.tables[&tenant(name)].version, "{context}");
        for block in table.blocks() {
            let bytes = run.bucket.get(&block.files[0].key).await.unwrap();
            assert_eq!(bytes, format!("{name} {}", block.tags.sequence), "{context}");
        }
    }
}

#[tokio::test]
async fn crash_at_any_step_neither_loses_nor_duplicates_a_flush() {
    for crash_after_effect in [false, true] {
        for steps in 1.. {
            let durable = DurableState::default();
            init(&durable);
            assert!(NodeRun::start(&durable, i64::MAX, true).flush_and_copy(1).await);
            let has_finished = NodeRun::start(&durable, steps, crash_after_effect).flush_and_copy(2).await;
            // The next leader repeats the flush from its beginning.
            assert!(NodeRun::start(&durable, i64::MAX, true).flush_and_copy(2).await, "{steps} steps");
            assert_tables_hold(
                &durable,
                &[1, 2],
                &format!("crash at step {steps}, which took effect: {crash_after_effect}"),
            )
            .await;
            if has_finished {
                assert!(steps > 8, "the loop must have seen every step");
                break;
            }
        }
    }
}

#[tokio::test]
async fn flush_completes_despite_repeated_crashes() {
    let durable = DurableState::default();
    init(&durable);
    // Each run survives one step longer than the previous one.
    let mut has_finished = false;
    for steps in 1..40 {
        has_finished = NodeRun::start(&durable, steps, steps % 2 == 0).flush_and_copy(1).await;
        if has_finished {
            break;
        }
    }
    assert!(has_finished);
    assert_tables_hold(&durable, &[1], "after many crashes").await;
}

#[tokio::test]
async fn versions_being_copied_count_as_backlog() {
    let durable = DurableState::default();
    init(&durable);
    let run = NodeRun::start(&durable, i64::MAX, true);
    let mut copier = run.copier();
    copier.bucket = FaultyStore::with_latency(durable.bucket.clone(), |_, _| Fault::None, || Duration::from_secs(3600));
    let metrics = copier.metrics.clone();
    let copier_task = tokio::spawn(copier.run());
    run.flush(1).await.unwrap();
    let backlog_reported = async {
        while metrics.backlog_versions.get() != 2 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), backlog_reported).await.unwrap();
    assert_eq!(metrics.copied.get(), 0);
    copier_task.abort();
}

#[tokio::test]
async fn backlog_is_copied_in_order_after_an_outage() {
    let durable = DurableState::default();
    init(&durable);
    let run = NodeRun::start(&durable, i64::MAX, true);
    for sequence in 1..=60 {
        run.flush(sequence).await.unwrap();
    }
    let is_down = Arc::new(std::sync::atomic::AtomicBool::new(true));
    let is_bucket_down = is_down.clone();
    let mut copier = run.copier();
    copier.bucket = FaultyStore::over(durable.bucket.clone(), move |_, _| {
        if is_bucket_down.load(Ordering::SeqCst) { Fault::Reject } else { Fault::None }
    });
    let (metrics, store_metrics) = (copier.metrics.clone(), copier.store_metrics.clone());
    let mut views = run.views.clone();
    let copier_task = tokio::spawn(copier.run());
    while metrics.copy_failures.get() < 20 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!((metrics.backlog_versions.get(), metrics.copied.get()), (120, 0));
    is_down.store(false, Ordering::SeqCst);
    while views.current().backlog().0 > 0 {
        views.changed().await.unwrap();
    }
    assert_tables_hold(&durable, &(1..=60).collect::<Vec<_>>(), "after the outage").await;
    while store_metrics.checkpoints_written.get() < 2 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(metrics.copied.get(), 120);
    copier_task.abort();
    let bucket = Bucket::over(durable.bucket.clone(), "memory://");
    assert!(bucket.get_if_exists(&layout::checkpoint(&dir("a"), 50)).await.unwrap().is_some());
}

#[tokio::test]
async fn foreign_commit_blocks_only_its_own_table() {
    let durable = DurableState::default();
    init(&durable);
    let run = NodeRun::start(&durable, i64::MAX, true);
    run.flush(1).await.unwrap();
    let foreign_key = layout::log_entry(&dir("a"), 0);
    run.bucket.put(&foreign_key, Bytes::from_static(b"theirs")).await.unwrap();
    let copier = run.copier();
    assert!(!copier.copy_pending(&run.views.current()).await);
    assert_eq!(copier.metrics.conflicts.get(), 1);
    assert_eq!(run.bucket.get(&foreign_key).await.unwrap(), "theirs");
    let mut registry = prometheus_client::registry::Registry::default();
    registry.register("blocked", "", copier.metrics.blocked.clone());
    let metrics_text = |registry: &prometheus_client::registry::Registry| {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, registry).unwrap();
        text
    };
    assert!(metrics_text(&registry).contains("blocked{tenant=\"a\"} 1"), "{}", metrics_text(&registry));
    let state = run.views.current();
    assert_eq!((state.tables[&tenant("a")].copied, state.tables[&tenant("b")].copied), (None, Some(0)));
    run.bucket.delete(&foreign_key).await.unwrap();
    assert!(copier.copy_pending(&state).await, "succeeds once the foreign entry is deleted");
    assert!(!metrics_text(&registry).contains("tenant"));
}

#[tokio::test]
async fn cluster_is_restored_from_the_bucket_alone() {
    let durable = DurableState::default();
    init(&durable);
    for sequence in 1..=3 {
        assert!(NodeRun::start(&durable, i64::MAX, true).flush_and_copy(sequence).await);
    }
    let old = NodeRun::start(&durable, i64::MAX, true).views.current();
    let bucket = Bucket::over(durable.bucket.clone(), "memory://");
    let restored = rebuild::restore(&Tables::new(bucket, store::Metrics::default()), 1).await.unwrap();
    assert_eq!(restored.epoch, Epoch(2), "old transaction ids are never reused");
    assert_eq!(restored.tables.len(), 2);
    for table in &restored.tables {
        let original = &old.tables[&table.tenant];
        assert_eq!((Some(table.version), &table.table_id, table.schema_version), (original.version, &original.id, 1));
        assert_eq!(table.transactions, [(APP.to_owned(), 3)]);
    }
    let foreign_commit = r#"{"commitInfo":{"engineInfo":"delta-rs:1"}}
{"add":{"path":"x","partitionValues":{},"size":1,"modificationTime":1,"dataChange":false}}"#;
    let bucket = Bucket::over(durable.bucket.clone(), "memory://");
    bucket.put(&layout::log_entry(&dir("b"), 3), foreign_commit.into()).await.unwrap();
    let error = rebuild::restore(&Tables::new(bucket, store::Metrics::default()), 1).await.unwrap_err().to_string();
    for word in ["tenant b", "version 3", "delta-rs:1", "removed x", "table repair --bucket memory:// --tenant b"] {
        assert!(error.contains(word), "{error}");
    }
    let empty = Bucket::open("memory://").unwrap();
    let from_empty = rebuild::restore(&Tables::new(empty, store::Metrics::default()), 1).await.unwrap();
    assert_eq!((from_empty.epoch, from_empty.tables.len()), (Epoch(1), 0));
}
