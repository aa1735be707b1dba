//! `metrolith import`: converts other systems' data to blocks and adds them to a tenant's table.
//!
//! *Terms:* a *source* is a TSDB block, the gaps that one fills, some downsampled days, a write-ahead log, a file, a
//! day of an exported table or a generated day. Each is imported in one commit, and is then *done*.
//! If data of it is left out, an empty import, its *loss mark*, records that for later runs. A later
//! *completion mark* revokes it.
//!
//! *Flow:*
//! 1. Find the sources, and ask the node which of them are done.
//! 2. For each other source: register it, encode and upload its blocks, and commit.
//!
//! *Invariants:* a source is imported whole or not at all, and at most once. A run that is interrupted can therefore be
//! repeated, and goes on with the first source that is not done.
//!
//! *Not here:* the formats (`transfer`), the node's side (`ingest::import`).

pub(super) mod automatic;
pub(super) mod backup;
mod blocks;
pub(super) mod data_dir;
mod dumps;
mod ended;
mod firing;
mod generated;
mod naming;
mod overlap;
pub(super) mod rename;
mod retention;
mod rollup_file;
mod source;
mod table;
mod tsdb;
mod uncounted;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail};
use clap::ValueEnum;
use reqwest::Method;
use tokio::runtime::Runtime;

use super::columns::{aligned, printable};
use super::loss::LossArgs;
use super::progress::Progress;
use super::query::time;
use super::server::{RetryingClient, ServerArgs};
use super::units;
use crate::node::survivor::Survivor;
use blocks::{BlockUploader, ImportCounts};
use metrolith_env::memory::Memory;
use metrolith_ingest::import::{ImportedBlock, Registration};
use metrolith_model::{Labels, LabelsBuilder, TimeRange};
use naming::{Naming, Rules};
use source::{ImportSource, SourceSummary, id_of};

const EXAMPLES: &str = "\
Examples:
  # show the plan, then import the data directory of a running or stopped Prometheus
  metrolith import --dry-run /prometheus
  metrolith import --label cluster=eu /prometheus
  # a Thanos bucket with two replicas of each Prometheus; one tenant of Mimir or Cortex
  metrolith import --replica-label prometheus_replica s3://thanos
  metrolith import --tenant team-1 s3://mimir-blocks/team-1
  # an export of Metrolith; rename or filter series on the way
  metrolith import --relabel rules.yml --dry-run exported/
  # files, plain or compressed with gzip or zstd
  metrolith import backfill.om export.jsonl.gz export.bin
  metrolith import --csv-format 1:time:rfc3339,2:label:room,3:metric:temperature rooms.csv

The node needs --enable-admin-api true. Run the same command again after an interruption: finished sources are
skipped. Where the tenant has a sample at the same time, the stored one stays. See docs/migration.md.";

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum FileFormat {
    /// OpenMetrics text with times in seconds, as promtool reads it
    Openmetrics,
    /// Prometheus text with times in milliseconds
    Prometheus,
    /// VictoriaMetrics' /api/v1/export
    Json,
    /// VictoriaMetrics' /api/v1/export/native
    Native,
}

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    /// TSDB blocks, directories or buckets (s3://…, gs://…, az://…) that hold them, exported tables, files, or the data
    /// directories of stopped nodes
    #[arg(value_name = "SOURCE", required_unless_present = "generate")]
    sources: Vec<String>,
    #[command(flatten)]
    server: ServerArgs,
    /// Show the plan and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Also import sources that were imported before, for example after their samples were deleted
    #[arg(long)]
    again: bool,
    #[command(flatten)]
    loss: LossArgs,
    /// Add a label to every series that lacks it, as Prometheus does with external_labels; repeatable
    #[arg(long = "label", value_name = "NAME=VALUE", value_parser = parse_label)]
    labels: Vec<(String, String)>,
    /// Rename, change or leave out series by the rules in this file: a list, as under metric_relabel_configs. They run
    /// after --label
    #[arg(long, value_name = "FILE", value_parser = Rules::read, conflicts_with = "generate")]
    relabel: Option<Arc<Rules>>,
    /// External label that tells the replicas of an HA pair apart. It is dropped, one replica is imported, and the
    /// others fill its gaps; repeatable
    #[arg(long = "replica-label", value_name = "NAME")]
    replica_labels: Vec<String>,
    /// External label to drop without skipping any block, such as the replica label of Thanos Receive; repeatable
    #[arg(long = "drop-label", value_name = "NAME")]
    dropped_labels: Vec<String>,
    /// Import raw samples only before this time, at which Metrolith began to scrape the same targets: RFC 3339 or
    /// Unix seconds
    #[arg(long, value_name = "TIME", value_parser = parse_end, conflicts_with = "generate")]
    end: Option<i64>,
    /// Import even a period in which the tenant has its own samples of the same targets, so that sums count both
    #[arg(long)]
    allow_overlap: bool,
    /// Format of the files [default: detected]
    #[arg(long, value_enum)]
    format: Option<FileFormat>,
    /// Read the files as CSV with these columns, in VictoriaMetrics' syntax. Separator and decimal mark are detected
    #[arg(long, value_name = "COLUMNS", conflicts_with = "format")]
    csv_format: Option<String>,
    /// Directory for the download of blocks from a bucket [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    work_dir: Option<PathBuf>,
    /// Also add the rule groups, receivers, silences, limits and pushed groups that the cluster lacks
    #[arg(long, help_heading = "Data directories of nodes")]
    with_settings: bool,
    /// Import samples even if the table's log no longer tells whether they were deleted
    #[arg(long, help_heading = "Data directories of nodes")]
    with_deleted: bool,
    /// Instead of reading sources, generate this many series of counters and gauges, to try out long queries
    #[arg(long, value_name = "SERIES", conflicts_with = "sources", help_heading = "Generated data")]
    generate: Option<u32>,
    /// Days to generate, up to last midnight (UTC)
    #[arg(long, default_value = "30", requires = "generate", help_heading = "Generated data")]
    days: u16,
    /// Time between generated samples
    #[arg(long, default_value = "60s", requires = "generate", help_heading = "Generated data")]
    interval: String,
}

pub(super) fn parse_label(text: &str) -> Result<(String, String), String> {
    let pair = text.split_once('=').filter(|(name, value)| !name.is_empty() && !value.is_empty());
    pair.map(|(name, value)| (name.to_owned(), value.to_owned())).ok_or_else(|| "expected NAME=VALUE".to_owned())
}

/// A relative time would differ when an interrupted import is repeated.
fn parse_end(text: &str) -> Result<i64, String> {
    let is_absolute = text.starts_with(|c: char| c.is_ascii_digit());
    time::parse_ms(text, 0).ok().filter(|_| is_absolute).ok_or_else(|| "expected RFC 3339 or Unix seconds".to_owned())
}

impl Args {
    /// The labels of `--label`.
    fn default_labels(&self) -> Labels {
        let mut builder = LabelsBuilder::new();
        self.labels.iter().for_each(|(name, value)| _ = builder.set(name, value));
        builder.build()
    }

    fn naming(&self) -> Naming {
        Naming { defaults: self.default_labels(), rules: self.relabel.clone() }
    }
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("starting the runtime")?;
    let client = RetryingClient::new(&args.server, &runtime)?;
    if args.sources.iter().any(|source| Survivor::is_data_dir(Path::new(source))) {
        return data_dir::import_all(args, &client);
    }
    let mut imported = BTreeSet::new();
    loop {
        match import_pending(args, &runtime, &client, &mut imported) {
            Err(e) if e.is::<SourceGone>() => eprintln!("{}; looking for its successor", printable(&format!("{e:#}"))),
            result => return result,
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("it was removed meanwhile, as happens after a compaction")]
struct SourceGone;

/// `imported` has the ids of the sources that this run has finished, which even `--again` does not repeat.
fn import_pending(
    args: &Args,
    runtime: &Runtime,
    client: &RetryingClient<'_>,
    imported: &mut BTreeSet<String>,
) -> anyhow::Result<()> {
    let (mut pending, mut finished, mut losses) = (Vec::new(), Vec::new(), Vec::new());
    let state_of = |id: String| client.data::<Registration>(Method::GET, &format!("admin/imports/{id}"));
    let mut incomplete = Vec::new();
    for source in find_sources(args, runtime, &mut losses)? {
        let state = state_of(source.id())?;
        if state.is_done && (!args.again || imported.contains(&source.id())) {
            // An older mark belongs to an import that `--again` has since repeated.
            let loss = state_of(loss_mark(&*source))?.sequence;
            if loss > state.sequence && loss > state_of(completion_mark(&*source))?.sequence {
                incomplete.push(source.name());
            }
            finished.push(source);
        } else {
            pending.push((source, state));
        }
    }
    if let Some(first) = incomplete.first() {
        let count = incomplete.len();
        losses
            .push(format!("an earlier import left out data of {count} sources, such as {first} (--again repeats it)"));
    }
    let done = finished.len();
    let skipped = if done > 0 { format!("; {done} more were imported before") } else { String::new() };
    let Some((_, state)) = pending.first() else {
        println!("nothing to do: all {done} sources were imported before; --again imports them anew");
        return args.loss.check(&losses);
    };
    if args.end.is_none() && !args.allow_overlap && imported.is_empty() {
        let all = pending.iter().map(|(source, _)| source).chain(&finished);
        overlap::check(client, all.map(|source| &**source as &dyn ImportSource).collect())?;
    }
    let verb = if args.dry_run { "would import" } else { "importing" };
    println!("{verb} {} sources into tenant {}{skipped}", pending.len(), state.tenant);
    if args.dry_run {
        losses.extend(print_plan(client, &pending)?);
        if let Some(rules) = &args.relabel {
            let mut counts = ImportCounts::default();
            rules.report(&mut counts);
            println!("{}", printable(&rules.summary()));
            counts.problems.iter().for_each(|problem| eprintln!("warning: {}", printable(problem)));
            losses.extend(counts.losses());
        }
        return args.loss.check(&losses);
    }
    import_sources(args, client, &pending, imported, losses)
}

/// Imports one source after another, and judges their losses together with the earlier `losses`.
fn import_sources(
    args: &Args,
    client: &RetryingClient<'_>,
    pending: &[(Box<dyn ImportSource + '_>, Registration)],
    imported: &mut BTreeSet<String>,
    mut losses: Vec<String>,
) -> anyhow::Result<()> {
    let (mut progress, mut total) = (Progress::new(), ImportCounts::default());
    // The progress bar weighs each source by its approximate number of samples.
    let weight: u64 = pending.iter().map(|(source, _)| source.weight()).sum();
    let (mut weight_done, mut doubtful) = (0, Vec::new());
    for (source, _) in pending {
        let mut report = |part: f64| {
            let done = (weight_done as f64 + part * source.weight() as f64) / weight.max(1) as f64;
            progress.update(Some(done), || source.name());
        };
        let (counts, blocks) = import(client, &**source, Some(args), Memory::default(), &mut report)
            .with_context(|| format!("importing {}", source.name()))?;
        progress.clear();
        println!("{}: {counts}", printable(&source.name()));
        counts.problems.iter().for_each(|problem| eprintln!("warning: {}", printable(problem)));
        imported.insert(source.id());
        total.add(&counts);
        doubtful.extend((!blocks.is_empty()).then_some((source, counts, blocks)));
        weight_done += source.weight();
    }
    println!("total: {total}");
    args.relabel.iter().for_each(|rules| println!("{}", printable(&rules.summary())));
    losses.extend(total.losses());
    for (source, counts, blocks) in doubtful {
        match uncounted::loss(client, &source.id(), &blocks) {
            Some(loss) => losses.push(format!("{}: {loss}", source.name())),
            None if counts.losses().is_empty() => set_mark(client, &completion_mark(&**source))?,
            None => {}
        }
    }
    args.loss.check(&losses)
}

/// The id of a source's loss mark.
fn loss_mark(source: &dyn ImportSource) -> String {
    id_of(&["loss", &source.id()])
}

fn completion_mark(source: &dyn ImportSource) -> String {
    id_of(&["completion", &source.id()])
}

fn set_mark(client: &RetryingClient<'_>, id: &str) -> anyhow::Result<()> {
    client.data::<Registration>(Method::POST, &format!("admin/imports/{id}?again=true"))?;
    client.send(Method::POST, &format!("admin/imports/{id}/commit"), "[]".into()).map(drop)
}

/// Adds to `losses` the data that belongs to no source.
fn find_sources<'a>(
    args: &Args,
    runtime: &'a Runtime,
    losses: &mut Vec<String>,
) -> anyhow::Result<Vec<Box<dyn ImportSource + 'a>>> {
    if let Some(series) = args.generate {
        return generated::sources(args, series);
    }
    let mut sources: Vec<Box<dyn ImportSource + 'a>> = Vec::new();
    for location in &args.sources {
        let path = Path::new(location.strip_prefix("file://").unwrap_or(location));
        if table::is_table(path) {
            sources.extend(table::sources(args, path, runtime).with_context(|| location.clone())?);
            continue;
        }
        let mut rollups = rollup_file::companions(path).with_context(|| location.clone())?;
        if location.contains("://") || path.is_dir() {
            let has_rollups = !rollups.is_empty();
            sources
                .extend(tsdb::sources(args, location, has_rollups, runtime, losses).with_context(|| location.clone())?);
        } else if rollup_file::holds_rollups(path) {
            rollups.push(path.to_owned());
        } else {
            let name = || {
                if location.starts_with(['/', '.', '-']) || path.exists() {
                    return location.clone();
                }
                format!("{location} (a local path; write s3://{location} for an object store)")
            };
            sources.push(Box::new(dumps::DumpFile::open(args, path).with_context(name)?));
        }
        // Rollups come first: raw samples can join a stored hour, but a rollup cannot join stored samples.
        for path in rollups {
            sources.insert(0, Box::new(rollup_file::RollupFile::open(args, &path)?));
        }
    }
    if let Some(end_ms) = args.end {
        sources = sources.into_iter().map(|source| ended::at(end_ms, source)).collect();
    }
    let mut ids = BTreeSet::new();
    sources.retain(|source| ids.insert(source.id()));
    if sources.is_empty() {
        bail!("no block is left to import");
    }
    Ok(sources)
}

/// Also returns the blocks with samples that rollups may ignore.
fn import(
    client: &RetryingClient<'_>,
    source: &dyn ImportSource,
    args: Option<&Args>,
    memory: Memory,
    report: &mut dyn FnMut(f64),
) -> anyhow::Result<(ImportCounts, Vec<ImportedBlock>)> {
    let id = source.id();
    let again = args.is_some_and(|args| args.again);
    let registration = client.data(Method::POST, &format!("admin/imports/{id}?again={again}"))?;
    let mut uploader = BlockUploader::new(client, id, registration)?;
    uploader.memory = memory;
    let is_gone = match source.read(&mut uploader, report) {
        Err(_) if source.is_gone() => true,
        result => result.and_then(|()| uploader.end_block()).map(|()| false)?,
    };
    args.iter().flat_map(|args| &args.relabel).for_each(|rules| rules.report(&mut uploader.counts));
    let doubtful = std::mem::take(&mut uploader.doubtful);
    // The mark comes first, so that an interruption cannot leave the source done without it.
    if is_gone || !doubtful.is_empty() || !uploader.counts.losses().is_empty() {
        set_mark(client, &loss_mark(source))?;
    }
    if is_gone {
        // No later run would finish this import, and deletes wait for an open one.
        client.send(Method::POST, &format!("admin/imports/{}/commit", source.id()), "[]".into())?;
        bail!(SourceGone);
    }
    Ok((uploader.commit()?, doubtful))
}

/// Prints each source with the data that the tenant already has in its time range. Returns what the import would
/// leave out.
fn print_plan(
    client: &RetryingClient<'_>,
    sources: &[(Box<dyn ImportSource + '_>, Registration)],
) -> anyhow::Result<BTreeSet<String>> {
    let mut rows = vec![["SOURCE", "FROM", "TO", "SERIES", "SAMPLES", "SIZE", "CLASHES"].map(str::to_owned).to_vec()];
    let (mut notes, mut losses) = (BTreeSet::new(), BTreeSet::new());
    for (source, state) in sources {
        let SourceSummary { range, series, samples, bytes, metrics, problems } =
            source.summary().with_context(|| source.name())?;
        if !problems.is_empty() {
            losses.insert("damaged data or invalid lines would be left out (see the warnings)".to_owned());
        }
        notes.extend(problems);
        if !range.is_empty() && range.start < state.oldest_ms {
            losses.insert("samples older than the retention would be left out".to_owned());
            notes.insert(format!("samples before {} are older than the retention", units::time(state.oldest_ms)));
        }
        if !range.is_empty() && range.end > state.newest_ms {
            losses.insert(format!("{} has samples in the future, which are left out", source.name()));
        }
        let [from, to] =
            [range.start, range.end].map(|t| if range.is_empty() { "–".to_owned() } else { units::time(t) });
        let clashes = clashes(client, range, metrics.as_ref())?;
        rows.push(vec![source.name(), from, to, series.to_string(), samples.to_string(), units::bytes(bytes), clashes]);
    }
    print!("{}", aligned(&rows));
    notes.iter().for_each(|note| eprintln!("warning: {}", printable(note)));
    Ok(losses)
}

/// Describes which of `metrics`, or of all metrics if they are unknown, the tenant already has in `range`.
fn clashes(
    client: &RetryingClient<'_>,
    range: TimeRange,
    metrics: Option<&BTreeSet<String>>,
) -> anyhow::Result<String> {
    let path =
        || format!("label/__name__/values?start={}&end={}", time::seconds(range.start), time::seconds(range.end));
    let mut stored: Vec<String> = if range.is_empty() { Vec::new() } else { client.data(Method::GET, &path())? };
    stored.retain(|name| metrics.is_none_or(|metrics| metrics.contains(name)));
    let kind = if metrics.is_some() { "of its metrics" } else { "metrics" };
    Ok(stored
        .first()
        .map_or("none".to_owned(), |first| format!("{} {kind} have data in this range, such as {first}", stored.len())))
}
