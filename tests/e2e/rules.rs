//! Rules on real nodes that crash: each slot is evaluated once, and alerts do not flap.
//!
//! `METROLITH_RULES_SECONDS=600` extends the phase in which nodes are killed.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::routing::post;
use metrolith::env::{Clock, SystemClock};
use parking_lot::Mutex;
use serde_json::Value;

use crate::support::cluster::Cluster;
use crate::support::http::Api;
use crate::support::node::Setup;
use crate::support::program::Program;
use crate::support::s3::{S3, S3Behaviour};
use crate::support::writer::{Ledger, encode, send, send_as};
use crate::support::{alertmanager_tool, now_ms, until};

/// The number of rule groups, and their evaluation interval.
const GROUPS: usize = 12;
const INTERVAL_MS: i64 = 2_000;
/// The default length of the kill phase, and the interval between kills.
const SECONDS: u64 = 24;
const KILL_INTERVAL: Duration = Duration::from_secs(8);

/// Returns the rule file. The rules record the evaluation time, so no two slots give the same value.
fn rules() -> String {
    let group = |n: usize| {
        format!(
            "- name: g{n}\n  interval: {INTERVAL_MS}ms\n  rules:\n  - {{record: 'now:{n}', expr: 'time() + 0 * max(beat)'}}\n  \
             - {{record: 'double:{n}', expr: '2 * now:{n}'}}\n  - {{alert: 'On{n}', expr: 'beat > 0', for: 4s}}\n"
        )
    };
    format!("groups:\n{}", (0..GROUPS).map(group).collect::<String>())
}

/// A mock Alertmanager that records the alerts it receives.
#[derive(Clone, Default)]
struct MockAlertmanager(Arc<Mutex<Vec<Value>>>);

impl MockAlertmanager {
    async fn start() -> (Self, String) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (this, address) = (Self::default(), listener.local_addr().unwrap());
        let record_alerts = |State(this): State<Self>, axum::Json(alerts): axum::Json<Vec<Value>>| async move {
            this.0.lock().extend(alerts);
        };
        let router = Router::new().route("/api/v2/alerts", post(record_alerts)).with_state(this.clone());
        tokio::spawn(async move { axum::serve(listener, router).await });
        (this, address.to_string())
    }

    /// Returns the distinct pairs of start time and resolved flag, by alert name.
    fn received(&self) -> BTreeMap<String, Vec<(String, bool)>> {
        let mut received: BTreeMap<String, Vec<(String, bool)>> = BTreeMap::new();
        for alert in self.0.lock().iter() {
            let text = |value: &Value| value.as_str().unwrap().to_owned();
            let is_resolved = text(&alert["endsAt"]).parse::<jiff::Timestamp>().unwrap().as_millisecond() <= now_ms();
            let state = (text(&alert["startsAt"]), is_resolved);
            let states = received.entry(text(&alert["labels"]["alertname"])).or_default();
            if !states.contains(&state) {
                states.push(state);
            }
        }
        received
    }
}

/// Sends one sample per second to the first node that accepts it.
fn spawn_writer(apis: Vec<Api>, should_stop: Arc<AtomicBool>) -> tokio::task::JoinHandle<()> {
    tokio::spawn(async move {
        while !should_stop.load(Ordering::SeqCst) {
            let body = encode(&[(vec![("__name__", "beat".to_owned())], vec![(now_ms(), 1.0)])]);
            for api in &apis {
                if matches!(send(api, body.clone()).await, Ok((200..300, _))) {
                    break;
                }
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    })
}

/// Returns the errors in a recorded series: each slot must have one sample, whose value is `factor` times its time.
fn slot_errors(name: &str, factor: f64, points: &[(i64, f64)]) -> Vec<String> {
    let mut errors = Vec::new();
    for pair in points.windows(2) {
        if pair[1].0 - pair[0].0 != INTERVAL_MS {
            errors.push(format!("{name}: {} is followed by {}", pair[0].0, pair[1].0));
        }
    }
    for (t, value) in points {
        if (value - factor * *t as f64 / 1000.0).abs() > 0.01 {
            errors.push(format!("{name}: {value} at {t}"));
        }
    }
    errors
}

#[test]
fn slot_errors_finds_missing_extra_and_wrong_samples() {
    let point = |slot: i64| (slot * INTERVAL_MS, (slot * INTERVAL_MS) as f64 / 1000.0);
    assert!(slot_errors("a", 1.0, &[point(1), point(2), point(3)]).is_empty());
    assert_eq!(slot_errors("a", 1.0, &[point(1), point(3)]).len(), 1, "a slot is missing");
    assert_eq!(slot_errors("a", 1.0, &[point(1), (INTERVAL_MS + 5, 2.005), point(2)]).len(), 2, "one too many");
    assert_eq!(slot_errors("a", 1.0, &[point(1), (2 * INTERVAL_MS, 2.0)]).len(), 1, "another evaluation's value");
}

async fn recorded_samples(api: &Api, name: &str, seconds: u64) -> Vec<(i64, f64)> {
    let response = api.instant(&format!("{{__name__=\"{name}\"}}[{seconds}s]"), now_ms()).await.unwrap();
    let points = response[0]["values"].as_array().cloned().unwrap_or_default();
    let point = |point: &Value| {
        ((point[0].as_f64().unwrap() * 1000.0).round() as i64, point[1].as_str().unwrap().parse().unwrap())
    };
    points.iter().map(point).collect()
}

/// Waits until every group has been evaluated within the last two intervals.
async fn wait_until_caught_up(api: &Api) {
    until("rules to be evaluated", Duration::from_secs(60), || async {
        let (_, text) = api.get("/api/v1/rules").await.ok()?;
        let response: Value = serde_json::from_str(&text).ok()?;
        let groups = response["data"]["groups"].as_array()?;
        let is_recent = |group: &Value| {
            let last = group["lastEvaluation"].as_str()?.parse::<jiff::Timestamp>().ok()?;
            (now_ms() - last.as_millisecond() < 2 * INTERVAL_MS).then_some(())
        };
        (groups.len() == GROUPS && groups.iter().all(|group| is_recent(group).is_some())).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_slower_than_its_interval_notifies() {
    let dir = tempfile::tempdir().unwrap();
    let (alertmanager, address) = MockAlertmanager::start().await;
    let rule = "{alert: Slow, expr: 'count_over_time(sin(vector(time()))[1d:1s])', for: 1s}";
    let groups = format!("groups: [{{name: g, interval: 1ms, rules: [{rule}]}}]\n");
    std::fs::write(dir.path().join("rules.yml"), groups).unwrap();
    let config = dir.path().join("metrolith.yml");
    let targets = format!("alerting: {{alertmanagers: [{{static_configs: [{{targets: ['{address}']}}]}}]}}\n");
    std::fs::write(&config, format!("rule_files: [rules.yml]\n{targets}")).unwrap();
    let node = Setup::new(dir.path()).flag("config", config.to_str().unwrap()).start().await;
    until("the alert to be sent", Duration::from_secs(50), || async {
        alertmanager.received().contains_key("Slow").then_some(())
    })
    .await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn every_slot_is_evaluated_once_while_nodes_die() {
    let dir = tempfile::tempdir().unwrap();
    let (alertmanager, address) = MockAlertmanager::start().await;
    std::fs::write(dir.path().join("rules.yml"), rules()).unwrap();
    let config = dir.path().join("metrolith.yml");
    let targets = format!("alerting: {{alertmanagers: [{{static_configs: [{{targets: ['{address}']}}]}}]}}\n");
    std::fs::write(&config, format!("rule_files: ['{}']\n{targets}", dir.path().join("rules.yml").display())).unwrap();
    let flags = [("shards", "2"), ("config", config.to_str().unwrap())];
    let mut cluster = Cluster::start(dir.path(), 3, &flags).await;
    let (apis, should_stop) = (cluster.apis(), Arc::new(AtomicBool::new(false)));
    let writer = spawn_writer(apis.clone(), Arc::clone(&should_stop));
    wait_until_caught_up(&apis[0]).await;

    let seconds = std::env::var("METROLITH_RULES_SECONDS").map_or(SECONDS, |text| text.parse().unwrap());
    let (clock, mut victim) = (SystemClock::new(), 0);
    while clock.monotonic() < Duration::from_secs(seconds) {
        cluster.kill9(victim);
        tokio::time::sleep(KILL_INTERVAL / 2).await;
        cluster.restart(victim).await;
        tokio::time::sleep(KILL_INTERVAL / 2).await;
        victim = (victim + 1) % 3;
    }
    wait_until_caught_up(&apis[0]).await;
    should_stop.store(true, Ordering::SeqCst);
    writer.await.unwrap();

    let (mut errors, seconds) = (Vec::new(), clock.monotonic().as_secs());
    for n in 0..GROUPS {
        for (name, factor) in [("now", 1.0), ("double", 2.0)] {
            let name = format!("{name}:{n}");
            let points = recorded_samples(&apis[n % 3], &name, seconds).await;
            assert!(points.len() as i64 >= seconds as i64 * 1000 / INTERVAL_MS - 2, "{name}: {} samples", points.len());
            errors.extend(slot_errors(&name, factor, &points));
        }
    }
    assert!(errors.is_empty(), "{errors:#?}");
    let received = alertmanager.received();
    assert_eq!(received.len(), GROUPS, "{received:?}");
    for (alert, received) in received {
        assert!(received.len() == 1 && !received[0].1, "{alert} must fire once and keep firing: {received:?}");
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn pushed_samples_page_while_all_nodes_keep_crashing() {
    let (dir, (alertmanager, address)) = (tempfile::tempdir().unwrap(), MockAlertmanager::start().await);
    let groups = "groups: [{name: g, interval: 1s, rules: [{alert: On, expr: vector(1)}, {alert: Beat, expr: beat}]}]";
    std::fs::write(dir.path().join("rules.yml"), groups).unwrap();
    let config = dir.path().join("metrolith.yml");
    let targets = format!("alerting: {{alertmanagers: [{{static_configs: [{{targets: ['{address}']}}]}}]}}\n");
    std::fs::write(&config, format!("rule_files: [rules.yml]\n{targets}")).unwrap();
    let mut cluster = Cluster::start(dir.path(), 3, &[("shards", "1"), ("config", config.to_str().unwrap())]).await;
    let has_paged = |alert: &str| alertmanager.received().contains_key(alert);
    until("the first page", Duration::from_secs(60), || async { has_paged("On").then_some(()) }).await;
    for life in (0..).take_while(|_| !has_paged("Beat")) {
        assert!(life < 8, "no page in {life} lives");
        (0..3).for_each(|n| cluster.kill9(n));
        // Longer than a pulse is valid, and then shorter than the time that senders get after an outage.
        tokio::time::sleep(Duration::from_secs(6)).await;
        cluster.restart_all(&[0, 1, 2]).await;
        let writer = spawn_writer(cluster.apis(), Arc::default());
        tokio::time::sleep(Duration::from_secs(6)).await;
        writer.abort();
    }
}

/// Runs `metrolith rules`; returns its output and exit code.
fn rules_command(url: &str, command: &str, file: &Path) -> (String, Option<i32>) {
    let mut process = Command::new(env!("CARGO_BIN_EXE_metrolith"));
    process.args(["rules", command, "--url", url]);
    if command != "ls" {
        process.arg(file);
    }
    let output = process.output().unwrap();
    let printed = [output.stdout, output.stderr].concat();
    (String::from_utf8(printed).unwrap().trim().to_owned(), output.status.code())
}

#[tokio::test(flavor = "multi_thread")]
async fn alerts_reach_a_real_alertmanager_and_survive_a_restart() {
    let Some(alertmanager) = alertmanager_tool("prometheus-alertmanager") else { return };
    let dir = tempfile::tempdir().unwrap();
    let address = format!("127.0.0.1:{}", crate::support::free_port());
    std::fs::write(dir.path().join("am.yml"), "route: {receiver: none}\nreceivers: [{name: none}]\n").unwrap();
    let mut command = Command::new(alertmanager);
    command.args(["--cluster.listen-address=", "--config.file=am.yml", "--storage.path=am"]);
    command.arg(format!("--web.listen-address={address}")).current_dir(dir.path());
    let mut program = Program::start("alertmanager", dir.path(), command);
    let manager = Api::new(&format!("http://{address}"));
    program.ready(&format!("http://{address}/-/ready"), Duration::from_secs(30)).await;

    let config = dir.path().join("metrolith.yml");
    let targets = format!("alerting: {{alertmanagers: [{{static_configs: [{{targets: ['{address}']}}]}}]}}\n");
    std::fs::write(&config, format!("external_labels: {{cluster: c1}}\n{targets}")).unwrap();
    let data = dir.path().join("node");
    std::fs::create_dir_all(&data).unwrap();
    let setup = Setup::new(&data).flag("config", config.to_str().unwrap());
    let mut node = setup.start().await;
    let (api, url) = (setup.api(), node.api.url.clone());
    let file = dir.path().join("team.yml");
    let alert = "{alert: Up, expr: 'vector(1) > 0', for: 2s, labels: {severity: page}, annotations: {summary: 'is {{ $value }}'}}";
    std::fs::write(&file, format!("groups: [{{name: own, interval: 1s, rules: [{alert}]}}]\n")).unwrap();
    until("rules to be accepted", Duration::from_secs(30), || async {
        (rules_command(&url, "sync", &file) == ("+ team/own".to_owned(), Some(0))).then_some(())
    })
    .await;
    assert_eq!(rules_command(&url, "ls", &file), ("team/own: 1 rules".to_owned(), Some(0)));
    assert_eq!(rules_command(&url, "diff", &file), (String::new(), Some(0)));
    // If one group is rejected, the valid ones are still applied but none is deleted.
    let (text, invalid_rules) =
        (std::fs::read_to_string(&file).unwrap(), "rules: [{record: a, expr: 'sort_by_label(up, \"a\")'}]");
    std::fs::write(
        &file,
        format!("groups: [{{name: bad, {invalid_rules}}}, {{name: new, rules: [{{record: a, expr: up}}]}}]\n"),
    )
    .unwrap();
    let (printed, code) = rules_command(&url, "sync", &file);
    assert!(
        printed.starts_with("+ team/new\nteam/bad: ") && printed.contains("is not enabled") && code == Some(1),
        "{printed}"
    );
    assert_eq!(rules_command(&url, "ls", &file).0, "team/new: 1 rules\nteam/own: 1 rules");
    std::fs::write(&file, text).unwrap();
    assert_eq!(rules_command(&url, "sync", &file), ("- team/new".to_owned(), Some(0)));
    let first_alert = || async {
        let (_, text) = manager.get("/api/v2/alerts").await.ok()?;
        let alerts: Value = serde_json::from_str(&text).ok()?;
        alerts[0].is_object().then(|| alerts[0].clone())
    };
    let received = until("the alert to be sent", Duration::from_secs(30), first_alert).await;
    assert_eq!(received["labels"], serde_json::json!({"alertname": "Up", "cluster": "c1", "severity": "page"}));
    assert_eq!(received["annotations"]["summary"], "is 1");
    let link = received["generatorURL"].as_str().unwrap().split_once("/graph").unwrap().1;
    let (status, page) = api.get(&format!("/graph{link}")).await.unwrap();
    assert!(status == 200 && page.contains("vector(1) &gt; 0") && page.contains("1 of 1 series"), "{page}");

    let alert_state = |api: Api| async move {
        let (_, text) = api.get("/api/v1/alerts").await.ok()?;
        let response: Value = serde_json::from_str(&text).ok()?;
        let alert = &response["data"]["alerts"][0];
        alert["activeAt"].as_str().map(|at| (at.to_owned(), alert["state"].as_str().unwrap().to_owned()))
    };
    let before = alert_state(api.clone()).await.unwrap();
    std::fs::write(&file, format!("groups: [{{name: renamed, interval: 1s, rules: [{alert}]}}]\n")).unwrap();
    let renamed = "+ team/renamed\n- team/own".to_owned();
    assert_eq!(rules_command(&url, "sync", &file), (renamed, Some(0)));
    assert_eq!(alert_state(api.clone()).await, Some(before.clone()), "a new name changes nothing");
    node.program.kill9();
    node = setup.start().await;
    let after = until("the alert to be there again", Duration::from_secs(30), || alert_state(api.clone())).await;
    assert_eq!((after, before.1.as_str()), (before.clone(), "firing"));
    let started = now_ms();
    until("the rule to be evaluated again", Duration::from_secs(60), || async {
        let (_, text) = api.get("/api/v1/rules").await.ok()?;
        let response: Value = serde_json::from_str(&text).ok()?;
        let last: jiff::Timestamp = response["data"]["groups"][0]["lastEvaluation"].as_str()?.parse().ok()?;
        (last.as_millisecond() > started).then_some(())
    })
    .await;

    std::fs::write(&file, "groups: []\n").unwrap();
    assert_eq!(rules_command(&url, "diff", &file), ("- team/renamed".to_owned(), Some(1)));
    assert_eq!(rules_command(&url, "sync", &file), ("- team/renamed".to_owned(), Some(0)));
    let (status, body) = api.get("/prometheus/config/v1/rules").await.unwrap();
    assert_eq!((status, body.trim()), (200, "{}"));
    until("the alert to be resolved with its rule", Duration::from_secs(30), || async {
        let (_, text) = manager.get("/api/v2/alerts").await.ok()?;
        (text.trim() == "[]").then_some(())
    })
    .await;
    node.stop().await;
    program.terminate(Duration::from_secs(10)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sync_renames_a_group_at_the_group_limit() {
    let dir = tempfile::tempdir().unwrap();
    let node = Setup::new(dir.path()).flag("limits-ruler-max-rule-groups-per-tenant", "2").start().await;
    let file = dir.path().join("t.yml");
    let sync = |groups: &[(&str, &str)]| {
        let group = |(name, expr): &(&str, &str)| format!("- {{name: {name}, rules: [{{alert: A, expr: {expr}}}]}}\n");
        std::fs::write(&file, format!("groups:\n{}", groups.iter().map(group).collect::<String>())).unwrap();
        rules_command(&node.api.url, "sync", &file)
    };
    until("the first sync", Duration::from_secs(30), async || {
        (sync(&[("a", "x"), ("b", "y")]).1 == Some(0)).then_some(())
    })
    .await;
    assert_eq!(sync(&[("c", "z"), ("d", "y"), ("e", "x")]).1, Some(1), "three groups do not fit");
    assert_eq!(sync(&[("c", "z"), ("d", "y")]), ("+ t/d\n- t/b\n+ t/c\n- t/a".to_owned(), Some(0)));
    assert_eq!(rules_command(&node.api.url, "ls", &file).0, "t/c: 1 rules\nt/d: 1 rules");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn alerts_inherited_by_a_group_survive_updates_of_that_group() {
    let dir = tempfile::tempdir().unwrap();
    let node = Setup::new(dir.path()).start().await;
    let group = |interval: &str, note: &str| {
        let rule = format!("{{alert: A, expr: vector(1), annotations: {{note: {note}}}}}");
        format!("{{name: g, interval: {interval}, rules: [{rule}]}}").into_bytes()
    };
    let put_group = async |namespace: &str, body: Vec<u8>| {
        let path = format!("/prometheus/config/v1/rules/{namespace}");
        until("the group to be accepted", Duration::from_secs(30), async || {
            (node.api.post(&path, &[], body.clone()).await.ok()?.0 == 202).then_some(())
        })
        .await;
    };
    let active_at = async || {
        let (_, text) = node.api.get("/api/v1/alerts").await.ok()?;
        let response: Value = serde_json::from_str(&text).ok()?;
        Some(response["data"]["alerts"][0]["activeAt"].as_str()?.to_owned())
    };
    put_group("old", group("1s", "a")).await;
    let before = until("an alert", Duration::from_secs(30), active_at).await;
    // With this interval the group is not evaluated during the test.
    for note in ["a", "a", "b"] {
        put_group("new", group("23h", note)).await;
    }
    let url = format!("{}/prometheus/config/v1/rules/old", node.api.url);
    assert!(
        reqwest::Client::builder().no_proxy().build().unwrap().delete(url).send().await.unwrap().status().is_success()
    );
    put_group("new", group("23h", "b")).await;
    assert_eq!(active_at().await, Some(before));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rule_backfill_is_idempotent() {
    const MINUTE: i64 = 60_000;
    let dir = tempfile::tempdir().unwrap();
    let node = Setup::new(dir.path()).start().await;
    let now = now_ms() / MINUTE * MINUTE;
    // Three days of samples; one of the two series has a gap on the second day.
    let (begin, gap) = (now - 3 * 1440 * MINUTE, now - 2 * 1440 * MINUTE..now - 1440 * MINUTE);
    let times: Vec<i64> = (begin..now).step_by(MINUTE as usize).collect();
    let samples = |keep: &dyn Fn(i64) -> bool| times.iter().filter(|t| keep(**t)).map(|t| (*t, *t as f64)).collect();
    let [complete, with_gap]: [Vec<(i64, f64)>; 2] = [samples(&|_| true), samples(&|t| !gap.contains(&t))];
    let row = |zone: &str, samples| (vec![("__name__", "seen".to_owned()), ("zone", zone.to_owned())], samples);
    let rows = [row("a", complete), row("b", with_gap)];
    assert_eq!(send(&node.api, encode(&rows)).await.unwrap().0, 204);

    let file = dir.path().join("team.yml");
    let rules = "{record: 'zones', expr: 'count(seen)'}, {record: 'zones:last', expr: 'zones'}, {record: 'by:zone', expr: 'seen'}";
    std::fs::write(&file, format!("groups: [{{name: g, interval: 1m, rules: [{rules}]}}]\n")).unwrap();
    let url = node.api.url.clone();
    until("rules to be accepted", Duration::from_secs(30), || async {
        (rules_command(&url, "sync", &file).1 == Some(0)).then_some(())
    })
    .await;
    let start = (begin / 1000).to_string();
    let backfill = |args: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_metrolith"));
        command.args(["rules", "backfill", "--url", &url, "--start", &start]).args(args);
        let output = command.output().unwrap();
        (String::from_utf8(output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap(), output.status.code())
    };
    let (printed, _, code) = backfill(&["--group", "other"]);
    assert_eq!((printed.as_str(), code), ("", Some(1)), "there is no such group");
    for _ in 0..2 {
        let (printed, progress, code) = backfill(&["--namespace", "team"]);
        assert!(code == Some(0) && printed.contains(" samples stored, 0 refused"), "{printed} {progress}");
        let count = |query: &str, t: i64| {
            let (api, query) = (node.api.clone(), query.to_owned());
            async move { api.instant(&query, t).await.unwrap()[0]["value"][1].as_str().unwrap_or("none").to_owned() }
        };
        // Counts are approximate, because the group's slots are not aligned to whole minutes.
        for (name, expected) in
            [("zones", 4319), ("zones:last", 4319), ("by:zone{zone='a'}", 4319), ("by:zone{zone='b'}", 2880)]
        {
            let found: i64 = count(&format!("count_over_time({name}[3d])"), now).await.parse().unwrap();
            assert!((expected - 6..=expected + 6).contains(&found), "{name}: {found}");
        }
        let middle = gap.start + 600 * MINUTE;
        assert_eq!(count("zones", middle).await, "1");
        assert_eq!(count("count(by:zone)", middle).await, "1", "the other series is stale");
        assert_eq!(count("zones:last", gap.start - 60 * MINUTE).await, "2");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flush_on_request_leaves_in_the_cache_what_rules_read() {
    let dir = tempfile::tempdir().unwrap();
    let s3 = S3::start(&dir.path().join("s3")).await;
    let setup = Setup::new(dir.path()).flag("bucket", &format!("s3://{}/history", s3.bucket));
    let node = s3.env().into_iter().fold(setup, |setup, (name, value)| setup.env(name, &value)).start().await;
    let row = (vec![("__name__", "recent".to_owned())], vec![(now_ms(), 1.0)]);
    assert_eq!(send(&node.api, encode(&[row])).await.unwrap().0, 204);
    let file = dir.path().join("team.yml");
    std::fs::write(&file, "groups: [{name: g, interval: 1d, rules: [{alert: A, expr: recent == 1}]}]").unwrap();
    assert_eq!(rules_command(&node.api.url, "sync", &file).1, Some(0));
    node.api.flush().await;
    s3.set_behaviour(S3Behaviour::Hangs);
    assert_eq!(node.api.instant("recent == 1", now_ms()).await.unwrap()[0]["value"][1], "1");
    s3.set_behaviour(S3Behaviour::Healthy);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_rules_that_need_an_unavailable_bucket_fail() {
    let dir = tempfile::tempdir().unwrap();
    let s3 = S3::start(&dir.path().join("s3")).await;
    let setup = Setup::new(dir.path()).flag("bucket", &format!("s3://{}/history", s3.bucket));
    let node = s3.env().into_iter().fold(setup, |setup, (name, value)| setup.env(name, &value)).start().await;
    let row = (vec![("__name__", "old".to_owned())], vec![(now_ms() - 1_800_000, 1.0)]);
    assert_eq!(send(&node.api, encode(&[row])).await.unwrap().0, 204);
    node.api.flush().await;
    node.api.instant("old", now_ms()).await.unwrap();
    s3.set_behaviour(S3Behaviour::Hangs);
    let (file, template) = (dir.path().join("team.yml"), r#"{a: '{{ query "old offset 30m" | len }}'}"#);
    let rules = format!(
        "{{record: history, expr: old offset 30m}}, {{alert: Label, expr: absent(old), labels: {template}}}, \
         {{alert: Annotation, expr: absent(old), for: 1h, annotations: {template}}}"
    );
    std::fs::write(&file, format!("groups: [{{name: g, interval: 1s, rules: [{rules}]}}]\n")).unwrap();
    assert_eq!(rules_command(&node.api.url, "sync", &file).1, Some(0));
    until("two of three rules to fail", Duration::from_secs(60), || async {
        let response: Value = serde_json::from_str(&node.api.get("/api/v1/rules").await.ok()?.1).ok()?;
        let rules = &response["data"]["groups"][0]["rules"];
        (rules[0]["health"] == "err" && rules[1]["health"] == "err" && rules[2]["state"] == "pending").then_some(())
    })
    .await;
    s3.set_behaviour(S3Behaviour::Healthy);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rule_fails_while_its_results_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let setup = Setup::new(dir.path()).flag("limits-max-global-series-per-user", "1");
    let setup = setup.flag("limits-ruler-max-rule-groups-per-tenant", "1");
    let node = setup.flag("limits-ruler-max-rules-per-rule-group", "1").start().await;
    let row = (vec![("__name__", "seen".to_owned())], vec![(now_ms(), 1.0)]);
    assert_eq!(send(&node.api, encode(&[row])).await.unwrap().0, 204);
    let file = dir.path().join("team.yml");
    std::fs::write(&file, "groups: [{name: g, interval: 1s, rules: [{record: more, expr: seen}]}]\n").unwrap();
    until("rules to be accepted", Duration::from_secs(30), || async {
        (rules_command(&node.api.url, "sync", &file).1 == Some(0)).then_some(())
    })
    .await;
    let last_error = until("the rule to fail", Duration::from_secs(60), || async {
        let (_, text) = node.api.get("/api/v1/rules").await.ok()?;
        let response: Value = serde_json::from_str(&text).ok()?;
        let rule = &response["data"]["groups"][0]["rules"][0];
        (rule["health"] == "err").then(|| rule["lastError"].as_str().unwrap_or_default().to_owned())
    })
    .await;
    assert!(last_error.contains("limit of 1 active series"), "{last_error}");
    let record = "{record: more, expr: seen}";
    for (groups, limit) in [
        (format!("{{name: g, rules: [{record}, {record}]}}"), "rules per rule group"),
        (format!("{{name: g, rules: [{record}]}}, {{name: h, rules: [{record}]}}"), "rule groups"),
    ] {
        std::fs::write(&file, format!("groups: [{groups}]\n")).unwrap();
        let (printed, code) = rules_command(&node.api.url, "sync", &file);
        let expected = format!("per-user {limit} limit (limit: 1 actual: 2) exceeded");
        assert!(code != Some(0) && printed.contains(&expected), "{printed}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_alert_cannot_name_a_tenant_that_its_group_does_not_read() {
    let dir = tempfile::tempdir().unwrap();
    let groups = r#"groups:
      - {name: own, interval: 1s, rules: [
          {alert: External, expr: vector(1)},
          {alert: Result, expr: 'label_replace(vector(1), "__tenant_id__", "b", "", "")'}]}
      - {name: other, interval: 1s, source_tenants: [c], rules: [
          {alert: Rule, expr: vector(1), labels: {__tenant_id__: b}}]}"#;
    std::fs::write(dir.path().join("all.yml"), groups).unwrap();
    let ((received, address), config) = (MockAlertmanager::start().await, dir.path().join("metrolith.yml"));
    let settings = format!(
        "rule_files: [all.yml]\nrule_files_tenant: a\nexternal_labels: {{__tenant_id__: b}}\nalerting:\n  \
         alert_relabel_configs: [{{source_labels: [__tenant_id__], target_label: tenant}}]\n  \
         alertmanagers: [{{static_configs: [{{targets: ['{address}']}}]}}]\n"
    );
    std::fs::write(&config, settings).unwrap();
    let node = Setup::new(dir.path()).flag("config", config.to_str().unwrap()).start().await;
    for (name, original) in [("External", None), ("Result", Some("b")), ("Rule", Some("b"))] {
        let labels = until("the alert", Duration::from_secs(30), || async {
            received.0.lock().iter().map(|alert| alert["labels"].clone()).find(|labels| labels["alertname"] == name)
        })
        .await;
        let tenants = ["tenant", "__tenant_id__", "original___tenant_id__"].map(|label| labels[label].as_str());
        assert_eq!(tenants, [Some("a"), None, original], "{name}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_groups_from_rule_files_may_read_several_tenants() {
    let dir = tempfile::tempdir().unwrap();
    let (file, data) = (dir.path().join("all.yml"), dir.path().join("node"));
    let rules = "{record: seen, expr: sum by (__tenant_id__) (seen)}, {record: b, expr: 'seen{__tenant_id__=~\"b|c\"}'}, \
                 {alert: X, expr: 'seen{host=\"x\"} > 0'}";
    let text = format!("groups: [{{name: g, interval: 1s, source_tenants: [a, b, a], rules: [{rules}]}}]\n");
    std::fs::write(&file, &text).unwrap();
    std::fs::create_dir_all(&data).unwrap();
    let (received, address) = MockAlertmanager::start().await;
    let config = dir.path().join("metrolith.yml");
    let alerting = format!("alerting: {{alertmanagers: [{{static_configs: [{{targets: ['{address}']}}]}}]}}\n");
    std::fs::write(&config, format!("rule_files: [all.yml]\n{alerting}")).unwrap();
    let node = Setup::new(&data).flag("config", config.to_str().unwrap()).start().await;
    for (tenant, value) in [("a", 1.0), ("b", 2.0), ("c", 3.0)] {
        let row = |host: &str| (vec![("__name__", "seen".to_owned()), ("host", host.into())], vec![(now_ms(), value)]);
        assert_eq!(send_as(&node.api, tenant, encode(&[row("x"), row("y")])).await.unwrap().0, 204);
    }
    let found = until("the results", Duration::from_secs(30), || async {
        let found = node.api.instant("{__name__=~'seen|b'}", now_ms()).await.ok()?;
        (found.as_array()?.len() == 4).then_some(found)
    })
    .await;
    let format_row = |item: &Value| format!("{} {}", item["metric"], item["value"][1].as_str().unwrap());
    let expected = [
        r#"{"__name__":"b","__tenant_id__":"b","host":"x"} 2"#,
        r#"{"__name__":"b","__tenant_id__":"b","host":"y"} 2"#,
        r#"{"__name__":"seen","__tenant_id__":"a"} 2"#,
        r#"{"__name__":"seen","__tenant_id__":"b"} 4"#,
    ];
    assert_eq!(found.as_array().unwrap().iter().map(format_row).collect::<Vec<_>>(), expected);
    until("an alert of each tenant", Duration::from_secs(30), || async {
        let received = received.0.lock();
        let has = |tenant: &str| received.iter().any(|alert| alert["labels"]["__tenant_id__"] == tenant);
        (has("a") && has("b")).then_some(())
    })
    .await;
    let (printed, code) = rules_command(&node.api.url, "sync", &file);
    assert!(
        code != Some(0) && printed.contains("only groups of the nodes' rule files may read other tenants"),
        "{printed}"
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_alert_resolves_if_its_rule_was_removed_while_the_node_was_stopped() {
    let dir = tempfile::tempdir().unwrap();
    let (alertmanager, address) = MockAlertmanager::start().await;
    let config = dir.path().join("metrolith.yml");
    let alerting = format!("alerting: {{alertmanagers: [{{static_configs: [{{targets: ['{address}']}}]}}]}}");
    std::fs::write(&config, format!("rule_files: [rules.yml]\n{alerting}\n")).unwrap();
    let rules = |names: &[&str]| {
        let rule = |name: &&str| format!("{{alert: {name}, expr: vector(1)}}");
        let rules = names.iter().map(rule).collect::<Vec<_>>().join(", ");
        let text = format!("groups: [{{name: g, interval: 1s, rules: [{rules}]}}]\n");
        std::fs::write(dir.path().join("rules.yml"), text).unwrap();
    };
    let data = dir.path().join("node");
    std::fs::create_dir_all(&data).unwrap();
    let setup = Setup::new(&data).flag("config", config.to_str().unwrap());
    rules(&["Gone", "Stays"]);
    let node = setup.start().await;
    until("both alerts to be sent", Duration::from_secs(30), || async {
        (alertmanager.received().len() == 2).then_some(())
    })
    .await;
    node.stop().await;
    rules(&["Stays"]);
    let node = setup.start().await;
    until("the alert to be resolved", Duration::from_secs(30), || async {
        alertmanager.received()["Gone"].iter().any(|(_, is_resolved)| *is_resolved).then_some(())
    })
    .await;
    assert!(
        alertmanager.received()["Stays"].iter().all(|(_, is_resolved)| !is_resolved),
        "{:?}",
        alertmanager.received()
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_of_one_alert_shows_where_it_was_sent() {
    let dir = tempfile::tempdir().unwrap();
    let (_alertmanager, address) = MockAlertmanager::start().await;
    let rules =
        "groups: [{name: g, interval: 1s, rules: [{alert: Early, expr: vector(1)}, {alert: Late, expr: late}]}]";
    std::fs::write(dir.path().join("rules.yml"), rules).unwrap();
    // The mock answers 404 below the prefix.
    let targets = format!("static_configs: [{{targets: ['{address}']}}]");
    let alerting = format!("alerting: {{alertmanagers: [{{{targets}}}, {{path_prefix: /wrong, {targets}}}]}}");
    let config = dir.path().join("metrolith.yml");
    std::fs::write(&config, format!("rule_files: ['{}']\n{alerting}", dir.path().join("rules.yml").display())).unwrap();
    let node = Setup::new(dir.path()).flag("config", config.to_str().unwrap()).start().await;
    let data = async |path: &str| {
        let (_, text) = node.api.get(&format!("/api/v1/alerting/{path}")).await.ok()?;
        Some(serde_json::from_str::<Value>(&text).ok()?["data"].take())
    };
    // The events of an alert, once there are at least its change and one attempt per Alertmanager.
    let events_of = async |name: &str| {
        let alerts = data(&format!("instances?search={name}")).await?;
        let log = data(&format!("log?fingerprint={}", alerts["alerts"][0]["fingerprint"].as_str()?)).await?;
        log["events"].as_array().filter(|events| events.len() >= 3).cloned()
    };
    let timeout = Duration::from_secs(60);
    until("the first alert to be sent", timeout, async || events_of("Early").await).await;
    assert!(Ledger::default().write(&node.api, "late", 0..1, now_ms()).await);
    let late = until("the second alert to be sent", timeout, async || events_of("Late").await).await;

    // The group's attempts for the first alert are not among those of the second.
    assert_eq!((late.len(), &late[2]["state"]), (3, &"firing".into()), "{late:?}");
    for attempt in &late[..2] {
        let is_wrong = attempt["alertmanager"].as_str().unwrap().contains("/wrong");
        assert_eq!((attempt["error"].is_string(), &attempt["inferred"]), (is_wrong, &false.into()), "{attempt}");
    }
    let is_success = |event: &&Value| event["alertmanager"].is_string() && event["error"].is_null();
    assert_eq!(events_of("Early").await.unwrap().iter().filter(is_success).count(), 1);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_alertmanagers_leaves_alerts_to_the_others() {
    let dir = tempfile::tempdir().unwrap();
    let (alertmanager, address) = MockAlertmanager::start().await;
    let config = dir.path().join("metrolith.yml");
    let alerting = format!("alerting: {{alertmanagers: [{{static_configs: [{{targets: ['{address}']}}]}}]}}");
    std::fs::write(&config, alerting).unwrap();
    let mut cluster = Cluster::start(dir.path(), 1, &[("config", config.to_str().unwrap())]).await;
    std::fs::write(&config, "").unwrap();
    cluster.add().await;
    let (api, timeout) = (cluster.apis().remove(1), Duration::from_secs(60));
    for n in 0..GROUPS {
        // `for` gives both nodes time to pulse before an alert fires.
        let group = format!("{{name: g{n}, interval: 1s, rules: [{{alert: A{n}, expr: vector(1), for: 2s}}]}}");
        until("the group to be accepted", timeout, async || {
            let (status, _) = api.post("/config/v1/rules/tests", &[], group.clone().into_bytes()).await.ok()?;
            (status == 202).then_some(())
        })
        .await;
    }
    until("all alerts to arrive", timeout, async || (alertmanager.received().len() == GROUPS).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_node_accepts_rules_as_soon_as_it_is_ready() {
    let dir = tempfile::tempdir().unwrap();
    let node = Setup::new(dir.path()).start().await;
    let group = b"{name: g, rules: [{alert: A, expr: none}]}".to_vec();
    let reply = node.api.post("/config/v1/rules/tests", &[], group).await.unwrap();
    assert_eq!(reply.0, 202, "{reply:?}");
    node.stop().await;
}
