//! `metrolith export`: writes the raw samples of a selector and range to a file or to TSDB blocks.
//!
//! *Invariants:* the range is read in slices, whose length adapts to the data, so memory use does not grow with the
//! range. A file gets its name only once it is complete.
//!
//! *Not here:* the formats (`transfer::export`).

mod gaps;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::BufWriter;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use clap::ValueEnum;
use prost::Message;
use reqwest::Method;
use tokio::runtime::Runtime;

use super::bucket::BucketTables;
use super::loss::LossArgs;
use super::progress::Progress;
use super::query::time;
use super::server::{Refusal, RetryingClient, ServerArgs};
use super::units;
use crate::env::{Clock, SystemClock};
use crate::ingest::decode::{DecodeLimits, Decoder, WriteProtocol};
use crate::model::time::{DAY_MS, HOUR_MS, WINDOW_MS};
use crate::model::{Batch, Columns, Labels, MatchOp, Matcher, SeriesRow, TenantId, TimeRange};
use crate::promql::parse_selector;
use crate::promql::source::{SelectRequest, Source};
use crate::proto::prometheus as wire;
use crate::query::Resolution;
use crate::query::offline::TableSource;
use crate::transfer::Series;
use crate::transfer::export::{self, Exporter, Format, Summary};
use gaps::Gaps;

const EXAMPLES: &str = "\
Examples:
  metrolith export --start -30d -o up.parquet 'up'
  metrolith export --start 2026-06-01T00:00:00Z --end 2026-07-01T00:00:00Z --format csv '{job=\"node\"}' > node.csv
  # blocks for Prometheus' data directory, read from the bucket alone
  metrolith export --bucket s3://metrics/prod --start -1y --format tsdb -o blocks '{__name__=~\".+\"}'

Times: now, -1h (before now), 2026-06-01T12:00:00Z, or Unix seconds. If the format cannot hold some samples, or only
their rollups are left, the rest is written and the exit code is 1.";

/// The time spans that one read may cover, each a multiple of the one before.
const SLICE_LENGTHS_MS: [i64; 5] = [60_000, 600_000, WINDOW_MS, DAY_MS / 3, DAY_MS];
/// A slice is the time span of one read. It takes the longest length that is expected to hold at most this many
/// samples, judging by the previous slice.
const TARGET_SAMPLES: i64 = 8_000_000;
/// Days without samples are checked for gaps together, up to this span.
const EMPTY_CHECK_MS: i64 = 28 * DAY_MS;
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
            let source = runtime.block_on(async {
                BucketTables::new(url)?.source(args.server.tenant.as_deref(), Resolution::Raw).await
            })?;
            Reader::Bucket(Box::new(source), &runtime)
        }
        None => Reader::Node(RetryingClient::new(&args.server, &runtime)?),
    };
    let (mut exporter, partial) = open(args)?;
    let mut losses: Vec<String> = copy(&reader, &selectors, range, &mut *exporter)?.losses().collect();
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

fn open(args: &Args) -> anyhow::Result<(Box<dyn Exporter>, Option<PartialFile>)> {
    let output = args.output.as_deref().filter(|path| *path != Path::new("-"));
    let format = match (args.format, output.and_then(|path| path.extension()?.to_str())) {
        (Some(ExportFormat::Tsdb), _) => {
            return Ok((export::to_tsdb(output.context("--format tsdb needs --output DIR")?)?, None));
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
    // Renaming would replace a link, a device or a pipe, so those are written directly.
    let partial = target.symlink_metadata().map_or(true, |existing| existing.is_file()).then(|| PartialFile {
        temporary: target.with_added_extension(format!("{}.partial", std::process::id())),
        target: target.to_owned(),
    });
    let file = File::create(partial.as_ref().map_or(target, |partial| &partial.temporary));
    let file = file.with_context(|| format!("create {}", target.display()))?;
    Ok((export::to_stream(format, &target.display().to_string(), Box::new(BufWriter::new(file)))?, partial))
}

fn copy(
    reader: &Reader<'_>,
    selectors: &[Vec<Matcher>],
    range: TimeRange,
    exporter: &mut dyn Exporter,
) -> anyhow::Result<Gaps> {
    let (mut progress, mut start, mut longest_ms, mut total) = (Progress::new(), range.start, WINDOW_MS, 0);
    let (mut gaps, mut unchecked_start, mut checked_total) = (Gaps::default(), range.start, 0);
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
        let is_due = start % DAY_MS == 0 && (total > checked_total || start - unchecked_start >= EMPTY_CHECK_MS);
        if is_due || start > range.end {
            let unchecked = TimeRange::new(unchecked_start, slice.end);
            selectors.iter().try_for_each(|matchers| gaps.check(reader, matchers, unchecked))?;
            (unchecked_start, checked_total) = (start, total);
        }
        let done = (start - range.start) as f64 / (range.end - range.start + 1) as f64;
        progress.update(Some(done), || format!("{}, {total} samples", units::time(start)));
    }
    Ok(gaps)
}

/// Whether the node refused a read for exceeding a limit, so that a shorter slice may succeed.
fn is_too_large(error: &anyhow::Error) -> bool {
    error
        .downcast_ref::<Refusal>()
        .is_some_and(|refusal| refusal.status == 422 || refusal.message.contains("sample limit"))
}

enum Reader<'a> {
    Node(RetryingClient<'a>),
    Bucket(Box<TableSource>, &'a Runtime),
}

/// A `ReadResponse` whose results are not decoded. Each has the layout of a write request.
#[derive(Message)]
struct EncodedResults {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    results: Vec<Bytes>,
}

impl Reader<'_> {
    /// The series that match any selector and have samples in `slice`, sorted by labels.
    fn read(&self, selectors: &[Vec<Matcher>], slice: TimeRange) -> anyhow::Result<Vec<Series>> {
        let mut found = BTreeMap::<Labels, Columns>::new();
        for matchers in selectors {
            match self {
                Self::Node(client) => found.extend(remote_read(client, matchers, slice)?),
                Self::Bucket(source, runtime) => {
                    let request = SelectRequest { matchers: matchers.clone(), sight: slice.into() };
                    let mut selected = runtime.block_on(source.select(&request))?.series;
                    // Reading the series in storage order is cheapest.
                    selected.sort_by_key(|series| series.place);
                    for mut series in selected {
                        let mut samples = Columns::default();
                        series.cursor.read_into(&mut samples, &mut Columns::default())?;
                        found.insert(series.labels, samples);
                    }
                }
            }
        }
        Ok(found
            .into_iter()
            .filter(|(_, samples)| !samples.is_empty())
            .map(|(labels, samples)| Series { labels, samples })
            .collect())
    }
}

fn remote_read(
    client: &RetryingClient<'_>,
    matchers: &[Matcher],
    slice: TimeRange,
) -> anyhow::Result<Vec<(Labels, Columns)>> {
    let matcher = |m: &Matcher| {
        let kind = match m.op {
            MatchOp::Equal => wire::label_matcher::Type::Eq,
            MatchOp::NotEqual => wire::label_matcher::Type::Neq,
            MatchOp::Regex => wire::label_matcher::Type::Re,
            MatchOp::NotRegex => wire::label_matcher::Type::Nre,
        };
        wire::LabelMatcher { r#type: kind.into(), name: m.name.to_string(), value: m.value.to_string() }
    };
    let (start_timestamp_ms, end_timestamp_ms, matchers) =
        (slice.start, slice.end, matchers.iter().map(matcher).collect());
    let queries = vec![wire::Query { start_timestamp_ms, end_timestamp_ms, matchers, hints: None }];
    let request = wire::ReadRequest { queries, ..wire::ReadRequest::default() };
    let response =
        client.send(Method::POST, "read", snap::raw::Encoder::new().compress_vec(&request.encode_to_vec())?.into())?;
    let response =
        snap::raw::Decoder::new().decompress_vec(&response).context("the response is not that of remote read")?;
    let result = EncodedResults::decode(Bytes::from(response))?.results.pop().unwrap_or_default();
    let (mut decoder, limits) = (Decoder::default(), DecodeLimits::for_body_size(u32::MAX as usize / 2));
    decoder.decode_message(WriteProtocol::V1, &result, &TenantId::anonymous(), &limits)?;
    ensure!(
        decoder.rejected.is_empty(),
        "the node returned invalid series ({}): export with --bucket",
        decoder.rejected
    );
    let series = |row: &SeriesRow| {
        Some((Labels::from_canonical(decoder.batch.labels_of(row))?, columns_of(&decoder.batch, row)))
    };
    Ok(decoder.batch.series.iter().filter_map(series).collect())
}

/// Merges the floats and histograms of a series, each of which are in time order.
fn columns_of(batch: &Batch, row: &SeriesRow) -> Columns {
    let (mut columns, mut histograms) = (Columns::default(), batch.histograms_of(row).iter().peekable());
    for float in batch.samples_of(row) {
        while let Some(histogram) = histograms.next_if(|histogram| histogram.t < float.t) {
            columns.push_histogram(histogram.t, histogram.h.clone());
        }
        columns.push_float(float.t, float.v);
    }
    histograms.for_each(|histogram| columns.push_histogram(histogram.t, histogram.h.clone()));
    columns
}
