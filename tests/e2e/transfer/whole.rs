//! A table and a rename keep all that a node stores of a series, and other formats count what they lose.

use std::process::{Command, Stdio};
use std::time::Duration;

use metrolith::proto::prometheus::histogram::{Count, ZeroCount};
use metrolith::proto::prometheus::{
    BucketSpan, Exemplar, Histogram, Label, MetricMetadata, Sample, TimeSeries, WriteRequest,
};
use prost::Message;
use serde_json::{Value, json};

use super::{DAY, HOUR, MINUTE, import, metrolith, origin, run, start, text};
use crate::support::http::Api;
use crate::support::writer::{Row, encode, send};
use crate::support::{now_ms, root, until};

fn stderr_of_failure(args: &[&str]) -> String {
    let output = run(args);
    assert_eq!(output.status.code(), Some(1), "{args:?}: {output:?}");
    String::from_utf8(output.stderr).unwrap()
}

/// One series with a float, a stale marker, a histogram with custom buckets, an exemplar and metadata.
async fn write_all_kinds(api: &Api, t: i64) {
    let label = |name: &str, value: &str| vec![Label { name: name.into(), value: value.into() }];
    let custom = Histogram {
        count: Some(Count::CountInt(3)),
        zero_count: Some(ZeroCount::ZeroCountInt(0)),
        schema: -53,
        custom_values: vec![0.1, 1.0],
        positive_spans: vec![BucketSpan { offset: 0, length: 2 }],
        positive_deltas: vec![1, 1],
        timestamp: t + 2 * MINUTE,
        ..Histogram::default()
    };
    let series = TimeSeries {
        labels: label("__name__", "old"),
        samples: vec![
            Sample { timestamp: t, value: 1.5 },
            Sample { timestamp: t + 1, value: metrolith::model::stale_nan() },
        ],
        histograms: vec![custom],
        exemplars: vec![Exemplar { labels: label("trace_id", "7"), value: 0.5, timestamp: t }],
    };
    let metadata =
        vec![MetricMetadata { r#type: 2, metric_family_name: "old".into(), help: "Help.".into(), unit: "s".into() }];
    let request = WriteRequest { timeseries: vec![series], metadata }.encode_to_vec();
    assert_eq!(send(api, snap::raw::Encoder::new().compress_vec(&request).unwrap()).await.unwrap().0, 204);
}

/// All that the API tells of a metric, without its name.
async fn all_of(api: &Api, metric: &str, t: i64) -> String {
    let mut all = Vec::new();
    for path in [format!("query_exemplars?query={metric}"), format!("metadata?metric={metric}")] {
        all.push(serde_json::from_str::<Value>(&api.get(&format!("/api/v1/{path}")).await.unwrap().1).unwrap());
    }
    all.push(api.instant(&format!("{metric}[1h]"), t + 9 * MINUTE).await.unwrap());
    all.push(api.instant(metric, t + MINUTE).await.unwrap());
    json!(all).to_string().replace(metric, "NAME")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_table_and_a_rename_lose_nothing() {
    let (dir, t) = (tempfile::tempdir().unwrap(), now_ms() - 20 * MINUTE);
    let (node, [table, rules]) =
        (start(&dir.path().join("node")).await, ["table", "rules.yml"].map(|it| dir.path().join(it)));
    write_all_kinds(&node.api, t).await;
    let (expected, url) = (all_of(&node.api, "old", t).await, node.api.url.as_str());
    assert!(["trace_id", "Help.", "1.5", "buckets"].iter().all(|it| expected.contains(it)), "{expected}");
    let export = ["export", "--url", url, "--start", "0", "old"];
    let errors = stderr_of_failure(&[&export[..], &["--format", "csv"]].concat());
    for loss in ["1 stale markers", "1 native histogram", "1 exemplars", "1 metrics' metadata", "--format table"] {
        assert!(errors.contains(loss), "{errors}");
    }
    let export = [&export[..], &["-o", text(&table)]].concat();
    metrolith(&export);
    assert!(stderr_of_failure(&export).contains("is not empty"));
    import(&node, &["--tenant", "copy", text(&table)]);
    assert_eq!(all_of(&node.api.as_tenant("copy"), "old", t).await, expected);
    assert!(import(&node, &["--tenant", "copy", text(&table)]).contains("nothing to do"));

    std::fs::write(&rules, "[{target_label: __name__, replacement: renamed}]").unwrap();
    metrolith(&["rename", "--url", url, "--relabel", text(&rules), "--to-tenant", "moved", "old", "--yes"]);
    assert_eq!(all_of(&node.api.as_tenant("moved"), "renamed", t).await, expected);
    assert!(!all_of(&node.api, "old", t).await.contains("NAME"));
    node.stop().await;
}

/// A sample each minute of `times`.
fn row<'a>(metric: &str, pod: &str, times: std::ops::Range<i64>) -> Row<'a> {
    let points = times.step_by(MINUTE as usize).map(|t| (t, (t / MINUTE % 1000) as f64));
    (vec![("__name__", metric.to_owned()), ("pod", pod.to_owned())], points.collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_release_is_renamed_after_kills() {
    let (dir, t) = (tempfile::tempdir().unwrap(), origin());
    let (node, rules) = (start(dir.path()).await, root().join("examples/rename-a-metric/rename.yml"));
    let (new, end) = ("http_server_requests_total", t + 6 * HOUR);
    // The pods get the new name before midnight, after it, and never.
    let successors = [("a", HOUR), ("b", 3 * HOUR)].map(|(pod, after)| row(new, pod, t + after + 5000..end + HOUR));
    let rows = [["a", "b", "c"].map(|pod| row("old", pod, t..end)).to_vec(), successors.to_vec()].concat();
    assert_eq!(send(&node.api, encode(&rows)).await.unwrap().0, 204);
    let counts = async |metric: &str| {
        let found = node.api.instant(&format!("sort_desc(count_over_time({metric}[1d]))"), end + HOUR).await.unwrap();
        Vec::from_iter(
            found.as_array().unwrap().iter().map(|it| it["value"][1].as_str().unwrap().parse::<u64>().unwrap()),
        )
    };
    let rename = ["rename", "--url", &node.api.url, "--relabel", text(&rules), "old", "--yes"];
    assert!(metrolith(&rename[..6]).contains("would copy 602 samples"));
    for point in ["import-upload:2", "import-uploaded:2", "rename-copied"] {
        let output = Command::new(env!("CARGO_BIN_EXE_metrolith"))
            .args(rename)
            .env("METROLITH_CRASH_AT", point)
            .output()
            .unwrap();
        assert!(String::from_utf8_lossy(&output.stderr).contains("crash point"), "{point}: {output:?}");
        assert_eq!(counts("old").await, [360; 3]);
    }
    assert!(metrolith(&rename).contains("of which 478 are left out"));
    assert_eq!((counts("old").await, counts(new).await), (vec![], vec![421, 421, 360]));
    assert!(metrolith(&rename).contains("nothing to do"));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rename_that_would_lose_samples_deletes_nothing() {
    let (dir, now) = (tempfile::tempdir().unwrap(), now_ms());
    let (node, rules) = (start(&dir.path().join("node")).await, dir.path().join("rules.yml"));
    let rows = [
        row("old", "a", now - DAY..now - HOUR),
        row("old", "b", now - DAY..now - HOUR),
        row("live", "a", now - HOUR..now),
        row("old", "other", now - DAY + 1..now - HOUR),
    ];
    assert_eq!(send(&node.api, encode(&rows)).await.unwrap().0, 204);
    for (selector, rule, reason) in [
        ("old", "{target_label: env, replacement: prod}", r#"add a matcher such as env!="prod""#),
        ("old", "{source_labels: [none], regex: x, target_label: env}", "the rules do not change"),
        ("old", "{source_labels: [pod], regex: a, action: drop}", "the rules drop"),
        (r#"old{pod!="x"}"#, "{target_label: pod, replacement: x}", "both become"),
        (r#"old{pod="a"}"#, "{target_label: pod, replacement: other}", "most old samples would be left out"),
        ("live", "{target_label: __name__, replacement: new}", "still being written"),
    ] {
        std::fs::write(&rules, format!("[{rule}]")).unwrap();
        let errors =
            stderr_of_failure(&["rename", "--url", &node.api.url, "--relabel", text(&rules), selector, "--yes"]);
        assert!(errors.contains(reason), "{errors}");
    }
    let left = node.api.instant(r#"count(last_over_time({pod=~".+"}[2d]))"#, now).await.unwrap();
    assert_eq!(left[0]["value"][1], "4");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rename_in_steps_loses_neither_its_seam_nor_a_late_sample() {
    let (dir, t) = (tempfile::tempdir().unwrap(), origin());
    let (node, rules) = (start(dir.path()).await, root().join("examples/rename-a-metric/rename.yml"));
    let write = async |pod, times| assert_eq!(send(&node.api, encode(&[row("old", pod, times)])).await.unwrap().0, 204);
    write("a", t..t + HOUR).await;
    let rename = ["rename", "--url", &node.api.url, "--relabel", text(&rules), "old", "--yes"];
    metrolith(&[&rename[..], &["--end", &(t / 1000 + 1800).to_string()]].concat());
    let mut command = Command::new(env!("CARGO_BIN_EXE_metrolith"));
    let mut paused = command
        .args(rename)
        .env("METROLITH_CRASH_AT", "rename-compared:stop")
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let stat = format!("/proc/{}/stat", paused.id());
    until("the pause", Duration::from_secs(60), async || std::fs::read_to_string(&stat).unwrap().find(") T ")).await;
    write("b", t - MINUTE..t).await;
    assert!(Command::new("kill").args(["-CONT", &paused.id().to_string()]).status().unwrap().success());
    assert!(std::io::read_to_string(paused.stderr.take().unwrap()).unwrap().contains("Nothing is deleted"));
    assert_eq!(paused.wait().unwrap().code(), Some(1));
    metrolith(&rename);
    let found = node.api.instant("sum(count_over_time(http_server_requests_total[2d]))", t + HOUR).await.unwrap();
    assert_eq!(found[0]["value"][1], "61");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_sample_in_its_range_makes_a_rename_compare_again() {
    let (dir, t) = (tempfile::tempdir().unwrap(), now_ms() - HOUR);
    let node = start(dir.path()).await;
    let places_after = async |times| {
        assert_eq!(send(&node.api, encode(&[row("m", "a", times)])).await.unwrap().0, 204);
        node.api.get(&format!("/api/v1/export/places?match[]=m&end={}", t / 1000 + 300)).await.unwrap()
    };
    let before = places_after(t..t + 9 * MINUTE).await;
    assert_eq!(places_after(t + 9 * MINUTE..t + 12 * MINUTE).await, before);
    assert_ne!(places_after(t + 1..t + 2).await, before);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn more_series_than_a_page_are_exported_from_heads_and_blocks() {
    let (dir, t) = (tempfile::tempdir().unwrap(), now_ms() - 30 * MINUTE);
    let node = start(dir.path()).await;
    for (minute, step) in [(0, 1), (1, 2)] {
        node.api.flush().await;
        let times = t + minute * MINUTE..t + (minute + 1) * MINUTE;
        let rows = Vec::from_iter((0..140_000).step_by(step).map(|pod| row("m", &pod.to_string(), times.clone())));
        for rows in rows.chunks(20_000) {
            assert_eq!(send(&node.api, encode(rows)).await.unwrap().0, 204);
        }
    }
    let csv = metrolith(&["export", "--url", &node.api.url, "--start", "-1h", "--format", "csv", "m"]);
    let lines = std::collections::BTreeSet::from_iter(csv.lines());
    assert_eq!([lines.len(), csv.lines().count()], [210_001; 2]);
    node.stop().await;
}
