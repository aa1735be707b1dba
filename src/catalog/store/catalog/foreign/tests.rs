//! Tests for detecting and undoing other tools' changes to a table's log.

use std::sync::Arc;

use arrow_array::cast::AsArray;
use arrow_array::{Array, ArrayRef, Int64Array, RecordBatch, StructArray};
use arrow_schema::{DataType, Field};
use parquet::arrow::ArrowWriter;
use parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;

use super::*;
use crate::store::catalog::actions::{TableRules, commit_lines, table_lines};
use crate::store::catalog::tests::files_of_flush;
use crate::store::catalog::{TableSchema, TableSnapshot, Tables, write_version};
use crate::store::layout::DirEncoding;
use crate::store::metrics::Metrics;
use metrolith_model::TenantId;

const FOREIGN_COMMIT_INFO: &str = r#"{"commitInfo":{"engineInfo":"delta-rs:1.6","operation":"OPTIMIZE"}}"#;

fn dir() -> TableDir {
    TableDir::new(&TenantId::new("team-1").unwrap(), DirEncoding::At)
}

fn schema(rules: Option<TableRules>) -> TableSchema {
    TableSchema { version: 2, json: r#"{"type":"struct","fields":[]}"#.into(), rules }
}

async fn write_flushes(bucket: &Bucket, versions: std::ops::Range<u64>) {
    for version in versions {
        let mut lines = commit_lines("shard-1-3", version, 1000, &files_of_flush(version), &[]);
        if version == 0 {
            let table = table_lines("id", &schema(Some(TableRules::read_only())), 1000, true);
            lines = [table, lines].concat().into();
        }
        write_version(bucket, &Metrics::default(), &dir(), version, &lines).await.unwrap();
        for add in files_of_flush(version) {
            bucket.put(&add.file.key(&dir()), Bytes::from_static(b"ours")).await.unwrap();
        }
    }
}

/// Simulates another tool's compaction: replaces the files of flush number `flush` with one foreign file.
async fn write_foreign_commit(bucket: &Bucket, version: u64, flush: u64) {
    let mut text = FOREIGN_COMMIT_INFO.to_owned();
    for add in files_of_flush(flush) {
        let path = add.file.relative();
        text += &format!("\n{{\"remove\":{{\"path\":\"{path}\",\"deletionTimestamp\":1,\"dataChange\":false}}}}");
    }
    let path = format!("resolution=raw/kind=samples/date=2023-11-15/part-{version}.parquet");
    text += &format!(
        "\n{{\"add\":{{\"path\":\"{path}\",\"partitionValues\":{{}},\"size\":1,\"modificationTime\":1,\"dataChange\":false}}}}\n"
    );
    bucket.put(&layout::log_entry(&dir(), version), text.into()).await.unwrap();
}

/// Writes a checkpoint of `snapshot` with an `add` field that only other tools write.
async fn write_foreign_checkpoint(bucket: &Bucket, snapshot: &TableSnapshot) {
    checkpoint::write(bucket, snapshot).await.unwrap();
    let key = layout::checkpoint(&dir(), snapshot.version().unwrap());
    let bytes = bucket.get(&key).await.unwrap();
    let batch = ParquetRecordBatchReaderBuilder::try_new(bytes).unwrap().build().unwrap().next().unwrap().unwrap();
    let mut columns: Vec<(String, ArrayRef)> = Vec::new();
    for (field, column) in batch.schema().fields().iter().zip(batch.columns()) {
        let mut column = Arc::clone(column);
        if field.name() == "add" {
            let (fields, mut children, nulls) = column.as_struct().clone().into_parts();
            children.push(Arc::new(Int64Array::new_null(column.len())));
            let row_id = Arc::new(Field::new("baseRowId", DataType::Int64, true));
            let fields: Vec<_> = fields.iter().cloned().chain([row_id]).collect();
            column = Arc::new(StructArray::new(fields.into(), children, nulls));
        }
        columns.push((field.name().clone(), column));
    }
    let batch = RecordBatch::try_from_iter(columns).unwrap();
    let mut out = Vec::new();
    let mut writer = ArrowWriter::try_new(&mut out, batch.schema(), None).unwrap();
    writer.write(&batch).unwrap();
    writer.close().unwrap();
    bucket.put(&key, out.into()).await.unwrap();
}

async fn latest(bucket: &Bucket) -> Arc<TableSnapshot> {
    Tables::new(bucket.clone(), Metrics::default()).latest(&dir()).await.unwrap()
}

#[tokio::test]
async fn foreign_commits_are_reported_and_undone() {
    let bucket = Bucket::open("memory://").unwrap();
    write_flushes(&bucket, 0..3).await;
    assert!(find(&bucket, &dir()).await.unwrap().commits.is_empty());
    assert_eq!(latest(&bucket).await.foreign(), None);
    // One foreign commit between Metrolith's, as if a cluster had been bootstrapped on top of it, and two at the end.
    write_foreign_commit(&bucket, 3, 0).await;
    write_flushes(&bucket, 4..6).await;
    write_foreign_commit(&bucket, 6, 1).await;
    write_foreign_commit(&bucket, 7, 2).await;
    let damaged = latest(&bucket).await;
    assert_eq!(damaged.blocks().len(), 2, "three of five blocks were removed");
    let reported = damaged.foreign().unwrap();
    assert_eq!((reported.version, reported.writer.as_str()), (3, "delta-rs:1.6 (OPTIMIZE)"));
    checkpoint::write(&bucket, &damaged).await.unwrap();

    let found = find(&bucket, &dir()).await.unwrap();
    assert_eq!(found.commits.iter().map(|commit| commit.version).collect::<Vec<_>>(), [3, 6, 7]);
    assert_eq!((found.added.len(), found.lost.len()), (3, 0));
    undo(&bucket, &dir(), &found).await.unwrap();
    let repaired = latest(&bucket).await;
    assert_eq!((repaired.version(), repaired.blocks().len(), repaired.foreign()), (Some(5), 5, None));
    undo(&bucket, &dir(), &found).await.unwrap();
    assert!(find(&bucket, &dir()).await.unwrap().commits.is_empty());
    assert_eq!(latest(&bucket).await.blocks(), repaired.blocks(), "undo is idempotent");
}

#[tokio::test]
async fn lost_files_are_reported() {
    let bucket = Bucket::open("memory://").unwrap();
    write_flushes(&bucket, 0..2).await;
    write_foreign_commit(&bucket, 2, 0).await;
    let deleted = &files_of_flush(0)[1].file;
    bucket.delete(&deleted.key(&dir())).await.unwrap();
    assert_eq!(find(&bucket, &dir()).await.unwrap().lost, [deleted.relative()]);
}

#[tokio::test]
async fn undo_rejects_a_table_created_by_another_tool() {
    let bucket = Bucket::open("memory://").unwrap();
    write_foreign_commit(&bucket, 0, 0).await;
    let found = find(&bucket, &dir()).await.unwrap();
    assert!(undo(&bucket, &dir(), &found).await.unwrap_err().to_string().contains("not from Metrolith"));
    assert!(bucket.exists(&layout::log_entry(&dir(), 0)).await.unwrap());
}

#[tokio::test]
async fn foreign_checkpoint_is_used_only_if_log_entries_are_missing() {
    let bucket = Bucket::open("memory://").unwrap();
    write_flushes(&bucket, 0..4).await;
    let intact = latest(&bucket).await;
    // A foreign checkpoint that lacks one flush, at a version that Metrolith wrote.
    let mut foreign_table = (*intact).clone();
    files_of_flush(0).iter().for_each(|add| foreign_table.files.remove(&add.file.relative()));
    write_foreign_checkpoint(&bucket, &foreign_table).await;
    assert_eq!(latest(&bucket).await.blocks(), intact.blocks());
    for version in 0..3 {
        bucket.delete(&layout::log_entry(&dir(), version)).await.unwrap();
    }
    assert_eq!(latest(&bucket).await.blocks().len(), 3, "falls back to the foreign checkpoint");
    // A Metrolith checkpoint is preferred even if it is older.
    write_flushes(&bucket, 4..5).await;
    checkpoint::write(&bucket, &intact).await.unwrap();
    foreign_table.finish_checkpoint_load(4);
    write_foreign_checkpoint(&bucket, &foreign_table).await;
    assert_eq!(latest(&bucket).await.blocks().len(), 5);
}

#[tokio::test]
async fn checkpoint_of_a_pending_version_is_ignored() {
    let bucket = Bucket::open("memory://").unwrap();
    write_flushes(&bucket, 0..3).await;
    let mut foreign_table = (*latest(&bucket).await).clone();
    write_foreign_commit(&bucket, 3, 0).await;
    (0..3).flat_map(files_of_flush).for_each(|add| foreign_table.files.remove(&add.file.relative()));
    foreign_table.finish_checkpoint_load(3);
    checkpoint::write(&bucket, &foreign_table).await.unwrap();
    let pending = |version| (version == 3).then(|| commit_lines("shard-1-3", 3, 1000, &files_of_flush(3), &[]));
    let tables = Tables::new(bucket, Metrics::default());
    assert_eq!(tables.at(&dir(), Some(3), pending).await.unwrap().blocks().len(), 4);
}

#[tokio::test]
async fn checkpoints_preserve_writer_features() {
    let bucket = Bucket::open("memory://").unwrap();
    write_flushes(&bucket, 0..2).await;
    let snapshot = latest(&bucket).await;
    let features = snapshot.protocol.as_ref().and_then(|protocol| protocol.writer_features.clone());
    assert_eq!(features.as_deref(), Some(&["metrolith".to_owned()][..]));
    checkpoint::write(&bucket, &snapshot).await.unwrap();
    let read = checkpoint::read(&bucket, &dir(), 1).await.unwrap();
    assert!(read.is_ours);
    assert_eq!((&read.snapshot.protocol, &read.snapshot.meta_data), (&snapshot.protocol, &snapshot.meta_data));
}

#[test]
fn table_rules_are_pinned() {
    let rules = TableRules::read_only();
    assert_eq!(
        &*rules.protocol,
        r#"{"protocol":{"minReaderVersion":1,"minWriterVersion":7,"writerFeatures":["metrolith"]}}"#
    );
    let text = |rules| String::from_utf8(table_lines("id", &schema(rules), 1000, false).to_vec()).unwrap();
    assert_eq!(text(None).lines().count(), 1);
    let lines = text(Some(rules));
    assert_eq!(lines.lines().next(), Some(&*TableRules::read_only().protocol));
    assert!(lines.contains(
        r#""configuration":{"delta.logRetentionDuration":"interval 36500 days","metrolith.schemaVersion":"2"}"#
    ));
}
