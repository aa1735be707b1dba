//! Writes exported samples as Parquet, CSV, OpenMetrics or TSDB blocks.
//!
//! *Terms:*
//! - *slice*: an aligned day or a part of one, the unit in which the caller hands over samples.
//!
//! *Invariants:* every sample is either written or counted in [`Summary::left_out`]. The same input gives the same
//! bytes. All calls block.
//!
//! *Not here:* selecting the samples, temporary names of single files, standard output (`cli`).

mod csv;
mod openmetrics;
mod parquet;
mod text;
mod tsdb;
mod tsdb_chunks;
mod tsdb_index;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io::Write;
use std::path::Path;

use crate::{Error, Series};
use metrolith_model::TimeRange;

/// The format of an export.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// One file with a row per sample.
    Parquet,
    /// One RFC 4180 file with a row per float sample.
    Csv,
    /// One file for `promtool tsdb create-blocks-from openmetrics`.
    OpenMetrics,
    /// A directory of blocks that Prometheus 2.42 and later can open.
    Tsdb,
}

/// An export in progress. After an error it must be dropped.
pub trait Exporter: Send {
    /// Writes one slice. Slices must ascend and must not overlap. `series` must be sorted by labels, unique and
    /// non-empty.
    fn write(&mut self, slice: TimeRange, series: &[Series]) -> Result<(), Error>;

    /// Completes and flushes the output. Without this call a file is incomplete.
    fn finish(self: Box<Self>) -> Result<Summary, Error>;
}

/// Counts of the data that an export wrote and left out.
#[derive(Debug, Default)]
pub struct Summary {
    /// Samples in the output.
    pub samples: u64,
    /// Size of the output, including TSDB blocks that an earlier, equal export had already written.
    pub bytes: u64,
    /// Counts of the items that the format cannot hold. Each key names the items, for example
    /// "stale markers".
    pub left_out: BTreeMap<&'static str, u64>,
}

const STALE_MARKERS: &str = "stale markers";
const START_TIMESTAMPS: &str = "start timestamps";

impl Summary {
    fn leave_out(&mut self, what: &'static str, count: usize) {
        if count > 0 {
            *self.left_out.entry(what).or_default() += count as u64;
        }
    }

    /// Counts a sample that was written in a format without start timestamps.
    fn count_without_start(&mut self, start: i64) {
        self.samples += 1;
        self.leave_out(START_TIMESTAMPS, usize::from(start != 0));
    }
}

/// Starts an export in one of the three file formats. Error messages call the output `name`. The exporter buffers its
/// writes, so the caller need not buffer `out`.
pub fn to_stream(format: Format, name: &str, out: Box<dyn Write + Send>) -> Result<Box<dyn Exporter>, Error> {
    Ok(match format {
        Format::Parquet => Box::new(parquet::ParquetExporter::new(name, out)?),
        Format::Csv => Box::new(text::TextExporter::<csv::Csv>::new(name, out)?),
        Format::OpenMetrics => Box::new(text::TextExporter::<openmetrics::OpenMetrics>::new(name, out)?),
        Format::Tsdb => return Err(Error::invalid(name, "TSDB blocks are not one file; export them to a directory")),
    })
}

/// Starts an export of one TSDB block per slice into `dir`, which is created if needed.
///
/// A block's ULID comes from the slice's start and a hash of the content, so repeating an export changes nothing.
pub fn to_tsdb(dir: &Path) -> Result<Box<dyn Exporter>, Error> {
    Ok(Box::new(tsdb::TsdbExporter::new(dir)?))
}
