//! `metrolith rules`: checks and tests rule files like promtool, and syncs them with a cluster.
//!
//! *Invariants:* `check` and `test` have promtool's output and exit codes, so they can replace it in scripts.
//!
//! *Not here:* rule validation (`metrolith_rules`).

mod backfill;
mod check;
mod junit;
mod server;
mod test;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::ValueEnum;

use metrolith_promql::ParseOptions;

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Check rule files for errors
    ///
    /// Exit codes: 0 all are valid, 1 some are invalid, 3 lint findings with --lint-fatal.
    Check(CheckArgs),
    /// Run rule unit tests in the format of `promtool test rules`
    ///
    /// Exit codes: 0 all passed, 1 some did not.
    Test(TestArgs),
    /// List the rule groups set through a cluster's configuration API
    Ls(ServerArgs),
    /// Show what `sync` would change
    ///
    /// Exit codes: 0 no changes, 1 changes.
    Diff(SyncArgs),
    /// Upload the rule groups in these files, and delete other groups in their namespaces
    Sync(SyncArgs),
    /// Evaluate a cluster's recording rules over a past time range
    ///
    /// Alerting rules are skipped. Existing samples change only with --replace, so this is safe to repeat.
    Backfill(BackfillArgs),
}

/// The target cluster and tenant.
#[derive(Debug, clap::Args)]
struct ServerArgs {
    /// URL of any node of the cluster
    #[arg(long, env = "METROLITH_URL", hide_env_values = true, default_value = "http://127.0.0.1:9009", value_parser = super::server::first_address)]
    url: String,
    /// Tenant to act as (header X-Scope-OrgID)
    #[arg(long, env = "METROLITH_TENANT")]
    tenant: Option<String>,
}

#[derive(Debug, clap::Args)]
struct SyncArgs {
    /// Rule files; the namespace is the `namespace:` field, a PrometheusRule's NAMESPACE/NAME, or the file's stem
    #[arg(required = true)]
    files: Vec<PathBuf>,
    /// Also delete all groups in other namespaces
    #[arg(long)]
    all_namespaces: bool,
    #[command(flatten)]
    server: ServerArgs,
}

#[derive(Debug, clap::Args)]
struct BackfillArgs {
    /// Start time: RFC 3339, Unix seconds, or relative to now (-30d)
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    start: String,
    /// End time [default: now]
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    end: Option<String>,
    /// Only rules in this rule file or configuration API namespace
    #[arg(long)]
    namespace: Option<String>,
    /// Only rules in groups with this name
    #[arg(long)]
    group: Option<String>,
    /// Also replace stored results that differ. This deletes them, so it needs the admin API
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    server: ServerArgs,
}

/// Options for parsing rule files.
#[derive(Debug, Clone, clap::Args)]
struct ParsingArgs {
    /// Ignore unknown fields
    #[arg(long)]
    ignore_unknown_fields: bool,
    /// Allow experimental functions and modifiers
    #[arg(long)]
    experimental: bool,
    /// Allow what nodes load and promtool rejects: PrometheusRule objects, and fields of Mimir, Thanos and vmalert
    #[arg(long)]
    extensions: bool,
}

impl ParsingArgs {
    /// Returns the options for the PromQL parser.
    fn options(&self) -> ParseOptions {
        if self.experimental { ParseOptions::all() } else { ParseOptions::default() }
    }
}

#[derive(Debug, clap::Args)]
struct CheckArgs {
    /// Rule files; without any, standard input is read
    files: Vec<PathBuf>,
    /// Lint checks to run
    #[arg(long, default_value = "duplicate-rules")]
    lint: Lint,
    /// Fail on lint findings
    #[arg(long)]
    lint_fatal: bool,
    #[command(flatten)]
    parsing: ParsingArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Lint {
    /// All checks
    All,
    /// Rules with the same name and labels
    DuplicateRules,
    /// No checks
    None,
}

#[derive(Debug, clap::Args)]
struct TestArgs {
    /// Test files
    #[arg(required = true)]
    files: Vec<PathBuf>,
    /// Run only tests whose name matches this regular expression (may be repeated)
    #[arg(long = "run", value_name = "REGEX")]
    run: Vec<String>,
    /// Show only the lines in which expected and actual results differ
    #[arg(long)]
    diff: bool,
    /// Also write the results to this file as JUnit XML
    #[arg(long, value_name = "FILE")]
    junit: Option<PathBuf>,
    #[command(flatten)]
    parsing: ParsingArgs,
}

pub(super) fn run(args: Args) -> ExitCode {
    match args.command {
        Command::Check(args) => check::run(&args),
        Command::Test(args) => test::run(&args),
        Command::Ls(args) => server::list(&args),
        Command::Diff(args) => server::sync(&args, true),
        Command::Sync(args) => server::sync(&args, false),
        Command::Backfill(args) => backfill::backfill(&args),
    }
}
