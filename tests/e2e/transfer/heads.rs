//! The data directory of a real Prometheus is imported whole, while it runs and after it is killed.

use std::path::Path;
use std::time::Duration;

use metrolith::proto::prometheus::histogram::{Count, ZeroCount};
use metrolith::proto::prometheus::{BucketSpan, Histogram, Label, Sample, TimeSeries, WriteRequest};
use prost::Message;
use serde_json::Value;

use super::{DAY, HOUR, MINUTE, import, origin, start, text};
use crate::support::http::{Api, sorted};
use crate::support::prometheus::{self, Prometheus};
use crate::support::{missing, until, writer};

/// Writes a float at each of `times`, and with `has_histograms` an integer and a float histogram too.
pub(crate) async fn write(api: &Api, times: impl Iterator<Item = i64> + Clone, has_histograms: bool) {
    let named = |name: &str| TimeSeries {
        labels: vec![Label { name: "__name__".into(), value: name.into() }],
        ..TimeSeries::default()
    };
    // It is reset every 100 minutes.
    let value = |t: i64| t / 1000 % 6000 + 1;
    let histogram = |timestamp: i64, is_integer: bool| {
        let (n, positive_spans) = (value(timestamp), vec![BucketSpan { offset: -1, length: 2 }]);
        let mut h = Histogram { timestamp, sum: n as f64 / 4.0, positive_spans, ..Histogram::default() };
        if is_integer {
            (h.count, h.zero_count) = (Some(Count::CountInt(3 * n as u64)), Some(ZeroCount::ZeroCountInt(0)));
            h.positive_deltas = vec![2 * n, -n];
        } else {
            (h.count, h.zero_count) = (Some(Count::CountFloat(n as f64 + 0.5)), Some(ZeroCount::ZeroCountFloat(0.0)));
            h.positive_counts = vec![0.5, n as f64];
        }
        h
    };
    let samples = times.clone().map(|t| Sample { timestamp: t, value: value(t) as f64 / 8.0 }).collect();
    let mut timeseries = vec![TimeSeries { samples, ..named("float") }];
    for (name, is_integer) in [("integer_histogram", true), ("float_histogram", false)] {
        let histograms = times.clone().map(|t| histogram(t, is_integer)).collect();
        timeseries.extend(has_histograms.then(|| TimeSeries { histograms, ..named(name) }));
    }
    let request = WriteRequest { timeseries, ..WriteRequest::default() }.encode_to_vec();
    let (status, body) = writer::send(api, snap::raw::Encoder::new().compress_vec(&request).unwrap()).await.unwrap();
    assert_eq!(status, 204, "{body}");
}

async fn start_prometheus(dir: &Path, compression: &str) -> Prometheus {
    let flags = [
        "--web.enable-remote-write-receiver",
        "--web.enable-admin-api",
        "--enable-feature=native-histograms",
        "--storage.tsdb.max-block-duration=2h",
        compression,
    ];
    prometheus::start_with(dir, "storage: {tsdb: {out_of_order_time_window: 1d}}\n", &flags).await.unwrap()
}

/// The floats and histograms of each series of one import, or of Prometheus if `run` is empty.
async fn samples(api: &Api, run: &str, origin: i64) -> Vec<[Value; 2]> {
    let mut all = Vec::new();
    for metric in ["float", "integer_histogram", "float_histogram"] {
        let found = api.instant(&format!("{metric}{{run='{run}'}}[2d]"), origin + DAY).await.unwrap();
        all.extend(sorted(&found).iter().map(|series| [series["values"].clone(), series["histograms"].clone()]));
    }
    all
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_that_prometheus_serves_is_imported() {
    if prometheus::version().is_none_or(|(major, _)| major < 3) {
        return missing("prometheus 3");
    }
    let (dir, origin) = (tempfile::tempdir().unwrap(), origin());
    let (node, data) = (start(&dir.path().join("node")).await, dir.path().join("prometheus"));
    let minutes = |from: i64, to: i64, offset: i64| (from * 3..to * 3).map(move |n| origin + n * 20_000 + offset);
    let check = async |run: &str, expected: &[[Value; 2]]| {
        import(&node, &["--label", &format!("run={run}"), text(&data)]);
        assert!(expected.len() == 3 && samples(&node.api, run, origin).await == expected, "{run}");
    };
    let (plain, snappy) = ("--no-storage.tsdb.wal-compression", "--storage.tsdb.wal-compression");
    let zstd = "--storage.tsdb.wal-compression-type=zstd";
    // Every start adds a segment, and a checkpoint needs several.
    for (compression, from, to) in [(plain, 0, 125), (zstd, 125, 150), (snappy, 150, 170)] {
        let mut server = start_prometheus(dir.path(), compression).await;
        write(&server.api, minutes(from, to, 0), true).await;
        server.program.kill9();
    }
    let mut server = start_prometheus(dir.path(), zstd).await;
    write(&server.api, minutes(20, 45, 7), true).await;
    check("no_blocks", &samples(&server.api, "", origin).await).await;

    write(&server.api, minutes(170, 270, 0), true).await;
    let is_compacted = || async {
        let metrics = server.api.get("/metrics").await.unwrap().1;
        let lines = ["checkpoint_deletions_total 1", "out_of_order_wbl_truncations_total 1"];
        lines.iter().all(|line| metrics.contains(line)).then_some(())
    };
    until("Prometheus has truncated its logs", Duration::from_secs(120), is_compacted).await;
    write(&server.api, minutes(200, 225, 7), true).await;
    // The first range is in a block, and the second in the head.
    for start in [origin + HOUR, origin + 250 * MINUTE].map(|t| t / 1000) {
        let path = format!("/api/v1/admin/tsdb/delete_series?match[]=float&start={start}&end={}", start + 600);
        assert_eq!(server.api.post(&path, &[], Vec::new()).await.unwrap().0, 204);
    }
    let expected = samples(&server.api, "", origin).await;
    check("running", &expected).await;
    server.program.kill9();
    check("killed", &expected).await;
    assert!(import(&node, &["--label", "run=killed", text(&data)]).contains("nothing to do"));
    // Only a clean stop is sure to write the head chunks.
    start_prometheus(dir.path(), snappy).await.program.terminate(Duration::from_secs(60)).await;
    check("stopped", &expected).await;
    node.stop().await;
}
