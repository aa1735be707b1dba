//! The program in the place of Prometheus, and in a container.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use metrolith::model::{Columns, Labels, TimeRange};
use metrolith::transfer::{Series, export};
use serde_json::json;

use crate::support::http::Api;
use crate::support::node::Setup;
use crate::support::program::Program;
use crate::support::s3::S3;
use crate::support::{free_port, now_ms, until};

const BINARY: &str = env!("CARGO_BIN_EXE_metrolith");

#[tokio::test]
async fn the_flags_of_prometheus_run_a_node_whose_health_check_needs_no_login() {
    let (dir, port) = (tempfile::tempdir().unwrap(), free_port());
    std::fs::write(dir.path().join("prometheus.yml"), "global: {scrape_interval: 15s}").unwrap();
    std::fs::write(
        dir.path().join("web.yml"),
        json!({"basic_auth_users": {"admin": bcrypt::hash("secret", 4).unwrap()}}).to_string(),
    )
    .unwrap();
    let ready = |urls: String| Command::new(BINARY).args(["ready", "--url", &urls]).output().unwrap().status.code();
    assert_eq!(ready(format!(":{port}")), Some(1));

    let flags = format!(
        "--config.file=prometheus.yml --web.config.file=web.yml --storage.tsdb.path=tsdb --web.enable-lifecycle \
         --web.listen-address=127.0.0.1:{port} --web.console.templates=consoles"
    );
    let mut command = Command::new(BINARY);
    command.args(flags.split(' ')).current_dir(dir.path());
    command.env("METROLITH_DEFAULT_GRPC", format!("127.0.0.1:{}", free_port()));
    let mut node = Program::start("metrolith", dir.path(), command);
    node.ready(&format!("http://127.0.0.1:{port}/-/ready"), Duration::from_secs(120)).await;
    assert_eq!(ready(format!(":{},:{port}", free_port())), Some(0));
    assert!(dir.path().join("tsdb/node.json").exists() && !dir.path().join("data").exists());
    assert!(node.log().contains("--web.console.templates has no effect"), "{}", node.tail());
}

#[tokio::test]
async fn in_the_place_of_prometheus_only_its_flags_open_an_api() {
    let (dir, port, grpc) = (tempfile::tempdir().unwrap(), free_port(), free_port());
    std::fs::write(dir.path().join("prometheus.yml"), "global: {scrape_interval: 15s}").unwrap();
    let (url, client) = (format!("http://127.0.0.1:{port}"), reqwest::Client::builder().no_proxy().build().unwrap());
    let all = "--web.enable-remote-write-receiver --web.enable-otlp-receiver --web.enable-lifecycle --enable-rule-api";
    for flags in ["", all] {
        let mut command = Command::new(BINARY);
        command.args(["--config.file=prometheus.yml", "--shards=1", &format!("--web.listen-address=127.0.0.1:{port}")]);
        command.arg("--data-dir=node").args(flags.split_whitespace()).current_dir(dir.path());
        command.env("METROLITH_DEFAULT_GRPC", format!("0.0.0.0:{grpc}"));
        let mut node = Program::start("metrolith", dir.path(), command);
        node.ready(&format!("{url}/-/ready"), Duration::from_secs(120)).await;
        for (path, refusal) in [
            ("/api/v1/write", 404),
            ("/api/v1/import/prometheus", 404),
            ("/api/v2/write", 404),
            ("/metrics/job/batch", 404),
            ("/api/v1/otlp/v1/metrics", 404),
            ("/opentelemetry.proto.collector.metrics.v1.MetricsService/Export", 404),
            ("/prometheus/config/v1/rules/any", 403),
            ("/api/v1/backfills", 403),
            ("/-/reload", 403),
        ] {
            let reply = client.post(format!("{url}{path}")).send().await.unwrap();
            let (status, text) = (reply.status().as_u16(), reply.text().await.unwrap());
            assert_eq!(status == refusal && text.contains("(setting enable_"), flags.is_empty(), "{path}: {text}");
        }
        let settings = client.get(format!("{url}/api/v1/status/flags")).send().await.unwrap();
        let settings: serde_json::Value = settings.json().await.unwrap();
        assert_eq!(settings["data"]["grpc"], format!("127.0.0.1:{grpc}"), "the node port takes samples too");
    }
}

/// Writes a block of Prometheus with one sample.
fn write_block(tsdb: &Path, labels: &[(&str, &str)], t: i64, value: f64) {
    write_samples(tsdb, labels, &[t], value);
}

fn write_samples(tsdb: &Path, labels: &[(&str, &str)], times: &[i64], value: f64) {
    let (mut blocks, mut samples) = (export::to_tsdb(tsdb).unwrap(), Columns::default());
    times.iter().for_each(|t| samples.push_float(*t, value));
    let labels = Labels::from_pairs(labels.iter().copied());
    blocks.write(TimeRange::new(times[0], times[times.len() - 1]), &[Series { labels, samples }]).unwrap();
    blocks.finish().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_that_overlaps_other_scrapes_is_refused_with_the_end_to_use() {
    let (dir, home, start) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap(), now_ms() - 36_000_000);
    let (node, up) = (
        Setup::new(home.path()).flag("shards", "1").start().await,
        [("__name__", "up"), ("instance", "i"), ("job", "j")],
    );
    for (name, second) in [("old", 0), ("old", 60), ("old", 120), ("old", 180), ("own", 150), ("own", 210)] {
        write_block(&dir.path().join(name), &up, start + second * 1000, 1.0);
    }
    let import = |args: &[&str]| {
        let mut command = Command::new(BINARY);
        let output =
            command.args(["import", "--url", &node.api.url]).args(args).current_dir(dir.path()).output().unwrap();
        let errors = String::from_utf8(output.stderr).unwrap();
        if output.status.success() { Ok(()) } else { Err(errors) }
    };
    import(&["own"]).unwrap();
    import(&["own", "--again"]).unwrap();
    let refusal = import(&["old"]).unwrap_err();
    let end = refusal.split(' ').skip_while(|word| *word != "--end").nth(1).expect(&refusal);
    import(&["old", "--end", end]).unwrap();
    assert_eq!(value(&node.api, "count_over_time(up[1d])").await.as_deref(), Some("4"));
    import(&["old", "--allow-overlap"]).unwrap();
    assert_eq!(value(&node.api, "count_over_time(up[1d])").await.as_deref(), Some("6"));
}

#[tokio::test(flavor = "multi_thread")]
async fn files_and_buckets_are_refused_only_if_they_overlap_other_scrapes() {
    let (dir, home) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (s3, node) = (S3::start(dir.path()).await, Setup::new(home.path()).flag("shards", "1").start().await);
    let start_s = (now_ms() / 7_200_000 - 8) * 7200;
    let import = |source: &str| {
        let mut command = Command::new(BINARY);
        let output = command.args(["import", "--url", &node.api.url, source]).envs(s3.env()).output().unwrap();
        let errors = String::from_utf8(output.stderr).unwrap();
        assert!(!errors.contains("cannot tell"), "{errors}");
        if output.status.success() { Ok(errors) } else { Err(errors) }
    };
    let file = |seconds: &[i64]| {
        let lines = Vec::from_iter(seconds.iter().map(|s| format!(r#"up{{instance="i",job="j"}} 1 {}"#, start_s + s)));
        let path = home.path().join("up.om");
        std::fs::write(&path, lines.join("\n") + "\n# EOF\n").unwrap();
        import(path.to_str().unwrap())
    };
    let bucket = |job: &str| {
        let up = [("__name__", "up"), ("instance", "i"), ("job", job)];
        for first_s in [start_s - 7200, start_s, start_s + 7200] {
            let times = Vec::from_iter((0..120_i64).map(|minute| (first_s + 60 * minute) * 1000));
            write_samples(&dir.path().join(s3.bucket).join(job), &up, &times, 1.0);
        }
        import(&format!("s3://{}/{job}", s3.bucket))
    };
    file(&[150, 210, 270, 7230, 7290]).unwrap();
    let refusal = file(&[60, 120, 180, 240]).unwrap_err();
    assert!(refusal.contains(":01:30.000Z or all with --allow-overlap"), "{refusal}");
    let of_bucket = bucket("j").unwrap_err();
    assert_eq!(of_bucket.lines().next_back(), refusal.lines().next_back());
    assert_eq!(bucket("other").unwrap().matches("downloading block").count(), 1);
    file(&[150, 270]).expect("stored already");
    file(&[90, 7170]).expect("two patches");
}

async fn value(api: &Api, query: &str) -> Option<String> {
    Some(api.instant(query, now_ms()).await.ok()?[0]["value"][1].as_str()?.to_owned())
}

#[tokio::test]
async fn a_new_node_imports_prometheus_data_across_a_crash_before_its_rules_start() {
    let (dir, port, grpc, now) = (tempfile::tempdir().unwrap(), free_port(), free_port(), now_ms());
    let (tsdb, timeout) = (dir.path().join("data"), Duration::from_secs(120));
    write_block(&tsdb, &[("__name__", "backup")], now - 36_000_000, 1.0);
    let age = [("__name__", "ALERTS_FOR_STATE"), ("alertname", "Old")];
    write_block(&tsdb, &age, now - 60_000, (now / 1000 - 7200) as f64);
    let rules = json!([
        {"record": "backups", "expr": "count_over_time(backup[1d]) or vector(0)"},
        {"alert": "Old", "expr": "backups", "for": "1h"},
    ]);
    let groups = json!({"groups": [{"name": "g", "interval": "1s", "rules": rules}]});
    std::fs::write(dir.path().join("rules.yml"), groups.to_string()).unwrap();
    std::fs::write(dir.path().join("prometheus.yml"), "rule_files: [rules.yml]").unwrap();
    let start = |crash_point: &str| {
        let flags = format!("--config.file=prometheus.yml --http=127.0.0.1:{port} --grpc=127.0.0.1:{grpc} --shards=1");
        let mut command = Command::new(BINARY);
        command.args(flags.split(' ')).current_dir(dir.path()).env("METROLITH_CRASH_AT", crash_point);
        Program::start("metrolith", dir.path(), command)
    };
    let mut first = start("import-uploaded:2");
    first.wait_for_exit(timeout).await;
    assert!(first.log().contains("crash point"), "{}", first.tail());

    let (_node, api) = (start("none"), Api::new(&format!("http://127.0.0.1:{port}")));
    until("the alert fires with its age", timeout, || value(&api, "ALERTS{alertname='Old', alertstate='firing'}"))
        .await;
    assert_eq!(value(&api, "min_over_time(backups[1h])").await.as_deref(), Some("1"));
    assert!(tsdb.join("metrolith/node.json").exists());
}

#[tokio::test]
async fn only_a_querier_starts_without_the_files_of_its_alertmanagers() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let alertmanager = json!({"scheme": "https", "tls_config": {"ca_file": "absent.crt"}});
    let file = dirs[0].path().join("metrolith.yaml");
    std::fs::write(&file, json!({"alerting": {"alertmanagers": [alertmanager]}}).to_string()).unwrap();
    let [first, querier, ruler] = dirs.each_ref().map(|dir| Setup::new(dir.path()));
    let _first = first.start().await;
    let querier = querier.flag("config", file.to_str().unwrap()).flag("roles", "query").flag("node-name", "querier");
    querier.flag("join", &first.grpc()).start().await;
    let mut ruler = ruler.flag("config", file.to_str().unwrap()).run();
    assert!(!ruler.wait_for_exit(Duration::from_secs(120)).await.success());
    assert!(ruler.log().contains("absent.crt"), "{}", ruler.tail());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_health_check_takes_no_prometheus_for_a_node() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let prometheus = axum::Router::new().fallback(|| async { "Prometheus Server is Ready.\n" });
    tokio::spawn(async move { axum::serve(listener, prometheus).await });
    let output = Command::new(BINARY).args(["ready", "--url", &url]).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("is not a Metrolith node"), "{output:?}");
    assert_eq!(output.status.code(), Some(1));
}
