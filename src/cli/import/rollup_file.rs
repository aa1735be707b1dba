//! A file of rollups from `metrolith export` as a source of an import.
//!
//! *Invariants:* an invalid line fails the whole file, because a program wrote it.
//!
//! *Not here:* the format (`transfer::rollups`).

use std::cell::Cell;
use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, ensure};

use super::Args;
use super::blocks::BlockUploader;
use super::dumps::{CountedFile, scan};
use super::naming::Naming;
use super::source::{ImportSource, SourceSummary, Tally, id_of};
use metrolith_model::cold::ColdSort;
use metrolith_model::labels::series_hash;
use metrolith_storage::block::RollupSeries;
use metrolith_transfer::decompressed;
use metrolith_transfer::rollups::{FILE_SUFFIX, is_rollups, parse_line, read_line};

/// Four weeks of a native histogram take about 30 MiB.
const MAX_LINE_BYTES: u64 = 1 << 30;
/// How much of a file tells whether it holds rollups. The labels of a series may come first.
const START_BYTES: u64 = 1 << 20;

pub(super) struct RollupFile {
    path: PathBuf,
    size: u64,
    naming: Naming,
    id: String,
}

/// Whether `path` is a readable file that starts with a rollup.
pub(super) fn holds_rollups(path: &Path) -> bool {
    let mut start = Vec::new();
    let mut read = || decompressed(File::open(path)?)?.take(START_BYTES).read_to_end(&mut start);
    path.is_file() && read().is_ok() && is_rollups(&start)
}

/// The files that an export to `path` has added for rollups, in it or beside it.
pub(super) fn companions(path: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut found = match path.is_dir() {
        true => std::fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect::<std::io::Result<_>>()?,
        false => vec![path.with_added_extension(FILE_SUFFIX)],
    };
    found.retain(|path| path.to_string_lossy().ends_with(FILE_SUFFIX) && path.is_file());
    found.cold_sort();
    Ok(found)
}

impl RollupFile {
    pub(super) fn open(args: &Args, path: &Path) -> anyhow::Result<Self> {
        let (naming, (hash, ..)) = (args.naming(), scan(path).with_context(|| format!("read {}", path.display()))?);
        let id = id_of(&["rollups", &format!("{hash:032x}"), &naming.id()]);
        Ok(Self { path: path.to_owned(), size: std::fs::metadata(path)?.len(), naming, id })
    }

    /// Calls `each` with every line and the fraction of the file read so far.
    fn decode(&self, mut each: impl FnMut(RollupSeries, f64) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let (read, mut line, mut number) = (Cell::new(0), Vec::new(), 1u64);
        let mut input = decompressed(CountedFile(File::open(&self.path)?, &read))?;
        while read_line(input.by_ref().take(MAX_LINE_BYTES), &mut line)? {
            ensure!((line.len() as u64) < MAX_LINE_BYTES, "line {number} is longer than 1 GiB");
            if let Some(series) = parse_line(&line).map_err(|reason| anyhow!("rollup {number} is invalid: {reason}"))? {
                each(series, read.get() as f64 / self.size as f64)?;
            }
            line.clear();
            number += 1;
        }
        Ok(())
    }
}

impl ImportSource for RollupFile {
    fn name(&self) -> String {
        self.path.display().to_string()
    }

    fn id(&self) -> String {
        self.id.clone()
    }

    fn weight(&self) -> u64 {
        self.size / 4
    }

    fn summary(&self) -> anyhow::Result<SourceSummary> {
        let mut tally = Tally::default();
        self.decode(|RollupSeries { labels, hours, .. }, _| {
            let Some(labels) = self.naming.apply(&labels) else { return Ok(()) };
            hours.iter().for_each(|hour| tally.add(&labels, hour.span(), hour.samples().into()));
            Ok(())
        })?;
        Ok(tally.into_summary(self.size, Vec::new()))
    }

    fn read(&self, uploader: &mut BlockUploader<'_>, report: &mut dyn FnMut(f64)) -> anyhow::Result<()> {
        // The hash of the labels in the file by that of the imported ones, and the series that lost against another.
        let (mut origins, mut merged) = (HashMap::new(), HashSet::new());
        self.decode(|series, done| {
            report(done);
            let Some(labels) = self.naming.apply(&series.labels) else { return Ok(()) };
            let [before, after] = [&series.labels, &labels].map(|labels| series_hash("", labels.canonical()));
            if !self.naming.defaults.is_empty() && *origins.entry(after).or_insert(before) != before {
                merged.insert(before);
            }
            uploader.push_rollup(&RollupSeries { labels, ..series })
        })?;
        uploader.counts.add_merged(&self.name(), merged.len());
        uploader.end_rollups()
    }
}
