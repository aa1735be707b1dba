//! An undo and a restore of a tenant add only what is missing.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{join_all, select_all};
use metrolith::config::{ByteSize, Limits};
use metrolith::store::{Bucket, Metrics, TableSnapshot, Tables};
use serde_json::Value;

use super::deleting::stored_samples;
use super::requests::metric;
use super::{TestNode, now_ms};

const HOUR: i64 = 3_600_000;
const DAY: i64 = 24 * HOUR;
const SETTINGS: [(&str, &str); 3] =
    [("write.timeout", "2m"), ("limits.out_of_order_time_window", "1y"), ("shards", "1")];

async fn write(node: &TestNode, name: &str, samples: &[(i64, f64)]) {
    assert_eq!(node.write_as("anonymous", vec![metric(name, samples)]).await.status, 204);
}

async fn admin(node: &TestNode, path: &str) {
    let reply = node.post_form(&format!("admin/{path}"), &[]).await;
    assert!(reply.status / 100 == 2, "{path}: {}", reply.body);
}

async fn table(dir: &Path) -> Arc<TableSnapshot> {
    let bucket = Bucket::open_dir(&dir.join("data/bucket")).unwrap();
    let tables = Tables::new(bucket, Metrics::register(&mut Default::default()));
    tables.latest(&tables.all().await.unwrap()[0]).await.unwrap()
}

/// Deletes a metric, and returns the command that undoes it.
async fn delete(node: &TestNode, dir: &Path, name: &str) -> String {
    admin(node, &format!("tsdb/delete_series?match[]={name}")).await;
    format!("table restore --tenant anonymous --delete {}", table(dir).await.deletes().last().unwrap().version)
}

async fn run(node: &TestNode, words: &str) -> String {
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_metrolith"));
    let output = command.args(words.split(' ')).args(["--url", &node.url]).output().await.unwrap();
    assert!(output.status.success(), "{words}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the command that restores the tenant.
async fn back_up(node: &TestNode, dir: &Path) -> String {
    run(node, &format!("backup --to {}/backup", dir.display())).await;
    format!("restore --from {}/backup --tenant anonymous", dir.display())
}

/// The sum of a metric, on which rollups and raw samples must agree.
async fn sum(node: &TestNode, name: &str) -> String {
    let (query, end) = (format!("sum_over_time({name}[200d])"), (now_ms() / HOUR + 1) * HOUR);
    let value = |result: String| serde_json::from_str::<Value>(&result).unwrap()[0]["value"][1].clone();
    let raw = value(node.instant(&format!("{query} + 0 * changes({name}[200d])"), end).await);
    assert_eq!(value(node.instant(&query, end).await), raw);
    raw.as_str().unwrap_or("0").to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn later_writes_win_and_nothing_is_stored_twice() {
    for way in ["hidden", "rewritten", "backup"] {
        let dir = tempfile::tempdir().unwrap();
        let node = TestNode::start_with(dir.path(), &SETTINGS, &[]).await;
        let (old, recent) = ((now_ms() / DAY - 5) * DAY + HOUR, now_ms() - 60_000);
        write(&node, "a", &[(old - 60 * DAY, 1.0), (old - 1, 2.0), (old, 3.0), (recent - 1, 4.0), (recent, 5.0)]).await;
        write(&node, "b", &[(old, 6.0)]).await;
        node.compact().await;
        let restore = back_up(&node, dir.path()).await;
        let undo = delete(&node, dir.path(), "a").await;
        write(&node, "a", &[(old, 30.0), (recent, 50.0)]).await;
        if way == "rewritten" {
            node.compact().await;
        }
        for _ in 0..2 {
            run(&node, &format!("{} --yes", if way == "backup" { &restore } else { &undo })).await;
            assert_eq!(sum(&node, "a").await, "87", "{way}");
        }
        if way == "hidden" {
            admin(&node, "tsdb/clean_tombstones").await;
        }
        admin(&node, "cluster/flush").await;
        let stored = Vec::from_iter(stored_samples(dir.path()).await.into_iter().map(|(_, value)| value));
        assert_eq!(stored, [1.0, 2.0, 4.0, 30.0, 50.0, 6.0], "{way}");
        node.compact().await;
        assert_eq!(sum(&node, "a").await, "87", "{way}");
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn a_sample_under_two_deletes_returns_once_both_are_undone() {
    let (dir, t) = (tempfile::tempdir().unwrap(), now_ms() - 5 * DAY);
    let node = TestNode::start_with(dir.path(), &SETTINGS, &[]).await;
    for (name, steps) in [("a", [(0, "0"), (1, "43")]), ("b", [(1, "40"), (0, "43")])] {
        write(&node, name, &[(t - 60 * DAY, 1.0), (t - 1, 2.0), (t, 4.0)]).await;
        let first = delete(&node, dir.path(), name).await;
        node.compact().await;
        write(&node, name, &[(t, 40.0)]).await;
        let undos = [first, delete(&node, dir.path(), name).await];
        for (at, expected) in steps {
            node.compact().await;
            let output = run(&node, &format!("{} --yes", undos[at])).await;
            assert_eq!(output.contains("other deletes may"), expected != "43", "{output}");
            assert_eq!(sum(&node, name).await, expected, "{name}");
        }
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn deleted_and_restored_samples_count_once_towards_the_size() {
    let (dir, t) = (tempfile::tempdir().unwrap(), (now_ms() / DAY - 5) * DAY + 1);
    let node = TestNode::start_with(dir.path(), &SETTINGS, &[]).await;
    // Records the time before there is data, without which retention would pause.
    node.compact().await;
    write(&node, "oldest", &[(t - 60 * DAY, 1.0)]).await;
    write(&node, "a", &[(t, 2.0)]).await;
    node.compact().await;
    let restore = back_up(&node, dir.path()).await;
    let undo = delete(&node, dir.path(), "a").await;
    write(&node, "a", &[(t + 1, 4.0)]).await;
    admin(&node, "cluster/flush").await;
    node.stop().await;
    let size = table(dir.path()).await.blocks().iter().map(|block| block.bytes()).sum::<u64>();
    // Set in code, because a setting must be at least 1 MiB.
    let limits = Limits { retention_size: ByteSize(size), ..Limits::default() };
    let node = TestNode::start_with(dir.path(), &SETTINGS, &[("anonymous", limits)]).await;
    for command in [&undo, &restore] {
        let plan = run(&node, command).await;
        assert!(plan.contains("All series may then expire before"), "{plan}");
    }
    assert!(!run(&node, &format!("{undo} --yes")).await.contains("expire"));
    for _ in 0..2 {
        assert_eq!(node.compact().await["expired"], 0);
    }
    assert_eq!([sum(&node, "oldest").await, sum(&node, "a").await], ["1", "6"]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn a_tenant_is_restored_under_another_name_with_or_without_its_settings() {
    let (dir, t) = (tempfile::tempdir().unwrap(), now_ms() - 5 * DAY);
    let node = TestNode::start_with(dir.path(), &SETTINGS, &[]).await;
    write(&node, "a", &[(t, 7.0)]).await;
    node.set_rule_group("anonymous", "{name: g, rules: [{alert: Never, expr: never}]}").await;
    let restore = back_up(&node, dir.path()).await;
    for (flags, is_listed) in [
        ("", false),
        (" --as copy", true),
        (" --as copy --without-settings --yes", true),
        (" --as copy --yes", true),
        (" --as copy", false),
    ] {
        let plan = run(&node, &format!("{restore}{flags}")).await;
        assert_eq!(plan.contains("rule group tests/g"), is_listed, "{flags}: {plan}");
    }
    assert!(node.instant_as(Some("copy"), "a", t + 1000).await.contains("\"7\""));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn the_small_blocks_of_a_day_are_restored_in_one_step() {
    let (dir, day) = (tempfile::tempdir().unwrap(), (now_ms() / DAY - 5) * DAY);
    let node = TestNode::start_with(dir.path(), &SETTINGS, &[]).await;
    for i in 1..=4 {
        write(&node, "a", &[(day + i, 1.0), (day - 60 * DAY + i, 10.0)]).await;
        admin(&node, "cluster/flush").await;
    }
    let restore = back_up(&node, dir.path()).await;
    delete(&node, dir.path(), "a").await;
    let output = run(&node, &format!("{restore} --yes")).await;
    assert!(output.contains("; 8 samples were added"), "{output}");
    assert_eq!(sum(&node, "a").await, "44");
    assert_eq!(table(dir.path()).await.blocks().iter().filter(|block| block.resolution == "raw").count(), 2);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undo_tells_what_came_back() {
    let (dir, old) = (tempfile::tempdir().unwrap(), (now_ms() / DAY - 5) * DAY + HOUR);
    let node = TestNode::start_with(dir.path(), &SETTINGS, &[]).await;
    for name in ["a", "b"] {
        write(&node, name, &[(old, 1.0), (old + 1, 2.0), (now_ms() - 60_000, 4.0)]).await;
    }
    node.compact().await;
    for (selectors, expected) in [("a&match[]=a", " with 3 raw samples"), ("absent", "nothing came back")] {
        let undo = delete(&node, dir.path(), selectors).await;
        for expected in [expected, "undone already"] {
            let output = run(&node, &format!("{undo} --yes")).await;
            assert!(output.contains(expected), "{output}");
        }
    }
    delete(&node, dir.path(), "b").await;
    for _ in ["hidden", "finished"] {
        let list = node.api_get("admin/tsdb/deletes", &[]).await.json();
        let marks = Vec::from_iter(list["data"].as_array().unwrap().iter().map(|delete| delete["undone"] == true));
        assert_eq!(marks, [true, true, false], "{list}");
        admin(&node, "tsdb/clean_tombstones").await;
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_value_that_was_written_over_a_rollup_wins_once_its_hour_is_back() {
    for uses_backup in [false, true] {
        let (dir, t) = (tempfile::tempdir().unwrap(), (now_ms() / DAY - 20) * DAY + HOUR);
        let node = TestNode::start_with(dir.path(), &SETTINGS, &[]).await;
        // Records the time before there is data, without which retention would pause.
        node.compact().await;
        for name in ["a", "b"] {
            write(&node, name, &[(t + 1000, 1.0), (t + 2000, 2.0), (t + 4000, 4.0)]).await;
        }
        node.compact().await;
        let restore = back_up(&node, dir.path()).await;
        node.stop().await;
        let wrong = [&SETTINGS[..], &[("limits.retention", "8d"), ("limits.retention_1h", "2y")]].concat();
        let node = TestNode::start_with(dir.path(), &wrong, &[]).await;
        node.compact().await;
        node.stop().await;

        let node = TestNode::start_with(dir.path(), &SETTINGS, &[]).await;
        // The sender is told that the rollup ignores this sample, but it is stored.
        assert_eq!(node.write(vec![metric("a", &[(t + 2000, 20.0)])]).await.status, 400);
        run(&node, &format!("{} --yes", if uses_backup { restore.as_str() } else { "table restore" })).await;
        for _ in 0..2 {
            assert_eq!([sum(&node, "a").await, sum(&node, "b").await], ["25", "7"], "{uses_backup}");
            node.compact().await;
        }
        node.stop().await;
    }
}

/// A directory in the place of the log's next entry stops the copier, while the rest of the bucket works.
#[tokio::test(flavor = "multi_thread")]
async fn no_command_succeeds_before_the_bucket_has_its_commit() {
    let (dir, t) = (tempfile::tempdir().unwrap(), now_ms() - 5 * DAY);
    let node = TestNode::start_with(dir.path(), &SETTINGS, &[]).await;
    write(&node, "a", &[(t, 1.0)]).await;
    write(&node, "b", &[(t, 2.0)]).await;
    let restore = back_up(&node, dir.path()).await + " --yes";
    delete(&node, dir.path(), "a").await;
    let undo = delete(&node, dir.path(), "b").await + " --yes";
    let import = format!("imports/{:032x}", 1);
    admin(&node, &import).await;
    let log = dir.path().join("data/bucket/tables/anonymous/_delta_log");
    let mut entries = (0..1000).map(|version| log.join(format!("{version:020}.json")));
    let obstacle = entries.find(|entry| std::fs::create_dir(entry).is_ok()).unwrap();

    let commit = async {
        let reply = node.client.post(format!("{}/api/v1/admin/{import}/commit", node.url)).body("[]").send().await;
        assert_eq!(reply.unwrap().status(), 204);
    };
    let mut commands = vec![commit.boxed_local()];
    for (line, name) in [(&undo, "b"), (&restore, "a")] {
        commands.push(run(&node, line).map(drop).boxed_local());
        let is_back = async {
            while node.instant(name, t + 1000).await == "[]" {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::select! {
            () = is_back => {}
            ((), at, _) = select_all(&mut commands) => panic!("command {at} has not waited"),
        }
    }
    // These find nothing left to do.
    commands.extend(
        [undo.as_str(), &restore, "table accept-loss --yes"].map(|line| run(&node, line).map(drop).boxed_local()),
    );
    commands.extend([import.as_str(), "tsdb/clean_tombstones"].map(|path| admin(&node, path).boxed_local()));
    let first = select_all(&mut commands).map(|((), at, _)| at);
    assert_eq!(tokio::time::timeout(Duration::from_secs(1), first).await.ok(), None, "this command has not waited");
    // A plan promises nothing, so it does not wait.
    run(&node, "table accept-loss").await;

    std::fs::remove_dir(obstacle).unwrap();
    join_all(commands).await;
    let stored = Vec::from_iter(stored_samples(dir.path()).await.into_iter().map(|(_, value)| value));
    assert_eq!(stored, [1.0, 2.0]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn importing_what_a_tenant_has_adds_nothing_to_its_retention_size() {
    let dir = tempfile::tempdir().unwrap();
    let limits = Limits { retention_size: ByteSize::mib(1), ..Limits::default() };
    let node = TestNode::start_with(dir.path(), &SETTINGS, &[("anonymous", limits)]).await;
    let start = (now_ms() / DAY - 10) * DAY;
    let samples = Vec::from_iter((0..100).map(|n| (start + n * HOUR, 1.0)));
    write(&node, "price", &samples[..90]).await;
    node.flush().await;
    let lines = String::from_iter(samples.iter().map(|(t, v)| format!("price {v} {}\n", t / 1000)));
    std::fs::write(dir.path().join("export.om"), lines + "# EOF\n").unwrap();
    run(&node, &format!("import --allow-overlap {}/export.om", dir.path().display())).await;
    let stored: u64 = table(dir.path()).await.blocks().iter().filter(|b| !b.is_rollup()).map(|b| b.tags.samples).sum();
    assert_eq!((stored, sum(&node, "price").await.as_str()), (100, "100"));
    node.stop().await;
}
