//! TSDB blocks in a directory or a bucket as sources of an import.
//!
//! *Invariants:* the source is only read. A block in a bucket is downloaded when its turn comes, and removed from the
//! local disk afterwards.
//!
//! *Not here:* the block format, and which blocks supersede others (`transfer::tsdb`).

mod downsampled;
mod head;
pub(super) mod passes;
mod replicas;

use std::collections::BTreeSet;
use std::io::Write;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::path::Path as Key;
use object_store::{ObjectMeta, ObjectStoreExt};
use tokio::runtime::Runtime;

use super::Args;
use super::blocks::BlockUploader;
use super::naming::Naming;
use super::source::{EachSeries, ImportSource, SourceSummary, id_of};
use crate::cli::columns::printable;
use head::HeadSource;
use metrolith_catalog::store::Bucket;
use metrolith_env::work::WaitFor;
use metrolith_model::cold::{ColdSort, CollectTree};
use metrolith_model::{Labels, TimeRange};
use metrolith_transfer::rollups::FILE_SUFFIX;
use metrolith_transfer::tsdb::{
    BlockMeta, Candidate, Damage, HeadFiles, Selected, Selection, Subset, TsdbBlock, is_block_name, is_in_order,
};
use replicas::GapSource;

const META: &str = "meta.json";
const DELETION_MARK: &str = "deletion-mark.json";
const REQUESTS_IN_FLIGHT: usize = 16;
/// More days or windows than this are a sign of wrong metadata.
const MAX_PERIODS: i64 = 1 << 20;

struct FoundBlock {
    directory: String,
    candidate: Candidate,
    is_in_order: bool,
}

/// A directory of blocks.
enum Location {
    Local(PathBuf),
    Remote { bucket: Bucket, work_dir: PathBuf },
}

impl Location {
    async fn directories(&self) -> anyhow::Result<Vec<String>> {
        let mut names: Vec<String> = match self {
            Self::Local(dir) => {
                let entries = std::fs::read_dir(dir)?.collect::<Result<Vec<_>, _>>()?;
                entries
                    .iter()
                    .filter(|e| e.path().is_dir())
                    .map(|e| e.file_name().to_string_lossy().into_owned())
                    .collect()
            }
            Self::Remote { bucket, .. } => {
                let directories = bucket.list_directories(&Key::default()).await?;
                directories.iter().filter_map(|key| key.filename().map(str::to_owned)).collect()
            }
        };
        names.cold_sort();
        Ok(names)
    }

    /// Reads a small file of a block; `None` if it does not exist. If `block` is "", the location is the block.
    async fn read(&self, block: &str, name: &str) -> anyhow::Result<Option<Bytes>> {
        match self {
            Self::Local(dir) => match std::fs::read(dir.join(block).join(name)) {
                Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
                result => Ok(Some(result.with_context(|| format!("read {name} of {block}"))?.into())),
            },
            Self::Remote { bucket, .. } => Ok(bucket.get_if_exists(&Key::from(format!("{block}/{name}"))).await?),
        }
    }

    /// `None` if the block is incomplete.
    async fn candidate(&self, block: &str) -> anyhow::Result<Option<FoundBlock>> {
        let Some(json) = self.read(block, META).await? else { return Ok(None) };
        let meta = BlockMeta::parse(&Path::new(block).join(META).display().to_string(), &json)?;
        // Mimir and Cortex also keep the deletion marks of all blocks in the directory `markers`.
        let is_marked_for_deletion = self.read(block, DELETION_MARK).await?.is_some()
            || self.read("markers", &format!("{block}-{DELETION_MARK}")).await?.is_some();
        let candidate = Candidate { meta, is_marked_for_deletion };
        Ok(Some(FoundBlock { directory: block.to_owned(), candidate, is_in_order: is_in_order(&json) }))
    }
}

/// Finds the sources at `place`, and reports the blocks that are not needed. Adds to `losses` the data that the sources
/// lack. Fails on a place without blocks or head, unless it `may_be_empty`.
pub(super) fn sources<'a>(
    args: &Args,
    place: &str,
    may_be_empty: bool,
    runtime: &'a Runtime,
    losses: &mut Vec<String>,
) -> anyhow::Result<Vec<Box<dyn ImportSource + 'a>>> {
    let location = Rc::new(match place.strip_prefix("file://") {
        None if place.contains("://") => Location::Remote {
            bucket: Bucket::open_for_command(place)?,
            work_dir: args.work_dir.clone().unwrap_or_else(std::env::temp_dir),
        },
        path => Location::Local(path.unwrap_or(place).into()),
    });
    // The head is opened before the blocks are listed, so that samples cannot move out of it unseen.
    let head = if let Location::Local(dir) = &*location { HeadFiles::open(dir)? } else { None };
    let found = runtime.wait_for(find_blocks(&location, may_be_empty || head.is_some(), losses))?;
    let candidates: Vec<Candidate> = found.iter().map(|block| block.candidate.clone()).collect();
    for name in args.replica_labels.iter().chain(&args.dropped_labels) {
        let is_known = candidates.iter().any(|block| block.meta.external_labels.has(name));
        let labels = candidates.iter().flat_map(|block| block.meta.external_labels.iter());
        let known: BTreeSet<_> = labels.map(|(label, _)| label).collect_tree();
        ensure!(
            is_known,
            "no block has the external label {name:?} (--replica-label, --drop-label); they have {known:?}"
        );
    }
    warn_of_kept_replicas(args, &candidates);
    let Selection { selected, skipped, standbys, downsampled } = Selection::new(&candidates, &args.replica_labels);
    let used: BTreeSet<usize> =
        standbys.iter().map(|(block, _)| block).chain(&downsampled).map(|b| b.index).collect_tree();
    for block in skipped.iter().filter(|block| !used.contains(&block.index)) {
        eprintln!("skipping block {}: {}", printable(&candidates[block.index].meta.ulid), printable(&block.reason));
    }
    let source = |block: Selected| {
        let (directory, meta) = (found[block.index].directory.clone(), candidates[block.index].meta.clone());
        let labels =
            block.labels.to_builder().retain(|name| !args.dropped_labels.iter().any(|dropped| dropped == name)).build();
        let (location, naming) = (Rc::clone(&location), args.naming());
        BlockSource { location, directory, meta, labels, naming, ranges: block.ranges, runtime }
    };
    let mut sources: Vec<Box<dyn ImportSource>> = selected.into_iter().map(|b| Box::new(source(b)) as _).collect();
    for (standby, preferred) in standbys {
        let preferred = preferred.into_iter().map(|index| source(Selected { index, ..standby.clone() })).collect();
        sources.push(Box::new(GapSource { standby: source(standby), preferred }));
    }
    // These come after the raw blocks, so that they supply only the hours that are still missing.
    for days in downsampled::sources(downsampled.into_iter().map(source).collect())? {
        sources.push(Box::new(days));
    }
    if let Some(files) = head {
        let floor =
            found.iter().filter(|block| block.is_in_order).map(|block| block.candidate.meta.range.end + 1).max();
        sources.push(Box::new(HeadSource::new(place, files, floor.unwrap_or(i64::MIN), args.naming())?));
    }
    Ok(sources)
}

/// Warns of the external labels that seem to tell replicas apart, and that no flag removes.
fn warn_of_kept_replicas(args: &Args, candidates: &[Candidate]) {
    let is_kept = |name: &str| !args.replica_labels.iter().chain(&args.dropped_labels).any(|removed| removed == name);
    let names = candidates.iter().flat_map(|block| block.meta.external_labels.iter()).map(|(name, _)| name);
    let kept: BTreeSet<&str> = names.filter(|name| name.contains("replica") && is_kept(name)).collect_tree();
    for name in kept.into_iter().map(printable) {
        eprintln!(
            "warning: the external label {name} is kept, so sums count each replica: use --replica-label {name} for \
             an HA pair, or --drop-label {name} for Thanos Receive"
        );
    }
}

async fn find_blocks(
    location: &Location,
    may_have_none: bool,
    losses: &mut Vec<String>,
) -> anyhow::Result<Vec<FoundBlock>> {
    if let Some(block) = location.candidate("").await? {
        return Ok(vec![block]);
    }
    let (blocks, others): (Vec<String>, Vec<String>) =
        location.directories().await?.into_iter().partition(|name| is_block_name(name));
    let has_wal = others.iter().any(|name| name == "wal");
    if let Location::Remote { bucket, .. } = location {
        let files = bucket.store().list_with_delimiter(None).await?.objects;
        if has_wal || files.iter().any(|file| file.location.as_ref().ends_with(FILE_SUFFIX)) {
            let loss = "a write-ahead log or a file of rollups in a bucket is left out: import a local copy";
            ensure!(!blocks.is_empty(), loss);
            losses.push(loss.to_owned());
        }
    }
    if blocks.is_empty() && !may_have_none {
        ensure!(!others.is_empty() && !has_wal, "there are no TSDB blocks here");
        let examples = others[..others.len().min(5)].join(", ");
        bail!("there are no TSDB blocks here. For Mimir, Cortex or snapshots, name one of the directories: {examples}");
    }
    let read = |name: String| async move { anyhow::Ok((location.candidate(&name).await?, name)) };
    let found: Vec<_> = stream::iter(blocks).map(read).buffered(REQUESTS_IN_FLIGHT).try_collect().await?;
    if let incomplete @ 1.. = found.iter().filter(|(candidate, _)| candidate.is_none()).count() {
        losses.push(format!("{incomplete} blocks without {META} are left out"));
    }
    let complete = found.into_iter().filter_map(|(candidate, name)| {
        if candidate.is_none() {
            eprintln!("skipping block {name}: it has no {META}, so it is incomplete");
        }
        candidate
    });
    Ok(complete.collect())
}

#[derive(Clone)]
struct BlockSource<'a> {
    location: Rc<Location>,
    directory: String,
    meta: BlockMeta,
    /// The block's external labels. They are set on every series, overwriting labels of the same name.
    labels: Labels,
    naming: Naming,
    /// The times to import, ascending.
    ranges: Vec<TimeRange>,
    runtime: &'a Runtime,
}

/// A directory that is removed when this is dropped.
struct Download(PathBuf);

impl Drop for Download {
    fn drop(&mut self) {
        if let Err(e) = std::fs::remove_dir_all(&self.0) {
            eprintln!("warning: cannot remove {}: {e}", self.0.display());
        }
    }
}

impl BlockSource<'_> {
    async fn list(&self, bucket: &Bucket) -> anyhow::Result<Vec<ObjectMeta>> {
        Ok(bucket.list(&Key::from(self.directory.as_str()), None).try_collect().await?)
    }

    async fn download(
        &self,
        bucket: &Bucket,
        work_dir: &Path,
        report: &mut dyn FnMut(f64),
    ) -> anyhow::Result<Download> {
        let dir = work_dir.join(format!("metrolith-import-{}", uuid::Uuid::new_v4()));
        std::fs::create_dir_all(dir.join("chunks"))
            .with_context(|| format!("create {} (--work-dir)", dir.display()))?;
        let (download, prefix) = (Download(dir), Key::from(self.directory.as_str()));
        for object in self.list(bucket).await? {
            let parts: Vec<String> =
                object.location.prefix_match(&prefix).into_iter().flatten().map(|p| p.as_ref().to_owned()).collect();
            // Names in the bucket are untrusted, so download only the file names that the TSDB format defines.
            let path = match &parts[..] {
                [name] if ["index", "tombstones", META].contains(&name.as_str()) => download.0.join(name),
                [dir, name] if dir == "chunks" && name.bytes().all(|b| b.is_ascii_digit()) => {
                    download.0.join(dir).join(name)
                }
                _ => continue,
            };
            let write_error = || format!("write {} (--work-dir)", path.display());
            let mut file = std::fs::File::create(&path).with_context(write_error)?;
            let mut chunks = bucket.store().get(&object.location).await?.into_stream();
            while let Some(chunk) = chunks.try_next().await? {
                file.write_all(&chunk).with_context(write_error)?;
                // No samples are imported yet, but the call keeps the progress line updated.
                report(0.0);
            }
        }
        Ok(download)
    }

    /// Opens the block, which stays readable until its download, if any, is dropped.
    fn open(&self, report: &mut dyn FnMut(f64)) -> anyhow::Result<(TsdbBlock, Option<Download>)> {
        let (dir, download) = self.fetch(report)?;
        Ok((self.open_in(&dir, &Subset::default())?, download))
    }

    fn open_in(&self, dir: &Path, subset: &Subset<'_>) -> Result<TsdbBlock, metrolith_transfer::Error> {
        self.naming.within(subset, |subset| TsdbBlock::open_subset(dir, &self.labels, &self.naming.defaults, subset))
    }

    /// What the rules leave of the block. Only its series can tell, so it is downloaded and read.
    fn relabelled_summary(&self, mut whole: SourceSummary) -> anyhow::Result<SourceSummary> {
        let (block, _download) = self.open(&mut |_| ())?;
        (whole.series, whole.metrics) = (block.series_count() as u64, Some(block.metric_names()));
        if self.meta.resolution_ms == 0 && whole.series < self.meta.series {
            whole.samples = 0;
            block.read(whole.range, &mut |series| {
                whole.samples += series.samples.len() as u64;
                ControlFlow::Continue(())
            })?;
        }
        Ok(whole)
    }

    /// Returns a local directory with the block.
    fn fetch(&self, report: &mut dyn FnMut(f64)) -> anyhow::Result<(PathBuf, Option<Download>)> {
        Ok(match &*self.location {
            Location::Local(dir) => (dir.join(&self.directory), None),
            Location::Remote { bucket, work_dir } => {
                let download =
                    self.runtime.wait_for(self.download(bucket, work_dir, report)).context("download the block")?;
                (download.0.clone(), Some(download))
            }
        })
    }
}

/// Uploads the `ranges` of a block or head. It is read in one pass per period, which the uploader writes separately.
fn copy_series(
    name: &str,
    ranges: &[TimeRange],
    series_count: usize,
    read: &impl Fn(TimeRange, &mut EachSeries<'_>) -> Result<Damage, metrolith_transfer::Error>,
    uploader: &mut BlockUploader<'_>,
    report: &mut dyn FnMut(f64),
) -> anyhow::Result<()> {
    let periods: i64 = ranges.iter().map(|range| range.end.saturating_sub(range.start) / uploader.period_ms + 1).sum();
    ensure!(periods < MAX_PERIODS, "its metadata claims that it spans {periods} days or windows");
    let (work, mut done) = (periods as f64 * series_count as f64, 0.0);
    for range in ranges {
        let mut next = uploader.period_of(range.start).intersection(*range);
        while let Some(period) = next {
            let mut failure = None;
            let damage = read(period, &mut |series| {
                done += 1.0;
                report((done / work).min(1.0));
                failure = uploader.push(&series.labels, series.samples).err();
                if failure.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;
            failure.map_or_else(|| uploader.end_block(), Err)?;
            uploader.counts.add_damage(name, &damage);
            next = (period.end < range.end).then(|| uploader.period_of(period.end + 1).intersection(*range)).flatten();
        }
    }
    Ok(())
}

impl ImportSource for BlockSource<'_> {
    fn name(&self) -> String {
        self.meta.ulid.clone()
    }

    fn id(&self) -> String {
        let ranges: Vec<String> = self.ranges.iter().map(|range| format!("{}..{}", range.start, range.end)).collect();
        id_of(&["tsdb", &self.meta.ulid, self.labels.canonical(), &self.naming.id(), &ranges.join(",")])
    }

    fn weight(&self) -> u64 {
        self.meta.samples.max(1)
    }

    fn newest_ms(&self) -> i64 {
        self.meta.range.end
    }

    fn summary(&self) -> anyhow::Result<SourceSummary> {
        let (bytes, metrics) = match &*self.location {
            Location::Local(dir) => {
                let dir = dir.join(&self.directory);
                let metrics = self.open_in(&dir, &Subset::default())?.metric_names();
                let chunks = std::fs::read_dir(dir.join("chunks"))?.map(|entry| entry?.metadata());
                let sizes =
                    chunks.chain([std::fs::metadata(dir.join("index"))]).map(|file| file.map(|file| file.len()));
                (sizes.sum::<std::io::Result<u64>>()?, Some(metrics))
            }
            Location::Remote { bucket, .. } => {
                (self.runtime.wait_for(self.list(bucket))?.iter().map(|file| file.size).sum(), None)
            }
        };
        let range = self.ranges.iter().copied().reduce(|first, last| TimeRange::new(first.start, last.end));
        let (range, series, samples) = (range.unwrap_or(self.meta.range), self.meta.series, self.meta.samples);
        let whole = SourceSummary { range, series, samples, bytes, metrics, problems: Vec::new() };
        if self.naming.rules.is_some() { self.relabelled_summary(whole) } else { Ok(whole) }
    }

    fn read(&self, uploader: &mut BlockUploader<'_>, report: &mut dyn FnMut(f64)) -> anyhow::Result<()> {
        let (dir, _download) = self.fetch(report)?;
        passes::copy_all(uploader, report, |subset, uploader, report| {
            let (name, block) = (&self.meta.ulid, self.open_in(&dir, subset)?);
            uploader.counts.add_merged(name, block.merged_series());
            copy_series(
                name,
                &self.ranges,
                block.series_count(),
                &|period, each| block.read(period, each),
                uploader,
                report,
            )
        })
    }

    fn peek(&self, subset: &Subset<'_>, range: TimeRange, each: &mut EachSeries<'_>) -> anyhow::Result<()> {
        let (dir, _download) = self.fetch(&mut |_| ())?;
        let block = self.open_in(&dir, subset)?;
        for part in self.ranges.iter().filter_map(|own| own.intersection(range)) {
            block.read(part, each)?;
        }
        Ok(())
    }

    fn remote_block(&self) -> Option<(Labels, TimeRange)> {
        matches!(&*self.location, Location::Remote { .. }).then(|| (self.labels.clone(), self.meta.range))
    }

    fn is_gone(&self) -> bool {
        matches!(self.runtime.wait_for(self.location.read(&self.directory, META)), Ok(None))
    }
}
