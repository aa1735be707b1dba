//! `metrolith table`: inspects the tables in a bucket, without a node. `change` asks a node to alter them.
//!
//! *Invariants:* only `--yes` writes; a missing bucket directory is not created. Nodes may write concurrently;
//! the output shows each table at the version that was newest when the command read it.
//!
//! *Not here:* values of samples (`metrolith query`).

pub(super) mod change;
mod history;
mod inspect;
mod ls;
mod repair;
mod sql;
mod stats;
mod verify;

use std::io::Write;
use std::sync::Arc;

use anyhow::{Context, bail};
use clap::{Subcommand, ValueEnum};
use object_store::ObjectStore;

use super::bucket::BucketTables;
use metrolith_catalog::store::catalog::Block;
use metrolith_catalog::store::layout::TableDir;
use metrolith_env::machine;
use metrolith_env::work::WaitFor;
use metrolith_storage::block::{BlockFooters, OpenBlock, PieceCache};

/// Memory for the decoded series and directories of one block.
const PIECE_CACHE_BYTES: usize = 32 << 20;
const DEFAULT_BUCKET: &str = "file://./data/bucket";

const LS_EXAMPLES: &str = "\
Examples:
  # the tables below ./data/bucket
  metrolith table ls
  # the blocks of one of them
  metrolith table ls --tenant anonymous
  metrolith table ls --bucket s3://metrics/prod --format json";

const INSPECT_EXAMPLES: &str = "\
Examples:
  metrolith table inspect 1-004-1780272000000-00000002
  metrolith table inspect --bucket s3://metrics/prod --tenant team-1 1-004-1780272000000-00000002

To list block names: metrolith table ls --tenant TENANT.";

const STATS_EXAMPLES: &str = "\
Examples:
  # samples and bytes by tenant
  metrolith table stats --bucket s3://metrics/prod
  # the largest metrics and jobs of one tenant
  metrolith table stats --tenant team-1 --by metric
  metrolith table stats --tenant team-1 --by job

Sample counts and total sizes are exact. A page of values is divided among its series by their samples, and all other
bytes of a block, rollups included, are divided evenly. Deleted samples count until their blocks are rewritten.";

const REPAIR_EXAMPLES: &str = "\
Examples:
  # show what other tools wrote, change nothing
  metrolith table repair --bucket s3://metrics/prod
  metrolith table repair --bucket s3://metrics/prod --tenant team-1 --yes

Only Metrolith may write to its tables. A tool that ignores this restriction in the table protocol (see
docs/backup.md) replaces history with copies that Metrolith cannot read. The replaced files are still in the
bucket, and this command restores them to the table.";

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the tables of a bucket, or the blocks of one
    #[command(after_help = LS_EXAMPLES)]
    Ls(LsArgs),
    /// Show a block's files, columns and series
    #[command(after_help = INSPECT_EXAMPLES)]
    Inspect(InspectArgs),
    /// Show samples and bytes by tenant, metric or label
    #[command(after_help = STATS_EXAMPLES)]
    Stats(StatsArgs),
    /// Print the DuckDB statements that create the views `points`, `series` and `hours` of a table
    #[command(after_help = sql::EXAMPLES)]
    Sql(sql::Args),
    /// Read every block and compare it with its content hash and the catalog; exits with 1 if any differs
    Verify(VerifyArgs),
    /// Revert changes that another Delta tool made to tables
    #[command(after_help = REPAIR_EXAMPLES)]
    Repair(RepairArgs),
    /// List the commits of a table with their cause, newest first
    History(history::Args),
    /// Bring back what a wrong retention or a delete has removed; needs a running node
    Restore(change::RestoreArgs),
    /// Give up the blocks and commits that the bucket has lost; needs a running node
    AcceptLoss(change::LossArgs),
}

#[derive(Debug, clap::Args)]
struct RepairArgs {
    #[command(flatten)]
    bucket_args: BucketArgs,
    /// Check only this tenant's table
    #[arg(long)]
    tenant: Option<String>,
    /// Apply the repair; without this flag nothing is changed
    #[arg(long)]
    yes: bool,
}

#[derive(Debug, clap::Args)]
struct StatsArgs {
    #[command(flatten)]
    bucket_args: BucketArgs,
    /// Count only this tenant's table
    #[arg(long)]
    tenant: Option<String>,
    /// Also group by the values of this label; `metric` stands for `__name__`
    #[arg(long, value_name = "LABEL")]
    by: Option<String>,
    /// Show only the largest groups; 0 shows all
    #[arg(long, value_name = "N", default_value = "50")]
    top: usize,
}

#[derive(Debug, clap::Args)]
struct VerifyArgs {
    #[command(flatten)]
    bucket_args: BucketArgs,
    /// Check only this tenant's table
    #[arg(long)]
    tenant: Option<String>,
}

#[derive(Debug, clap::Args)]
struct LsArgs {
    #[command(flatten)]
    bucket_args: BucketArgs,
    /// List the blocks of this tenant's table
    #[arg(long)]
    tenant: Option<String>,
}

#[derive(Debug, clap::Args)]
struct InspectArgs {
    #[command(flatten)]
    bucket_args: BucketArgs,
    /// Tenant that owns the block [default: search all tenants]
    #[arg(long)]
    tenant: Option<String>,
    /// Name of the block
    block: String,
}

/// The bucket and the output format.
#[derive(Debug, clap::Args)]
struct BucketArgs {
    /// Bucket: a directory, s3://BUCKET/PREFIX, gs://… or az://…; credentials from the usual environment variables
    #[arg(long, value_name = "URL", default_value = DEFAULT_BUCKET)]
    bucket: String,
    /// Output format
    #[arg(long, value_enum, default_value = "table")]
    format: TableFormat,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum TableFormat {
    /// Human-readable aligned columns
    Table,
    /// Raw numbers: bytes and Unix milliseconds
    Json,
}

pub(super) fn run(args: Args) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("starting the runtime")?;
    let text = match args.command {
        Command::Ls(args) => runtime.wait_for(ls::run(&args)),
        Command::Inspect(args) => runtime.wait_for(inspect::run(&args)),
        Command::Stats(args) => runtime.wait_for(stats::run(&args)),
        Command::Sql(args) => runtime.wait_for(sql::run(&args)),
        Command::Verify(args) => runtime.wait_for(verify::run(&args)),
        Command::Repair(args) => runtime.wait_for(repair::run(&args)),
        Command::History(args) => runtime.wait_for(history::run(&args)),
        Command::Restore(args) => change::restore(&args, &runtime),
        Command::AcceptLoss(args) => change::accept_loss(&args, &runtime),
    }?;
    print(&text)
}

/// The errors of the tables that a listing leaves out.
#[derive(Default)]
struct UnreadableTables(Vec<String>);

impl UnreadableTables {
    fn skip<T>(&mut self, dir: &TableDir, read: anyhow::Result<T>) -> Option<T> {
        read.inspect_err(|e| self.0.push(format!("tenant {}: {}", dir.tenant(), super::chain(e)))).ok()
    }

    /// Returns `output` if it is complete. Otherwise prints it, and fails.
    fn finish(self, output: String) -> anyhow::Result<String> {
        if self.0.is_empty() {
            return Ok(output);
        }
        print(&output)?;
        bail!("left out unreadable tables (\"A damaged table\" in docs/backup.md): {}", self.0.join("; "))
    }
}

/// Opens a block with all that it stores: pending deletes hide nothing.
async fn open_as_stored(store: &Arc<dyn ObjectStore>, block: &Block) -> anyhow::Result<OpenBlock> {
    let footers = BlockFooters::open(Arc::clone(store), block.stored_files()?).await?;
    Ok(OpenBlock::new(&footers, &PieceCache::new(PIECE_CACHE_BYTES)))
}

pub(super) fn print(text: &str) -> anyhow::Result<()> {
    if let Some(machine) = machine::current() {
        machine.print(text);
        return Ok(());
    }
    match std::io::stdout().lock().write_all(text.as_bytes()) {
        // The reader closed the pipe (`| head`).
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        outcome => outcome.context("writing to standard output"),
    }
}

#[cfg(test)]
mod tests;
