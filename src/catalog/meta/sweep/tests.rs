//! Tests of the sweep: orphans, checkpoints and catalog versions.
//!
//! *Terms:* the *log* here is a table's Delta log, and the *hint* is its `_last_checkpoint` file.

use bytes::Bytes;
use object_store::path::Path;

use super::*;
use crate::meta::cluster::Node;
use crate::meta::command::{Command, Commit, Init, RestoredTable};
use crate::meta::machine::MetaMachine;
use crate::meta::rebuild;
use crate::meta::state::ClusterId;
use crate::store::catalog::{AddFile, BlockTags, FileStats, RemoveFile, TableSchema, foreign, write_version};
use crate::store::layout::{self, DataFile, DirEncoding, TableDir, flush_app_id};
use metrolith_env::{Clock, SystemClock};
use metrolith_model::{BlockName, Epoch, NodeId, ShardId, TimeRange};
use metrolith_raft::{ReplicaId, StateMachine};

const GRACE: Duration = Duration::from_secs(24 * 3600);
const DAY: i64 = 86_400_000;

fn tenant() -> TenantId {
    TenantId::new("a").unwrap()
}

fn dir() -> TableDir {
    TableDir::new(&tenant(), DirEncoding::At)
}

fn file(epoch: u64, sequence: u64, kind: &str) -> DataFile {
    DataFile::new("raw", kind, 0, BlockName::of_flush(Epoch(epoch), ShardId(0), 0, sequence).stored(7))
}

fn add(file: DataFile, sequence: u64) -> AddFile {
    let range = TimeRange::new(0, 1);
    let tags = BlockTags { samples: 1, ..BlockTags::new(range, 0, sequence) };
    AddFile { file, size: 1, modified_ms: 1, stats: FileStats::default(), tags }
}

struct Setup {
    machine: MetaMachine,
    views: Views,
    bucket: Bucket,
    now: i64,
}

impl Setup {
    fn new() -> Self {
        Self::with_tables(Vec::new())
    }

    fn with_tables(tables: Vec<RestoredTable>) -> Self {
        let (mut machine, views) = MetaMachine::new();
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
            epoch: Epoch(2),
            tables,
        };
        machine.apply(1, &Command::Init(init).encode());
        Self { machine, views, bucket: Bucket::open("memory://").unwrap(), now: SystemClock::new().now_ms() }
    }

    fn apply(&mut self, command: Command) {
        self.machine.apply(self.views.current().applied + 1, &command.encode());
    }

    fn commit_without_copying(&mut self, app: &str, sequence: u64, adds: &[AddFile], removes: &[RemoveFile]) {
        let schema = TableSchema { version: 1, json: "{}".into(), rules: None };
        let mut commit = Commit::new(app.into(), sequence, self.now, self.now, schema);
        commit.table(tenant(), adds, removes);
        self.apply(Command::Commit(commit));
    }

    /// Copies the pending versions to the bucket.
    async fn copy(&mut self) {
        let table = self.views.current().tables[&tenant()].clone();
        for (version, content) in table.pending() {
            write_version(&self.bucket, &Metrics::default(), &dir(), version, content).await.unwrap();
            self.apply(Command::Copied(vec![(tenant(), version)]));
        }
    }

    async fn commit(&mut self, app: &str, sequence: u64, adds: &[AddFile], removes: &[RemoveFile]) {
        self.commit_without_copying(app, sequence, adds, removes);
        self.copy().await;
    }

    async fn upload(&self, file: &DataFile) {
        self.bucket.put(&file.key(&dir()), Bytes::from_static(b"x")).await.unwrap();
    }

    async fn sweep(&self, now_ms: i64) -> SweepStats {
        self.sweep_with(now_ms, LogRetention::All).await
    }

    async fn sweep_with(&self, now_ms: i64, log_retention: LogRetention) -> SweepStats {
        let (tables, metrics) = (&self.tables(), &Metrics::default());
        let sweep = Sweep { bucket: &self.bucket, tables, views: &self.views, metrics, now_ms, grace: GRACE };
        sweep.run(|_| log_retention).await
    }

    /// Returns an empty table cache, like that of a restarted node.
    fn tables(&self) -> Tables {
        Tables::new(self.bucket.clone(), Metrics::default())
    }

    /// Commits versions 0 to 9 with one file each, and writes checkpoints of versions 2, 5 and 8.
    async fn with_checkpoints() -> Self {
        let mut s = Self::new();
        for version in 0..10 {
            let (app, sequence) = (flush_app_id(Epoch(2), ShardId(0)), version + 1);
            s.commit(&app, sequence, &[add(file(2, sequence, "samples"), sequence)], &[]).await;
            if version % 3 == 2 {
                checkpoint::write(&s.bucket, &s.tables().at_exact(&dir(), version).await.unwrap()).await.unwrap();
            }
        }
        s
    }

    /// Returns the versions of the log's entries and of its checkpoints.
    async fn log(&self) -> (Vec<u64>, Vec<u64>) {
        let listed = foreign::versions(&self.bucket, &dir()).await.unwrap();
        (Vec::from_iter(listed.entries), Vec::from_iter(listed.checkpoints))
    }

    /// Changes the first byte of `text` in a checkpoint's footer.
    async fn damage_checkpoint(&self, version: u64, text: &str) {
        let key = layout::checkpoint(&dir(), version);
        let mut bytes = self.bucket.get(&key).await.unwrap().to_vec();
        let at = memchr::memmem::rfind(&bytes, text.as_bytes()).unwrap();
        bytes[at] ^= 1;
        self.bucket.put(&key, bytes.into()).await.unwrap();
    }

    async fn exists(&self, key: &Path) -> bool {
        self.bucket.get_if_exists(key).await.unwrap().is_some()
    }
}

#[tokio::test]
async fn removes_only_orphans_older_than_the_grace_period() {
    let mut s = Setup::new();
    let app = flush_app_id(Epoch(2), ShardId(0));
    let live = file(2, 1, "samples");
    let orphan = file(2, 1, "exemplars"); // from a first attempt that split the block differently
    let undecided = file(2, 2, "samples"); // its flush will be repeated
    let dead_epoch = file(1, 9, "samples"); // from the previous cluster
    let foreign = layout::table_file(&dir(), "resolution=raw/notes.txt");
    for file in [&live, &orphan, &undecided, &dead_epoch] {
        s.upload(file).await;
    }
    s.bucket.put(&foreign, Bytes::from_static(b"x")).await.unwrap();
    s.commit(&app, 1, &[add(live.clone(), 1)], &[]).await;
    assert_eq!(s.sweep(s.now + DAY / 2).await, SweepStats { removed: 0, waiting: 0, foreign: 1 });
    assert_eq!(s.sweep(s.now + 2 * DAY).await, SweepStats { removed: 2, waiting: 1, foreign: 1 });
    for (key, expected) in [
        (live.key(&dir()), true),
        (orphan.key(&dir()), false),
        (undecided.key(&dir()), true),
        (dead_epoch.key(&dir()), false),
        (foreign, true),
    ] {
        assert_eq!(s.exists(&key).await, expected, "{key}");
    }
    s.commit(&app, 2, &[add(undecided.clone(), 2)], &[]).await;
    assert_eq!(s.sweep(s.now + 3 * DAY).await, SweepStats { removed: 0, waiting: 0, foreign: 1 });
}

#[tokio::test]
async fn table_with_versions_that_meta_lacks_is_skipped() {
    let (mut current, app) = (Setup::new(), flush_app_id(Epoch(2), ShardId(0)));
    let mut old = Setup { bucket: current.bucket.clone(), now: current.now, ..Setup::new() };
    current.commit(&app, 1, &[], &[]).await;
    old.commit(&app, 1, &[], &[]).await;
    let newer = file(2, 2, "samples");
    current.upload(&newer).await;
    current.commit(&app, 2, &[add(newer.clone(), 2)], &[]).await;
    // The old copy uses the same sequence number for a flush without this tenant.
    let schema = TableSchema { version: 1, json: "{}".into(), rules: None };
    old.apply(Command::Commit(Commit::new(app, 2, old.now, old.now, schema)));
    old.sweep(old.now + 2 * DAY).await;
    assert!(old.exists(&newer.key(&dir())).await);
}

#[tokio::test]
async fn unreadable_table_of_an_earlier_cluster_keeps_its_files() {
    for lost_entries in [1, 2] {
        let (mut earlier, app, live) = (Setup::new(), flush_app_id(Epoch(1), ShardId(0)), file(1, 1, "samples"));
        earlier.upload(&live).await;
        earlier.commit(&app, 1, &[add(live.clone(), 1)], &[]).await;
        earlier.commit(&app, 2, &[], &[]).await;
        for version in 0..lost_entries {
            earlier.bucket.delete(&layout::log_entry(&dir(), version)).await.unwrap();
        }
        let restored = rebuild::restore(&earlier.tables(), 1).await.unwrap();
        assert_eq!(restored.epoch, Epoch(2));
        let mut s = Setup { bucket: earlier.bucket, ..Setup::with_tables(restored.tables) };
        s.commit(&flush_app_id(Epoch(2), ShardId(0)), 1, &[], &[]).await;
        s.sweep(s.now + 2 * DAY).await;
        assert!(s.exists(&live.key(&dir())).await, "{lost_entries}");
    }
}

#[tokio::test]
async fn the_trash_is_kept_for_the_grace_period() {
    let (mut s, bag) = (Setup::new(), layout::bag(&dir(), 1, 1, b"x"));
    s.commit(&flush_app_id(Epoch(2), ShardId(0)), 1, &[add(file(2, 1, "samples"), 1)], &[]).await;
    s.bucket.put(&bag, "x".into()).await.unwrap();
    assert_eq!(s.sweep(s.now + DAY / 2).await, SweepStats::default());
    assert_eq!((s.sweep(s.now + 2 * DAY).await.removed, s.exists(&bag).await), (1, false));
}

#[tokio::test]
async fn removed_file_is_kept_for_the_grace_period() {
    let mut s = Setup::new();
    let old = file(2, 1, "samples");
    s.upload(&old).await;
    s.commit(&flush_app_id(Epoch(2), ShardId(0)), 1, &[add(old.clone(), 1)], &[]).await;
    s.now += 10 * DAY;
    s.commit("compactor", 1, &[], &[RemoveFile { file: old.clone(), size: 1, data_change: false }]).await;
    assert_eq!(s.sweep(s.now + DAY / 2).await, SweepStats { removed: 0, waiting: 1, foreign: 0 });
    assert!(s.exists(&old.key(&dir())).await);
    assert_eq!(s.sweep(s.now + 2 * DAY).await, SweepStats { removed: 1, waiting: 0, foreign: 0 });
}

#[tokio::test]
async fn removed_file_is_kept_until_its_removal_reaches_the_bucket() {
    let mut s = Setup::new();
    let old = file(2, 1, "samples");
    s.upload(&old).await;
    s.commit(&flush_app_id(Epoch(2), ShardId(0)), 1, &[add(old.clone(), 1)], &[]).await;
    s.commit_without_copying("compactor", 1, &[], &[RemoveFile { file: old.clone(), size: 1, data_change: false }]);
    assert_eq!(s.sweep(s.now + 10 * DAY).await, SweepStats::default());
    s.copy().await;
    assert_eq!(s.sweep(s.now + 10 * DAY).await.removed, 1);
}

#[tokio::test]
async fn files_removed_by_another_tool_are_kept() {
    let mut s = Setup::new();
    let (app, own_file) = (flush_app_id(Epoch(2), ShardId(0)), file(2, 1, "samples"));
    s.upload(&own_file).await;
    s.commit(&app, 1, &[add(own_file.clone(), 1)], &[]).await;
    let line = format!(r#"{{"remove":{{"path":"{}","deletionTimestamp":1,"dataChange":true}}}}"#, own_file.relative());
    s.bucket.put(&layout::log_entry(&dir(), 1), line.into()).await.unwrap();
    // A new cluster, bootstrapped from the existing table.
    let restored = RestoredTable {
        tenant: tenant(),
        table_id: "id".into(),
        version: 1,
        schema_version: 1,
        transactions: vec![(app, 1)],
    };
    let (bucket, now) = (s.bucket.clone(), s.now);
    let s = Setup { bucket, now, ..Setup::with_tables(vec![restored]) };
    assert_eq!(s.sweep(s.now + 10 * DAY).await, SweepStats::default());
    assert!(s.exists(&own_file.key(&dir())).await);
}

#[tokio::test]
async fn current_and_previous_checkpoints_are_kept() {
    let s = Setup::with_checkpoints().await;
    assert_eq!(s.sweep(s.now + DAY / 2).await.removed, 0);
    assert_eq!(s.sweep(s.now + 2 * DAY).await.removed, 1);
    assert_eq!(s.log().await, (Vec::from_iter(0..10), vec![5, 8]));
    assert_eq!(checkpoint::hinted_version(&s.bucket, &dir()).await.unwrap(), Some(8));
}

#[tokio::test]
async fn log_is_trimmed_to_the_previous_checkpoint_after_the_grace_period() {
    let s = Setup::with_checkpoints().await;
    s.sweep_with(s.now + DAY / 2, LogRetention::SinceCheckpoint).await;
    assert_eq!(s.log().await, (Vec::from_iter(0..10), vec![2, 5, 8]));
    s.sweep_with(s.now + 2 * DAY, LogRetention::SinceCheckpoint).await;
    assert_eq!(s.log().await, (Vec::from_iter(5..10), vec![5, 8]));
}

#[tokio::test]
async fn log_is_not_trimmed_without_two_verified_checkpoints() {
    // Damaging the checksum's metadata key leaves a valid file without a checksum, as earlier releases wrote it.
    for (version, text) in [(5, "parquet-rs"), (8, "parquet-rs"), (5, "metrolith.checksum"), (8, "metrolith.checksum")]
    {
        let s = Setup::with_checkpoints().await;
        s.damage_checkpoint(version, text).await;
        s.sweep_with(s.now + 2 * DAY, LogRetention::SinceCheckpoint).await;
        assert_eq!(s.log().await.0, Vec::from_iter(0..10), "{text} in checkpoint {version}");
    }
}

#[tokio::test]
async fn sweep_replaces_damaged_checkpoints_and_hints() {
    for (damaged, expected) in [(&[5][..], vec![8, 9]), (&[8], vec![5, 9]), (&[5, 8], vec![9]), (&[], vec![5, 8, 9])] {
        let s = Setup::with_checkpoints().await;
        s.sweep_with(s.now + 2 * DAY, LogRetention::SinceCheckpoint).await;
        // A running node has the table in memory.
        let (tables, metrics) = (&s.tables(), &Metrics::default());
        tables.latest(&dir()).await.unwrap();
        for version in damaged {
            s.damage_checkpoint(*version, "parquet-rs").await;
        }
        if damaged.is_empty() {
            s.bucket.delete(&layout::last_checkpoint(&dir())).await.unwrap();
        }
        let sweep = Sweep { bucket: &s.bucket, tables, views: &s.views, metrics, now_ms: s.now, grace: GRACE };
        for _ in 0..2 {
            sweep.run(|_| LogRetention::SinceCheckpoint).await;
        }
        assert_eq!((s.log().await.1, metrics.checkpoints_repaired.get()), (expected, 1), "{damaged:?}");
        assert_eq!(checkpoint::hinted_version(&s.bucket, &dir()).await.unwrap(), Some(9));
        assert_eq!(s.tables().latest(&dir()).await.unwrap().blocks().len(), 10);
    }
}

#[tokio::test]
async fn trimmed_table_survives_the_loss_of_its_hint_or_of_one_checkpoint() {
    let hint = layout::last_checkpoint(&dir());
    for fault in ["none", "no hint", "corrupt hint", "outdated hint", "corrupt current", "no current", "no previous"] {
        let s = Setup::with_checkpoints().await;
        let (outdated, expected) = (s.tables().at_exact(&dir(), 2).await.unwrap(), s.tables().latest(&dir()).await);
        s.sweep_with(s.now + 2 * DAY, LogRetention::SinceCheckpoint).await;
        match fault {
            "no hint" => s.bucket.delete(&hint).await.unwrap(),
            "corrupt hint" => s.bucket.put(&hint, "{".into()).await.unwrap(),
            // A former leader of meta resumes after a long pause.
            "outdated hint" => checkpoint::write(&s.bucket, &outdated).await.unwrap(),
            "corrupt current" => s.damage_checkpoint(8, "parquet-rs").await,
            "no current" => s.bucket.delete(&layout::checkpoint(&dir(), 8)).await.unwrap(),
            "no previous" => s.bucket.delete(&layout::checkpoint(&dir(), 5)).await.unwrap(),
            _ => {}
        }
        let table = s.tables().latest(&dir()).await.unwrap_or_else(|e| panic!("{fault}: {e}"));
        assert_eq!((table.version(), table.blocks().len()), (Some(9), 10), "{fault}");
        assert_eq!(table.blocks(), expected.unwrap().blocks(), "{fault}");
        let restored = rebuild::restore(&s.tables(), 1).await.unwrap();
        assert_eq!(restored.tables[0].transactions, [(flush_app_id(Epoch(2), ShardId(0)), 10)], "{fault}");
    }
}

#[tokio::test]
async fn a_file_committed_between_listing_and_snapshot_is_live() {
    let mut s = Setup::new();
    let late = file(2, 1, "samples");
    s.upload(&late).await;
    s.commit(&flush_app_id(Epoch(2), ShardId(0)), 0, &[], &[]).await;
    let candidates = gc::candidates(&s.bucket, &dir(), s.now + 2 * DAY, GRACE).await.unwrap();
    s.commit(&flush_app_id(Epoch(2), ShardId(0)), 1, &[add(late.clone(), 1)], &[]).await;
    let state = s.views.current();
    let table = state.tables[&tenant()].clone();
    let tables = Tables::new(s.bucket.clone(), Metrics::default());
    let snapshot = tables.at(&dir(), table.version, |v| table.pending_at(v)).await.unwrap();
    let decided = DecidedCommits { applications: &state.applications, first_epoch: Epoch(2) };
    let stats =
        gc::sweep(&s.bucket, &Metrics::default(), candidates, &snapshot, decided, LogRetention::All).await.unwrap();
    assert_eq!((stats.removed, s.exists(&late.key(&dir())).await), (0, true));
}

#[tokio::test]
async fn a_table_of_an_earlier_release_is_registered_even_if_it_is_gone() {
    let table_id = DirEncoding::At.table_id([1; 16]);
    let table = RestoredTable { tenant: tenant(), table_id, version: 3, schema_version: 1, transactions: Vec::new() };
    let (setup, metrics) = (Setup::with_tables(vec![table]), &Metrics::default());
    let (bucket, views, now_ms) = (&setup.bucket, &setup.views, setup.now);
    let tables = &Tables::new(bucket.clone(), metrics.clone());
    Sweep { bucket, tables, views, metrics, now_ms, grace: GRACE }.run(|_| LogRetention::All).await;
    assert_eq!(Vec::from_iter(bucket.registered_tables().await.unwrap()), [dir()]);
}
