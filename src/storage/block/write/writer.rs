//! Encodes series, given in block order, into the files of a block.
//!
//! *Terms:*
//! - *slice*: an aligned time span of [`WriterOptions::slice_ms`].
//! - *row group*: a range of series within one slice.
//!
//! *Flow:*
//! 1. [`BlockWriter::push`] splits a series into slices, interns their timelines and buffers the rows.
//! 2. Once enough series are buffered, the writer emits one row group per slice.
//! 3. [`BlockWriter::close`] adds the series, postings and timelines files.
//!
//! *Invariants:* equal input, options and budget give equal bytes. The writer buffers at most one row group of samples
//! and one of histograms per slice. Timelines and encoded files go to spools. Only footers and compressed labels grow
//! with the block, until it is full.
//!
//! *Not here:* file names and paths (`store`), sorting series (`ingest`).

use std::collections::BTreeMap;
use std::ops::Range;

use parquet::data_type::ByteArray;
use parquet::errors::{ParquetError, Result as EncodeResult};

use super::encoding::{ArrowFile, File};
use super::finished::{FinishedBlock, FinishedFile};
use super::index_encoder::IndexEncoder;
use super::options::{WriterLimits, WriterOptions};
use super::postings_writer;
use super::sink::{FileFactory, FileInProgress};
use super::spool::Scratch;
use crate::block::histograms::{HistogramRows, SeriesHistograms};
use crate::block::hours::{self, HourRows};
use crate::block::order::Key;
use crate::block::parquet::page_compressor::PageCompressor;
use crate::block::samples::SampleRows;
use crate::block::schema::{FileKind, HOUR_COLUMNS, HOUR_TIMELINE_COLUMNS, file_schema, hours_schema};
use crate::block::series::SeriesFileRow;
use crate::block::timelines::Timelines;
use crate::block::{Error, Result, StoredKind, Version, exemplars, slices};
use metrolith_model::hours::Summary;
use metrolith_model::labels::series_hash;
use metrolith_model::{Columns, Exemplar, Labels, ShardKey};

/// A row group ends early once it holds this many values (samples plus histogram buckets), because readers decode an
/// entire column of it at once.
const MAX_GROUP_VALUES: usize = 1 << 25;

/// Roughly what stays in memory until the block ends: the metadata of a row group and of a page, and packed labels.
const RETAINED_GROUP_BYTES: usize = 8 << 10;
const RETAINED_PAGE_BYTES: usize = 32;
const RETAINED_SERIES_BYTES: usize = 16;

/// The start of a slice, and the number of the row among those of its series in that slice.
type RowKey = (i64, usize);

/// One series to be written.
#[derive(Debug, Clone, Copy)]
pub struct SeriesInput<'a> {
    /// Label sets must be unique and pushed in the order of [`order::compare`](crate::block::order::compare).
    pub labels: &'a Labels,
    /// [`series_hash`] of tenant and labels.
    pub hash: u64,
    /// Timestamps must be strictly ascending.
    pub samples: &'a Columns,
    pub exemplars: &'a [Exemplar],
}

/// Writes one block.
pub struct BlockWriter {
    pub(super) options: WriterOptions,
    limits: WriterLimits,
    files: FileFactory,
    name: ByteArray,
    series: IndexEncoder,
    buffered: BufferedRows,
    timelines: Timelines,
    /// Only for rollups: the first timestamp, last timestamp and sample count of each hour, shared between series.
    hour_timelines: Timelines,
    samples: Option<FileInProgress<File>>,
    histograms: Option<FileInProgress<File>>,
    /// Compresses the pages of histograms. Most blocks have none.
    zstd: Option<PageCompressor>,
    hours: Option<FileInProgress<File>>,
    exemplar_rows: Vec<(u32, Exemplar)>,
    exemplars: Option<FileInProgress<ArrowFile>>,
    /// An estimate of the memory that only the end of the block frees.
    retained_bytes: usize,
    /// Metric name of the last series, shared by the rows of that metric.
    metric: ByteArray,
}

/// The row groups of a range of series.
#[derive(Default)]
struct BufferedRows {
    /// The shard key of each series.
    keys: Vec<ShardKey>,
    samples: BTreeMap<RowKey, SampleRows>,
    histograms: BTreeMap<RowKey, HistogramRows>,
    hours: HourRows,
    /// At least the number of values in the largest row group.
    values: usize,
    hours_bytes: usize,
}

impl BufferedRows {
    fn bytes(&self) -> usize {
        let samples: usize = self.samples.values().map(SampleRows::buffered_bytes).sum();
        let histograms: usize = self.histograms.values().map(HistogramRows::buffered_bytes).sum();
        samples + histograms + self.hours_bytes
    }
}

impl BlockWriter {
    /// Begins a block whose files go to `scratch`.
    pub fn spooled(options: WriterOptions, scratch: Scratch) -> Result<Self> {
        Self::with_version(options, Version::V2, scratch)
    }

    pub fn with_version(options: WriterOptions, version: Version, scratch: Scratch) -> Result<Self> {
        let limits = WriterLimits::new(version, scratch.budget());
        Self::with_limits(options, FileFactory { version, scratch }, limits)
    }

    pub(in crate::block) fn with_limits(
        options: WriterOptions,
        files: FileFactory,
        limits: WriterLimits,
    ) -> Result<Self> {
        options.check().map_err(|message| Error::Input { block: options.block.to_string(), reason: message })?;
        Ok(Self {
            name: ByteArray::from(&*options.block.0),
            options,
            limits,
            series: IndexEncoder::default(),
            buffered: BufferedRows::default(),
            timelines: Timelines::new(files.scratch.spool(), limits),
            hour_timelines: Timelines::new(files.scratch.spool(), limits),
            files,
            samples: None,
            histograms: None,
            zstd: None,
            hours: None,
            exemplar_rows: Vec::new(),
            exemplars: None,
            retained_bytes: 0,
            metric: ByteArray::from(""),
        })
    }

    /// Adds the next series in block order. A series without samples and exemplars is left out.
    pub fn push(&mut self, input: SeriesInput<'_>) -> Result<()> {
        self.push_with_hours(input, &[])
    }

    /// Adds the next series of a rollup, with its hours in time order.
    pub fn push_with_hours(&mut self, input: SeriesInput<'_>, hours: &[Summary]) -> Result<()> {
        if input.samples.is_empty() && input.exemplars.is_empty() && hours.is_empty() {
            return Ok(());
        }
        self.check(&input)?;
        if input.samples.histograms.is_empty() {
            return self.try_push(input, None, hours).map_err(|source| self.encode_error(source));
        }
        let (mut floats, mut histograms) = (Columns::default(), SeriesHistograms::default());
        let mut positions = input.samples.histograms.iter().map(|(at, _)| *at as usize).peekable();
        for at in (0..input.samples.len()).filter(|at| positions.next_if_eq(at).is_none()) {
            floats.push_float(input.samples.timestamps[at], input.samples.values[at]);
            floats.set_last_start(input.samples.start(at));
        }
        histograms.runs.append_columns(input.samples);
        let pushed = self.try_push(SeriesInput { samples: &floats, ..input }, Some(&histograms), hours);
        pushed.map_err(|source| self.encode_error(source))
    }

    /// Like [`BlockWriter::push`], for a series whose samples are either those of `input` or `histograms`.
    pub fn push_histograms(&mut self, input: SeriesInput<'_>, histograms: &SeriesHistograms) -> Result<()> {
        if histograms.runs.is_empty() {
            return self.push(input);
        }
        self.check(&input)?;
        if !input.samples.is_empty() || !histograms.runs.timestamps.is_sorted_by(|a, b| a < b) {
            let reason = format!("timestamps of series {} are not strictly ascending", input.labels);
            return Err(Error::Input { block: self.options.block.to_string(), reason });
        }
        self.try_push(input, Some(histograms), &[]).map_err(|source| self.encode_error(source))
    }

    /// Whether further series should go to another block, to keep within the memory and the disk space of one.
    pub fn is_full(&self) -> bool {
        let by_column = [&self.samples, &self.histograms, &self.hours].into_iter().flatten();
        let by_column = by_column.map(|output| output.file.bytes_written());
        let by_batch = self.exemplars.iter().map(|output| output.file.bytes_written());
        let timelines = self.timelines.spooled_bytes() + self.hour_timelines.spooled_bytes();
        self.retained_bytes >= self.limits.retained_bytes
            || by_column.chain(by_batch).sum::<usize>() as u64 + timelines >= self.limits.spooled_bytes
    }

    /// The samples of `input` are floats.
    fn try_push(
        &mut self,
        input: SeriesInput<'_>,
        histograms: Option<&SeriesHistograms>,
        hours: &[Summary],
    ) -> EncodeResult<()> {
        let id = self.series.len() as u32;
        if self.series.last().is_none_or(|last| last.metric() != input.labels.metric()) {
            self.metric = ByteArray::from(input.labels.metric());
        }
        let histogram_ts = histograms.map_or(&[][..], |histograms| &histograms.runs.timestamps);
        let ends = [&input.samples.timestamps, histogram_ts].into_iter().flat_map(|ts| [ts.first(), ts.last()]);
        let times = ends.flatten().copied().chain(input.exemplars.iter().map(|e| e.t));
        let times = times.chain(hours.iter().flat_map(|hour| [hour.first_t, hour.last_t]));
        let (min_ts, max_ts) = times.fold((i64::MAX, i64::MIN), |(lo, hi), t| (lo.min(t), hi.max(t)));
        let key = ShardKey::of(input.hash, input.labels.canonical());
        self.series.push(SeriesFileRow { labels: input.labels.clone(), hash: input.hash, min_ts, max_ts }, key)?;
        self.buffered.keys.push(key);
        for exemplar in input.exemplars {
            self.exemplar_rows.push((id, exemplar.clone()));
            if self.exemplar_rows.len() >= self.limits.group_exemplars {
                self.flush_exemplars()?;
            }
        }
        let (mut longest_row, mut values) = (self.push_floats(id, input.samples)?, input.samples.len());
        if let Some(histograms) = histograms {
            let slice_ms = self.options.histogram_slice_ms(!hours.is_empty());
            longest_row = longest_row.max(self.push_runs(id, histograms, slice_ms)?);
            values += histograms.runs.len() + histograms.runs.buckets.iter().map(Vec::len).sum::<usize>();
        }
        let buffered = &mut self.buffered;
        if !hours.is_empty() {
            buffered.hours.push(id, hours, self.hour_timelines.intern(&hours::timeline_of(hours))?, &self.metric);
            let counts = if self.options.is_schema_5 { buffered.hours.add_spreads(hours) } else { 0 };
            buffered.hours_bytes += (hours.len() * HOUR_COLUMNS.len() + counts) * size_of::<f64>();
        }
        buffered.values += match self.files.version {
            Version::V1 => values + hours.len(),
            Version::V2 => longest_row.max(hours.len()),
        };
        if buffered.keys.len() >= self.options.row_group_rows
            || buffered.values >= MAX_GROUP_VALUES
            || buffered.bytes() >= self.limits.buffered_bytes
        {
            self.flush_row_groups()?;
        }
        Ok(())
    }

    fn check(&self, input: &SeriesInput<'_>) -> Result<()> {
        let invalid = |message: String| Err(Error::Input { block: self.options.block.to_string(), reason: message });
        if let Some(last) = self.series.last()
            && Key::new(last) >= Key::new(input.labels)
        {
            return invalid(format!("series {} does not come after {last}", input.labels));
        }
        if let Some(tenant) = &self.options.tenant
            && series_hash(tenant.as_str(), input.labels.canonical()) != input.hash
        {
            return invalid(format!("hash of series {} does not match tenant {tenant}", input.labels));
        }
        let samples = input.samples;
        if !samples.timestamps.is_sorted_by(|a, b| a < b) {
            return invalid(format!("timestamps of series {} are not strictly ascending", input.labels));
        }
        let is_consistent = samples.values.len() == samples.len()
            && (samples.starts.is_empty() || samples.starts.len() == samples.len())
            && samples.histograms.is_sorted_by(|a, b| a.0 < b.0)
            && samples.histograms.last().is_none_or(|(i, _)| (*i as usize) < samples.len());
        if !is_consistent || self.series.len() >= i32::MAX as usize {
            return invalid(format!("columns of series {} differ in length", input.labels));
        }
        Ok(())
    }

    /// Returns the number of values in the longest row.
    fn push_floats(&mut self, id: u32, samples: &Columns) -> EncodeResult<usize> {
        let mut longest = 0;
        for (key, range) in split_rows(&samples.timestamps, self.options.slice_ms, self.limits.row_floats) {
            let timestamps = &samples.timestamps[range.clone()];
            let starts = samples.starts.get(range.clone()).unwrap_or_default();
            let timeline = self.timelines.intern(timestamps)?;
            let rows = self.buffered.samples.entry(key).or_default();
            rows.push(id, timestamps, timeline, &self.metric, &samples.values[range], starts);
            longest = timestamps.len().max(longest);
        }
        Ok(longest)
    }

    /// Returns at least the number of values in the longest row.
    fn push_runs(&mut self, id: u32, histograms: &SeriesHistograms, slice_ms: i64) -> EncodeResult<usize> {
        let (runs, mut longest) = (&histograms.runs, 0);
        let widths = runs.runs_in(0..runs.len()).map(|run| runs.view(run.samples.start).elements());
        let widest = 1 + widths.max().unwrap_or(0);
        let max_len = (self.limits.row_histogram_values / widest).clamp(1, self.limits.row_floats);
        let slice_ms = if self.files.version == Version::V1 { self.options.slice_ms } else { slice_ms };
        let pages = if self.options.copies_pages() { &histograms.pages[..] } else { &[] };
        let zstd = compressor(&mut self.zstd, &self.options)?;
        for (key, range) in split_rows(&runs.timestamps, slice_ms, max_len) {
            longest = longest.max(range.len() * widest);
            let timestamps = &runs.timestamps[range.clone()];
            let rows = self.buffered.histograms.entry(key).or_default();
            rows.rows.push(id, timestamps, self.timelines.intern(timestamps)?, &self.metric);
            rows.push(runs, range, pages, zstd)?;
        }
        Ok(longest)
    }

    /// Writes the buffered rows: one row group per slice, in time order.
    fn flush_row_groups(&mut self) -> EncodeResult<()> {
        let BufferedRows { keys, samples, histograms, mut hours, .. } = std::mem::take(&mut self.buffered);
        let (level, page_rows) = (self.options.level, self.options.page_rows);
        self.retained_bytes += keys.len() * RETAINED_SERIES_BYTES;
        let (first_id, is_striped) = (self.series.len() - keys.len(), self.files.version >= Version::V2);
        let key_of = |id: u32| keys[id as usize - first_id];
        for mut rows in samples.into_values() {
            if is_striped {
                rows.stripe(key_of);
            }
            let output = self.files.get_or_create(&mut self.samples, FileKind::Samples, level)?;
            rows.write(&mut output.file, &self.name, page_rows)?;
            output.record_rows(&rows.rows)?;
            self.retained_bytes += RETAINED_GROUP_BYTES + rows.rows.len() / page_rows * RETAINED_PAGE_BYTES;
        }
        for rows in histograms.into_values() {
            let output = self.files.get_or_create(&mut self.histograms, FileKind::Histograms, level)?;
            output.record_rows(&rows.rows)?;
            let zstd = compressor(&mut self.zstd, &self.options)?;
            let pages = rows.write(&mut output.file, &self.name, page_rows, zstd)?;
            // It has twice as many columns.
            self.retained_bytes += 2 * RETAINED_GROUP_BYTES + pages * RETAINED_PAGE_BYTES;
        }
        if hours.rows.len() > 0 {
            if is_striped {
                hours.stripe(key_of);
            }
            let has_spreads = self.options.is_schema_5;
            let output = match &mut self.hours {
                Some(output) => output,
                none => none.insert(self.files.create(FileKind::Hours.into(), &hours_schema(has_spreads), level)?),
            };
            hours.write(&mut output.file, &self.name, has_spreads)?;
            output.record_rows(&hours.rows)?;
            let pages = hours.rows.len() * HOUR_COLUMNS.len() / hours::PAGE_ROWS;
            self.retained_bytes += 2 * RETAINED_GROUP_BYTES + pages * RETAINED_PAGE_BYTES;
        }
        Ok(())
    }

    fn flush_exemplars(&mut self) -> EncodeResult<()> {
        let rows = std::mem::take(&mut self.exemplar_rows);
        if rows.is_empty() {
            return Ok(());
        }
        let output = self.files.get_or_create(&mut self.exemplars, FileKind::Exemplars, self.options.level)?;
        output.rows += rows.len() as u64;
        output.stats.min_ts = rows.iter().map(|(_, e)| e.t).fold(output.stats.min_ts, i64::min);
        output.stats.max_ts = rows.iter().map(|(_, e)| e.t).fold(output.stats.max_ts, i64::max);
        self.retained_bytes += RETAINED_GROUP_BYTES / 2;
        exemplars::write(&mut output.file, &self.options.block.0, &rows)
    }

    fn encode_error(&self, source: ParquetError) -> Error {
        Error::Encode { block: self.options.block.to_string(), source }
    }

    /// Writes the remaining rows. The files stay in their spools.
    pub fn close(mut self) -> Result<FinishedBlock> {
        self.try_close().map_err(|source| self.encode_error(source))
    }

    fn try_close(&mut self) -> EncodeResult<FinishedBlock> {
        self.flush_row_groups()?;
        self.flush_exemplars()?;
        let by_column = [self.samples.take(), self.hours.take(), self.histograms.take()];
        let by_column = by_column.into_iter().flatten().map(FileInProgress::close);
        let by_batch = self.exemplars.take().map(FileInProgress::close);
        let mut files = by_column.chain(by_batch).collect::<EncodeResult<Vec<FinishedFile>>>()?;
        let (options, bounds, is_indexed) = (&self.options, self.series.bounds(), self.files.version >= Version::V2);
        let span = (bounds.min_ts, bounds.max_ts);
        for (timelines, kind, columns, span) in [
            (&self.timelines, FileKind::Timelines, 1, self.timelines.bounds),
            (&self.hour_timelines, FileKind::HourTimelines, HOUR_TIMELINE_COLUMNS.len(), span),
        ] {
            if timelines.len() > 0 {
                let mut output = self.files.create::<File>(kind.into(), &file_schema(kind, &[]), options.level)?;
                timelines.write(&mut output.file, columns, &self.name)?;
                output.rows = timelines.len() as u64;
                (output.stats.min_ts, output.stats.max_ts) = span;
                files.push(output.close()?);
            }
        }
        if self.series.len() > 0 {
            let schema = self.series.series_schema(options);
            let mut output = self.files.create::<ArrowFile>(FileKind::Series.into(), &schema, options.series_level)?;
            self.series.write_series(&mut output.file, options, is_indexed)?;
            (output.rows, output.stats) = (self.series.len() as u64, bounds);
            files.push(output.close()?);
        }
        if is_indexed && self.series.needs_postings() {
            let schema = postings_writer::schema(options.is_schema_5);
            let mut output = self.files.create::<ArrowFile>(StoredKind::Postings, &schema, options.series_level)?;
            output.rows = self.series.write_postings(&mut output.file, options)?;
            (output.stats.min_ts, output.stats.max_ts) = span;
            files.push(output.close()?);
        }
        Ok(FinishedBlock::new(&options.block, self.files.version, files)?)
    }
}

fn compressor<'c>(
    zstd: &'c mut Option<PageCompressor>,
    options: &WriterOptions,
) -> EncodeResult<&'c mut PageCompressor> {
    Ok(match zstd {
        Some(zstd) => zstd,
        none => none.insert(PageCompressor::new(options.histogram_effort())?),
    })
}

/// Splits ascending timestamps into rows: one per slice, or several if it has more than `max_len`.
fn split_rows(timestamps: &[i64], slice_ms: i64, max_len: usize) -> impl Iterator<Item = (RowKey, Range<usize>)> + '_ {
    slices::split(timestamps, slice_ms).flat_map(move |(slice, Range { start, end })| {
        let starts = (start..end).step_by(max_len).enumerate();
        starts.map(move |(row, start)| ((slice, row), start..end.min(start.saturating_add(max_len))))
    })
}
