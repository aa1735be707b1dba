//! `import --relabel` renames history, beside a Prometheus that has had the new names from the start.

use std::process::{Command, Stdio};
use std::time::Duration;

use metrolith::proto::prometheus::{LabelMatcher, Query, ReadRequest};
use prost::Message;

use super::{DAY, HOUR, MINUTE, import, metrolith, origin, run, start, text};
use crate::differential::compare::{QueryMode, check_responses};
use crate::differential::questions::Mark;
use crate::support::http::Api;
use crate::support::node::Setup;
use crate::support::writer::{Row, encode, send};
use crate::support::{prometheus, until};

const RULES: &str = "- {target_label: __name__, replacement: new_total}\n\
    - {source_labels: [host], target_label: instance}\n\
    - {action: labeldrop, regex: host}\n\
    - {action: drop, source_labels: [instance], regex: '2'}\n";

async fn write(api: &Api, (name, label): (&str, &str), hosts: &[i64], starts: &[i64]) {
    for start in starts {
        let row = |host: &i64| -> Row<'_> {
            let points = (0..100).map(|n| (start + 2 * n * MINUTE, ((n % 70) * (host + 1)) as f64));
            (vec![("__name__", name.to_owned()), (label, host.to_string())], points.collect())
        };
        let (status, body) = send(api, encode(&Vec::from_iter(hosts.iter().map(row)))).await.unwrap();
        assert_eq!(status, 204, "{body}");
    }
}

async fn remote_read_status(api: &Api, parameters: &str, start: i64) -> u16 {
    let matchers = vec![LabelMatcher { r#type: 0, name: "__name__".into(), value: "old_total".into() }];
    let query = Query { start_timestamp_ms: start, end_timestamp_ms: start + HOUR, matchers, hints: None };
    let request = ReadRequest { queries: vec![query], ..ReadRequest::default() }.encode_to_vec();
    let body = snap::raw::Encoder::new().compress_vec(&request).unwrap();
    api.post(&format!("/api/v1/read{parameters}"), &[], body).await.unwrap().0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renamed_samples_and_rollups_equal_those_of_prometheus_after_a_kill() {
    let (dir, recent) = (tempfile::tempdir().unwrap(), origin());
    let flags = ["--web.enable-remote-write-receiver", "--storage.tsdb.retention.time=100y"];
    let config = "storage: {tsdb: {out_of_order_time_window: 1y}}";
    let Some(reference) = prometheus::start_with(dir.path(), config, &flags).await else { return };
    let (old, setup) =
        (recent - 90 * DAY, Setup::new(dir.path()).flag("shards", "2").flag("limits-retention-1h", "5y"));
    let starts = Vec::from_iter([old].into_iter().chain((0..8).rev().map(|days| recent - days * DAY)));
    let node = setup.clone().flag("limits-retention", "5y").start().await;
    node.api.compact().await;
    write(&node.api, ("old_total", "host"), &[0, 1, 2], &starts).await;
    write(&reference.api, ("new_total", "instance"), &[0, 1], &starts).await;
    node.api.flush().await;
    node.stop().await;
    let node = setup.flag("limits-retention", "20d").start().await;
    for _ in 0..3 {
        node.api.compact().await;
    }
    for (parameters, start, expected) in [("", old, 422), ("?resolution=raw", old, 200), ("", recent, 200)] {
        assert_eq!(remote_read_status(&node.api, parameters, start).await, expected, "{parameters} at {start}");
    }

    let [files, rules] = ["files", "rules.yml"].map(|name| dir.path().join(name));
    std::fs::write(&rules, RULES).unwrap();
    metrolith(&["export", "--url", &node.api.url, "--start", "0", "--format", "tsdb", "-o", text(&files), "old_total"]);
    let arguments = ["--relabel", text(&rules), text(&files)];
    let mut command = Command::new(env!("CARGO_BIN_EXE_metrolith"));
    command.args(["import", "--url", &node.api.url]).args(arguments).stdout(Stdio::null()).stderr(Stdio::null());
    let mut first = command.spawn().unwrap();
    let has_begun = async || node.api.get("/api/v1/label/__name__/values").await.ok()?.1.find("new_total");
    until("the first block", Duration::from_secs(60), has_begun).await;
    first.kill().and_then(|()| first.wait()).unwrap();
    import(&node, &arguments);

    for query in ["new_total", "increase(new_total[1h])", "count_over_time(new_total[1d])"] {
        let answer = async |api: &Api| api.range_data(query, old, recent + DAY, HOUR).await.unwrap();
        let (ours, theirs) = (answer(&node.api).await, answer(&reference.api).await);
        assert_eq!(theirs.as_ref().unwrap()["result"].as_array().unwrap().len(), 2);
        assert_eq!(check_responses(&Mark::Near, QueryMode::Range, &ours, &theirs), None, "{query}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dry_run_names_the_series_that_become_equal() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    write(&node.api, ("old_total", "host"), &[0, 1], &[origin()]).await;
    let rules = dir.path().join("rules.yml");
    std::fs::write(&rules, "[{action: labeldrop, regex: host}]").unwrap();
    for format in ["tsdb", "openmetrics"] {
        let file = dir.path().join(format!("export.{format}"));
        metrolith(&[
            "export",
            "--url",
            &node.api.url,
            "--start",
            "0",
            "--format",
            format,
            "-o",
            text(&file),
            "old_total",
        ]);
        let output = run(&["import", "--url", &node.api.url, "--dry-run", "--relabel", text(&rules), text(&file)]);
        let report = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        let names_both = ["host=\"0\"", "host=\"1\"", "both become"].iter().all(|words| report.contains(words));
        assert!(output.status.code() == Some(1) && names_both, "{format}: {report}");
    }
    assert_eq!(node.api.instant("count(old_total)", origin()).await.unwrap()[0]["value"][1], "2");
}
