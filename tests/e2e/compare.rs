//! `metrolith compare` proves migrations from real Prometheus and VictoriaMetrics, and finds what they lost.

use std::fmt::Write;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use axum::http::{HeaderMap, StatusCode, Uri};
use serde_json::json;

use crate::old_samples::{expire, start_with_rollups};
use crate::support::http::Api;
use crate::support::node::Node;
use crate::support::program::Program;
use crate::support::{free_port, now_ms, prometheus, tool, until, writer};

const MINUTE: i64 = 60_000;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;

/// Runs a command against `url` in `dir`, and returns its exit code and output.
fn metrolith(dir: &Path, url: &str, args: &str) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_metrolith"));
    let output = command.current_dir(dir).args(args.split(' ')).args(["--url", url]).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[track_caller]
fn assert_report((code, text): (i32, String), expected_code: i32, lines: &[&str]) {
    assert!(code == expected_code && lines.iter().all(|line| text.contains(line)), "exit code {code}:\n{text}");
}

/// Four series with a sample a minute for 100 minutes. Their samples lie on the edges of ranges and days.
fn series(first: i64) -> Vec<writer::Row<'static>> {
    let all = [("jobs_total", "a", 1), ("jobs_total", "b", 2), ("queue", "a", 3), ("queue", "b", 4)];
    let row = |(name, pod, factor): (&str, &str, i64)| {
        let points = (0..100).map(|minute| (first + minute * MINUTE, (minute * minute * factor) as f64));
        (vec![("__name__", name.to_owned()), ("pod", pod.to_owned())], points.collect())
    };
    all.map(row).to_vec()
}

fn write_expressions(dir: &Path, rule: &str, panel: &str) {
    let rules = json!({"groups": [{"name": "g", "rules": [{"record": "jobs:all", "expr": rule}]}]});
    std::fs::write(dir.join("rules.yml"), rules.to_string()).unwrap();
    let variables = json!({"list": [{"name": "pod", "current": {"value": "$__all"}}]});
    let dashboard = json!({"templating": variables, "panels": [{"title": "Queue", "targets": [{"expr": panel}]}]});
    std::fs::write(dir.join("board.json"), dashboard.to_string()).unwrap();
}

/// A directory with five expressions that work and three that are skipped, and a dashboard that lacks its panel.
fn write_mixed_files(dir: &Path) {
    let inputs = json!([{"name": "VAR_POD", "type": "constant", "value": "a"}]);
    let variables = json!({"list": [
        {"name": "pod", "multi": true, "current": {"value": ["a", "b"]}},
        {"name": "ds", "type": "datasource", "query": "loki"},
    ]});
    let panels = json!([
        {"title": "Repeated", "repeat": "pod", "targets": [{"expr": "queue{pod='$pod',cluster=~'eu|us'}"}]},
        {"title": "Named", "datasource": "catalogs", "targets": [{"expr": "2 * queue{pod='${VAR_POD}'}"}]},
        {"title": "Global", "targets": [{"expr": "${__to:date:seconds} - sum(jobs_total)"}]},
        {"title": "Draft", "targets": [{"expr": "sum(", "hide": true}, {"expr": "queue + on() queue", "hide": true}]},
        {"title": "Lines", "datasource": "$ds", "targets": [{"expr": "{pod='a'} |= `error`"}]},
    ]);
    let board = json!({"__inputs": inputs, "templating": variables, "panels": panels}).to_string();
    let map = json!({"kind": "ConfigMap", "metadata": {"name": "boards"}, "data": {"a.json": board}});
    let rules = json!({"groups": [{"name": "g", "rules": [{"record": "queue:all", "expr": "sum(queue)"}]}]});
    let library = json!({"panels": [{"libraryPanel": {"uid": "u", "name": "Shared"}}]});
    std::fs::create_dir(dir.join("mixed")).unwrap();
    for (name, json) in [("mixed/map.yaml", map), ("mixed/alerts", rules), ("library.json", library)] {
        std::fs::write(dir.join(name), json.to_string()).unwrap();
    }
}

async fn delete(node: &Node, parameters: &str) {
    let path = format!("/api/v1/admin/tsdb/delete_series?{parameters}");
    assert_eq!(node.api.post(&path, &[], Vec::new()).await.unwrap().0, 204);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_prometheus_moves_in_whole() {
    let (dir, midnight) = (tempfile::tempdir().unwrap(), (now_ms() / DAY - 2) * DAY);
    let Some(mut killed) = prometheus::start_receiver(dir.path()).await else { return };
    assert_eq!(writer::send(&killed.api, writer::encode(&series(midnight - HOUR))).await.unwrap().0, 204);
    killed.program.kill9();
    let node = start_with_rollups(dir.path()).await;
    let run = |args: &str| metrolith(dir.path(), &node.api.url, args);
    assert_report(run("import --label cluster=eu prometheus"), 0, &["400 samples"]);
    let other = (vec![("__name__", "jobs_total".to_owned())], vec![(midnight, 1.0), (midnight + MINUTE, 9.0)]);
    assert_eq!(writer::send(&node.api, writer::encode(&[other])).await.unwrap().0, 204);

    let old = prometheus::start_receiver(dir.path()).await.unwrap();
    write_expressions(dir.path(), "sum(rate(jobs_total[5m]))", "avg_over_time(queue{pod=~'$pod'}[$__interval])");
    let compare = |args: &str| run(&format!("compare --old-url {} --label cluster=eu {args}", old.api.url));
    let all = "--start -4d --step 10m --rules rules.yml --dashboards board.json";
    assert_report(compare(all), 0, &["equal: 4 series, 244 samples", "equal: 4 series, 156 samples", "2 equal"]);
    assert_report(compare("--start -1h"), 3, &["the old system returned no series"]);
    write_mixed_files(dir.path());
    let mixed = |more: &str| compare(&format!("--start -4d --step 10m --dashboards mixed {more}"));
    let skipped = ["5 equal, 0 without data", "Lines: skipped: not PromQL", "no differences; skipped: 3"];
    assert_report(mixed("--match {cluster=~'e.*'}"), 0, &skipped);
    assert_report(mixed("library.json"), 3, &["library panel Shared: not compared"]);
    assert_report(mixed("library.json --skip Shared"), 0, &["library panel Shared: skipped"]);
    assert_report(mixed("--label region=~e.*"), 2, &["not a matcher"]);

    delete(&node, &format!("match[]=queue{{pod='a'}}&start={0}&end={0}", midnight / 1000)).await;
    let sample = r#"queue{pod="a"}: 61 samples in the old system, 60 in Metrolith"#;
    assert_report(compare(all), 1, &[sample, "board.json: Queue: differs", "differences: 2\n"]);
    assert_report(mixed("--skip-counts"), 1, &["Repeated: differs", "Named: differs", "queue:all: differs"]);
    delete(&node, "match[]=jobs_total{pod='b'}").await;
    assert_report(compare(all), 1, &[r#"jobs_total{pod="b"}: missing in Metrolith (39"#, "jobs:all: differs"]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn victoriametrics_moves_in_whole_through_vmctl() {
    let (Some(server), Some(vmctl), Some(script)) = (tool("victoria-metrics"), tool("vmctl"), tool("script")) else {
        return;
    };
    let (dir, today) = (tempfile::tempdir().unwrap(), now_ms() / DAY * DAY);
    let (address, mut command) = (format!("127.0.0.1:{}", free_port()), Command::new(server));
    command.current_dir(dir.path()).args(["-storageDataPath=vm", "-retentionPeriod=1y", "-httpListenAddr", &address]);
    let (mut program, old) = (Program::start("vm", dir.path(), command), Api::new(&format!("http://{address}")));
    program.ready(&format!("{}/health", old.url), Duration::from_secs(60)).await;
    let mut text = String::new();
    for (labels, points) in [20, 2].into_iter().flat_map(|days| series(today - days * DAY - HOUR)) {
        points.iter().for_each(|(t, v)| writeln!(text, "{}{{pod={:?}}} {v} {t}", labels[0].1, labels[1].1).unwrap());
    }
    assert_eq!(old.post("/api/v1/import/prometheus", &[], text.into_bytes()).await.unwrap().0, 204);
    until("VictoriaMetrics has the samples", Duration::from_secs(60), || async {
        old.get("/internal/force_flush").await.unwrap();
        let rows = old.get("/api/v1/export/csv?format=__timestamp__&match[]={pod!=''}&start=1").await.unwrap().1;
        (rows.lines().filter(|row| row.parse::<i64>().is_ok()).count() == 800).then_some(())
    })
    .await;

    let node = start_with_rollups(dir.path()).await;
    // MetricsQL defines `rate` differently.
    write_expressions(dir.path(), "sum(sum_over_time(jobs_total[1h]))", "max_over_time(queue{pod=~'$pod'}[1h])");
    let args =
        format!("compare --old-url {} --start -22d --step 1h --rules rules.yml --dashboards board.json", old.url);
    // The second run finds only the rollups of the older days.
    for _ in 0..2 {
        // vmctl 1.79 needs a terminal, and later versions then ask for confirmation.
        let addresses = format!("--vm-native-src-addr={} --vm-native-dst-addr={}", old.url, node.api.url);
        let line = format!("yes | {vmctl:?} vm-native {addresses} --vm-native-filter-time-start=2020-01-01T00:00:00Z");
        let output = Command::new(&script).args(["-qec", &line, "/dev/null"]).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
        expire(&node).await;
        let report = metrolith(dir.path(), &node.api.url, &args);
        assert_eq!(report.1.matches("equal: 4 series").count(), 4, "{}", report.1);
        assert_report(report, 0, &["2 equal"]);
    }
    // Every series has a label `pod` of its own, and the range begins off the hour where only rollups are left.
    let start = (today - 20 * DAY - 110 * MINUTE) / 1000;
    let off_the_hour = format!(
        "compare --old-url {} --label pod=added --start {} --end {} --rules rules.yml",
        old.url,
        start + 3600,
        start + 3 * 3600
    );
    assert_report(
        metrolith(dir.path(), &node.api.url, &off_the_hour),
        0,
        &["only rollups are left", "equal: 4 series", "1 equal"],
    );
    delete(&node, "match[]=queue{pod='b'}").await;
    let missing = r#"queue{pod="b"}: missing in Metrolith (61 samples)"#;
    assert_report(metrolith(dir.path(), &node.api.url, &args), 1, &[missing, "Queue: differs", "differences: 5\n"]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_years_take_few_requests_and_hide_no_day() {
    let (listener, requests) =
        (tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap(), Arc::new(AtomicUsize::new(0)));
    let (url, counter) = (format!("http://{}", listener.local_addr().unwrap()), requests.clone());
    // One sample, at noon of 1972-09-27.
    let answer = move |uri: Uri| {
        counter.fetch_add(1, Ordering::Relaxed);
        let time = |name: &str| uri.query()?.split('&').find_map(|pair| pair.strip_prefix(name)?.parse::<f64>().ok());
        let data = match time("start=").zip(time("end=")) {
            Some((start, end)) => json!(Vec::from_iter((start..end).contains(&86_443_200.0).then_some("up"))),
            None => json!({"result": [{"metric": {}, "value": [0, "1"]}]}),
        };
        std::future::ready(json!({"data": data}).to_string())
    };
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(answer)).into_future());
    let report = metrolith(Path::new("."), &url, &format!("compare --old-url {url} --start 1 --end 157766400"));
    assert_report(report, 0, &["1972-09-27: equal: 1 series"]);
    assert!(requests.load(Ordering::Relaxed) < 300, "{requests:?} requests for 1826 days");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_old_system_gets_only_its_own_credentials() {
    let (listener, (sender, requests)) = (tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap(), mpsc::channel());
    let url = format!("http://{}", listener.local_addr().unwrap());
    let refuse = move |headers: HeaderMap| {
        sender.send(headers).unwrap();
        std::future::ready(StatusCode::UNAUTHORIZED)
    };
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(refuse)).into_future());
    for token in [None, Some("Bearer old")] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_metrolith"));
        command.args(["compare", "--start", "-1h", "--old-url", &url, "--url", &url, "--tenant", "new"]);
        command.env("METROLITH_AUTHORIZATION", "Bearer new").envs(token.map(|t| ("METROLITH_OLD_AUTHORIZATION", t)));
        let (output, headers) = (command.output().unwrap(), requests.try_recv().unwrap());
        assert_report(
            (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap()),
            3,
            &["into --old-url"],
        );
        let sent =
            ["authorization", "x-scope-orgid"].map(|name| headers.get(name).map(|value| value.to_str().unwrap()));
        assert_eq!(sent, [token, None]);
    }
}
