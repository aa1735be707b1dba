//! Encodes series, given in block order, into the files of a block.
//!
//! *Terms:*
//! - *slice*: an aligned time span of [`WriterOptions::slice_ms`].
//! - *row group*: a range of series within one slice.
//!
//! *Flow:*
//! 1. [`BlockWriter::push`] splits a series into slices, interns their timelines and buffers the rows.
//! 2. Once enough series are buffered, the writer emits one row group per slice.
//! 3. [`BlockWriter::finish`] adds the series, timelines and exemplars files.
//!
//! *Invariants:* equal input and options give equal bytes. The writer buffers at most one row group of samples and one
//! of histograms per slice. It keeps all labels, timelines, exemplars and encoded files until it finishes.
//!
//! *Not here:* file names and paths (`store`), sorting series (`ingest`).

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow_array::{ArrayRef, Float64Array, Int32Array, RecordBatch, StringArray, TimestampMillisecondArray};
use bytes::Bytes;
use parquet::arrow::ArrowWriter;
use parquet::data_type::ByteArray;
use parquet::errors::ParquetError;

use super::encoding::{self, File};
use super::histograms::HistogramRows;
use super::hours::{self, HourRows};
use super::options::WriterOptions;
use super::order::Key;
use super::samples::SampleRows;
use super::schema::{FileKind, HOUR_TIMELINE_COLUMNS, file_schema};
use super::series::{self, SeriesFileRow};
use super::slices;
use super::timelines::Timelines;
use super::{Error, Result};
use crate::model::hours::Summary;
use crate::model::labels::series_hash;
use crate::model::{BlockName, Columns, Exemplar, Labels};

/// A row group ends early once it holds this many values (samples plus histogram buckets), because readers decode an
/// entire column of it at once.
const MAX_GROUP_VALUES: usize = 1 << 25;

/// One series to be written.
#[derive(Debug, Clone, Copy)]
pub struct SeriesInput<'a> {
    /// Label sets must be unique and pushed in the order of [`order::compare`](super::order::compare).
    pub labels: &'a Labels,
    /// [`series_hash`] of tenant and labels.
    pub hash: u64,
    /// Timestamps must be strictly ascending.
    pub samples: &'a Columns,
    pub exemplars: &'a [Exemplar],
}

/// Smallest and largest values in a file, for the catalog.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct FileBounds {
    /// First timestamp, in milliseconds.
    pub min_ts: i64,
    /// Last timestamp, in milliseconds.
    pub max_ts: i64,
    /// Smallest and largest metric name, if this kind of file has the column.
    pub metric: Option<(String, String)>,
    /// Smallest and largest series hash, compared as signed numbers. Set only for the series file.
    pub series_hash: Option<(i64, i64)>,
    /// Number of floats, histograms or hourly summaries in the file; 0 in other kinds of file.
    pub samples: u64,
}

/// One file of a block.
#[derive(Debug, Clone)]
pub struct EncodedFile {
    pub kind: FileKind,
    /// The Parquet file.
    pub bytes: Bytes,
    pub rows: u64,
    pub stats: FileBounds,
}

/// A finished block. It has no file for a [`FileKind`] without rows.
#[derive(Debug, Clone)]
pub struct EncodedBlock {
    pub name: BlockName,
    /// The files, in the order of [`FileKind::ALL`].
    pub files: Vec<EncodedFile>,
    /// First timestamp, in milliseconds.
    pub min_ts: i64,
    /// Last timestamp, in milliseconds.
    pub max_ts: i64,
    pub series: u64,
    /// Number of samples, floats and histograms. Each hour of a rollup counts as one.
    pub samples: u64,
}

impl EncodedBlock {
    /// Returns the block's name in the bucket, which includes a hash of its content.
    pub fn stored_name(&self) -> BlockName {
        let mut hash = xxhash_rust::xxh3::Xxh3::new();
        self.files.iter().for_each(|file| hash.update(&file.bytes));
        self.name.stored(hash.digest())
    }
}

/// A file being written, with statistics of the row groups written so far.
struct FileInProgress<F> {
    file: F,
    rows: u64,
    stats: FileBounds,
}

impl<F> FileInProgress<F> {
    fn new(file: F) -> Self {
        Self { file, rows: 0, stats: FileBounds { min_ts: i64::MAX, max_ts: i64::MIN, ..FileBounds::default() } }
    }

    fn record_rows(&mut self, rows: &slices::SliceRows) -> std::result::Result<(), ParquetError> {
        self.rows += rows.len() as u64;
        self.stats.samples += rows.len.iter().map(|n| u64::from(*n)).sum::<u64>();
        self.stats.min_ts = rows.min_ts.iter().copied().fold(self.stats.min_ts, i64::min);
        self.stats.max_ts = rows.max_ts.iter().copied().fold(self.stats.max_ts, i64::max);
        // Metric names are not sorted across row groups, because the order restarts with each slice.
        for metric in &rows.metric {
            let metric = metric.as_utf8()?;
            match &mut self.stats.metric {
                None => self.stats.metric = Some((metric.to_owned(), metric.to_owned())),
                Some((min, _)) if metric < min.as_str() => metric.clone_into(min),
                Some((_, max)) if metric > max.as_str() => metric.clone_into(max),
                Some(_) => {}
            }
        }
        Ok(())
    }
}

/// Returns a file that is written column by column, creating it on first use.
fn get_or_create_file(
    file: &mut Option<FileInProgress<File>>,
    kind: FileKind,
    level: i32,
) -> std::result::Result<&mut FileInProgress<File>, ParquetError> {
    Ok(match file {
        Some(file) => file,
        none => none.insert(FileInProgress::new(encoding::new_file(
            &file_schema(kind, &[]),
            encoding::properties(kind, level)?,
        )?)),
    })
}

/// Writes one block.
pub struct BlockWriter {
    options: WriterOptions,
    name: ByteArray,
    series: Vec<SeriesFileRow>,
    /// Index of the first series in the buffered row groups.
    group_start: usize,
    /// Number of values in the buffered row groups.
    group_values: usize,
    timelines: Timelines,
    /// The buffered rows of floats, by slice. `histogram_rows` holds those of histograms.
    sample_rows: BTreeMap<i64, SampleRows>,
    histogram_rows: BTreeMap<i64, HistogramRows>,
    samples: Option<FileInProgress<File>>,
    histograms: Option<FileInProgress<ArrowWriter<Vec<u8>>>>,
    exemplars: Vec<(u32, Exemplar)>,
    /// Only for rollups: the first timestamp, last timestamp and sample count of each hour, shared between series.
    hour_timelines: Timelines,
    hour_rows: HourRows,
    hours: Option<FileInProgress<File>>,
    /// Metric name of the last series, shared by the rows of that metric.
    metric: ByteArray,
    /// Scratch buffer for the floats of a series that also has histograms.
    floats: Columns,
}

impl BlockWriter {
    pub fn new(options: WriterOptions) -> Result<Self> {
        options.check().map_err(|message| Error::Input { block: options.block.to_string(), reason: message })?;
        Ok(Self {
            name: ByteArray::from(&*options.block.0),
            options,
            series: Vec::new(),
            group_start: 0,
            group_values: 0,
            timelines: Timelines::default(),
            sample_rows: BTreeMap::new(),
            histogram_rows: BTreeMap::new(),
            samples: None,
            histograms: None,
            exemplars: Vec::new(),
            hour_timelines: Timelines::default(),
            hour_rows: HourRows::default(),
            hours: None,
            metric: ByteArray::from(""),
            floats: Columns::default(),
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
        let id = self.series.len() as u32;
        if self.series.last().is_none_or(|last| last.labels.metric() != input.labels.metric()) {
            self.metric = ByteArray::from(input.labels.metric());
        }
        let times = input.samples.timestamps.iter().copied().chain(input.exemplars.iter().map(|e| e.t));
        let times = times.chain(hours.iter().flat_map(|hour| [hour.first_t, hour.last_t]));
        let (min_ts, max_ts) = times.fold((i64::MAX, i64::MIN), |(lo, hi), t| (lo.min(t), hi.max(t)));
        self.series.push(SeriesFileRow { labels: input.labels.clone(), hash: input.hash, min_ts, max_ts });
        self.exemplars.extend(input.exemplars.iter().map(|e| (id, e.clone())));
        if input.samples.histograms.is_empty() {
            self.push_floats(id, input.samples);
        } else {
            self.push_mixed(id, input.samples);
        }
        if !hours.is_empty() {
            self.hour_rows.push(id, hours, self.hour_timelines.intern(&hours::timeline_of(hours)), &self.metric);
        }
        let buckets = input.samples.histograms.iter().map(|(_, h)| h.positive.len() + h.negative.len());
        self.group_values += input.samples.len() + hours.len() + buckets.sum::<usize>();
        if self.series.len() - self.group_start >= self.options.row_group_rows || self.group_values >= MAX_GROUP_VALUES
        {
            self.flush_row_groups()?;
        }
        Ok(())
    }

    fn check(&self, input: &SeriesInput<'_>) -> Result<()> {
        let invalid = |message: String| Err(Error::Input { block: self.options.block.to_string(), reason: message });
        if let Some(last) = self.series.last()
            && Key::new(&last.labels) >= Key::new(input.labels)
        {
            return invalid(format!("series {} does not come after {}", input.labels, last.labels));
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

    fn push_floats(&mut self, id: u32, samples: &Columns) {
        for (slice, range) in slices::split(&samples.timestamps, self.options.slice_ms) {
            let timestamps = &samples.timestamps[range.clone()];
            let starts = samples.starts.get(range.clone()).unwrap_or_default();
            let timeline = self.timelines.intern(timestamps);
            let rows = self.sample_rows.entry(slice).or_default();
            rows.push(id, timestamps, timeline, &self.metric, &samples.values[range], starts);
        }
    }

    /// Adds a series that has histograms and possibly floats, which go to separate files.
    fn push_mixed(&mut self, id: u32, samples: &Columns) {
        let mut floats = std::mem::take(&mut self.floats);
        floats.clear();
        let (mut timestamps, mut starts) = (Vec::new(), Vec::new());
        let mut histograms = samples.histograms.iter().peekable();
        for (i, t) in samples.timestamps.iter().enumerate() {
            if histograms.peek().is_some_and(|(at, _)| *at as usize == i) {
                histograms.next();
                timestamps.push(*t);
                starts.push(samples.start(i));
            } else {
                floats.push_float(*t, samples.values[i]);
                floats.set_last_start(samples.start(i));
            }
        }
        self.push_floats(id, &floats);
        self.floats = floats;
        for (slice, range) in slices::split(&timestamps, self.options.slice_ms) {
            let timeline = self.timelines.intern(&timestamps[range.clone()]);
            let rows = self.histogram_rows.entry(slice).or_default();
            rows.rows.push(id, &timestamps[range.clone()], timeline, &self.metric);
            let histograms = samples.histograms[range.clone()].iter().map(|(_, h)| Arc::clone(h));
            rows.push(histograms, &starts[range]);
        }
    }

    /// Writes the buffered rows: one row group per slice, in time order.
    fn flush_row_groups(&mut self) -> Result<()> {
        (self.group_start, self.group_values) = (self.series.len(), 0);
        self.try_flush_row_groups().map_err(|source| self.encode_error(source))
    }

    fn try_flush_row_groups(&mut self) -> std::result::Result<(), ParquetError> {
        for rows in std::mem::take(&mut self.sample_rows).into_values() {
            let output = get_or_create_file(&mut self.samples, FileKind::Samples, self.options.level)?;
            rows.write(&mut output.file, &self.name, self.options.page_rows)?;
            output.record_rows(&rows.rows)?;
        }
        for rows in std::mem::take(&mut self.histogram_rows).into_values() {
            let output = match &mut self.histograms {
                Some(output) => output,
                none => {
                    let properties = encoding::properties(FileKind::Histograms, self.options.level)?;
                    none.insert(FileInProgress::new(encoding::new_arrow_file(
                        &file_schema(FileKind::Histograms, &[]),
                        properties,
                    )?))
                }
            };
            rows.write(&mut output.file, &self.options.block.0)?;
            output.record_rows(&rows.rows)?;
        }
        let rows = std::mem::take(&mut self.hour_rows);
        if rows.rows.len() > 0 {
            let output = get_or_create_file(&mut self.hours, FileKind::Hours, self.options.level)?;
            rows.write(&mut output.file, &self.name)?;
            output.record_rows(&rows.rows)?;
        }
        Ok(())
    }

    fn encode_error(&self, source: ParquetError) -> Error {
        Error::Encode { block: self.options.block.to_string(), source }
    }

    /// Writes the remaining rows and returns the encoded files.
    pub fn finish(mut self) -> Result<EncodedBlock> {
        self.flush_row_groups()?;
        let name = self.options.block.clone();
        self.try_finish().map_err(|source| Error::Encode { block: name.to_string(), source })
    }

    fn try_finish(mut self) -> std::result::Result<EncodedBlock, ParquetError> {
        let min_ts = self.series.iter().map(|s| s.min_ts).min().unwrap_or(0);
        let max_ts = self.series.iter().map(|s| s.max_ts).max().unwrap_or(0);
        let mut files = Vec::new();
        if !self.series.is_empty() {
            files.push(self.series_file(min_ts, max_ts)?);
        }
        if self.timelines.len() > 0 {
            // The 1 is the number of list columns: a raw timeline has only its timestamps.
            let bytes = self.timelines.encode((FileKind::Timelines, 1), &self.name, self.options.level)?.into();
            let (lo, hi) = self.timelines.bounds();
            let stats = FileBounds { min_ts: lo, max_ts: hi, ..FileBounds::default() };
            files.push(EncodedFile { kind: FileKind::Timelines, bytes, rows: self.timelines.len() as u64, stats });
        }
        let mut samples = 0;
        if let Some(FileInProgress { file, rows, stats }) = self.samples.take() {
            samples += stats.samples;
            files.push(EncodedFile { kind: FileKind::Samples, bytes: file.into_inner()?.into(), rows, stats });
        }
        if let Some(FileInProgress { file, rows, stats }) = self.histograms.take() {
            samples += stats.samples;
            files.push(EncodedFile { kind: FileKind::Histograms, bytes: file.into_inner()?.into(), rows, stats });
        }
        if !self.exemplars.is_empty() {
            files.push(self.exemplar_file()?);
        }
        if let Some(FileInProgress { file, rows, stats }) = self.hours.take() {
            samples += stats.samples;
            files.push(EncodedFile { kind: FileKind::Hours, bytes: file.into_inner()?.into(), rows, stats });
            let (kind, rows) = (FileKind::HourTimelines, self.hour_timelines.len() as u64);
            let bytes =
                self.hour_timelines.encode((kind, HOUR_TIMELINE_COLUMNS.len()), &self.name, self.options.level)?;
            files.push(EncodedFile {
                kind,
                bytes: bytes.into(),
                rows,
                stats: FileBounds { min_ts, max_ts, ..FileBounds::default() },
            });
        }
        Ok(EncodedBlock { name: self.options.block, files, min_ts, max_ts, series: self.series.len() as u64, samples })
    }

    fn series_file(&self, min_ts: i64, max_ts: i64) -> std::result::Result<EncodedFile, ParquetError> {
        let o = &self.options;
        let bytes = series::encode(&self.series, &o.block.0, o.tenant.as_ref(), &o.promoted, o.series_level)?.into();
        let metrics = (self.series.first(), self.series.last());
        let metric =
            metrics.0.zip(metrics.1).map(|(a, b)| (a.labels.metric().to_owned(), b.labels.metric().to_owned()));
        let hashes = || self.series.iter().map(|s| s.hash as i64);
        let stats = FileBounds { min_ts, max_ts, metric, series_hash: hashes().min().zip(hashes().max()), samples: 0 };
        Ok(EncodedFile { kind: FileKind::Series, bytes, rows: self.series.len() as u64, stats })
    }

    fn exemplar_file(&self) -> std::result::Result<EncodedFile, ParquetError> {
        let all = &self.exemplars;
        let times = TimestampMillisecondArray::from_iter_values(all.iter().map(|(_, e)| e.t)).with_timezone("UTC");
        let columns: Vec<ArrayRef> = vec![
            Arc::new(StringArray::from_iter_values(all.iter().map(|_| &self.options.block.0))),
            Arc::new(Int32Array::from_iter_values(all.iter().map(|(id, _)| *id as i32))),
            Arc::new(times),
            Arc::new(Float64Array::from_iter_values(all.iter().map(|(_, e)| e.value))),
            series::label_map(all.iter().map(|(_, e)| e.labels.iter())),
        ];
        let schema = Arc::new(file_schema(FileKind::Exemplars, &[]));
        let mut file =
            encoding::new_arrow_file(&schema, encoding::properties(FileKind::Exemplars, self.options.level)?)?;
        file.write(&RecordBatch::try_new(schema, columns)?)?;
        let times = || all.iter().map(|(_, e)| e.t);
        let stats = FileBounds {
            min_ts: times().min().unwrap_or(0),
            max_ts: times().max().unwrap_or(0),
            ..FileBounds::default()
        };
        Ok(EncodedFile { kind: FileKind::Exemplars, bytes: file.into_inner()?.into(), rows: all.len() as u64, stats })
    }
}
