//! History moves in and out: `metrolith import` and `export` against real Prometheus and VictoriaMetrics, and the
//! commands that read a bucket without a node.

mod every_way;
pub(crate) mod heads;
mod losses;
mod renaming;
mod rollups;
mod whole;

use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::http::{Api, sorted};
use crate::support::node::{Node, Setup};
use crate::support::program::Program;
use crate::support::{free_port, now_ms, prometheus, python, root, tool, until};

const MINUTE: i64 = 60_000;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;

fn run(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_metrolith")).args(args).output().unwrap()
}

/// Runs a command that must succeed, and returns its standard output.
fn metrolith(args: &[&str]) -> String {
    let output = run(args);
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

fn import(node: &Node, args: &[&str]) -> String {
    metrolith(&[&["import", "--url", &node.api.url], args].concat())
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

async fn start(dir: &Path) -> Node {
    std::fs::create_dir_all(dir).unwrap();
    Setup::new(dir).flag("shards", "2").start().await
}

/// 22:00, so that the samples of [`write_samples`] cross midnight.
fn origin() -> i64 {
    (now_ms() / DAY - 3) * DAY - 2 * HOUR
}

/// Writes an OpenMetrics file with a sample a minute for four hours, from two instances. Instance `b` restarts in minute
/// 100, and its `build_info` is missing for the ten minutes before.
fn write_samples(dir: &Path, origin: i64) -> PathBuf {
    let mut out = String::new();
    for (instance, factor) in [("a", 1), ("b", 2)] {
        let mut series = |name: &str, labels: &str, value: &dyn Fn(i64) -> Option<i64>| {
            for (minute, v) in (0..240).filter_map(|minute| Some((minute, value(minute)?))) {
                let seconds = (origin + minute * MINUTE) / 1000;
                writeln!(out, "{name}{{job=\"api\",instance=\"{instance}\"{labels}}} {v} {seconds}").unwrap();
            }
        };
        series("queue_length", "", &|minute| Some(minute * factor));
        series("requests_total", "", &|minute| {
            Some(60 * if factor == 2 && minute >= 100 { minute - 99 } else { minute })
        });
        series("build_info", &format!(",version=\"{factor}.0\""), &|minute| {
            (factor == 1 || minute / 10 != 9).then_some(1)
        });
        for (le, per_minute) in [("0.5", 8), ("1.5", 10), ("+Inf", 10)] {
            series("latency_seconds_bucket", &format!(",le=\"{le}\""), &|minute| Some(minute * per_minute));
        }
    }
    let path = dir.join("samples.om");
    std::fs::write(&path, out + "# EOF\n").unwrap();
    path
}

/// Asserts that two servers answer 100 range queries alike. The steps avoid the times of samples, because ranges are
/// closed on the left in Prometheus 2.
async fn assert_same_answers(ours: &Api, theirs: &Api, origin: i64, functions: [&str; 10]) {
    let metrics =
        ["queue_length", "requests_total", "build_info", "latency_seconds_bucket", "requests_total{instance=\"b\"}"];
    let points = |result: Value| -> Vec<(String, f64)> {
        let of_series = |series: Value| {
            let point = |p: &Value| (format!("{} {}", series["metric"], p[0]), p[1].as_str().unwrap().parse().unwrap());
            series["values"].as_array().unwrap().iter().map(point).collect::<Vec<_>>()
        };
        sorted(&result).into_iter().flat_map(of_series).collect()
    };
    for (function, metric) in functions.iter().flat_map(|function| metrics.map(|metric| (function, metric))) {
        for grouping in ["sum by (instance, le)", "max by (job)"] {
            let query = format!("{grouping} ({function}({metric}[20m]))");
            let (start, end) = (origin + 30 * MINUTE + 7000, origin + 235 * MINUTE);
            let found = points(ours.range(&query, start, end, 10 * MINUTE).await.unwrap());
            let expected = points(theirs.range(&query, start, end, 10 * MINUTE).await.unwrap());
            let is_same =
                |(a, b): (&(String, f64), &(String, f64))| a.0 == b.0 && (a.1 - b.1).abs() <= 1e-9 * b.1.abs();
            let is_equal =
                !found.is_empty() && found.len() == expected.len() && found.iter().zip(&expected).all(is_same);
            assert!(is_equal, "{query}:\n{found:?}\n{expected:?}");
        }
    }
}

async fn count(api: &Api, selector: &str, range: &str, at: i64) -> u64 {
    // The metrics differ only in their names, which a function would drop.
    let found = api.instant(&format!("{selector}[{range}]"), at).await.unwrap();
    let of_series = |series: &Value| ["values", "histograms"].map(|kind| series[kind].as_array().map_or(0, Vec::len));
    found.as_array().unwrap().iter().flat_map(of_series).sum::<usize>() as u64
}

const ALL: &str = "{__name__=~\".+\"}";
const SAMPLES: u64 = 12 * 240 - 10;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocks_of_prometheus_are_imported_once_and_exported_again() {
    let Some(promtool) = tool("promtool") else { return };
    let (dir, origin) = (tempfile::tempdir().unwrap(), origin());
    let (source, copy) = (dir.path().join("source/prometheus"), dir.path().join("copy/prometheus"));
    let file = write_samples(dir.path(), origin);
    let created =
        Command::new(promtool).args(["tsdb", "create-blocks-from", "openmetrics", text(&file), text(&source)]).output();
    assert!(created.unwrap().status.success());
    let node = start(&dir.path().join("node")).await;
    assert!(import(&node, &["--dry-run", text(&source)]).contains("would import 2 sources"));
    assert_eq!(count(&node.api, ALL, "1d", origin + 4 * HOUR).await, 0);
    assert!(import(&node, &[text(&source)]).contains(&format!("total: {SAMPLES} samples")));
    assert!(import(&node, &[text(&source)]).contains("nothing to do"));

    std::fs::create_dir_all(copy.parent().unwrap()).unwrap();
    let start = (origin / 1000).to_string();
    metrolith(&["export", "--url", &node.api.url, "--start", &start, "--format", "tsdb", "-o", text(&copy), ALL]);
    let functions = [
        "rate",
        "increase",
        "irate",
        "delta",
        "resets",
        "changes",
        "deriv",
        "avg_over_time",
        "count_over_time",
        "last_over_time",
    ];
    for blocks in [source, copy] {
        let Some(prometheus) = prometheus::start_with(blocks.parent().unwrap(), "global: {}\n", &[]).await else {
            return;
        };
        assert_same_answers(&node.api, &prometheus.api, origin, functions).await;
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exports_of_victoriametrics_are_imported_from_files_and_over_http() {
    let Some(binary) = tool("victoria-metrics") else { return };
    let (dir, origin) = (tempfile::tempdir().unwrap(), origin());
    let (address, mut command) = (format!("127.0.0.1:{}", free_port()), Command::new(binary));
    command.args([
        "-storageDataPath",
        text(&dir.path().join("vm")),
        "-httpListenAddr",
        &address,
        "-search.disableCache",
    ]);
    let (mut program, vm) =
        (Program::start("victoria-metrics", dir.path(), command), Api::new(&format!("http://{address}")));
    program.ready(&format!("{}/health", vm.url), Duration::from_secs(60)).await;
    // VictoriaMetrics reads these times as seconds too.
    let samples = std::fs::read(write_samples(dir.path(), origin)).unwrap();
    assert_eq!(vm.post("/api/v1/import/prometheus", &[], samples).await.unwrap().0, 204);
    let is_stored = || async {
        vm.get("/internal/force_flush").await.unwrap();
        (count(&vm, ALL, "1d", origin + 4 * HOUR).await == SAMPLES).then_some(())
    };
    until("VictoriaMetrics has the samples", Duration::from_secs(60), is_stored).await;
    let client = reqwest::Client::builder().no_proxy().build().unwrap();
    let export = async |path: &str| {
        let request = client.get(format!("{}/api/v1/{path}", vm.url)).query(&[("match[]", ALL), ("start", "1")]);
        request.send().await.unwrap().bytes().await.unwrap().to_vec()
    };
    let (from_file, over_http) = (start(&dir.path().join("file")).await, start(&dir.path().join("http")).await);
    let native = dir.path().join("export.bin");
    std::fs::write(&native, export("export/native").await).unwrap();
    import(&from_file, &[text(&native)]);
    let (status, body) = over_http.api.post("/api/v1/import", &[], export("export").await).await.unwrap();
    assert_eq!(status, 204, "{body}");
    // MetricsQL defines `rate` and its relatives differently.
    let functions =
        ["avg", "min", "max", "sum", "count", "last", "present", "stddev", "stdvar"].map(|f| format!("{f}_over_time"));
    let functions = std::array::from_fn(|n| functions.get(n).map_or("-max_over_time", String::as_str));
    for node in [from_file, over_http] {
        assert_same_answers(&node.api, &vm, origin, functions).await;
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_chunk_encoding_and_both_index_versions_are_imported() {
    let Some(shared) = metrolith::testkit::shared() else { return };
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    for block in ["block_v1", "block_v2"].map(|name| shared.join("ingest/testdata").join(name)) {
        import(&node, &[text(&block)]);
        let expected: Value =
            serde_json::from_slice(&std::fs::read(block.with_extension("expected.json")).unwrap()).unwrap();
        for series in expected["series"].as_array().unwrap() {
            let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
            let is_deleted = |t: &Value| {
                let covers =
                    |stone: &Value| (stone["min_time"].as_i64()..=stone["max_time"].as_i64()).contains(&t.as_i64());
                list(&expected["tombstones"]).iter().any(|stone| stone["ref"] == series["ref"] && covers(stone))
            };
            // A float, or the count of a histogram.
            let number =
                |value: &Value| value.as_str().and_then(|text| text.parse::<f64>().ok()).map(|v| format!("{v:?}"));
            let samples = list(&series["chunks"]).into_iter().flat_map(|chunk| list(&chunk["samples"]));
            let value_of = |s: &Value| [&s["v"], &s["h"]["count"], &s["fh"]["count"]].into_iter().find_map(number);
            let wanted: Vec<_> = samples
                .filter(|s| !is_deleted(&s["t"]))
                .filter_map(|s| Some((s["t"].as_i64()?, value_of(&s)?)))
                .collect();
            let matchers: Vec<_> = list(&series["labels"])
                .iter()
                .map(|pair| format!("{}={}", pair[0].as_str().unwrap(), pair[1]))
                .collect();
            let (query, end) =
                (format!("{{{}}}[3h]", matchers.join(",")), expected["meta"]["maxTime"].as_i64().unwrap());
            let found = node.api.instant(&query, end).await.unwrap();
            let points = [list(&found[0]["values"]), list(&found[0]["histograms"])].concat();
            let point = |p: &Value| {
                ((p[0].as_f64().unwrap() * 1000.0).round() as i64, number(&p[1]).or(number(&p[1]["count"])).unwrap())
            };
            assert_eq!(points.iter().map(point).collect::<Vec<_>>(), wanted, "{query}");
        }
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn added_and_dropped_labels_lose_no_series() {
    let (dir, origin) = (tempfile::tempdir().unwrap(), origin());
    let (node, file) = (start(&dir.path().join("node")).await, write_samples(dir.path(), origin));
    let labels = ["--label", "instance=c", "--label", "cluster=eu"];
    import(&node, &[&labels[..], &[text(&file)]].concat());
    assert_eq!(count(&node.api, "{cluster='eu',instance=~'a|b'}", "1d", origin + 4 * HOUR).await, SAMPLES);
    // Two receivers of Thanos, each with one of the instances.
    let receivers = dir.path().join("receivers");
    for instance in ["a", "b"] {
        let (selector, blocks) = (format!("{{instance='{instance}'}}"), dir.path().join(instance));
        metrolith(&[
            "export",
            "--url",
            &node.api.url,
            "--start",
            "-9d",
            "--format",
            "tsdb",
            "-o",
            text(&blocks),
            &selector,
        ]);
        std::fs::create_dir_all(&receivers).unwrap();
        for block in std::fs::read_dir(blocks).unwrap().map(|entry| entry.unwrap().path()) {
            let mut meta: Value = serde_json::from_slice(&std::fs::read(block.join("meta.json")).unwrap()).unwrap();
            meta["thanos"] = json!({ "labels": { "replica": instance } });
            std::fs::write(block.join("meta.json"), meta.to_string()).unwrap();
            std::fs::rename(&block, receivers.join(block.file_name().unwrap())).unwrap();
        }
    }
    let mistyped = run(&["import", "--url", &node.api.url, "--drop-label", "replca", text(&receivers)]);
    assert!(String::from_utf8_lossy(&mistyped.stderr).contains("no block has the external label"));
    import(&node, &["--label", "instance=c", "--label", "copy=1", "--drop-label", "replica", text(&receivers)]);
    assert_eq!(count(&node.api, "{copy='1',replica='',instance=~'a|b'}", "1d", origin + 4 * HOUR).await, SAMPLES);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_that_leaves_samples_out_stores_the_rest_and_fails() {
    let (dir, t) = (tempfile::tempdir().unwrap(), origin());
    let node = start(&dir.path().join("node")).await;
    let file = dir.path().join("planned.txt");
    for (lines, code) in [(format!("x 1 {t}\n"), 0), (format!("x 1 {t}\nx{{ 2 {t}\n"), 1)] {
        std::fs::write(&file, lines).unwrap();
        let output = run(&["import", "--url", &node.api.url, "--dry-run", "--format", "prometheus", text(&file)]);
        let has_plan = String::from_utf8_lossy(&output.stdout).contains("planned.txt");
        assert!(output.status.code() == Some(code) && has_plan, "{output:?}");
    }
    for (content, message) in [
        (format!("x 1 {}\n", t + 400 * DAY), "has samples in the future"),
        ("PAR1…PAR1".to_owned(), "Parquet cannot be imported"),
    ] {
        std::fs::write(&file, content).unwrap();
        let output = run(&["import", "--url", &node.api.url, "--dry-run", "--format", "prometheus", text(&file)]);
        assert!(String::from_utf8_lossy(&output.stderr).contains(message), "{output:?}");
    }
    for (lines, message) in [
        (format!("x 1 {0}\nx{{ 2 {0}\n", t), "invalid lines were left out"),
        (format!("x 1 {}\n", t + 400 * DAY), "all samples were left out"),
    ] {
        let file = dir.path().join("samples.txt");
        std::fs::write(&file, lines).unwrap();
        let output = run(&["import", "--url", &node.api.url, "--format", "prometheus", text(&file)]);
        let is_reported = String::from_utf8_lossy(&output.stderr).contains(message);
        assert!(output.status.code() == Some(1) && is_reported, "{output:?}");
        assert_eq!(count(&node.api, "x", "1h", t).await, 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_import_goes_on_and_a_delete_meanwhile_holds() {
    let dir = tempfile::tempdir().unwrap();
    let (node, midnight) = (start(dir.path()).await, now_ms() / DAY * DAY);
    let args = ["--generate", "6", "--days", "3", "--interval", "1h"];
    let mut killed = Command::new(env!("CARGO_BIN_EXE_metrolith"));
    killed.args(["import", "--url", &node.api.url]).args(args).env("METROLITH_CRASH_AT", "import-uploaded:2");
    assert!(!killed.output().unwrap().status.success());
    assert_eq!(count(&node.api, ALL, "4d", midnight).await, 6 * 24, "the first day is whole, and the second is absent");
    let delete = "/api/v1/admin/tsdb/delete_series?match[]=generated_queue_length";
    assert_eq!(node.api.post(delete, &[], Vec::new()).await.unwrap().0, 204);
    node.api.compact().await;
    assert!(import(&node, &args).contains("importing 2 sources"));
    // Only the third day was registered after the delete.
    for _ in 0..2 {
        assert_eq!(count(&node.api, "generated_queue_length", "4d", midnight).await, 2 * 24);
        assert_eq!(count(&node.api, ALL, "4d", midnight).await, 4 * 72 + 2 * 24);
        node.api.compact().await;
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bucket_is_read_verified_and_taken_over_without_its_cluster() {
    let (dir, origin) = (tempfile::tempdir().unwrap(), origin());
    let node = start(&dir.path().join("lost")).await;
    import(&node, &[text(&write_samples(dir.path(), origin))]);
    node.api.compact().await;
    node.api.flush().await;
    let (path, end) = (dir.path().join("lost/data/bucket"), ((origin + 4 * HOUR) / 1000).to_string());
    let (bucket, query) = (text(&path), "sum(max_over_time(queue_length[1d]))");
    for source in [["--url", &node.api.url], ["--bucket", bucket]] {
        let cost =
            String::from_utf8(run(&["query", source[0], source[1], "--stats", "--time", &end, query]).stderr).unwrap();
        assert!(cost.contains("2 series") && cost.contains("KiB from the bucket in"), "{cost}");
    }
    node.stop().await;
    assert!(metrolith(&["query", "--bucket", bucket, "--time", &end, "--format", "json", query]).contains("\"717\""));
    let csv = metrolith(&["export", "--bucket", bucket, "--start", "-9d", "--format", "csv", ALL]);
    assert_eq!(csv.lines().count() as u64, SAMPLES + 1);
    let stats = metrolith(&["table", "stats", "--bucket", bucket, "--by", "instance", "--format", "json"]);
    let stats: Vec<Value> = serde_json::from_str(&stats).unwrap();
    let samples_of = |instance| stats.iter().find(|line| line["value"] == instance).map(|line| line["samples"].clone());
    assert_eq!([samples_of("a"), samples_of("b")], [Some(json!(1440)), Some(json!(1430))]);
    assert!(metrolith(&["table", "verify", "--bucket", bucket]).contains("are intact"));

    let successor = Setup::new(dir.path()).flag("bucket", bucket);
    let owner = std::fs::read_to_string(path.join("_metrolith/cluster")).unwrap();
    let mut refused = successor.clone().flag("take-over-bucket", "another").run();
    assert!(!refused.wait_for_exit(Duration::from_secs(60)).await.success());
    assert!(refused.log().contains(&format!("--take-over-bucket {}", owner.trim())));
    let node = successor.flag("take-over-bucket", owner.trim()).start().await;
    assert_eq!(count(&node.api, ALL, "1d", origin + 4 * HOUR).await, SAMPLES);
    node.stop().await;

    // Some of these files have been replaced, and are not read.
    let entries = |dir: PathBuf| std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    for file in entries(path.join("tables/anonymous/resolution=1h/kind=hours")).flat_map(entries) {
        let mut bytes = std::fs::read(&file).unwrap();
        bytes[40] ^= 1;
        std::fs::write(&file, bytes).unwrap();
    }
    let output = run(&["table", "verify", "--bucket", bucket]);
    assert!(!output.status.success() && String::from_utf8_lossy(&output.stdout).contains("its files have changed"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_sql_of_the_manual_gives_the_right_answers() {
    let Some(python) = python::find() else { return };
    let (dir, origin) = (tempfile::tempdir().unwrap(), origin());
    let node = start(dir.path()).await;
    import(&node, &[text(&write_samples(dir.path(), origin))]);
    // Adds rollups, which the queries must not count.
    node.api.compact().await;
    node.api.flush().await;
    let (table, page) = (dir.path().join("data/bucket/tables/anonymous"), root().join("docs/table.md"));
    let at = |minute: i64| (origin + minute * MINUTE) as f64 / 1000.0;
    let expected = json!({
        "Samples of a series": [[at(0), 0.0], [at(1), 1.0], [at(2), 2.0]],
        "Newest value": [["a", 239.0], ["b", 478.0]],
        "Hourly average": [[at(0), 44.25], [at(60), 134.25], [at(120), 224.25], [at(180), 314.25]],
        "Rate of a counter": [["api", 2.0]],
        "Quantile of a gauge": [["a", 119.5], ["b", 239.0]],
        "Quantile of a classic histogram": [[1.0]],
        "Join with an info metric": [["1.0", 239.0], ["2.0", 478.0]],
        "Series by metric": [["latency_seconds_bucket", 6], ["build_info", 2], ["queue_length", 2], ["requests_total", 2]],
        "Cost by label": [["api", SAMPLES as f64]],
        "Gaps": [["b", at(100), 660.0]],
        // Twelve series in five hours, the first of which has only the sample of 22:00.
        "Hours, and those that differ from raw samples": [[60, 0]],
    });
    let comparison = root().join("tests/sql/hours_match_raw.md");
    let views = dir.path().join("views.sql");
    std::fs::write(&views, metrolith(&["table", "sql", "--bucket", text(&dir.path().join("data/bucket"))])).unwrap();
    assert_eq!(
        python::run(&python, "sql/documented.py", &[text(&table), text(&views), text(&page), text(&comparison)], &[]),
        expected
    );
    node.stop().await;
}
