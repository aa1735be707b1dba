//! `metrolith export`: writes what a tenant has of some series to a table, or their raw samples to a file or to TSDB
//! blocks and the rollups of expired ones to a second file.
//!
//! *Invariants:* whatever a format cannot hold is counted as a loss. A file gets its name only once it is complete.
//!
//! *Not here:* the formats (`transfer::export`, `table`), reading (`cli::reader`).

mod rollups;
mod slices;
mod table;

use std::fs::File;
use std::io::BufWriter;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use clap::ValueEnum;
use tokio::runtime::Runtime;

use super::bucket::BucketTables;
use super::loss::LossArgs;
use super::query::time;
use super::reader::Reader;
use super::server::{RetryingClient, ServerArgs};
use super::units;
use metrolith_env::work::WaitFor;
use metrolith_env::{Clock, SystemClock};
use metrolith_ingest::import::NewNames;
use metrolith_model::time::HOUR_MS;
use metrolith_model::{Matcher, TenantId, TimeRange};
use metrolith_promql::parse_selector;
use metrolith_query::Resolution;
use metrolith_query::lookups::export::scan::WholeSeries;
use metrolith_transfer::export::{self, Exporter, Format};
use rollups::RollupFile;
pub(super) use table::METADATA_FILE;
use table::TableExport;

const EXAMPLES: &str = "\
Examples:
  # everything, for `metrolith import`, `metrolith query --bucket` or SQL
  metrolith export --start 0 -o copy '{__name__=~\".+\"}'
  metrolith export --start -30d -o up.parquet 'up'
  metrolith export --start 2026-06-01T00:00:00Z --end 2026-07-01T00:00:00Z --format csv '{job=\"node\"}' > node.csv
  # blocks for Prometheus' data directory, read from the bucket alone
  metrolith export --bucket s3://metrics/prod --start -1y --format tsdb -o blocks '{__name__=~\".+\"}'

Times: now, -1h (before now), 2026-06-01T12:00:00Z, or Unix seconds. Only a table holds everything. If another format
leaves anything out, the rest is written and the exit code is 1. It puts the rollups of expired samples into a second file.";

/// Samples younger than this may not have reached the bucket.
const UNFLUSHED_MS: i64 = 3 * HOUR_MS;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ExportFormat {
    /// A directory with a table like those in the bucket. It loses nothing
    Table,
    /// One row per sample, with native histograms
    Parquet,
    /// One line per float sample
    Csv,
    /// The input of promtool tsdb create-blocks-from openmetrics
    Openmetrics,
    /// A directory of blocks that Prometheus 2.42 and later open
    Tsdb,
}

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    /// Series selectors; a series that matches several is exported once
    #[arg(value_name = "SELECTOR", required = true)]
    selectors: Vec<String>,
    /// Start of the range, inclusive
    #[arg(long, allow_hyphen_values = true)]
    start: String,
    /// End of the range, inclusive
    #[arg(long, allow_hyphen_values = true, default_value = "now")]
    end: String,
    /// File to write, or the directory for table and tsdb [default: standard output]
    #[arg(long, short, value_name = "PATH")]
    output: Option<PathBuf>,
    /// File for the history of which only rollups are left, as gzipped JSON lines [default: PATH.rollups.jsonl.gz, or a
    /// file in the directory for tsdb]
    #[arg(long, value_name = "FILE")]
    rollups: Option<PathBuf>,
    /// Output format [default: by the extension .parquet, .csv or .om; table without an extension]
    #[arg(long, value_enum)]
    format: Option<ExportFormat>,
    /// Read this bucket instead of asking a node. It lacks the last three hours unless they were flushed
    #[arg(long, value_name = "URL")]
    bucket: Option<String>,
    #[command(flatten)]
    loss: LossArgs,
    #[command(flatten)]
    server: ServerArgs,
}

impl Args {
    /// `None` for standard output.
    fn output(&self) -> Option<&Path> {
        self.output.as_deref().filter(|path| *path != Path::new("-"))
    }

    fn format(&self) -> anyhow::Result<ExportFormat> {
        let extension = self.output().map(|path| path.extension().map(|it| it.to_string_lossy()));
        Ok(match (self.format, extension.as_ref().map(Option::as_deref)) {
            (Some(format), _) => format,
            (None, Some(None)) => ExportFormat::Table,
            (None, Some(Some("parquet"))) => ExportFormat::Parquet,
            (None, Some(Some("csv"))) => ExportFormat::Csv,
            (None, Some(Some("om" | "openmetrics"))) => ExportFormat::Openmetrics,
            (None, _) => {
                bail!("set --format, such as table for a directory, or an --output that ends in .parquet, .csv or .om")
            }
        })
    }
}

/// What to export, and from where.
#[derive(Clone, Copy)]
struct Selection<'a> {
    reader: &'a Reader<'a>,
    selectors: &'a [Vec<Matcher>],
    range: TimeRange,
}

/// What an export has read.
#[derive(Default)]
struct Counts {
    samples: u64,
    exemplars: u64,
    hours: usize,
    /// Metric families.
    metadata: usize,
    names: NewNames,
}

impl Counts {
    fn add(&mut self, series: &WholeSeries) {
        self.samples += series.samples.len() as u64;
        self.exemplars += series.exemplars.len() as u64;
        self.add_name(series.labels.metric());
    }

    fn add_name(&mut self, metric: &str) {
        self.names.add(metric, metric);
    }
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("starting the runtime")?;
    let now = SystemClock::new().now_ms();
    let range = TimeRange::new(
        time::parse_ms(&args.start, now).context("--start")?,
        time::parse_ms(&args.end, now).context("--end")?,
    );
    ensure!(!range.is_empty(), "--end is before --start");
    let selectors = args.selectors.iter().map(|text| parse_selector(text).with_context(|| format!("selector {text}")));
    let selectors = selectors.collect::<anyhow::Result<Vec<_>>>()?;
    let client = RetryingClient::new(&args.server, &runtime)?;
    let reader = match &args.bucket {
        Some(url) => {
            let source = runtime.wait_for(async {
                BucketTables::new(url)?.source(args.server.tenant.as_deref(), Resolution::Raw).await
            })?;
            Reader::Table(Box::new(source), &runtime)
        }
        None => Reader::Node(&client),
    };
    let (format, selection) = (args.format()?, Selection { reader: &reader, selectors: &selectors, range });
    let is_hidden = reader.next_samples(&selectors, range)?.exceeds_lookback;
    let mut losses = match format {
        ExportFormat::Table => to_table(args, &selection, &runtime, now).map(|()| Vec::new())?,
        _ => to_other_format(args, format, &selection)?,
    };
    let hidden = "left out the times before limits.max_query_lookback: start later, or use --bucket";
    losses.extend(is_hidden.then(|| hidden.to_owned()));
    if args.bucket.is_some() && range.end > now - UNFLUSHED_MS {
        eprintln!("warning: the bucket lacks the last three hours unless the nodes have flushed them");
    }
    args.loss.check(&losses)
}

fn to_table(args: &Args, selection: &Selection<'_>, runtime: &Runtime, now: i64) -> anyhow::Result<()> {
    let directory = args.output().context("--format table needs --output DIR")?;
    ensure!(args.rollups.is_none(), "a table holds its rollups: leave out --rollups");
    let tenant =
        args.server.tenant.as_deref().map_or(Ok(TenantId::anonymous()), TenantId::new).map_err(anyhow::Error::msg)?;
    let (counts, bytes) = TableExport::create(directory, &tenant, runtime, now)?.write(selection)?;
    let Counts { samples, exemplars, hours, metadata, .. } = counts;
    eprintln!(
        "exported {samples} samples, {exemplars} exemplars, {hours} hourly rollups and the metadata of {metadata} metrics in {}",
        units::bytes(bytes)
    );
    if args.bucket.is_some() {
        eprintln!("warning: the bucket's tables have no metadata; an export from a node has it");
    }
    Ok(())
}

/// Returns the losses.
fn to_other_format(args: &Args, format: ExportFormat, selection: &Selection<'_>) -> anyhow::Result<Vec<String>> {
    let rollup_path = rollups::target(args, selection.range)?;
    let (mut exporter, partial) = open(args, format)?;
    let rollup_file = rollup_path.map(RollupFile::create).transpose()?;
    let mut counts = slices::copy(selection, &mut *exporter)?;
    let mut losses = Vec::from_iter(rollups::copy(selection, rollup_file, &mut counts)?);
    let metadata = selection.reader.metadata()?.renamed(&counts.names).0.len() as u64;
    let summary = exporter.finish()?;
    partial.map_or(Ok(()), PartialFile::complete)?;
    eprintln!("exported {} samples in {}", summary.samples, units::bytes(summary.bytes));
    let left_out =
        summary.left_out.into_iter().chain([("exemplars", counts.exemplars), ("metrics' metadata", metadata)]);
    let left_out = Vec::from_iter(left_out.filter(|(_, n)| *n > 0).map(|(what, n)| format!("{n} {what}")));
    losses.extend(
        (!left_out.is_empty()).then(|| format!("left out {}, which --format table keeps", left_out.join(", "))),
    );
    Ok(losses)
}

/// A file under a temporary name, which is removed unless it is completed.
struct PartialFile {
    temporary: PathBuf,
    target: PathBuf,
}

impl PartialFile {
    fn new(target: &Path) -> Self {
        Self {
            temporary: target.with_added_extension(format!("{}.partial", std::process::id())),
            target: target.to_owned(),
        }
    }

    fn complete(self) -> anyhow::Result<()> {
        let rename =
            || File::open(&self.temporary)?.sync_all().and_then(|()| std::fs::rename(&self.temporary, &self.target));
        rename().with_context(|| format!("write {}", self.target.display()))
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        // After `complete` the file is gone already.
        let _ = std::fs::remove_file(&self.temporary);
    }
}

/// Whether a rename may replace `path`. A link, a device or a pipe must be written directly.
fn is_replaceable(path: &Path) -> bool {
    path.symlink_metadata().map_or(true, |existing| existing.is_file())
}

fn open(args: &Args, format: ExportFormat) -> anyhow::Result<(Box<dyn Exporter>, Option<PartialFile>)> {
    let output = args.output();
    let format = match format {
        ExportFormat::Parquet => Format::Parquet,
        ExportFormat::Csv => Format::Csv,
        ExportFormat::Openmetrics => Format::OpenMetrics,
        ExportFormat::Table => unreachable!("BUG: a table has no exporter"),
        ExportFormat::Tsdb => {
            let directory = output.context("--format tsdb needs --output DIR")?;
            if directory.read_dir().is_ok_and(|mut entries| entries.next().is_some()) {
                eprintln!("warning: {} is not empty, and an import of it also reads what it has", directory.display());
            }
            return Ok((export::to_tsdb(directory)?, None));
        }
    };
    let Some(target) = output else {
        let is_terminal = std::io::IsTerminal::is_terminal(&std::io::stdout());
        ensure!(format != Format::Parquet || !is_terminal, "Parquet is binary: set --output");
        return Ok((export::to_stream(format, "standard output", Box::new(BufWriter::new(std::io::stdout())))?, None));
    };
    let partial = is_replaceable(target).then(|| PartialFile::new(target));
    let file = File::create(partial.as_ref().map_or(target, |partial| &partial.temporary));
    let file = file.with_context(|| format!("create {}", target.display()))?;
    Ok((export::to_stream(format, &target.display().to_string(), Box::new(BufWriter::new(file)))?, partial))
}
