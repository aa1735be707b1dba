//! The interface of everything that can be imported.
//!
//! A dry run judges only each source's summary. It does not check a block's chunks or repeated timestamps, so the
//! import itself may leave out more.

use std::collections::{BTreeSet, HashSet};
use std::ops::ControlFlow;

use xxhash_rust::xxh3::xxh3_128;

use super::blocks::BlockUploader;
use metrolith_model::cold::CollectTree;
use metrolith_model::{Labels, TimeRange};
use metrolith_transfer::Series;
use metrolith_transfer::tsdb::Subset;

pub(super) type EachSeries<'a> = dyn FnMut(Series) -> ControlFlow<()> + 'a;

/// Data that is imported in one commit.
pub(super) trait ImportSource {
    /// Identifies the source to the user.
    fn name(&self) -> String;

    /// Identifies the source to the cluster; see [`id_of`].
    fn id(&self) -> String;

    /// The approximate number of samples, for the progress bar.
    fn weight(&self) -> u64;

    /// A time after which the source has no sample, as far as that is known without reading it.
    fn newest_ms(&self) -> i64 {
        i64::MAX
    }

    /// Describes the source for a dry run.
    fn summary(&self) -> anyhow::Result<SourceSummary>;

    /// Whether the other system has removed the source since it was found, as compaction does.
    fn is_gone(&self) -> bool {
        false
    }

    /// The external labels and the range of a block that [`Self::peek`] has to download.
    fn remote_block(&self) -> Option<(Labels, TimeRange)> {
        None
    }

    /// Reads a few series ahead of the import, which reports any damage. Only raw blocks, heads and files can.
    /// A file may give a series in several parts.
    fn peek(&self, _subset: &Subset<'_>, _range: TimeRange, _each: &mut EachSeries<'_>) -> anyhow::Result<()> {
        Ok(())
    }

    /// Passes all series to `uploader`. Calls `report` with the fraction read so far, from 0 to 1.
    fn read(&self, uploader: &mut BlockUploader<'_>, report: &mut dyn FnMut(f64)) -> anyhow::Result<()>;
}

pub(super) struct SourceSummary {
    pub range: TimeRange,
    pub series: u64,
    pub samples: u64,
    /// The size of the source's files.
    pub bytes: u64,
    /// The metric names; `None` for a block in a bucket, which would have to be downloaded.
    pub metrics: Option<BTreeSet<String>>,
    pub problems: Vec<String>,
}

/// Summarises a source that has to be read for that.
#[derive(Default)]
pub(super) struct Tally {
    series: HashSet<Labels>,
    samples: u64,
    range: Option<TimeRange>,
}

impl Tally {
    pub(super) fn add(&mut self, labels: &Labels, span: TimeRange, samples: u64) {
        self.series.insert(labels.clone());
        self.samples += samples;
        self.range =
            Some(self.range.map_or(span, |all| TimeRange::new(all.start.min(span.start), all.end.max(span.end))));
    }

    pub(super) fn into_summary(self, bytes: u64, problems: Vec<String>) -> SourceSummary {
        let metrics = Some(self.series.iter().map(|labels| labels.metric().to_owned()).collect_tree());
        let range = self.range.unwrap_or(TimeRange::new(0, -1));
        SourceSummary { range, series: self.series.len() as u64, samples: self.samples, bytes, metrics, problems }
    }
}

/// Hashes everything that determines a source's samples. Clusters remember these ids, so they must never change.
pub(super) fn id_of(parts: &[&str]) -> String {
    format!("{:032x}", xxh3_128(parts.join("\0").as_bytes()))
}

/// Returns `labels` with those of `defaults` that it lacks.
pub(super) fn with_defaults(labels: &Labels, defaults: &Labels) -> Labels {
    if defaults.is_empty() {
        return labels.clone();
    }
    let mut builder = defaults.to_builder();
    labels.iter().for_each(|(name, value)| _ = builder.set(name, value));
    builder.build()
}
