//! `metrolith export`: writes the raw samples of a selector and range to a file or to TSDB blocks, and the rollups of
//! expired ones to a second file.
//!
//! *Invariants:* the range is read in slices, whose length adapts to the data, so memory use does not grow with the
//! range. A file gets its name only once it is complete.
//!
//! *Not here:* the formats (`transfer::export`).

mod reader;
mod rollups;

use std::fs::File;
use std::io::BufWriter;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use clap::ValueEnum;

use super::bucket::BucketTables;
use super::loss::LossArgs;
use super::progress::Progress;
use super::query::time;
use super::server::{Refusal, RetryingClient, ServerArgs};
use super::units;
use crate::env::work::WaitFor;
use crate::env::{Clock, SystemClock};
use crate::model::time::{DAY_MS, HOUR_MS, WINDOW_MS};
use crate::model::{Matcher, TimeRange};
use crate::promql::parse_selector;
use crate::query::Resolution;
use crate::transfer::export::{self, Exporter, Format, Summary};
use reader::Reader;
use rollups::RollupFile;

const EXAMPLES: &str = "\
Examples:
  metrolith export --start -30d -o up.parquet 'up'
  metrolith export --start 2026-06-01T00:00:00Z --end 2026-07-01T00:00:00Z --format csv '{job=\"node\"}' > node.csv
  # blocks for Prometheus' data directory, read from the bucket alone
  metrolith export --bucket s3://metrics/prod --start -1y --format tsdb -o blocks '{__name__=~\".+\"}'

Times: now, -1h (before now), 2026-06-01T12:00:00Z, or Unix seconds. If the format cannot hold some samples, the rest
is written and the exit code is 1. History of which only rollups are left goes to a second file, which import reads.";

/// The time spans that one read may cover, each a multiple of the one before.
const SLICE_LENGTHS_MS: [i64; 5] = [60_000, 600_000, WINDOW_MS, DAY_MS / 3, DAY_MS];
/// A slice is the time span of one read. It takes the longest length that is expected to hold at most this many
/// samples, judging by the previous slice.
const TARGET_SAMPLES: i64 = 8_000_000;
/// Samples younger than this may not have reached the bucket.
const UNFLUSHED_MS: i64 = 3 * HOUR_MS;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ExportFormat {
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
    /// File to write, or the directory for tsdb [default: standard output]
    #[arg(long, short, value_name = "PATH")]
    output: Option<PathBuf>,
    /// File for the history of which only rollups are left, as gzipped JSON lines [default: PATH.rollups.jsonl.gz, or a
    /// file in the directory for tsdb]
    #[arg(long, value_name = "FILE")]
    rollups: Option<PathBuf>,
    /// Output format [default: by the extension .parquet, .csv or .om]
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
    let reader = match &args.bucket {
        Some(url) => {
            let source = runtime.wait_for(async {
                BucketTables::new(url)?.source(args.server.tenant.as_deref(), Resolution::Raw).await
            })?;
            Reader::Bucket(Box::new(source), &runtime)
        }
        None => Reader::Node(RetryingClient::new(&args.server, &runtime)?),
    };
    let first = match reader.next_samples(&selectors, range) {
        Err(e) if e.downcast_ref::<Refusal>().is_some_and(|refusal| refusal.status == 404) => {
            eprintln!("warning: this node cannot export rollups or skip empty days; upgrade it, or use --bucket");
            None
        }
        first => Some(first?),
    };
    let rollup_path = rollups::target(args, range)?;
    let (mut exporter, partial) = open(args)?;
    let (rollup_file, mut losses) = (rollup_path.map(RollupFile::create).transpose()?, Vec::new());
    if let Some(start) = first.as_ref().map_or(Some(range.start), |first| first.from_ms) {
        copy(&reader, &selectors, TimeRange::new(start, range.end), first.is_some(), &mut *exporter)?;
    }
    if let Some(first) = first {
        losses.extend(rollups::copy(&reader, &selectors, range, rollup_file)?);
        let hidden = "left out the times before limits.max_query_lookback: start later, or use --bucket";
        losses.extend(first.exceeds_lookback.then(|| hidden.to_owned()));
    }
    let summary = exporter.finish()?;
    partial.map_or(Ok(()), PartialFile::complete)?;
    let without = if args.bucket.is_some() { "exemplars" } else { "exemplars or start timestamps" };
    eprintln!("exported {} samples in {}, without any {without}", summary.samples, units::bytes(summary.bytes));
    for (what, n) in summary.left_out {
        match Summary::is_loss(what) {
            true => losses.push(format!("left out {n} {what}")),
            false => eprintln!("warning: left out {n} {what}"),
        }
    }
    if args.bucket.is_some() && range.end > now - UNFLUSHED_MS {
        eprintln!("warning: the bucket lacks the last three hours unless the nodes have flushed them");
    }
    args.loss.check(&losses)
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

fn open(args: &Args) -> anyhow::Result<(Box<dyn Exporter>, Option<PartialFile>)> {
    let output = args.output();
    let format = match (args.format, output.and_then(|path| path.extension()?.to_str())) {
        (Some(ExportFormat::Tsdb), _) => {
            let directory = output.context("--format tsdb needs --output DIR")?;
            if directory.read_dir().is_ok_and(|mut entries| entries.next().is_some()) {
                eprintln!("warning: {} is not empty, and an import of it also reads what it has", directory.display());
            }
            return Ok((export::to_tsdb(directory)?, None));
        }
        (Some(ExportFormat::Parquet), _) | (None, Some("parquet")) => Format::Parquet,
        (Some(ExportFormat::Csv), _) | (None, Some("csv")) => Format::Csv,
        (Some(ExportFormat::Openmetrics), _) | (None, Some("om" | "openmetrics")) => Format::OpenMetrics,
        (None, _) => bail!("set --format, or an --output that ends in .parquet, .csv or .om"),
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

fn copy(
    reader: &Reader<'_>,
    selectors: &[Vec<Matcher>],
    range: TimeRange,
    can_skip: bool,
    exporter: &mut dyn Exporter,
) -> anyhow::Result<()> {
    let (mut progress, mut start, mut longest_ms, mut total) = (Progress::new(), range.start, WINDOW_MS, 0);
    while start <= range.end {
        let length = SLICE_LENGTHS_MS.into_iter().rfind(|length| *length <= longest_ms).unwrap_or(SLICE_LENGTHS_MS[0]);
        let slice = TimeRange::new(start, range.end.min(start - start.rem_euclid(length) + length - 1));
        let series = match reader.read(selectors, slice) {
            Err(e) if length > SLICE_LENGTHS_MS[0] && is_too_large(&e) => {
                longest_ms = length - 1;
                continue;
            }
            result => result?,
        };
        let samples: i64 = series.iter().map(|series| series.samples.len() as i64).sum();
        if !series.is_empty() {
            exporter.write(slice, &series)?;
        }
        longest_ms = (slice.end - slice.start + 1) * TARGET_SAMPLES / samples.max(1);
        (start, total) = (slice.end + 1, total + samples);
        if can_skip && samples == 0 && start <= range.end {
            let Some(next) = reader.next_samples(selectors, TimeRange::new(start, range.end))?.from_ms else { break };
            if next > start {
                (start, longest_ms) = (next, WINDOW_MS);
            }
        }
        let done = (start - range.start) as f64 / (range.end - range.start + 1) as f64;
        progress.update(Some(done), || format!("{}, {total} samples", units::time(start)));
    }
    Ok(())
}

/// Whether the node refused a read for exceeding a limit, so that a shorter slice may succeed.
fn is_too_large(error: &anyhow::Error) -> bool {
    error
        .downcast_ref::<Refusal>()
        .is_some_and(|refusal| refusal.status == 422 || refusal.message.contains("sample limit"))
}
