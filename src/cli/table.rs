//! `metrolith table`: inspects the tables in a bucket, without a node.
//!
//! *Invariants:* only `repair --yes` writes; a missing bucket directory is not created. Nodes may write concurrently;
//! the output shows each table at the version that was newest when the command read it.
//!
//! *Not here:* values of samples (`metrolith query`).

mod inspect;
mod ls;
mod repair;
mod units;

use std::io::Write;
use std::path::Path;

use anyhow::{Context, bail};
use clap::{Subcommand, ValueEnum};
use prometheus_client::registry::Registry;

use crate::config;
use crate::store::layout::TableDir;
use crate::store::{self, Bucket, Tables};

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
    /// Revert changes that another Delta tool made to tables
    #[command(after_help = REPAIR_EXAMPLES)]
    Repair(RepairArgs),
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
    /// Bucket: ./DIR, /DIR, s3://BUCKET/PREFIX, gs://… or az://…; credentials from the usual environment variables
    #[arg(long, value_name = "URL", default_value = "file://./data/bucket")]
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
    let text = runtime.block_on(async {
        match args.command {
            Command::Ls(args) => ls::run(&args).await,
            Command::Inspect(args) => inspect::run(&args).await,
            Command::Repair(args) => repair::run(&args).await,
        }
    })?;
    match std::io::stdout().lock().write_all(text.as_bytes()) {
        // The reader closed the pipe (`| head`).
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        outcome => outcome.context("writing to standard output"),
    }
}

/// An existing bucket and its tables.
struct BucketTables {
    bucket: Bucket,
    tables: Tables,
}

impl BucketTables {
    fn new(args: &BucketArgs) -> anyhow::Result<Self> {
        let url = &config::bucket_url(&args.bucket).context("--bucket")?;
        // `Bucket::open` would create a missing directory, but here a missing directory means that the URL is wrong.
        if let Some(dir) = url.strip_prefix("file://") {
            let dir = percent_encoding::percent_decode_str(dir).decode_utf8().context("--bucket")?;
            if !dir.is_empty() && !Path::new(&*dir).is_dir() {
                bail!("no bucket at {url}: there is no such directory; set the location with --bucket");
            }
        }
        let bucket = Bucket::open(url).context("--bucket")?;
        let tables = Tables::new(bucket.clone(), store::Metrics::register(&mut Registry::default()));
        Ok(Self { bucket, tables })
    }

    /// Lists all tables; fails if there are none.
    async fn all(&self) -> anyhow::Result<Vec<TableDir>> {
        let tables = self.tables.all().await.with_context(|| format!("listing tables in {}", self.bucket.url()))?;
        if tables.is_empty() {
            bail!("no tables in bucket {}: nothing was flushed yet, or the URL is wrong", self.bucket.url());
        }
        Ok(tables)
    }

    /// Finds a tenant's table by tenant name.
    async fn table_of(&self, name: &str) -> anyhow::Result<TableDir> {
        let tables = self.all().await?;
        if let Some(table) = tables.iter().find(|table| table.tenant().as_str() == name) {
            return Ok(table.clone());
        }
        let names: Vec<&str> = tables.iter().map(|table| table.tenant().as_str()).collect();
        bail!(
            "no table of tenant {name:?} in bucket {}; tenants: {}",
            self.bucket.url(),
            similar_names(name, &names, 10)
        );
    }
}

/// Lists up to `limit` of `names`, most similar to `name` first.
fn similar_names(name: &str, names: &[&str], limit: usize) -> String {
    let mut scored: Vec<(f64, &str)> =
        names.iter().map(|n| (strsim::normalized_damerau_levenshtein(name, n), *n)).collect();
    scored.sort_by(|a, b| b.0.total_cmp(&a.0).then(a.1.cmp(b.1)));
    let closest: Vec<&str> = scored.iter().take(limit).map(|(_, n)| *n).collect();
    let rest = names.len() - closest.len();
    closest.join(", ") + &if rest > 0 { format!(" and {rest} more") } else { String::new() }
}

#[cfg(test)]
mod tests;
