//! Tests of a table's log: writes, reads, refreshes, checkpoints and corruption.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use object_store::memory::InMemory;
use proptest::prelude::*;

use super::*;
use crate::store::faulty::{Fault, FaultyStore, StoreOp};
use crate::store::layout::{self, DataFile, DirEncoding, TableDir};
use crate::store::metrics::Metrics;
use crate::store::{Bucket, Error};
use metrolith_model::error::{HasKind, Kind};
use metrolith_model::{BlockName, Epoch, ShardId, TenantId, TimeRange};

const HOUR: i64 = 3_600_000;
const START: i64 = 1_700_006_400_000;

fn dir() -> TableDir {
    TableDir::new(&TenantId::new("team-1").unwrap(), DirEncoding::At)
}

fn schema() -> TableSchema {
    let column =
        |name: &str, kind: &str| format!(r#"{{"name":"{name}","type":"{kind}","nullable":true,"metadata":{{}}}}"#);
    let columns: Vec<_> =
        [("block", "string"), ("series_id", "integer"), ("resolution", "string"), ("kind", "string"), ("date", "date")]
            .map(|(name, kind)| column(name, kind))
            .to_vec();
    TableSchema {
        version: 1,
        json: format!(r#"{{"type":"struct","fields":[{}]}}"#, columns.join(",")).into(),
        rules: None,
    }
}

/// The `samples` and `series` files of the `n`-th flush of shard 3.
pub(crate) fn files_of_flush(n: u64) -> Vec<AddFile> {
    let window_start = START + n as i64 * 2 * HOUR;
    let block = BlockName::of_flush(Epoch(1), ShardId(3), window_start, n);
    let file = |kind: &str| AddFile {
        file: DataFile::new("raw", kind, window_start, block.clone()),
        size: 1000 + n,
        modified_ms: window_start + 3 * HOUR,
        stats: FileStats {
            shard_keys: None,
            rows: 10 + n,
            min: BTreeMap::from([("series_id".into(), 0.into())]),
            max: BTreeMap::from([("series_id".into(), (9 + n).into())]),
            nulls: BTreeMap::from([("series_id".into(), 0)]),
        },
        tags: BlockTags {
            range: TimeRange::new(window_start, window_start + 2 * HOUR - 1),
            shard: Some(ShardId(3)),
            epoch: Some(Epoch(1)),
            window_start,
            generation: 0,
            sequence: n,
            samples: 480 * n,
            ..BlockTags::new(TimeRange::all(), 0, 0)
        },
    };
    vec![file("samples"), file("series")]
}

fn entry_bytes(version: u64) -> Bytes {
    let lines =
        actions::commit_lines("shard-1-3", version, START + version as i64 * 2 * HOUR, &files_of_flush(version), &[]);
    if version > 0 {
        return lines;
    }
    let table = actions::table_lines("7f2b0d3c-0000-4000-8000-000000000001", &schema(), START, true);
    [table, lines].concat().into()
}

async fn write_versions(bucket: &Bucket, versions: std::ops::Range<u64>) {
    for version in versions {
        write_version(bucket, &Metrics::default(), &dir(), version, &entry_bytes(version)).await.unwrap();
    }
}

#[test]
fn log_entry_format_is_pinned() {
    let text = String::from_utf8(entry_bytes(0).to_vec()).unwrap().replace(env!("CARGO_PKG_VERSION"), "VERSION");
    assert_eq!(text, include_str!("golden_version_0.json"), "the stored format must not change");
}

#[tokio::test]
async fn a_version_is_written_once_despite_bucket_faults() {
    let (ours, other) = (entry_bytes(0), entry_bytes(1));
    let faults =
        [Fault::LostResponse, Fault::Reject, Fault::FalseConflict, Fault::IgnoreCondition, Fault::NotImplemented];
    for fault in [Fault::None].into_iter().chain(faults) {
        let memory = Arc::new(InMemory::new());
        let bucket =
            FaultyStore::over(memory.clone(), move |op, _| if op == StoreOp::Create { fault } else { Fault::None });
        let first = write_version(&bucket, &Metrics::default(), &dir(), 0, &ours).await;
        let stored = bucket.get_if_exists(&layout::log_entry(&dir(), 0)).await.unwrap();
        match fault {
            Fault::None | Fault::IgnoreCondition | Fault::NotImplemented | Fault::DelayedWrite(_) => {
                assert_eq!(first.unwrap(), VersionWrite::Created);
            }
            Fault::LostResponse => assert_eq!(first.unwrap(), VersionWrite::AlreadyPresent),
            Fault::Reject | Fault::Denied | Fault::FalseConflict => {
                assert_eq!(first.unwrap_err().kind(), Kind::Unavailable);
                assert_eq!(stored, None);
                continue;
            }
        }
        assert_eq!(stored, Some(ours.clone()), "{fault:?}");
        assert_eq!(
            write_version(&bucket, &Metrics::default(), &dir(), 0, &ours).await.unwrap(),
            VersionWrite::AlreadyPresent
        );
        let conflict = write_version(&bucket, &Metrics::default(), &dir(), 0, &other).await.unwrap_err();
        assert_eq!(conflict.kind(), Kind::Corrupt);
        assert_eq!(bucket.get(&layout::log_entry(&dir(), 0)).await.unwrap(), ours, "not overwritten, {fault:?}");
    }
}

#[tokio::test]
async fn snapshots_group_files_into_blocks_and_find_them_by_time() {
    let bucket = Bucket::open("memory://").unwrap();
    write_versions(&bucket, 0..5).await;
    let tables = Tables::new(bucket, Metrics::default());
    let snapshot = tables.at(&dir(), Some(4), |_| None).await.unwrap();
    assert_eq!((snapshot.version(), snapshot.blocks().len(), snapshot.schema_version()), (Some(4), 5, 1));
    assert_eq!(snapshot.transactions().get("shard-1-3"), Some(&4));
    let block = &snapshot.blocks()[2];
    assert_eq!(block.tags, files_of_flush(2)[0].tags);
    let samples = block.file("samples").unwrap();
    assert_eq!((samples.size, samples.rows, &samples.key), (1002, 12, &files_of_flush(2)[0].file.key(&dir())));
    let sequences = |range| snapshot.blocks_in("raw", range).map(|b| b.tags.sequence).collect::<Vec<_>>();
    assert_eq!(sequences(TimeRange::new(START + 2 * HOUR, START + 4 * HOUR)), [1, 2]);
    assert_eq!(sequences(TimeRange::new(START - HOUR, START - 1)), [0; 0]);
    assert_eq!(sequences(TimeRange::all()), [0, 1, 2, 3, 4]);
    assert_eq!(snapshot.blocks_in("5m", TimeRange::all()).count(), 0);
}

#[tokio::test]
async fn history_version_ignores_flushes_and_compactions() {
    let bucket = Bucket::open("memory://").unwrap();
    write_versions(&bucket, 0..3).await;
    let tables = Tables::new(bucket.clone(), Metrics::default());
    let history = |version| {
        let (tables, table_dir) = (&tables, dir());
        async move { tables.at(&table_dir, Some(version), |_| None).await.unwrap().history_version() }
    };
    assert_eq!(history(2).await, None);
    let removed: Vec<_> = files_of_flush(0)
        .iter()
        .map(|add| RemoveFile { file: add.file.clone(), size: add.size, data_change: true })
        .collect();
    let write = |version, app, adds: Vec<AddFile>, removed: Vec<RemoveFile>| {
        let (bucket, lines) = (&bucket, actions::commit_lines(app, version, START + 20 * HOUR, &adds, &removed));
        async move { write_version(bucket, &Metrics::default(), &dir(), version, &lines).await.unwrap() }
    };
    write(3, "shard-1-3", files_of_flush(3), vec![]).await;
    assert_eq!(history(3).await, None);
    write(4, "compactor", vec![], removed).await;
    assert_eq!(history(4).await, Some(4));
    let rewritten = RemoveFile { file: files_of_flush(1)[0].file.clone(), size: 1, data_change: false };
    write(5, "compactor", files_of_flush(5), vec![rewritten]).await;
    assert_eq!(history(5).await, Some(4), "a compaction changes no data");
    write(6, "importer", files_of_flush(6), vec![]).await;
    assert_eq!(history(6).await, Some(6), "the files were not committed by their shard");
    let mut multi_shard = files_of_flush(7);
    multi_shard[1].tags.shard = None;
    write(7, "shard-1-3", multi_shard, vec![]).await;
    assert_eq!(history(7).await, Some(7));
    checkpoint::write(&bucket, &tables.latest(&dir()).await.unwrap()).await.unwrap();
    let from_checkpoint = Tables::new(bucket, Metrics::default()).latest(&dir()).await.unwrap();
    assert_eq!(from_checkpoint.history_version(), Some(7));
}

#[tokio::test]
async fn refreshes_read_each_version_once_and_pending_ones_not_at_all() {
    let bucket = Bucket::open("memory://").unwrap();
    write_versions(&bucket, 0..3).await;
    let metrics = Metrics::default();
    let tables = Tables::new(bucket.clone(), metrics.clone());
    assert_eq!(tables.at(&dir(), None, |_| None).await.unwrap().version(), None);
    tables.at(&dir(), Some(2), |_| None).await.unwrap();
    assert_eq!(metrics.versions_read.get(), 3);
    // Versions 3 and 4 are committed in meta but not yet copied to the bucket.
    let pending = |version| (version >= 3).then(|| entry_bytes(version));
    let newest = tables.at(&dir(), Some(4), pending).await.unwrap();
    assert_eq!((newest.version(), newest.blocks().len(), metrics.versions_read.get()), (Some(4), 5, 3));
    assert_eq!(
        tables.at(&dir(), Some(1), |_| None).await.unwrap().version(),
        Some(4),
        "the cached version never decreases"
    );
    let error = tables.at(&dir(), Some(9), |_| None).await.unwrap_err();
    assert!(matches!(error, Error::NoVersion { version: 5, .. }), "{error}");
    assert_eq!(tables.at_exact(&dir(), 1).await.unwrap().version(), Some(1));
    assert_eq!(Tables::new(bucket, metrics).latest(&dir()).await.unwrap().version(), Some(2));
}

#[tokio::test]
async fn least_recently_used_small_tables_are_evicted_once_the_budget_is_full() {
    let tables = Tables::new(Bucket::open("memory://").unwrap(), Metrics::default()).with_max_bytes(44 << 20);
    let dir_of = |n: usize| TableDir::new(&TenantId::new(&format!("t{n}")).unwrap(), DirEncoding::At);
    let entry = entry_bytes(0);
    for n in (1..5000).flat_map(|n| [0, n]) {
        assert_eq!(tables.at(&dir_of(n), Some(0), |_| Some(entry.clone())).await.unwrap().blocks().len(), 1);
    }
    assert_eq!([0, 1, 1000, 4999].map(|n| tables.is_cached(&dir_of(n))), [true, false, true, true]);
}

#[tokio::test]
async fn large_tables_evict_each_other_but_no_small_one() {
    let tables = Tables::new(Bucket::open("memory://").unwrap(), Metrics::default()).with_max_bytes(1 << 20);
    let dir_of = |n: usize| TableDir::new(&TenantId::new(&format!("t{n}")).unwrap(), DirEncoding::At);
    let remove = |add: AddFile| RemoveFile { file: add.file, size: add.size, data_change: false };
    let removes: Vec<_> = (1..1100).flat_map(files_of_flush).map(remove).collect();
    let entries = [entry_bytes(0), actions::commit_lines("compactor", 1, START, &[], &removes)];
    for (n, version) in [(0, 0), (1, 1), (2, 1)] {
        tables.at(&dir_of(n), Some(version), |version| Some(entries[version as usize].clone())).await.unwrap();
    }
    assert_eq!([0, 1, 2].map(|n| tables.is_cached(&dir_of(n))), [true, false, true]);
}

#[tokio::test]
async fn checkpoints_restore_the_table_without_log_replay() {
    let bucket = Bucket::open("memory://").unwrap();
    write_versions(&bucket, 0..6).await;
    // Version 6 removes the files of flush 0.
    let removed: Vec<_> = files_of_flush(0)
        .iter()
        .map(|add| RemoveFile { file: add.file.clone(), size: add.size, data_change: false })
        .collect();
    let lines = actions::commit_lines("compactor", 1, START + 20 * HOUR, &[], &removed);
    write_version(&bucket, &Metrics::default(), &dir(), 6, &lines).await.unwrap();
    let replayed = Tables::new(bucket.clone(), Metrics::default()).latest(&dir()).await.unwrap();
    checkpoint::write(&bucket, &replayed).await.unwrap();
    write_version(&bucket, &Metrics::default(), &dir(), 7, &entry_bytes(7)).await.unwrap();

    let metrics = Metrics::default();
    let tables = Tables::new(bucket.clone(), metrics.clone());
    let from_checkpoint = tables.at(&dir(), Some(6), |_| None).await.unwrap();
    assert_eq!(metrics.versions_read.get(), 0);
    assert_eq!(from_checkpoint.blocks(), replayed.blocks());
    assert_eq!(from_checkpoint.transactions(), replayed.transactions());
    assert_eq!((from_checkpoint.table_id(), from_checkpoint.schema_version()), (replayed.table_id(), 1));
    assert_eq!(from_checkpoint.removed_at(&removed[0].file.relative()), Some(START + 20 * HOUR));
    assert!(
        !from_checkpoint.has_file(&removed[0].file.relative())
            && from_checkpoint.has_file(&files_of_flush(5)[1].file.relative())
    );
    assert_eq!(tables.latest(&dir()).await.unwrap().version(), Some(7));
    assert_eq!(metrics.versions_read.get(), 1);
}

#[tokio::test]
async fn table_loads_despite_a_corrupt_checkpoint() {
    let bucket = Bucket::open("memory://").unwrap();
    write_versions(&bucket, 0..3).await;
    let snapshot = Tables::new(bucket.clone(), Metrics::default()).latest(&dir()).await.unwrap();
    checkpoint::write(&bucket, &snapshot).await.unwrap();
    let key = layout::checkpoint(&dir(), 2);
    let intact = bucket.get(&key).await.unwrap();
    for at in (0..intact.len()).step_by(97) {
        let mut damaged = intact.to_vec();
        damaged[at] ^= 0x55;
        damaged.truncate(intact.len() - at % 3);
        bucket.put(&key, damaged.into()).await.unwrap();
        let table = Tables::new(bucket.clone(), Metrics::default()).latest(&dir()).await.unwrap();
        assert_eq!((table.version(), table.blocks()), (Some(2), snapshot.blocks()), "byte {at}");
    }
    bucket.put(&layout::last_checkpoint(&dir()), Bytes::from_static(b"{")).await.unwrap();
    assert_eq!(Tables::new(bucket, Metrics::default()).latest(&dir()).await.unwrap().blocks().len(), 3);
}

#[tokio::test]
async fn no_damaged_byte_of_a_checkpoint_passes_verification() {
    let bucket = Bucket::open("memory://").unwrap();
    write_versions(&bucket, 0..3).await;
    let snapshot = Tables::new(bucket.clone(), Metrics::default()).latest(&dir()).await.unwrap();
    checkpoint::write(&bucket, &snapshot).await.unwrap();
    let is_verified = async || checkpoint::read(&bucket, &dir(), 2).await.is_ok_and(|read| read.is_verified);
    assert!(is_verified().await);
    let key = layout::checkpoint(&dir(), 2);
    let intact = bucket.get(&key).await.unwrap();
    bucket.put(&layout::checkpoint(&dir(), 3), intact.clone()).await.unwrap();
    assert!(checkpoint::read(&bucket, &dir(), 3).await.is_err(), "the file belongs to another version");
    for at in (0..intact.len()).step_by(7) {
        let mut damaged = intact.to_vec();
        damaged[at] ^= 1;
        bucket.put(&key, damaged.into()).await.unwrap();
        assert!(!is_verified().await, "byte {at}");
    }
}

#[tokio::test]
async fn table_loads_when_the_hint_is_ahead_of_the_log() {
    let bucket = Bucket::open("memory://").unwrap();
    write_versions(&bucket, 0..3).await;
    bucket.put(&layout::last_checkpoint(&dir()), r#"{"version":50,"size":1}"#.into()).await.unwrap();
    let table = Tables::new(bucket, Metrics::default()).latest(&dir()).await.unwrap();
    assert_eq!((table.version(), table.blocks().len()), (Some(2), 3));
}

#[tokio::test]
async fn an_emptied_log_entry_is_corrupt() {
    let bucket = Bucket::open("memory://").unwrap();
    write_versions(&bucket, 0..3).await;
    bucket.put(&layout::log_entry(&dir(), 1), Bytes::new()).await.unwrap();
    assert_eq!(Tables::new(bucket, Metrics::default()).latest(&dir()).await.unwrap_err().kind(), Kind::Corrupt);
}

#[tokio::test]
async fn tombstones_expire() {
    let mut snapshot = TableSnapshot::empty(&dir());
    let removed = RemoveFile { file: files_of_flush(0)[0].file.clone(), size: 1, data_change: false };
    let lines = |bytes: Bytes| actions::parse_lines(&bytes).unwrap();
    snapshot.apply(0, lines(entry_bytes(0))).unwrap();
    snapshot.apply(1, lines(actions::commit_lines("c", 1, START, &[], std::slice::from_ref(&removed)))).unwrap();
    assert_eq!(snapshot.removed_at(&removed.file.relative()), Some(START));
    snapshot
        .apply(2, lines(actions::commit_lines("c", 2, START + snapshot::TOMBSTONE_RETENTION_MS, &[], &[])))
        .unwrap();
    assert_eq!(snapshot.removed_at(&removed.file.relative()), None);
    assert!(snapshot.apply(4, Vec::new()).unwrap_err().contains("expected 3"));
}

proptest! {
    #[test]
    fn arbitrary_log_entries_do_not_panic(mut bytes in prop::collection::vec(any::<u8>(), 0..400), cut in 0usize..2000, at in 0usize..2000) {
        let mut snapshot = TableSnapshot::empty(&dir());
        if let Ok(lines) = actions::parse_lines(&bytes) {
            let _ = snapshot.apply(0, lines);
        }
        // Also try a valid entry that is truncated and ends in random bytes.
        let intact = entry_bytes(0);
        bytes.truncate(20);
        let mut damaged = intact[..cut.min(intact.len())].to_vec();
        damaged.splice(at.min(damaged.len()).., bytes);
        if let Ok(lines) = actions::parse_lines(&damaged) {
            let _ = snapshot.apply(0, lines);
            snapshot.rebuild_blocks().unwrap();
        }
    }
}

/// The `add` actions of the flushes in `sequences`, as a checkpoint holds them.
fn actions_of_flushes(sequences: std::ops::Range<u64>) -> Vec<actions::Add> {
    let lines = |n| actions::parse_lines(&actions::commit_lines("shard-1-0", n, 0, &files_of_flush(n), &[])).unwrap();
    sequences
        .flat_map(lines)
        .filter_map(|line| line.add)
        .map(|add| actions::Add { data_change: false, ..add })
        .collect()
}

fn sorted_actions(snapshot: &TableSnapshot) -> Vec<actions::Add> {
    let mut all: Vec<_> = snapshot.files.actions().map(std::borrow::Cow::into_owned).collect();
    all.sort_by(|a, b| a.path.cmp(&b.path));
    all
}

#[tokio::test]
async fn a_checkpoint_keeps_every_action_even_with_unknown_tags() {
    let mut added = actions_of_flushes(1..700);
    added[0].tags.as_mut().unwrap().insert("metrolith.ofALaterRelease".into(), Some("1".into()));
    added[3].partition_values.clear();
    added.push(actions::Add { path: "foreign.parquet".into(), tags: None, ..added[5].clone() });
    let mut snapshot = TableSnapshot::empty(&dir());
    snapshot.apply(0, actions::parse_lines(&entry_bytes(0)).unwrap()).unwrap();
    files_of_flush(0).iter().for_each(|add| snapshot.files.remove(&add.file.relative()));
    added.iter().for_each(|add| snapshot.files.insert(add.clone()));
    assert_eq!(snapshot.files.verbatim().count(), 3, "ordinary actions are not kept");
    let bucket = Bucket::open("memory://").unwrap();
    checkpoint::write(&bucket, &snapshot).await.unwrap();
    let mut loaded = checkpoint::read(&bucket, &dir(), 0).await.unwrap().snapshot;
    added.sort_by(|a, b| a.path.cmp(&b.path));
    assert_eq!((loaded.blocks().len(), loaded.files.len()), (699, added.len()));
    assert_eq!(sorted_actions(&loaded), added);
    added.iter().for_each(|add| loaded.files.remove(&add.path));
    assert_eq!((loaded.files.len(), sorted_actions(&loaded)), (0, Vec::new()));
}

#[test]
fn a_commit_does_not_copy_the_blocks_that_it_leaves_alone() {
    let mut before = TableSnapshot::empty(&dir());
    before.apply(0, actions::parse_lines(&entry_bytes(0)).unwrap()).unwrap();
    before.rebuild_blocks().unwrap();
    let mut after = before.clone();
    after.apply(1, actions::parse_lines(&entry_bytes(1)).unwrap()).unwrap();
    after.rebuild_blocks().unwrap();
    assert_eq!((before.blocks().len(), after.blocks().len()), (1, 2));
    assert!(Arc::ptr_eq(&before.blocks()[0], &after.blocks()[0]));
}
