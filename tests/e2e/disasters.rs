//! Runs the commands of each row of the table in `docs/backup.md` as printed, under load, on an S3 server. After each,
//! every sample that the row promises must be there, and the tenant must be paged.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::sync::Mutex;

use crate::support::cluster::Cluster;
use crate::support::http::Api;
use crate::support::node::Setup;
use crate::support::s3::{S3, S3Behaviour};
use crate::support::writer::{AckStatus, Ledger, encode, import, send, value_of};
use crate::support::{now_ms, until};

const PAGE: &str = include_str!("../../docs/backup.md");
const TIMEOUT: Duration = Duration::from_secs(180);
const DAY_MS: i64 = 86_400_000;
const BUCKET: &str = "s3://metrics/prod";
const LIMITS: &str = "/api/v1/admin/tenants/anonymous/limits";

fn rows() -> impl Iterator<Item = (&'static str, &'static str)> {
    PAGE.split("\n## ").next().unwrap().lines().filter_map(|line| line.strip_prefix("| [")?.split_once(']'))
}

#[test]
fn every_row_is_run() {
    assert!(rows().count() >= 10);
    rows().for_each(|(name, _)| assert!(include_str!("disasters.rs").contains(&format!("row({name:?}")), "{name}"));
}

/// Changes a byte of the oldest series file.
fn damage(bucket: &Path) {
    let mut files = glob::glob(&format!("{}/tables/*/resolution=raw/kind=series/*/*", bucket.display())).unwrap();
    let file = files.next().unwrap().unwrap();
    let mut bytes = std::fs::read(&file).unwrap();
    bytes[20] ^= 1;
    std::fs::write(file, bytes).unwrap();
}

struct Site {
    cluster: Cluster,
    s3: S3,
    variables: BTreeMap<&'static str, String>,
    /// The load writes while it can lock this.
    ledger: Arc<Mutex<Ledger>>,
    pages: Arc<Mutex<String>>,
    dir: tempfile::TempDir,
}

impl Site {
    async fn start(nodes: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (s3, key) = (S3::start(dir.path()).await, dir.path().join("key"));
        std::fs::write(&key, "k".repeat(32)).unwrap();
        let config = dir.path().join("config");
        std::fs::write(&config, "limits: {retention: 2y}").unwrap();
        let flags = [
            ("config", config.to_str().unwrap()),
            ("bucket", BUCKET),
            ("shards", "2"),
            ("small-tenant-series", "0"),
            ("archive-interval", "2s"),
            ("compaction-check-interval", "24h"),
            ("archive-key-file", key.to_str().unwrap()),
            ("alertmanager-enabled", "true"),
            ("limits-alertmanager-allowed-networks", "127.0.0.1/32"),
            ("limits-out-of-order-time-window", "1y"),
        ];
        let cluster = Cluster::start_with_env(dir.path(), nodes, &flags, s3.env()).await;
        let mut variables = BTreeMap::from_iter(s3.env());
        let named = [("BUCKET", BUCKET), ("BACKUP", "s3://metrics/backup"), ("TENANT", "anonymous")];
        variables.extend(named.map(|(name, value)| (name, value.to_owned())));
        let site = Self { cluster, s3, variables, ledger: Arc::default(), pages: Arc::default(), dir };
        // Records the time, without which nothing expires.
        site.api().compact().await;
        site.configure().await;
        let (ledger, apis) = (Arc::clone(&site.ledger), site.cluster.apis());
        tokio::spawn(async move {
            for api in apis.iter().cycle() {
                ledger.lock().await.send(api, "load", 0..20, now_ms()).await;
                tokio::time::sleep(Duration::from_millis(250)).await;
            }
        });
        site
    }

    async fn configure(&self) {
        let (listener, pages) = (tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap(), Arc::clone(&self.pages));
        let url = format!("http://{}/secret-token", listener.local_addr().unwrap());
        let pager = axum::Router::new().fallback(async move |body: String| *pages.lock().await += &body);
        tokio::spawn(async move { axum::serve(listener, pager).await });
        let config = json!({
            "route": {"receiver": "pager", "group_by": ["..."], "group_wait": "0s"},
            "receivers": [{"name": "pager", "webhook_configs": [{"url": url}]}],
        });
        self.post("/mimir/api/v1/alerts", json!({"alertmanager_config": config.to_string()})).await;
        let rules = json!({"name": "g", "interval": "2s", "query_offset": "0s", "rules": [{"alert": "Broken", "expr": "broken"}]});
        self.post("/prometheus/config/v1/rules/team", rules).await;
        let silence = json!({
            "matchers": [{"name": "a", "value": "b", "isRegex": false}], "createdBy": "test", "comment": "kept",
            "startsAt": "2020-01-01T00:00:00Z", "endsAt": "2120-01-01T00:00:00Z",
        });
        self.post("/alertmanager/api/v2/silences", silence).await;
        let pushed = self.api().post("/metrics/job/kept", &[], b"batch 1\n".to_vec()).await.unwrap();
        assert_eq!(pushed.0, 200, "{pushed:?}");
        let request = reqwest::Client::builder().no_proxy().build().unwrap().put(format!("{}{LIMITS}", self.api().url));
        request.json(&json!({"max_global_series_per_user": 123_456})).send().await.unwrap().error_for_status().unwrap();
    }

    fn api(&self) -> Api {
        self.cluster.setup(self.cluster.running().first().copied().unwrap_or(0)).api()
    }

    async fn post(&self, path: &str, body: Value) {
        let body = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
        let reply = self.api().post(path, &[("Content-Type", "application/json")], body).await.unwrap();
        assert!(reply.0 < 300, "{path}: {reply:?}");
    }

    async fn set_retention(&self, retention: &str) {
        std::fs::write(self.dir.path().join("config"), format!("limits: {{retention: {retention}}}")).unwrap();
        self.post("/-/reload", Value::Null).await;
    }

    async fn delete(&self, metric: &str) {
        self.post(&format!("/api/v1/admin/tsdb/delete_series?match[]={metric}"), Value::Null).await;
        self.post("/api/v1/admin/tsdb/clean_tombstones", Value::Null).await;
    }

    async fn write(&self, metric: &str, t: i64) {
        let body = encode(&[(vec![("__name__", metric.into()), ("series", "0".into())], vec![(t, value_of(0, t))])]);
        until("a write", TIMEOUT, || async { (send(&self.api(), body.clone()).await.ok()?.0 == 204).then_some(()) })
            .await;
    }

    async fn import(&self, metric: &str, t: i64) {
        let labels = vec![("__name__", metric.into()), ("series", "0".into())];
        import(&self.api(), &[(labels, vec![(t, value_of(0, t))])]).await;
    }

    async fn count(&self, metric: &str) -> usize {
        let found = self.api().instant(&format!("{metric}[1y]"), now_ms()).await.unwrap();
        found[0]["values"].as_array().map_or(0, Vec::len)
    }

    async fn shows(&self, path: &str, text: &str) {
        until(text, TIMEOUT, || async { self.api().get(path).await.ok()?.1.contains(text).then_some(()) }).await;
    }

    async fn try_run(&self, command: &str) -> Result<String, String> {
        let mut shell = tokio::process::Command::new("sh");
        shell.args(["-c", &command.replacen("metrolith", "\"$0\"", 1), env!("CARGO_BIN_EXE_metrolith")]);
        let output = shell.envs(&self.variables).env("METROLITH_URL", self.api().url).output().await.unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        println!("$ {command}\n{text}");
        if output.status.success() { Ok(text) } else { Err(text) }
    }

    async fn run(&self, command: &str) -> String {
        self.try_run(command).await.unwrap()
    }

    /// Runs the commands of a row. One with `--yes` also runs without it before, and again afterwards.
    async fn row(&mut self, name: &str) {
        let cells = rows().find(|(found, _)| *found == name).unwrap().1;
        for command in cells.split('`').filter(|part| part.starts_with("metrolith ")) {
            if let Some(flags) = command.strip_prefix("metrolith serve") {
                let flags = self.run(&format!("echo {flags}")).await;
                self.serve(flags.trim().trim_start_matches("--").split_once(' ')).await;
                continue;
            }
            if let Some(plan) = command.strip_suffix(" --yes") {
                assert!(self.run(plan).await.contains("nothing was changed"));
                self.run(command).await;
            }
            let output = self.run(command).await;
            let delete = output.lines().find(|line| line.contains(" delete ") && line.ends_with("mistaken"));
            self.variables.extend(delete.map(|line| ("VERSION", line.split_whitespace().next().unwrap().to_owned())));
        }
    }

    async fn serve(&mut self, flag: Option<(&str, &str)>) {
        let stopped = Vec::from_iter((0..self.cluster.apis().len()).filter(|n| !self.cluster.running().contains(n)));
        flag.inspect(|(name, value)| stopped.iter().for_each(|n| self.cluster.set(*n, name, value)));
        self.cluster.restart_all(&stopped).await;
        self.cluster.wait_until_converged().await;
    }

    /// Takes directories out of the bucket, each at once, because the cluster may be writing to it.
    fn remove(&self, pattern: &str) {
        let found =
            Vec::from_iter(glob::glob(&format!("{}/metrics/prod/{pattern}", self.dir.path().display())).unwrap());
        assert!(!found.is_empty(), "{pattern}");
        for dir in found {
            std::fs::rename(dir.unwrap(), tempfile::tempdir_in(&self.dir).unwrap().path()).unwrap();
        }
    }

    fn marker(&self) -> PathBuf {
        self.dir.path().join("metrics/prod/_metrolith/cluster")
    }

    /// Kills a node and takes its disk away. `DIR` names it, and `ID` its cluster.
    fn lose(&mut self, n: usize) {
        self.cluster.kill9(n);
        let kept = self.dir.path().join(format!("lost-{n}-{}", now_ms()));
        std::fs::rename(self.cluster.setup(n).dir.join("data"), &kept).unwrap();
        let id = std::fs::read_to_string(self.marker()).unwrap();
        self.variables.extend([("DIR", kept.display().to_string()), ("ID", id.trim().to_owned())]);
    }

    /// Returns once every node has applied every acknowledged write. It asks for a time that no block has.
    async fn catch_up(&self) {
        for api in self.cluster.apis() {
            until("a node to catch up", TIMEOUT, || async { api.instant("load", now_ms() + DAY_MS).await.ok() }).await;
        }
    }

    async fn check_samples(&self, ledger: &Ledger) {
        for api in self.cluster.running().into_iter().map(|n| self.cluster.setup(n).api()) {
            let check = || async {
                ledger
                    .check(&api, "load", now_ms() - 365 * DAY_MS, now_ms())
                    .await
                    .inspect_err(|e| println!("{e}"))
                    .ok()
            };
            until("all acknowledged samples", TIMEOUT, check).await;
        }
    }

    async fn check(&self) {
        let incident = format!("incident-{}", now_ms());
        let body = encode(&[(vec![("__name__", "broken".into()), ("id", incident.clone())], vec![(now_ms(), 1.0)])]);
        let is_paged = || async {
            send(&self.api(), body.clone()).await.ok()?;
            self.pages.lock().await.contains(&incident).then_some(())
        };
        until("a page", TIMEOUT, is_paged).await;
        self.check_samples(&*self.ledger.lock().await).await;
        for (path, text) in [("/alertmanager/api/v2/silences", "kept"), ("/api/v1/metrics", "kept"), (LIMITS, "123456")]
        {
            self.shows(path, text).await;
        }
    }

    async fn write_history(&self) {
        for t in [300, 100, 10].map(|days| now_ms() - days * DAY_MS) {
            self.import("load", t).await;
            self.ledger.lock().await.record(0, t, AckStatus::Acknowledged);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn a_cluster_comes_back_from_one_most_and_all_lost_disks() {
    let mut site = Site::start(3).await;
    let load = Arc::clone(&site.ledger);
    site.cluster.share_join_list();
    site.write_history().await;
    site.shows("/metrics", "metrolith_catalog_backlog_versions 0").await;
    site.catch_up().await;
    site.s3.set_behaviour(S3Behaviour::Unavailable);
    site.lose(1);
    site.row("One disk").await;
    let new = site.cluster.node(1);
    until("an answer without the bucket", TIMEOUT, || async { new.api.instant("load", now_ms()).await.ok() }).await;
    until("rules to move", TIMEOUT, || async { new.program.log().contains("leaving rules").then_some(()) }).await;
    site.s3.set_behaviour(S3Behaviour::Healthy);
    site.check().await;

    // These samples are on the disks alone.
    site.s3.set_behaviour(S3Behaviour::Unavailable);
    site.write("unarchived", now_ms()).await;
    let ledger = load.lock().await;
    site.catch_up().await;
    site.cluster.stop(2).await;
    (0..2).for_each(|n| site.lose(n));
    drop(ledger);
    site.s3.set_behaviour(S3Behaviour::Healthy);
    site.variables.insert("DIR", site.cluster.setup(2).dir.join("data").display().to_string());
    for step in ["recover-saved", "recover-moved"] {
        let killed =
            site.try_run(&format!("METROLITH_CRASH_AT={step} metrolith cluster recover --data-dir $DIR --yes")).await;
        assert!(killed.unwrap_err().contains(step));
        assert!(site.cluster.setup(2).start_expecting_failure().await.contains("run it again"));
    }
    site.row("Most disks").await;
    site.serve(None).await;
    assert_eq!(site.count("unarchived").await, 1);
    site.check().await;

    site.write("private", now_ms()).await;
    let ledger = load.lock().await;
    // This brings the archive up to date, as its interval would.
    let archive =
        || async { site.api().get("/api/v1/admin/archive/settings").await.ok().filter(|reply| reply.0 != 503) };
    let archived = until("the archive", TIMEOUT, archive).await.1;
    assert!(archived.contains("Broken") && !archived.contains("secret-token"), "{archived}");
    site.s3.set_behaviour(S3Behaviour::Unavailable);
    site.write("last_minute", now_ms()).await;
    site.catch_up().await;
    let mut directories = Vec::new();
    for n in 0..3 {
        site.lose(n);
        directories.push(site.variables["DIR"].clone());
    }
    drop(ledger);
    site.s3.set_behaviour(S3Behaviour::Healthy);
    site.row("Every disk").await;
    assert_eq!([site.count("private").await, site.count("last_minute").await], [1, 0]);
    site.check().await;

    site.delete("private").await;
    site.variables.insert("DIR", directories[1..].join(" "));
    site.row("A data directory").await;
    assert_eq!([site.count("private").await, site.count("last_minute").await], [0, 1]);
    site.check().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn an_archived_value_still_wins_against_a_later_import() {
    let (mut site, t) = (Site::start(1).await, now_ms());
    let value = async |site: &Site| site.api().instant("first", t).await.unwrap()[0]["value"][1].clone();
    site.write("first", t).await;
    let (written, file) = (value(&site).await, site.dir.path().join("later.prom"));
    std::fs::write(&file, format!("first{{series=\"0\"}} -1 {t}\n")).unwrap();
    site.run(&format!("metrolith import --format prometheus {}", file.display())).await;
    assert_eq!(value(&site).await, written);
    assert_eq!(site.api().get("/api/v1/admin/archive/settings").await.unwrap().0, 200);
    site.lose(0);
    site.row("Every disk").await;
    assert_eq!(value(&site).await, written);
    site.api().compact().await;
    assert_eq!(value(&site).await, written);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn shards_without_a_replica_come_back_from_the_archive() {
    let mut site = Site::start(3).await;
    assert!(site.try_run("metrolith cluster replication 1").await.unwrap_err().contains("--yes"));
    site.run("metrolith cluster replication 1 --yes --wait").await;
    site.shows("/api/v1/cluster", "replication_low").await;
    let status = site.cluster.status().await.unwrap();
    let shard = status["groups"].as_array().unwrap().last().unwrap();
    let lost = shard["replicas"][0]["node"].as_u64().unwrap() as usize - 1;
    let ledger = Arc::clone(&site.ledger).lock_owned().await;
    assert_eq!(site.api().get("/api/v1/admin/archive/settings").await.unwrap().0, 200);
    site.lose(lost);
    drop(ledger);
    site.variables.insert("NODES", format!("n{lost}"));
    site.row("Some shards").await;
    site.check().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn a_retention_and_a_delete_are_undone_and_other_deletes_stay() {
    let mut site = Site::start(1).await;
    let earlier = now_ms() - 100 * DAY_MS;
    site.write_history().await;
    for metric in ["mistaken", "private", "expired_private"] {
        site.write(metric, earlier).await;
    }
    site.api().compact().await;
    site.set_retention("2d").await;
    site.api().compact().await;
    site.shows("/api/v1/cluster", "can be undone until").await;
    assert!(site.run("metrolith table restore --yes").await.contains("correct it first"));
    site.delete("expired_private").await;
    site.set_retention("2y").await;
    assert_eq!(site.count("mistaken").await, 0);
    site.row("A retention").await;
    site.check().await;

    site.delete("mistaken").await;
    site.delete("private").await;
    site.write("private", earlier + 1).await;
    site.write("mistaken", earlier + 1).await;
    site.api().compact().await;
    site.row("A delete").await;
    for _ in 0..2 {
        for (metric, count) in [("mistaken", 2), ("private", 1), ("expired_private", 0)] {
            assert_eq!(site.count(metric).await, count, "{metric}");
            let from_rollups =
                site.api().instant(&format!("count_over_time({metric}[300d])"), now_ms() / DAY_MS * DAY_MS).await;
            assert_eq!(from_rollups.unwrap()[0]["value"][1].as_str().unwrap_or("0"), count.to_string(), "{metric}");
        }
        site.post("/api/v1/admin/tsdb/clean_tombstones", Value::Null).await;
        site.api().compact().await;
    }
    site.check().await;
    site.run("metrolith table verify --bucket $BUCKET").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn a_backup_brings_back_a_bucket_a_tenant_and_everything() {
    let mut site = Site::start(1).await;
    let bucket = site.dir.path().join("metrics/prod");
    site.write_history().await;
    assert!(site.try_run("metrolith backup --to $BUCKET").await.unwrap_err().contains("choose an empty location"));
    assert!(site.try_run("METROLITH_CRASH_AT=backup-copied metrolith backup --to $BACKUP").await.is_err());
    site.run("metrolith backup --to $BACKUP").await;
    site.import("after_backup", now_ms() - 5 * DAY_MS).await;
    assert_eq!(site.count("after_backup").await, 1);
    site.shows("/metrics", "metrolith_catalog_backlog_versions 0").await;
    std::fs::rename(bucket.join("tables"), site.dir.path().join("emptied")).unwrap();
    assert!(site.api().post("/api/v1/admin/flush", &[], Vec::new()).await.unwrap().1.contains("has no version"));
    site.shows("/api/v1/cluster", "table_unreadable").await;
    site.row("Files of the bucket").await;
    assert_eq!(site.count("after_backup").await, 0);
    site.check().await;

    let ledger = Arc::clone(&site.ledger).lock_owned().await;
    site.api().compact().await;
    assert!(site.run("metrolith backup --to $BACKUP --keep 1 --yes").await.contains("removed 1 older"));
    site.lose(0);
    std::fs::remove_dir_all(&bucket).unwrap();
    drop(ledger);
    let early = site.cluster.setup(0).clone().flag("take-over-bucket", &site.variables["ID"]);
    assert!(!early.run().wait_for_exit(TIMEOUT).await.success(), "there is nothing to take over yet");
    let key = site.dir.path().join("key");
    std::fs::write(&key, "w".repeat(32)).unwrap();
    site.row("The bucket and every disk").await;
    site.shows("/api/v1/cluster", "lack their Alertmanager configuration").await;
    std::fs::write(&key, "k".repeat(32)).unwrap();
    site.check().await;
    damage(&bucket);
    site.run("metrolith restore --from $BACKUP --to $BUCKET --yes").await;
    site.run("metrolith table verify --bucket $BUCKET").await;

    let reader_dir = tempfile::tempdir().unwrap();
    let reader = Setup::new(reader_dir.path()).flag("read-only", "true").flag("bucket", BUCKET);
    let reader = site.s3.env().iter().fold(reader, |setup, (name, value)| setup.env(name, value)).start().await;
    assert_eq!(send(&reader.api, Vec::new()).await.unwrap().0, 403);
    let ledger = Arc::clone(&site.ledger).lock_owned().await;
    site.variables.insert("BACKUP", site.dir.path().join("second").display().to_string());
    site.run("metrolith backup --to $BACKUP").await;
    damage(&site.dir.path().join("second"));
    assert!(site.run("metrolith backup --to $BACKUP --verify").await.contains("is damaged"));
    until("the reader to follow", TIMEOUT, || async { ledger.check(&reader.api, "load", 0, now_ms()).await.ok() })
        .await;
    site.post("/compactor/delete_tenant", Value::Null).await;
    assert_eq!(site.count("load").await, 0);
    drop(ledger);
    site.row("A tenant").await;
    site.check().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_tenant_has_the_rollups_of_series_that_a_rule_has_expired() {
    let (mut site, earlier) = (Site::start(1).await, now_ms() - 100 * DAY_MS);
    for metric in ["brief", "lasting"] {
        site.write(metric, earlier).await;
    }
    site.set_retention("2y, retention_1h: 5y, retention_rules: [{match: brief, keep: 1d}]").await;
    for _ in 0..2 {
        site.api().compact().await;
    }
    site.run("metrolith backup --to $BACKUP").await;
    site.post("/compactor/delete_tenant", Value::Null).await;
    site.row("A tenant").await;
    for metric in ["brief", "lasting"] {
        let count = site.api().instant(&format!("count_over_time({metric}[300d])"), now_ms() / DAY_MS * DAY_MS).await;
        assert_eq!(count.unwrap()[0]["value"][1], "1", "{metric}");
    }
    site.remove("tables/*/resolution=*");
    assert!(
        site.try_run("metrolith restore --from $BACKUP --tenant $TENANT --yes")
            .await
            .unwrap_err()
            .contains("lacks files")
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn an_old_backup_says_what_it_lacks_and_does_not_replace_newer_settings() {
    let (mut site, earlier) = (Site::start(1).await, now_ms() / DAY_MS * DAY_MS - 10 * DAY_MS);
    site.write("old", earlier + 1).await;
    site.run("metrolith backup --to $BACKUP").await;
    site.write("old", earlier + 2).await;
    site.api().compact().await;
    site.shows("/metrics", "metrolith_catalog_backlog_versions 0").await;
    let rules = json!({"name": "g", "rules": [{"alert": "Newer", "expr": "newer"}]});
    site.post("/prometheus/config/v1/rules/later", rules).await;
    site.shows("/api/v1/admin/archive/settings", "Newer").await;
    site.remove("tables/*/resolution=*");
    site.remove("_metrolith/archive");
    let restored = site.try_run("metrolith restore --from $BACKUP --to $BUCKET --yes").await;
    assert!(restored.unwrap_err().contains("rewritten after the backup"));
    site.run("metrolith table accept-loss --yes").await;
    site.row("A tenant").await;
    assert_eq!(site.count("old").await, 1);
    site.shows("/api/v1/admin/archive/settings", "Newer").await;

    // A node that restarts during the replay, without its bucket, must not serve half of the data.
    site.write("archived", now_ms()).await;
    site.shows("/api/v1/admin/archive/settings", "Newer").await;
    site.lose(0);
    site.cluster.set(0, "take-over-bucket", &site.variables["ID"]);
    site.cluster.setup(0).clone().env("METROLITH_CRASH_AT", "replay-imported").run().wait_for_exit(TIMEOUT).await;
    site.s3.set_behaviour(S3Behaviour::Unavailable);
    let mut node = site.cluster.setup(0).run();
    site.shows("/-/ready", "waiting for the bucket").await;
    node.kill9();
    site.s3.set_behaviour(S3Behaviour::Healthy);
    site.serve(None).await;
    assert_eq!(site.count("archived").await, 1);
    site.shows("/prometheus/config/v1/rules", "Newer").await;
}
