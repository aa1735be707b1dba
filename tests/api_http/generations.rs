//! Backups and restores across the clusters that follow each other on a bucket, and on copies of it.

mod purposes;

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use futures::future::join_all;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use super::requests::metric;
use super::{TestNode, now_ms};

/// A directory with nodes, buckets and the location `backups`. Commands run in it.
struct Site(tempfile::TempDir);

impl Site {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    async fn start_with(&self, bucket: &str, setting: (&str, &str)) -> anyhow::Result<TestNode> {
        let (dir, bucket) = (tempfile::tempdir_in(&self.0).unwrap().keep(), self.0.path().join(bucket));
        TestNode::try_start(&dir, &[("bucket", bucket.to_str().unwrap()), setting], &[]).await
    }

    async fn start(&self, bucket: &str, id: &str) -> TestNode {
        self.start_with(bucket, ("take_over_bucket", id)).await.unwrap()
    }

    async fn refusal(&self, bucket: &str, id: &str) -> String {
        self.start_with(bucket, ("take_over_bucket", id)).await.err().unwrap().to_string()
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_metrolith"));
        command.args(line.split_whitespace()).current_dir(&self.0);
        command
    }

    async fn run(&self, line: &str) -> Result<String, String> {
        let output = self.command(line).output().await.unwrap();
        let text = String::from_utf8([output.stderr, output.stdout].concat()).unwrap();
        if output.status.success() { Ok(text) } else { Err(text) }
    }

    /// Returns the backup's time, as `--at` takes it.
    async fn back_up(&self, node: &TestNode, flags: &str) -> Result<String, String> {
        // That time has whole seconds.
        tokio::time::sleep(Duration::from_secs(1)).await;
        let text = self.run(&format!("backup --to ./backups --url {} {flags}", node.url)).await?;
        Ok(text.split_once("backup of ").unwrap().1[..19].replace(' ', "T"))
    }

    /// Restores in production's place. Returns the printed id.
    async fn restore(&self, bucket: &str, flags: &str) -> Option<String> {
        self.restore_with(bucket, &format!("--replace-production {flags}")).await
    }

    async fn restore_with(&self, bucket: &str, flags: &str) -> Option<String> {
        let text = self.run(&format!("restore --from ./backups --to ./{bucket} --yes {flags}")).await.unwrap();
        Some(text.split_once("--take-over-bucket ")?.1.trim().to_owned())
    }

    fn owner(&self, bucket: &str) -> String {
        fs::read_to_string(self.0.path().join(bucket).join("_metrolith/cluster")).unwrap().trim().to_owned()
    }

    fn rename(&self, from: &str, to: &str) {
        fs::rename(self.0.path().join(from), self.0.path().join(to)).unwrap();
    }

    fn lose(&self, bucket: &str) {
        fs::rename(self.0.path().join(bucket), tempfile::tempdir_in(&self.0).unwrap().keep()).unwrap();
    }
}

async fn eventually(what: &str, holds: impl AsyncFn() -> bool) {
    let wait = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    assert!(tokio::time::timeout(Duration::from_secs(180), wait).await.is_ok(), "waiting for {what}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_is_exactly_the_last_restored_backup_and_harms_neither_the_original_nor_its_backups() {
    let site = Site::new();
    let node = site.start("prod", "").await;
    node.store_sample("a", 9000).await;
    node.set_rule_group("a", "{name: g, rules: [{alert: Earlier, expr: absent_metric}]}").await;
    let first = site.back_up(&node, "").await.unwrap();
    node.store_sample("a", 0).await;
    node.store_sample("b", 0).await;
    node.set_rule_group("a", "{name: g, rules: [{alert: Later, expr: absent_metric}]}").await;
    site.back_up(&node, "").await.unwrap();

    let id = site.restore_with("copy", "--drill").await.unwrap();
    let mut interrupted = site.command("restore --from ./backups --to ./copy --yes");
    assert!(!interrupted.env("METROLITH_CRASH_AT", "restore-copied").output().await.unwrap().status.success());
    assert!(site.refusal("copy", &id).await.contains("not restored completely"));
    assert_eq!(site.restore_with("copy", &format!("--at {first}")).await.unwrap(), id);
    assert!(site.refusal("prod", &id).await.contains("the id of a restored copy"));
    assert_eq!([site.restore("prod", "").await, site.restore_with("prod", "").await], [None, None]);

    let drill = site.start("copy", &id).await;
    assert_eq!([drill.count_stored("a").await, drill.count_stored("b").await], [Ok(1), Ok(0)]);
    eventually("the rule", async || drill.api_get_as(Some("a"), "rules", &[]).await.body.contains("Earlier")).await;
    let forced = format!("--keep 1 --yes --take-over {}", site.owner("prod"));
    assert!(site.back_up(&drill, &forced).await.unwrap_err().contains("a drill"));
    assert!(site.run("restore --from ./backups --to ./copy --drill --yes").await.unwrap_err().contains("belongs to"));
    drill.stop().await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn a_successor_reuses_versions_without_confusing_backups_or_readers() {
    let site = Site::new();
    let (node, mut times) = (site.start("prod", "").await, Vec::new());
    for age_ms in [9000, 0] {
        node.store_sample("a", age_ms).await;
        times.push(site.back_up(&node, "").await.unwrap());
    }
    node.store_sample("b", 0).await;
    let samples = async |node: &TestNode| node.data_as(Some("a"), "query", &[("query", "up[1h]")]).await;
    let (former, former_samples) = (site.owner("prod"), samples(&node).await);
    let reader = site.start_with("prod", ("read_only", "true")).await.unwrap();
    assert_eq!(samples(&reader).await, former_samples);
    node.stop().await;
    site.lose("prod");
    site.restore("prod", &format!("--at {}", times[0])).await.unwrap();
    // Earlier releases printed this id.
    let node = site.start("prod", &former).await;
    node.store_sample("a", 0).await;
    eventually("no table", async || reader.count_stored("b").await == Ok(0)).await;
    eventually("the new table", async || samples(&reader).await == samples(&node).await).await;
    reader.stop().await;

    site.back_up(&node, "--keep 2 --yes").await.unwrap();
    let clone = site.start("clone", &site.restore("clone", &format!("--at {}", times[1])).await.unwrap()).await;
    assert_eq!(samples(&clone).await, former_samples);
    let flag = format!("--take-over {}", site.owner("prod"));
    assert!(site.back_up(&clone, "").await.unwrap_err().contains(&flag));
    site.back_up(&clone, &flag).await.unwrap();
    assert!(site.back_up(&node, "").await.unwrap_err().contains("another cluster"));
    clone.stop().await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn a_running_cluster_claims_the_backup_of_its_predecessor_but_not_of_a_stranger() {
    let site = Site::new();
    let node = site.start("prod", "").await;
    node.store_sample("a", 9000).await;
    site.back_up(&node, "").await.unwrap();
    node.stop().await;
    let forced = format!("--keep 1 --yes --take-over {}", site.owner("prod"));
    assert!(site.run("restore --from ./backups --to ./backups --yes").await.unwrap_err().contains("the backup itself"));
    let node = site.start("prod", &site.owner("prod")).await;
    let successor = site.owner("prod");
    site.lose("prod");
    site.restore("prod", "").await.unwrap();
    eventually("the claim", async || site.owner("prod") == successor).await;
    site.run(&format!("table accept-loss --yes --url {}", node.url)).await.unwrap();
    node.store_sample("a", 0).await;
    assert_eq!(node.count_stored("a").await, Ok(2));
    node.stop().await;

    site.lose("prod");
    let stranger = site.start("prod", "").await;
    stranger.store_sample("a", 0).await;
    assert!(site.back_up(&stranger, &forced).await.unwrap_err().contains("none of their tables"));
    assert!(site.back_up(&stranger, "--keep 1 --yes").await.unwrap_err().contains("another cluster"));
    site.lose("prod");
    let id = site.restore("prod", "").await.unwrap();
    let refusal = site.run(&format!("table accept-loss --yes --url {}", stranger.url)).await.unwrap_err();
    assert!(refusal.contains("never had its table"), "{refusal}");
    assert_eq!(site.owner("prod"), id);
    stranger.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn a_successor_reports_that_backups_have_stopped_until_the_next_one() {
    let site = Site::new();
    site.start("prod", "").await.stop().await;
    let times_ms = [3, 2].map(|days| now_ms() - days * 86_400_000);
    fs::write(site.0.path().join("prod/_metrolith/backup-times"), format!(r#"{{"times_ms":{times_ms:?}}}"#)).unwrap();
    let node = site.start("prod", &site.owner("prod")).await;
    let has_finding = async || node.get("/api/v1/cluster").await.body.contains("backups_stopped");
    let age_in_days = async || {
        let metrics = node.get("/metrics").await.body;
        let line = metrics.lines().find(|line| line.starts_with("metrolith_backup_age_seconds"));
        line.map(|line| line.split_once(' ').unwrap().1.parse::<i64>().unwrap() / 86_400)
    };
    eventually("the finding", &has_finding).await;
    assert_eq!(age_in_days().await, Some(2));
    site.back_up(&node, "").await.unwrap();
    assert_eq!(age_in_days().await, Some(0));
    eventually("its end", async || !has_finding().await).await;
    site.run(&format!("backup --stopped --url {}", node.url)).await.unwrap();
    assert_eq!(age_in_days().await, None);
    node.stop().await;
}

/// Both begin with the same backup, so they use the same epoch.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn a_running_cluster_does_not_claim_the_backup_of_a_sibling() {
    let site = Site::new();
    let parent = site.start("parent", "").await;
    parent.store_sample("anonymous", 9000).await;
    site.back_up(&parent, "").await.unwrap();
    parent.stop().await;
    let node = site.start("prod", &site.restore("prod", "").await.unwrap()).await;
    let sibling = site.start("sibling", &site.restore("sibling", "").await.unwrap()).await;
    // Otherwise the versions of the tables would tell them apart.
    for age_ms in [4000, 3000, 2000, 1000] {
        node.store_sample("anonymous", age_ms).await;
    }
    let expect_refusal = async || {
        site.back_up(&sibling, &format!("--take-over {}", site.owner("parent"))).await.unwrap();
        site.lose("prod");
        let id = site.restore("prod", "").await.unwrap();
        let refusal = site.run(&format!("table accept-loss --yes --url {}", node.url)).await.unwrap_err();
        assert_eq!(site.owner("prod"), id);
        assert!(refusal.contains("this cluster cannot go on with"), "{refusal}");
    };
    assert_eq!(sibling.post_form("admin/tsdb/delete_series", &[("match[]", "up")]).await.status, 204);
    expect_refusal().await;
    sibling.store_sample("anonymous", 0).await;
    expect_refusal().await;
    sibling.stop().await;
    node.stop().await;
}

/// The node finishes the step of a killed command, which the repeated command may be uploading just then.
#[tokio::test(flavor = "multi_thread")]
async fn a_restore_of_a_tenant_succeeds_if_another_run_finishes_its_step() {
    let site = Site::new();
    let node = site.start("prod", "").await;
    node.store_sample("a", 9000).await;
    site.back_up(&node, "").await.unwrap();
    let line = format!("restore --from ./backups --tenant a --as b --yes --url {}", node.url);
    let mut command = site.command(&line);
    command.env("METROLITH_CRASH_AT", "import-upload:stop").stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut stopped = command.kill_on_drop(true).spawn().unwrap();
    let mut lines = BufReader::new(stopped.stderr.as_mut().unwrap()).lines();
    while !lines.next_line().await.unwrap().unwrap().contains("crash point") {}
    site.run(&line).await.unwrap();
    kill_process(Pid::from_raw(stopped.id().unwrap() as i32).unwrap(), Signal::CONT).unwrap();
    let output = stopped.wait_with_output().await.unwrap();
    assert!(output.status.success() && String::from_utf8_lossy(&output.stdout).contains("has finished"), "{output:?}");
    assert_eq!(node.count_stored("b").await, Ok(1));
    node.stop().await;
}

async fn delete(node: &TestNode, selector: &str) {
    assert_eq!(node.post_form("admin/tsdb/delete_series", &[("match[]", selector)]).await.status, 204);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_history_of_a_copy_says_that_it_begins_at_the_backup() {
    let site = Site::new();
    let node = site.start("prod", "").await;
    node.store_sample("anonymous", 9000).await;
    delete(&node, "wrong").await;
    node.store_sample("anonymous", 0).await;
    site.back_up(&node, "").await.unwrap();
    node.stop().await;
    site.restore("copy", "").await.unwrap();
    for (bucket, is_whole) in [("prod", true), ("copy", false)] {
        let text = site.run(&format!("table history --bucket ./{bucket}")).await.unwrap();
        assert_eq!((text.contains("wrong"), text.contains("an earlier backup")), (is_whole, !is_whole), "{text}");
    }
}

/// The original's last delete has the version of the copy's delete, of another commit of the copy, or of none.
#[tokio::test(flavor = "multi_thread")]
async fn a_delete_on_a_copy_covers_a_data_directory_of_the_original() {
    // The cases mostly wait, for backups and for nodes that take over.
    let cases = [(1, false), (2, false), (4, false), (1, true)].map(async |(deletes, reshards)| {
        let site = Site::new();
        let node = TestNode::start_with(site.0.path(), &[("shards", "1")], &[]).await;
        node.store_sample("anonymous", 9000).await;
        site.back_up(&node, "").await.unwrap();
        if reshards {
            // The original then has the epoch of the copy too.
            site.run(&format!("cluster reshard 2 --url {}", node.url)).await.unwrap();
        }
        for n in 0..deletes {
            delete(&node, &format!("other_{n}")).await;
        }
        let t = now_ms();
        assert_eq!(node.write(vec![metric("up", &[(t, 1.0)]), metric("kept", &[(t, 1.0)])]).await.status, 204);
        node.stop().await;

        let copy = site.start("copy", &site.restore("copy", "").await.unwrap()).await;
        delete(&copy, "up").await;
        site.run(&format!("import ./data --with-deleted --url {}", copy.url)).await.unwrap();
        assert_eq!(copy.count_stored("anonymous").await, Ok(0), "{deletes} deletes");
        assert!(copy.instant("kept", t).await.contains("kept"));
        copy.stop().await;
    });
    join_all(cases).await;
}

/// The copy has a later epoch than both deletes. It has written `kept` after the one that it knows from the backup.
#[tokio::test(flavor = "multi_thread")]
async fn a_delete_on_the_original_covers_a_data_directory_of_a_copy() {
    let site = Site::new();
    let node = site.start("prod", "").await;
    node.store_sample("anonymous", 9000).await;
    delete(&node, "kept").await;
    site.back_up(&node, "").await.unwrap();
    let (id, bucket) = (site.restore("copy", "").await.unwrap(), site.0.path().join("copy"));
    let settings = [("shards", "1"), ("bucket", bucket.to_str().unwrap()), ("take_over_bucket", id.as_str())];
    let copy = TestNode::start_with(site.0.path(), &settings, &[]).await;
    let t = now_ms();
    assert_eq!(copy.write(vec![metric("up", &[(t, 1.0)]), metric("kept", &[(t, 1.0)])]).await.status, 204);
    eventually("the record", async || site.0.path().join("data/generation.json").exists()).await;
    copy.stop().await;
    site.lose("copy");

    delete(&node, "up").await;
    site.run(&format!("import ./data --url {}", node.url)).await.unwrap();
    assert_eq!(node.count_stored("anonymous").await, Ok(0));
    assert!(node.instant("kept", t).await.contains("kept"));
    node.stop().await;
}

/// A node in `data` that has made a backup. Its two unflushed samples of `up` were written after a delete.
async fn original_with_a_delete(site: &Site, selector: &str, is_backed_up: bool) -> TestNode {
    let node = start_original(site).await;
    node.store_sample("anonymous", 9000).await;
    if is_backed_up {
        delete(&node, selector).await;
    }
    site.back_up(&node, "").await.unwrap();
    if !is_backed_up {
        delete(&node, selector).await;
    }
    let t = now_ms();
    assert_eq!(node.write(vec![metric("up", &[(t - 1, 1.0), (t, 1.0)])]).await.status, 204);
    node
}

async fn start_original(site: &Site) -> TestNode {
    let bucket = site.0.path().join("prod");
    TestNode::start_with(site.0.path(), &[("shards", "1"), ("bucket", bucket.to_str().unwrap())], &[]).await
}

/// Either way, the newest delete of the copy has the version of the directory's.
#[tokio::test(flavor = "multi_thread")]
async fn a_trimmed_log_stops_an_import_from_the_original_only_if_the_copy_has_deleted() {
    // The cases mostly wait, for backups and for nodes that take over.
    let cases = [(true, 4), (false, 1)].map(async |(is_backed_up, samples)| {
        let site = Site::new();
        original_with_a_delete(&site, "other", is_backed_up).await.stop().await;
        let copy = site.start("copy", &site.restore("copy", "").await.unwrap()).await;
        if !is_backed_up {
            delete(&copy, "up").await;
        }
        copy.store_sample("anonymous", 0).await;
        // Like a trimmed log, that of a backup begins at a checkpoint.
        site.run(&format!("backup --to ./trimmed --url {}", copy.url)).await.unwrap();
        copy.stop().await;
        let [log, trimmed] = ["copy", "trimmed"].map(|bucket| format!("{bucket}/tables/anonymous/_delta_log"));
        site.lose(&log);
        site.rename(&trimmed, &log);

        let copy = site.start("copy", &site.owner("copy")).await;
        let outcome = site.run(&format!("import ./data --url {}", copy.url)).await;
        assert_eq!(outcome.as_ref().is_err_and(|text| text.contains("--with-deleted")), !is_backed_up, "{outcome:?}");
        assert_eq!(copy.count_stored("anonymous").await, Ok(samples), "{outcome:?}");
        copy.stop().await;
    });
    join_all(cases).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn the_replay_of_a_survivor_on_a_copy_applies_only_the_deletes_of_the_copy() {
    for (is_backed_up, samples) in [(true, 2), (false, 0)] {
        let site = Site::new();
        let node = original_with_a_delete(&site, "up", is_backed_up).await;
        // A single node needs no recovery.
        let (cluster, bucket) = (node.data_as(None, "cluster", &[]).await, site.0.path().join("prod"));
        let join = cluster["nodes"][0]["grpc"].as_str().unwrap();
        let settings = [("bucket", bucket.to_str().unwrap()), ("join", join), ("node_name", "second")];
        TestNode::start_with(&site.0.path().join("second"), &settings, &[]).await.stop().await;
        node.stop().await;
        site.lose("prod");
        site.restore("prod", "").await.unwrap();
        site.run("cluster recover --data-dir ./data --yes").await.unwrap();
        let sources = fs::read_dir(site.0.path().join("prod/_metrolith/archive")).unwrap();
        let saved = sources.map(|entry| entry.unwrap().path()).find(|path| path.extension().is_some()).unwrap();
        if !is_backed_up {
            // As if the first attempts at the replay had failed.
            site.rename(saved.to_str().unwrap(), "aside");
            let node = start_original(&site).await;
            delete(&node, "up").await;
            node.stop().await;
            site.rename("aside", saved.to_str().unwrap());
        }
        let node = start_original(&site).await;
        eventually("the replay", async || !has_files(&saved)).await;
        assert_eq!(node.count_stored("anonymous").await, Ok(samples));
        node.stop().await;
    }
}

fn has_files(path: &Path) -> bool {
    path.is_file() || fs::read_dir(path).is_ok_and(|entries| entries.flatten().any(|entry| has_files(&entry.path())))
}
