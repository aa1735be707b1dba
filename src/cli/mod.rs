//! The subcommands of the `metrolith` program.
//!
//! *Invariants:* results go to standard output, diagnostics to standard error. The exit code is 0 for success, 2 for
//! invalid usage, invalid configuration or a failure that a restart would not fix, and 1 for any other failure.
//! `rules` uses promtool's codes instead, and `compare` keeps 1 for differences.
//!
//! *Terms:*
//! - *client command*: calls a running node over HTTP (`query`, `import`, `export`, `rename`, `compare`, `load`, `cluster`,
//!   some of `rules`).
//! - *offline command*: reads files or the bucket directly (`table`, `log`, `config`, `alertmanager`, the rest of
//!   `rules`).
//!
//! *Flow:*
//! 1. [`run`] parses the command line and calls the subcommand's module.
//! 2. An error is printed on one line, with passwords masked, and mapped to an exit code.
//!
//! *Not here:* the server side of the commands (`node`, `api`).

mod about;
mod alertmanager;
mod backup;
mod bucket;
mod cluster;
mod columns;
mod compare;
mod config;
mod export;
mod import;
pub mod load;
mod log;
mod loss;
mod ownership;
mod progress;
mod query;
mod reader;
mod ready;
mod rules;
mod serve;
mod server;
mod table;
mod units;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{Parser, Subcommand};

const ABOUT: &str = "A clustered long-term store for Prometheus metrics: one binary, no other system to run.";

const EXAMPLES: &str = "\
Examples:
  # a node with everything in ./data, on http://127.0.0.1:9009
  metrolith serve
  # query it
  metrolith query 'up'
  metrolith query --start -1h --format plot 'rate(metrolith_written_samples_total[5m])'

Point a Prometheus at it:
  remote_write:
    - url: http://127.0.0.1:9009/api/v1/write";

#[derive(Debug, Parser)]
#[command(name = "metrolith", version, about = ABOUT, after_help = EXAMPLES, propagate_version = true)]
pub struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a node
    Serve(serve::Args),
    /// Exit with 0 if a node is ready; needs no login
    Ready(ready::Args),
    /// Run a PromQL query against a node, or against a bucket alone
    Query(query::Args),
    /// Import history from Prometheus, Thanos, Mimir, Cortex, VictoriaMetrics, OpenMetrics files or a stopped node
    Import(import::Args),
    /// Export series as a table that loses nothing, or to Parquet, CSV, OpenMetrics or Prometheus' TSDB blocks
    Export(export::Args),
    /// Give series other labels or another tenant, with their history
    Rename(import::rename::Args),
    /// Check a migration: compare series, samples, rules and dashboards with the old system
    Compare(compare::Args),
    /// Write generated series to a node and report throughput and latency
    Load(load::Args),
    /// Show cluster status, drain or remove nodes
    Cluster(cluster::Args),
    /// Copy a running cluster's samples and settings to another bucket
    Backup(backup::Args),
    /// Copy a backup into a bucket, or one of its tenants into a running cluster
    Restore(backup::restore::Args),
    /// Inspect the tables in a bucket, undo a retention or a delete, give up lost files
    Table(table::Args),
    /// Check or repair the write-ahead log of a node that fails to start
    Log(log::Args),
    /// Check, test, sync and backfill rules
    Rules(rules::Args),
    /// Check an alertmanager.yml, and try its routes
    Alertmanager(alertmanager::Args),
    /// Check a configuration file, or print the settings reference
    Config(config::Args),
    /// Print the version, and the revision it was built from
    Version,
    /// Print a shell completion script: `source <(metrolith completions bash)`
    Completions(about::CompletionsArgs),
    /// Write manual pages
    Man(about::ManArgs),
}

impl Cli {
    pub(crate) fn execute(self) -> anyhow::Result<ExitCode> {
        let outcome = match self.command {
            Command::Serve(args) => serve::run(args),
            Command::Ready(args) => ready::run(&args),
            Command::Query(args) => query::run(args),
            Command::Import(args) => import::run(&args),
            Command::Export(args) => export::run(&args),
            Command::Rename(args) => import::rename::run(&args),
            Command::Compare(args) => return compare::run(&args),
            Command::Load(args) => load::run(args),
            Command::Cluster(args) => cluster::run(args),
            Command::Backup(args) => backup::run(&args),
            Command::Restore(args) => backup::restore::run(&args),
            Command::Table(args) => table::run(args),
            Command::Log(args) => log::run(args),
            Command::Rules(args) => return Ok(rules::run(args)),
            Command::Alertmanager(args) => alertmanager::run(args),
            Command::Config(args) => config::run(args),
            Command::Version => about::version(),
            Command::Completions(args) => about::completions(&args),
            Command::Man(args) => about::man(&args),
        };
        outcome.map(|()| ExitCode::SUCCESS)
    }
}

/// Parses the command line and runs the subcommand.
pub fn run() -> ExitCode {
    let cli = Cli::parse_from(with_subcommand(std::env::args_os().collect()));
    let is_client = matches!(
        cli.command,
        Command::Query(_)
            | Command::Load(_)
            | Command::Cluster(_)
            | Command::Import(_)
            | Command::Export(_)
            | Command::Rename(_)
            | Command::Backup(_)
            | Command::Restore(_)
            | Command::Table(_)
    );
    let is_compare = matches!(cli.command, Command::Compare(_));
    match cli.execute() {
        Ok(code) => code,
        Err(error) => {
            // Only the items of a list begin a line, so a server's text cannot pass for another message.
            let text = server::without_passwords(&chain(&error));
            eprintln!("error: {}", Vec::from_iter(text.split("\n- ").map(columns::printable)).join("\n- "));
            if let Some(hint) = server::hint(&chain(&error)).filter(|_| is_client || is_compare) {
                eprintln!("hint: {hint}");
            }
            if is_compare {
                return ExitCode::from(compare::INCOMPLETE);
            }
            // These errors would recur after a restart. Exit code 2 lets a service manager recognise them and give up.
            let is_permanent = error.is::<metrolith_config::Error>()
                || error.is::<metrolith_raft::peers::tls::TlsError>()
                || error.is::<crate::node::PermanentFailure>();
            ExitCode::from(if is_permanent { 2 } else { 1 })
        }
    }
}

/// Prometheus has no subcommands, so a command line that begins with a flag is one of `serve`.
fn with_subcommand(mut line: Vec<OsString>) -> Vec<OsString> {
    let is_flag = |first: &OsString| first.as_encoded_bytes().starts_with(b"--");
    if line.get(1).is_some_and(|first| is_flag(first) && first != "--help" && first != "--version") {
        line.insert(1, "serve".into());
    }
    line
}

/// Formats an error and its causes on one line, skipping causes that repeat the preceding text.
fn chain(error: &anyhow::Error) -> String {
    let mut line = String::new();
    for cause in error.chain() {
        let text = cause.to_string();
        if line.ends_with(&text) {
            continue;
        }
        if !line.is_empty() {
            line.push_str(": ");
        }
        line.push_str(&text);
    }
    line
}

#[cfg(test)]
mod tests {
    use anyhow::Context;
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn flags_alone_run_a_node() {
        let parse = |line: &str| Cli::try_parse_from(with_subcommand(line.split(' ').map(OsString::from).collect()));
        assert!(matches!(parse("metrolith --config.file=p.yml").unwrap().command, Command::Serve(_)));
        assert!(parse("metrolith --help").unwrap_err().to_string().contains(ABOUT));
    }

    #[test]
    fn an_error_is_one_line_of_causes() {
        let error = Err::<(), _>(std::io::Error::other("no route")).context("asking http://x").unwrap_err();
        assert_eq!(chain(&error), "asking http://x: no route");
    }
}
