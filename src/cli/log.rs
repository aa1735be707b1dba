//! `metrolith log`: checks and repairs the write-ahead log of a stopped node.
//!
//! *Invariants:* `check` changes nothing. `repair` keeps the damaged log in a backup directory.
//!
//! *Not here:* how a log is repaired (`node::repair`).

use std::io::Write as _;
use std::path::PathBuf;

use anyhow::{Context, bail};
use clap::Subcommand;

use super::serve::restrict_umask;
use crate::node::repair::{GroupRecovery, StoppedLog};
use metrolith_env::work::WaitFor;

const EXAMPLES: &str = "\
Examples:
  metrolith log check --data-dir /var/lib/metrolith
  # single-node clusters only; in larger clusters, recover from the other nodes
  metrolith log repair --data-dir /var/lib/metrolith

Stop the node first.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Command,
    /// Data directory of the node
    #[arg(long, global = true, env = "METROLITH_DATA_DIR", default_value = "./data")]
    data_dir: PathBuf,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Report damaged parts of the log and the data lost with them
    Check,
    /// Write a new log from all intact entries
    Repair,
}

pub(super) fn run(args: Args) -> anyhow::Result<()> {
    restrict_umask();
    super::ownership::write_to_data_dir(&args.data_dir)?;
    let mut log = StoppedLog::open(&args.data_dir)?;
    if log.segments() == 0 {
        bail!("the log in {} has no segments. {}", args.data_dir.display(), log.repair_blocker().unwrap_or_default());
    }
    // One report per Raft group, with the numbers of its intact and lost entries.
    let recoveries = log.check()?;
    if log.torn_bytes() > 0 {
        print(&format!(
            "the last write is incomplete: {} bytes at the end. Either the node was killed before the write was \
             acknowledged, or these bytes are damaged\n",
            log.torn_bytes()
        ))?;
    }
    if log.damage().is_empty() && recoveries.iter().all(|recovery| recovery.lost == 0) {
        let up_to = if log.torn_bytes() > 0 { " up to that write" } else { "" };
        let entries: u64 = recoveries.iter().map(|recovery| recovery.entries).sum();
        return print(&format!(
            "the log is intact{up_to}: {} segments, {} groups, {entries} entries since their snapshots\n",
            log.segments(),
            recoveries.len()
        ));
    }
    for damage in log.damage() {
        let bytes =
            if damage.to == u64::MAX { String::new() } else { format!(", bytes {} to {}", damage.from, damage.to) };
        print(&format!("damaged: {}{bytes}\n", damage.file.display()))?;
    }
    match args.command {
        Command::Check => {
            print(&recoveries.iter().map(format_losses).collect::<String>())?;
            // `repair_blocker` gives the reason why this log cannot be repaired, if there is one.
            match log.repair_blocker() {
                None => bail!("the log is damaged: `metrolith log repair` keeps the intact entries"),
                Some(reason) => bail!("the log is damaged; {reason}"),
            }
        }
        Command::Repair => {
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_all().build().context("starting the runtime")?;
            let (repaired_groups, backup_dir) = runtime.wait_for(log.repair())?;
            print(&repaired_groups.iter().map(format_losses).collect::<String>())?;
            print(&format!(
                "repaired. The damaged log is in {}: remove it when no longer needed\n",
                backup_dir.display()
            ))
        }
    }
}

/// Describes a group's losses in one line; empty if it lost nothing.
pub(super) fn format_losses(recovery: &GroupRecovery) -> String {
    let GroupRecovery { group, entries, lost, lost_samples } = recovery;
    match (lost, lost_samples) {
        (0, _) => String::new(),
        (_, 0) => format!("{group}: {lost} entries are lost, {entries} are intact\n"),
        _ => format!(
            "{group}: {lost} entries are lost, {entries} are intact. {lost_samples} later samples are also lost: \
             their series were created in or after the damaged part\n"
        ),
    }
}

fn print(output: &str) -> anyhow::Result<()> {
    std::io::stdout().lock().write_all(output.as_bytes()).context("writing to standard output")
}
