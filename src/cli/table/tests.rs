//! Tests of the table commands on a two-tenant bucket, written as a flush would write it.

use std::path::Path as FsPath;

use clap::Parser;
use serde_json::Value;

use super::*;
use metrolith_catalog::store::catalog::actions::{TableSchema, commit_lines, table_lines};
use metrolith_catalog::store::catalog::{AddFile, BlockTags, FileStats, write_version};
use metrolith_catalog::store::layout::TableDir;
use metrolith_catalog::store::layout::{DataFile, DirEncoding, HOURLY, RAW, stored_kind_name};
use metrolith_catalog::store::{self, Bucket};
use metrolith_model::labels::series_hash;
use metrolith_model::{BlockName, Columns, Epoch, Labels, ShardId, TenantId, TimeRange};
use metrolith_storage::block::{BlockWriter, Scratch, SeriesInput, Version, WriterOptions, order, schema};

const START: i64 = 1_780_272_000_000;
const BLOCK: &str = "1-003-1780272000000-00000001";

/// Writes one block per tenant, all named alike: two metrics, five series, 40 samples each. Returns the bucket's URL.
async fn bucket(dir: &FsPath, tenants: &[&str]) -> String {
    std::fs::create_dir_all(dir).unwrap();
    let bucket = Bucket::open_dir(dir).unwrap();
    for tenant in tenants {
        write_table(&bucket, &TenantId::new(tenant).unwrap()).await;
    }
    bucket.url().to_owned()
}

async fn write_table(bucket: &Bucket, tenant: &TenantId) {
    let dir = TableDir::new(tenant, DirEncoding::At);
    let name = BlockName::of_flush(Epoch(1), ShardId(3), START, 1);
    let mut samples = Columns::default();
    for i in 0..40 {
        samples.push_float(START + i * 15_000, i as f64 / 4.0);
    }
    let mut series: Vec<Labels> =
        (0..3).map(|i| Labels::from_pairs([("__name__", "many"), ("n", &*i.to_string())])).collect();
    series.extend((0..2).map(|i| Labels::from_pairs([("__name__", "few"), ("job", &*i.to_string())])));
    series.sort_by(order::compare);
    let mut writer = BlockWriter::new(WriterOptions::flush(name.clone()).for_tenant(tenant)).unwrap();
    for labels in &series {
        let hash = series_hash(tenant.as_str(), labels.canonical());
        writer.push(SeriesInput { labels, hash, samples: &samples, exemplars: &[] }).unwrap();
    }
    let block = writer.finish().unwrap();
    let mut adds = Vec::new();
    for part in block.files {
        let file = DataFile::new("raw", part.kind.as_str(), START, name.clone());
        bucket.put(&file.key(&dir), part.bytes.clone()).await.unwrap();
        let stats = FileStats { rows: part.rows, ..FileStats::default() };
        let tags = BlockTags {
            range: TimeRange::new(block.min_ts, block.max_ts),
            shard: Some(ShardId(3)),
            epoch: Some(Epoch(1)),
            window_start: START,
            generation: 0,
            sequence: 1,
            samples: block.samples,
            ..BlockTags::new(TimeRange::all(), 0, 0)
        };
        adds.push(AddFile { file, size: part.bytes.len() as u64, modified_ms: START, stats, tags });
    }
    create_table(bucket, &dir, &adds).await;
}

/// Uploads a block whose series have one sample each.
async fn upload(bucket: &Bucket, dir: &TableDir, resolution: &str, version: Version, series: u64) -> Vec<AddFile> {
    let options = WriterOptions::flush(BlockName::of_compaction(START, series, 0));
    let mut writer = BlockWriter::with_version(options, version, Scratch::default()).unwrap();
    let (mut samples, mut adds) = (Columns::default(), Vec::new());
    samples.push_float(START, 1.0);
    for hash in 0..series {
        let labels = Labels::from_pairs([("__name__", "up"), ("pod", &*format!("{hash:04}"))]);
        writer.push(SeriesInput { labels: &labels, hash, samples: &samples, exemplars: &[] }).unwrap();
    }
    let block = writer.close().unwrap();
    for part in block.files {
        let kind = stored_kind_name(resolution, part.kind);
        let file = DataFile::new(resolution, &kind, START, block.stored_name.clone());
        let (size, stats) = (part.content.len(), FileStats::of_finished(&part));
        bucket.put(&file.key(dir), part.content.into_bytes().unwrap()).await.unwrap();
        let tags = BlockTags { samples: series, ..BlockTags::new(TimeRange::new(START, START), START, 1) };
        adds.push(AddFile { file, size, modified_ms: START, stats, tags });
    }
    adds
}

async fn create_table(bucket: &Bucket, dir: &TableDir, adds: &[AddFile]) {
    let schema = TableSchema { version: 1, json: schema::delta_schema_json(&[]).into(), rules: None };
    let metrics = store::Metrics::default();
    let lines = [table_lines("id", &schema, START, true), commit_lines("shard-1-3", 1, START, adds, &[])];
    for (version, bytes) in (0..).zip(&lines) {
        write_version(bucket, &metrics, dir, version, bytes).await.unwrap();
    }
}

async fn table(line: &[&str]) -> anyhow::Result<String> {
    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }
    match Line::try_parse_from(std::iter::once(&"table").chain(line)).unwrap().args.command {
        Command::Ls(args) => ls::run(&args).await,
        Command::Inspect(args) => inspect::run(&args).await,
        Command::Stats(args) => stats::run(&args).await,
        Command::Sql(args) => sql::run(&args).await,
        Command::Verify(args) => verify::run(&args).await,
        Command::Repair(args) => repair::run(&args).await,
        Command::History(args) => history::run(&args).await,
        Command::Restore(_) | Command::AcceptLoss(_) => unreachable!("these need a node"),
    }
}

async fn json(line: &[&str]) -> Value {
    serde_json::from_str(&table(&[line, &["--format", "json"]].concat()).await.unwrap()).unwrap()
}

async fn error(line: &[&str]) -> String {
    format!("{:#}", table(line).await.unwrap_err())
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

#[tokio::test]
async fn ls_summarises_every_table() {
    let dir = tempfile::tempdir().unwrap();
    let url = bucket(dir.path(), &["team-b", "team-a"]).await;
    let text = table(&["ls", "--bucket", &url]).await.unwrap();
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines.len(), 3, "{text}");
    assert!(
        lines[0].starts_with("TENANT") && lines[1].starts_with("team-a") && lines[2].starts_with("team-b"),
        "{text}"
    );
    assert_eq!(words(lines[1])[1..6], ["1", "1", "3", "5", "200"], "{text}");
    assert!(lines[1].ends_with("2026-06-01 00:00:00  2026-06-01 00:09:45"), "{text}");

    let lines = json(&["ls", "--bucket", &url]).await;
    let first_table = &lines[0];
    assert_eq!(
        (&first_table["tenant"], &first_table["samples"], &first_table["block_series"]),
        (&"team-a".into(), &200.into(), &5.into())
    );
    let on_disk: u64 = walk(dir.path()).filter(|(name, _)| name.ends_with(".parquet")).map(|(_, size)| size).sum();
    assert_eq!(first_table["bytes"].as_u64().unwrap() + lines[1]["bytes"].as_u64().unwrap(), on_disk);
}

fn walk(dir: &FsPath) -> Box<dyn Iterator<Item = (String, u64)>> {
    let entries = std::fs::read_dir(dir).unwrap().map(Result::unwrap);
    Box::new(entries.flat_map(|entry| match entry.file_type().unwrap().is_dir() {
        true => walk(&entry.path()),
        false => {
            let name = entry.file_name().into_string().unwrap();
            Box::new(std::iter::once((name, entry.metadata().unwrap().len()))) as Box<dyn Iterator<Item = _>>
        }
    }))
}

#[tokio::test]
async fn ls_of_a_tenant_lists_its_blocks() {
    let dir = tempfile::tempdir().unwrap();
    let url = bucket(dir.path(), &["team-a"]).await;
    let text = table(&["ls", "--bucket", &url, "--tenant", "team-a"]).await.unwrap();
    let line = words(text.lines().nth(1).unwrap());
    assert_eq!((line[0], line[1], &line[7..11]), (BLOCK, "2026-06-01", &["3", "0", "5", "200"][..]), "{text}");
    let lines = json(&["ls", "--bucket", &url, "--tenant", "team-a"]).await;
    assert_eq!(lines[0]["window_start_ms"], START);
}

#[tokio::test]
async fn inspect_accounts_for_every_byte() {
    let dir = tempfile::tempdir().unwrap();
    let url = bucket(dir.path(), &["team-a"]).await;
    let report = json(&["inspect", "--bucket", &url, BLOCK]).await;
    assert_eq!((&report["series"], &report["samples"]), (&5.into(), &200.into()));
    assert_eq!(report["metrics"], serde_json::json!([{"name": "many", "series": 3}, {"name": "few", "series": 2}]));
    let sum = |list: &Value| list.as_array().unwrap().iter().map(|e| e["bytes"].as_u64().unwrap()).sum::<u64>();
    let files = &report["files"];
    assert_eq!(sum(files), report["bytes"].as_u64().unwrap());
    let kinds: Vec<_> = files.as_array().unwrap().iter().map(|f| f["kind"].as_str().unwrap()).collect();
    assert_eq!(kinds, ["series", "timelines", "samples"]);
    for file in files.as_array().unwrap() {
        let bytes = file["bytes"].as_u64().unwrap();
        assert_eq!(sum(&file["columns"]) + file["footer_bytes"].as_u64().unwrap(), bytes, "{file}");
        assert!(sum(&file["columns"]) > 0 && file["rows"].as_u64().unwrap() > 0, "{file}");
    }
    let text = table(&["inspect", "--bucket", &url, "--tenant", "team-a", BLOCK]).await.unwrap();
    for part in [BLOCK, "series   5 in 2 metrics", "shard    3 of epoch 1", "\n  value_i ", "labels.key", "\nmany "] {
        assert!(text.contains(part), "{part} in\n{text}");
    }
}

#[tokio::test]
async fn not_found_errors_list_alternatives() {
    let dir = tempfile::tempdir().unwrap();
    let url = bucket(&dir.path().join("b"), &["team-a", "team-b"]).await;
    let missing = format!("file://{}/missing", dir.path().display());
    assert!(error(&["ls", "--bucket", &missing]).await.contains("there is no such directory"));
    assert!(!dir.path().join("missing").exists(), "a reader created a bucket");
    assert!(table(&["ls", "--bucket", "ftp://x"]).await.is_err());
    let empty = format!("file://{}", tempfile::tempdir_in(dir.path()).unwrap().keep().display());
    assert!(error(&["ls", "--bucket", &empty]).await.starts_with("no tables in bucket"));
    let message = error(&["ls", "--bucket", &url, "--tenant", "team-x"]).await;
    assert!(
        message.contains("no table of tenant \"team-x\"") && message.ends_with("tenants: team-a, team-b"),
        "{message}"
    );
    let message = error(&["inspect", "--bucket", &url, "1-003-1780272000000-0000000"]).await;
    assert!(message.ends_with(&format!("similar names: {BLOCK}")), "{message}");
    let message = error(&["inspect", "--bucket", &url, BLOCK]).await;
    assert!(message.contains("tenants team-a, team-b: choose one with --tenant"), "{message}");
}

#[tokio::test]
async fn the_error_names_the_damaged_file() {
    let dir = tempfile::tempdir().unwrap();
    let url = bucket(dir.path(), &["team-a"]).await;
    let report = json(&["inspect", "--bucket", &url, BLOCK]).await;
    let key = report["files"][2]["key"].as_str().unwrap();
    let size = report["files"][2]["bytes"].as_u64().unwrap() as usize;
    std::fs::write(dir.path().join(key), vec![7; size]).unwrap();
    let message = format!("{:#}", table(&["inspect", "--bucket", &url, BLOCK]).await.unwrap_err());
    assert!(message.contains("kind=samples") && message.contains(BLOCK), "{message}");
}

#[tokio::test]
async fn the_commands_read_both_versions_and_verify_names_a_damaged_index() {
    let temp = tempfile::tempdir().unwrap();
    let (bucket, dir) =
        (Bucket::open_dir(temp.path()).unwrap(), TableDir::new(&TenantId::anonymous(), DirEncoding::At));
    let mut adds = upload(&bucket, &dir, RAW, Version::V1, 2).await;
    adds.extend(upload(&bucket, &dir, RAW, Version::V2, 3).await);
    adds.extend(upload(&bucket, &dir, HOURLY, Version::V2, 1025).await);
    create_table(&bucket, &dir, &adds).await;
    let (url, postings) = (bucket.url(), &adds.last().unwrap().file);
    assert_eq!(json(&["verify", "--bucket", url]).await["blocks"], 3);
    let stats = json(&["stats", "--bucket", url, "--by", "metric"]).await;
    assert_eq!(stats[0]["samples"], 5);
    assert_eq!(stats[0]["bytes"], adds.iter().map(|add| add.size).sum::<u64>());
    let report = json(&["inspect", "--bucket", url, &postings.block.to_string()]).await;
    assert_eq!((&report["version"], &report["files"][3]["kind"]), (&"2".into(), &"postings".into()));

    let mut bytes = bucket.get(&postings.key(&dir)).await.unwrap().to_vec();
    bytes[100] ^= 1;
    bucket.put(&postings.key(&dir), bytes::Bytes::from(bytes)).await.unwrap();
    let snapshot = BucketTables::new(url).unwrap().latest(&dir).await.unwrap();
    let rollup = snapshot.blocks().iter().find(|block| block.is_rollup()).unwrap();
    let message = format!("{:#}", verify::verify(bucket.store(), rollup).await.unwrap_err());
    assert!(message.contains(&postings.relative()), "{message}");
}
