//! One pass over all tables that removes orphaned files.
//!
//! *Invariants:*
//! - For each table the order is: list the files, read meta's view, load a snapshot of at least that version; see
//!   [`gc`].
//! - A table with pending versions is skipped, because the log in the bucket may still name files that they remove.
//! - A table changed by another tool is skipped, because the files that the tool removed still hold its data.
//!
//! *Not here:* the deletion rule (`store::gc`), scheduling (`node`).

use std::time::Duration;

use super::machine::Views;
use crate::model::TenantId;
use crate::store::catalog::Tables;
use crate::store::gc::{self, DecidedFlushes, SweepStats};
use crate::store::{Bucket, Error, Metrics};

/// Sweeps the table of every known tenant. A failure is logged and does not stop the other tables.
pub(crate) async fn sweep(
    bucket: &Bucket,
    tables: &Tables,
    views: &Views,
    metrics: &Metrics,
    now_ms: i64,
    grace: Duration,
) -> SweepStats {
    let mut total = SweepStats::default();
    let tenants: Vec<TenantId> = views.current().tables.keys().cloned().collect();
    for tenant in tenants {
        match sweep_table(bucket, tables, views, metrics, &tenant, now_ms, grace).await {
            Ok(swept) => {
                total.removed += swept.removed;
                total.waiting += swept.waiting;
                total.foreign += swept.foreign;
            }
            Err(e) => tracing::warn!(%tenant, error = %e, "orphaned files not removed, next pass tries again"),
        }
    }
    total
}

async fn sweep_table(
    bucket: &Bucket,
    tables: &Tables,
    views: &Views,
    metrics: &Metrics,
    tenant: &TenantId,
    now_ms: i64,
    grace: Duration,
) -> Result<SweepStats, Error> {
    // A table's directory never changes, so it can be read before the listing.
    let Some(dir) = views.current().tables.get(tenant).map(|table| table.dir(tenant)) else {
        return Ok(SweepStats::default());
    };
    let candidates = gc::candidates(bucket, &dir, now_ms, grace).await?;
    let state = views.current();
    let Some(table) = state.tables.get(tenant).filter(|table| table.copied == table.version) else {
        return Ok(SweepStats::default());
    };
    let snapshot = tables.at(&dir, table.version, |version| table.pending_at(version)).await?;
    if let Some(commit) = snapshot.foreign() {
        return Err(Error::Foreign { tenant: tenant.clone(), bucket: bucket.url().to_owned(), commit: commit.clone() });
    }
    // Shards of older epochs never flush again: they were retired when empty, or lost with their cluster.
    let first_epoch = state.epochs.first().map_or(state.shard_map.epoch, |map| map.epoch);
    let decided = DecidedFlushes { applications: &state.applications, first_epoch };
    gc::sweep(bucket, metrics, candidates, &snapshot, decided).await
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use object_store::path::Path;

    use super::*;
    use crate::env::{Clock, SystemClock};
    use crate::meta::cluster::Node;
    use crate::meta::command::{Command, Commit, Init, RestoredTable};
    use crate::meta::machine::MetaMachine;
    use crate::meta::state::ClusterId;
    use crate::model::{BlockName, Epoch, NodeId, ShardId, TimeRange};
    use crate::raft::{ReplicaId, StateMachine};
    use crate::store::catalog::checkpoint;
    use crate::store::catalog::{AddFile, BlockTags, FileStats, RemoveFile, TableSchema, write_version};
    use crate::store::layout::{self, DataFile, DirEncoding, TableDir, flush_app_id};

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
        let tags = BlockTags { range, shard: None, epoch: None, window_start: 0, generation: 0, sequence, samples: 1 };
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
            Self::over(Vec::new())
        }

        fn over(tables: Vec<RestoredTable>) -> Self {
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

        fn decide(&mut self, app: &str, sequence: u64, adds: &[AddFile], removes: &[RemoveFile]) {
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
            self.decide(app, sequence, adds, removes);
            self.copy().await;
        }

        async fn upload(&self, file: &DataFile) {
            self.bucket.put(&file.key(&dir()), Bytes::from_static(b"x")).await.unwrap();
        }

        async fn sweep(&self, now_ms: i64) -> SweepStats {
            let tables = Tables::new(self.bucket.clone(), Metrics::default());
            sweep(&self.bucket, &tables, &self.views, &Metrics::default(), now_ms, GRACE).await
        }

        async fn exists(&self, key: &Path) -> bool {
            self.bucket.get_if_exists(key).await.unwrap().is_some()
        }
    }

    #[tokio::test]
    async fn removes_orphans_after_the_grace_and_nothing_else() {
        let mut s = Setup::new();
        let app = flush_app_id(Epoch(2), ShardId(0));
        let live = file(2, 1, "samples");
        let orphan = file(2, 1, "exemplars"); // of a first attempt that cut the block differently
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
    async fn a_removed_file_stays_for_the_grace_so_that_running_queries_find_it() {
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
    async fn a_file_that_the_buckets_own_log_still_names_stays_until_that_has_caught_up() {
        let mut s = Setup::new();
        let old = file(2, 1, "samples");
        s.upload(&old).await;
        s.commit(&flush_app_id(Epoch(2), ShardId(0)), 1, &[add(old.clone(), 1)], &[]).await;
        s.decide("compactor", 1, &[], &[RemoveFile { file: old.clone(), size: 1, data_change: false }]);
        assert_eq!(s.sweep(s.now + 10 * DAY).await, SweepStats::default());
        s.copy().await;
        assert_eq!(s.sweep(s.now + 10 * DAY).await.removed, 1);
    }

    #[tokio::test]
    async fn files_removed_by_another_tool_are_kept() {
        let mut s = Setup::new();
        let (app, ours) = (flush_app_id(Epoch(2), ShardId(0)), file(2, 1, "samples"));
        s.upload(&ours).await;
        s.commit(&app, 1, &[add(ours.clone(), 1)], &[]).await;
        let line = format!(r#"{{"remove":{{"path":"{}","deletionTimestamp":1,"dataChange":true}}}}"#, ours.relative());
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
        let s = Setup { bucket, now, ..Setup::over(vec![restored]) };
        assert_eq!(s.sweep(s.now + 10 * DAY).await, SweepStats::default());
        assert!(s.exists(&ours.key(&dir())).await);
    }

    #[tokio::test]
    async fn current_and_previous_checkpoints_are_kept() {
        let mut s = Setup::new();
        let tables = Tables::new(s.bucket.clone(), Metrics::default());
        for sequence in 1..=3 {
            s.commit(
                &flush_app_id(Epoch(2), ShardId(0)),
                sequence,
                &[add(file(2, sequence, "samples"), sequence)],
                &[],
            )
            .await;
            let snapshot = tables.at_exact(&dir(), sequence - 1).await.unwrap();
            checkpoint::write(&s.bucket, &snapshot).await.unwrap();
        }
        assert_eq!(s.sweep(s.now + DAY / 2).await.removed, 0);
        assert_eq!(s.sweep(s.now + 2 * DAY).await.removed, 1);
        for version in [1, 2] {
            assert!(s.exists(&layout::checkpoint(&dir(), version)).await);
        }
        assert_eq!(checkpoint::last_version(&s.bucket, &dir()).await.unwrap(), Some(2));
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
        let decided = DecidedFlushes { applications: &state.applications, first_epoch: Epoch(2) };
        let swept = gc::sweep(&s.bucket, &Metrics::default(), candidates, &snapshot, decided).await.unwrap();
        assert_eq!((swept.removed, s.exists(&late.key(&dir())).await), (0, true));
    }
}
