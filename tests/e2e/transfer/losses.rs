//! An import or export that leaves data out says so, and fails without `--accept-loss`.

use std::path::Path;
use std::sync::Arc;

use metrolith::model::{Columns, Histogram, Labels, TimeRange};
use metrolith::transfer::{Series, export};
use serde_json::{Value, json};

use super::{DAY, HOUR, MINUTE, import, metrolith, origin, run, start, text};
use crate::support::node::Setup;

#[track_caller]
fn assert_loses(args: &[&str], message: &str) {
    let output = run(args);
    let is_reported = String::from_utf8_lossy(&output.stderr).contains(message);
    assert!(output.status.code() == Some(1) && is_reported, "{args:?}: {output:?}");
    metrolith(&[args, &["--accept-loss"]].concat());
}

fn floats(start: i64, minutes: impl Iterator<Item = i64>) -> Columns {
    let mut samples = Columns::default();
    minutes.for_each(|minute| samples.push_float(start + minute * MINUTE, 1.0));
    samples
}

/// Adds a block of the series `up` to a Thanos bucket.
fn add_block(bucket: &Path, replica: &str, resolution: i64, samples: Columns) {
    let mut exporter = export::to_tsdb(bucket).unwrap();
    let range = TimeRange::new(samples.timestamps[0], samples.timestamps[samples.len() - 1]);
    exporter.write(range, &[Series { labels: Labels::from_pairs([("__name__", "up")]), samples }]).unwrap();
    for path in std::fs::read_dir(bucket).unwrap().map(|entry| entry.unwrap().path().join("meta.json")) {
        let mut meta: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        if meta["thanos"].is_null() {
            meta["thanos"] = json!({"labels": {"replica": replica}, "downsample": {"resolution": resolution}});
            std::fs::write(path, meta.to_string()).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gaps_and_downsampled_days_arrive_and_a_damaged_log_is_named() {
    let (dir, t) = (tempfile::tempdir().unwrap(), origin());
    let node = start(&dir.path().join("node")).await;
    let [whole, old, gaps] = ["whole", "old", "gaps"].map(|name| dir.path().join(name));
    let args = |bucket| ["import", "--url", &node.api.url, "--replica-label", "replica", text(bucket)];
    add_block(&whole, "a", 0, floats(t, 0..100));
    add_block(&whole, "b", 0, floats(t + 20_000, 0..100));
    add_block(&whole, "a", 300_000, floats(t, (0..100).step_by(5)));
    // Both replicas have equally many samples.
    add_block(&gaps, "a", 0, floats(t - DAY, (0..20).chain(40..100)));
    add_block(&gaps, "b", 0, floats(t - DAY, (0..30).chain(50..100)));
    add_block(&gaps, "c", 0, floats(t - DAY + 20_000, 0..99));
    add_block(&old, "a", 300_000, floats(t - 2 * DAY, 0..80));
    add_block(&old, "b", 300_000, floats(t - 2 * DAY, 10..100));
    for (line, warns) in [(&args(&whole)[..], false), (&["import", "--url", &node.api.url, text(&whole)][..], true)] {
        let output = run(&[line, &["--dry-run"]].concat());
        assert_eq!(String::from_utf8_lossy(&output.stderr).contains("label replica is kept"), warns, "{output:?}");
    }
    // The last sample of `b` in `whole` is after the block of `a`.
    for (bucket, days, samples) in [(&whole, 0, "101"), (&gaps, 1, "100"), (&old, 2, "100")] {
        metrolith(&args(bucket));
        let found = node.api.instant("count_over_time(up[3h])", t - days * DAY + 2 * HOUR).await.unwrap();
        assert_eq!(found[0]["value"][1], samples, "{bucket:?}");
        assert!(metrolith(&args(bucket)).contains("nothing to do"));
    }
    add_block(&old, "a", 300_000, floats(t, 90..119));
    assert_loses(&args(&old), "has a part of their hour");
    std::fs::create_dir(whole.join("wal")).unwrap();
    std::fs::write(whole.join("wal/00000000"), [0xff; 99]).unwrap();
    assert_loses(&args(&whole), "write-ahead log");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_that_left_samples_out_also_fails_when_repeated() {
    let (dir, t) = (tempfile::tempdir().unwrap(), origin());
    let (settings, file) = (dir.path().join("metrolith.yaml"), dir.path().join("samples.txt"));
    std::fs::write(&settings, "limits: {retention: 30d, retention_rules: [{match: slo, keep: 1y}]}").unwrap();
    let node = Setup::new(dir.path()).flag("config", text(&settings)).flag("shards", "2").start().await;
    let args = ["import", "--url", &node.api.url, text(&file)];
    for (second, message) in [(t + 400 * DAY, "in the future"), (t, "another value"), (t - 40 * DAY, "retention")] {
        std::fs::write(&file, format!("x 1 {t}\nx 2 {second}\n")).unwrap();
        assert_loses(&args, message);
        assert_loses(&args, "earlier import");
    }
    std::fs::write(&settings, "limits: {retention: 1y}").unwrap();
    assert_eq!(node.api.post("/-/reload", &[], Vec::new()).await.unwrap().0, 200);
    import(&node, &["--again", text(&file)]);
    assert!(metrolith(&args).contains("nothing to do"));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_names_what_it_cannot_read_or_write() {
    let (dir, t) = (tempfile::tempdir().unwrap(), origin());
    let setup = Setup::new(dir.path()).flag("shards", "2").flag("limits-max-query-lookback", "100d");
    let setup = setup.flag("limits-retention", "40d").flag("limits-retention-1h", "5y");
    let node = setup.flag("limits-retention-rules", "[{match: brief, keep: 10d, keep_1h: 5y}]").start().await;
    // Retention applies only once the compactor has recorded the time.
    node.api.compact().await;
    let (file, blocks, bucket) = (dir.path().join("x.txt"), dir.path().join("blocks"), dir.path().join("data/bucket"));
    let times = [60, 20, 18, 0].into_iter().flat_map(|days| [1, HOUR, 2 * HOUR].map(|ms| t - days * DAY + ms));
    std::fs::write(&file, times.map(|t| format!("brief 1 {t}\nlasting -0 {t}\n")).collect::<String>()).unwrap();
    let mut histograms = Columns::default();
    histograms.push_histogram(t, Arc::new(Histogram::default()));
    add_block(&blocks, "a", 0, histograms);
    import(&node, &[text(&file), text(&blocks)]);
    for _ in 0..3 {
        node.api.compact().await;
    }
    node.api.flush().await;
    for [flag, source] in [["--url", &node.api.url], ["--bucket", text(&bucket)]] {
        let args = |start, selector| ["export", flag, source, "--format", "csv", "--start", start, selector];
        assert_loses(&args("-70d", "lasting"), "only rollups");
        assert_loses(&args("-30d", "brief"), "only rollups");
        assert_loses(&args("-9d", "up"), "1 native histogram");
        assert_eq!(metrolith(&args("-30d", "lasting")).matches(",-0\r\n").count(), 9);
        assert_eq!(metrolith(&args("-15d", "brief")).matches("brief").count(), 3);
    }
    let hidden = ["export", "--url", &node.api.url, "--format", "csv", "--start", "-102d", "--end", "-99d", "up"];
    assert_loses(&hidden, "max_query_lookback");
    node.stop().await;
}
