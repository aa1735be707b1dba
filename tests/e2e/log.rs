//! A node reports corruption in the middle of its log, and continues with the intact entries after a repair.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use crate::support::node::Setup;
use crate::support::now_ms;
use crate::support::writer::{AckStatus, Ledger};

const METRIC: &str = "log_test";
const SERIES: usize = 20;
/// The number of write requests.
const ROUNDS: i64 = 300;

fn run_log_command(data_dir: &Path, subcommand: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_metrolith"));
    command.args(["log", subcommand, "--data-dir"]).arg(data_dir).output().unwrap()
}

fn segments(data_dir: &Path) -> Vec<PathBuf> {
    let files = std::fs::read_dir(data_dir.join("raft/log")).unwrap().map(|file| file.unwrap().path());
    let mut segments: Vec<PathBuf> = files.filter(|path| path.extension().is_some_and(|e| e == "log")).collect();
    segments.sort();
    segments
}

/// Returns the number of samples stored between `from` and `to`.
async fn found(api: &crate::support::http::Api, from: i64, to: i64) -> usize {
    let result = api.instant(&format!("sum(count_over_time({METRIC}[{}ms]))", to - from + 1), to).await.unwrap();
    result[0]["value"][1].as_str().map_or(0, |count| count.parse().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_recovers_the_intact_entries_of_a_damaged_log() {
    let dir = tempfile::tempdir().unwrap();
    let setup = Setup::new(dir.path()).flag("shards", "2").flag("raft-segment-bytes", "64KiB");
    let data_dir = dir.path().join("data");
    let mut node = setup.start().await;
    let (mut ledger, base) = (Ledger::default(), now_ms() - 600_000);
    for round in 0..ROUNDS {
        assert!(ledger.write(&node.api, METRIC, 0..SERIES, base + round * 1000).await);
        if round == ROUNDS / 10 {
            // Flush the windows so far: the repair must not treat later entries as flushed.
            node.api.flush().await;
        }
    }
    node.program.kill9();
    let intact = run_log_command(&data_dir, "check");
    assert!(intact.status.success() && String::from_utf8_lossy(&intact.stdout).starts_with("the log is intact"));

    let files = segments(&data_dir);
    assert!(files.len() > 2, "{files:?}");
    let (file, sector) = (&files[files.len() / 2], 8192..12288);
    let mut bytes = std::fs::read(file).unwrap();
    bytes[sector].fill(0xa5);
    std::fs::write(file, bytes).unwrap();
    let message = setup.start_expecting_failure().await;
    assert!(message.contains("metrolith log check --data-dir"), "{message}");
    let check_output = run_log_command(&data_dir, "check");
    let (out, err) = (String::from_utf8(check_output.stdout).unwrap(), String::from_utf8(check_output.stderr).unwrap());
    assert_eq!(check_output.status.code(), Some(1), "{out}{err}");
    assert!(out.contains(&*file.display().to_string()) && out.contains("entries are lost"), "{out}");
    assert!(err.contains("metrolith log repair"), "{err}");

    let repair_output = run_log_command(&data_dir, "repair");
    assert!(repair_output.status.success(), "{repair_output:?}");
    println!("{}", String::from_utf8_lossy(&repair_output.stdout));
    assert!(data_dir.join("raft.damaged/log").is_dir(), "the damaged log is kept");
    let node = setup.start().await;
    let total = ROUNDS as usize * SERIES;
    let remaining = found(&node.api, base, base + ROUNDS * 1000).await;
    assert!(remaining < total && remaining > total / 10 * 9, "{remaining} samples of {total} are left");
    // New writes are stored alongside the salvaged samples, and survive a flush and a restart.
    let mut new_ledger = Ledger::default();
    let t = base + ROUNDS * 1000 + 1000;
    assert!(new_ledger.write(&node.api, METRIC, 0..SERIES, t).await);
    node.api.flush().await;
    node.stop().await;
    let node = setup.start().await;
    new_ledger.check(&node.api, METRIC, t, t).await.unwrap();
    assert!(found(&node.api, base, base + ROUNDS * 1000).await >= remaining);
    let found = node.api.instant(&format!("{METRIC}[{}ms]", ROUNDS * 1000), base + ROUNDS * 1000).await.unwrap();
    // Some samples are lost, but none has a wrong value.
    (0..ROUNDS).for_each(|round| (0..SERIES).for_each(|s| ledger.record(s, base + round * 1000, AckStatus::Unknown)));
    ledger.compare(&found).unwrap();
    node.stop().await;
    let intact = run_log_command(&data_dir, "check");
    assert!(intact.status.success(), "{intact:?}");
}
