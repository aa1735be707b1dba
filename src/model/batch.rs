//! A decoded write request: flat arrays of rows, and one string of canonical label sets.
//!
//! *Invariants:* the ranges of a [`SeriesRow`] are within the bounds of their arrays; `labels` is a concatenation of
//! canonical forms (`model::labels`). Rows are not yet admitted: limits and ordering are checked later.
//!
//! *Terms:*
//! - row: one series, sample, exemplar or metadata record.
//! - weight: the cost of storing a batch, measured in float samples.
//!
//! *Flow:*
//! 1. The decoder fills a [`Batch`].
//! 2. The write path may filter it ([`Batch::part_of`]) or split it by weight ([`Batch::parts`]).
//! 3. [`Batch::clear`] prepares it for reuse.
//!
//! *Not here:* wire formats (`ingest::decode`), admission (`ingest::limits::admit`), routing
//! (`ingest::forward::distributor`).

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use crate::shard_key::ShardKey;
use crate::{Histogram, Labels};

/// One series of a request.
#[derive(Debug, Clone, PartialEq)]
pub struct SeriesRow {
    /// Byte range in [`Batch::labels`].
    pub labels: Range<u32>,
    /// [`series_hash`](crate::labels::series_hash) of tenant and labels.
    pub hash: u64,
    /// Index range in [`Batch::samples`].
    pub samples: Range<u32>,
    /// Index range in [`Batch::histograms`].
    pub histograms: Range<u32>,
    /// Index range in [`Batch::exemplars`].
    pub exemplars: Range<u32>,
}

/// One float sample.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct SampleRow {
    /// Timestamp in milliseconds.
    pub t: i64,
    /// The bit pattern of a NaN must be preserved: it may be the stale marker.
    pub v: f64,
    /// Start (created) timestamp in milliseconds, or 0 if absent.
    pub start: i64,
}

/// One native histogram sample.
#[derive(Debug, Clone, PartialEq)]
pub struct HistogramRow {
    /// Timestamp in milliseconds.
    pub t: i64,
    pub h: Arc<Histogram>,
    /// Start (created) timestamp in milliseconds, or 0 if absent.
    pub start: i64,
}

#[derive(Debug, Clone, PartialEq)]
pub struct ExemplarRow {
    /// Timestamp in milliseconds.
    pub t: i64,
    pub v: f64,
    /// Labels of the exemplar (not of its series).
    pub labels: Labels,
}

/// The type of a metric, as declared by its exporter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
#[repr(u8)]
pub enum MetricType {
    /// No type was declared.
    #[default]
    Unknown = 0,
    Counter = 1,
    Gauge = 2,
    /// A classic or native histogram.
    Histogram = 3,
    GaugeHistogram = 4,
    Summary = 5,
    Info = 6,
    StateSet = 7,
}

impl MetricType {
    /// Converts a remote write enum value (identical in 1.0 and 2.0). Unrecognised values become `Unknown`.
    pub fn from_wire(n: u64) -> Self {
        [
            Self::Unknown,
            Self::Counter,
            Self::Gauge,
            Self::Histogram,
            Self::GaugeHistogram,
            Self::Summary,
            Self::Info,
            Self::StateSet,
        ]
        .get(n as usize)
        .copied()
        .unwrap_or_default()
    }

    /// The name used in the HTTP API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
            Self::GaugeHistogram => "gaugehistogram",
            Self::Summary => "summary",
            Self::Info => "info",
            Self::StateSet => "stateset",
        }
    }
}

/// Metadata of one metric family.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct MetadataRow {
    /// Name of the metric family.
    pub metric: Arc<str>,
    pub kind: MetricType,
    pub help: Arc<str>,
    pub unit: Arc<str>,
}

/// The suffixes that the series of a metric family may add to its name, by the family's type.
const SUFFIXES: [(&str, &[MetricType]); 4] = [
    ("_total", &[MetricType::Counter]),
    ("_bucket", &[MetricType::Histogram, MetricType::GaugeHistogram]),
    ("_sum", &[MetricType::Histogram, MetricType::Summary]),
    ("_count", &[MetricType::Histogram, MetricType::Summary]),
];

impl MetadataRow {
    /// The metric names that the family's series may have.
    #[inline]
    pub fn series_names(&self) -> impl Iterator<Item = String> {
        let suffixes = SUFFIXES.iter().filter(|(_, types)| types.contains(&self.kind)).map(|(suffix, _)| *suffix);
        suffixes.chain([""]).map(|suffix| format!("{}{suffix}", self.metric))
    }

    /// The row of a metric name, or else that of its family.
    pub fn of_series<'a>(name: &str, row_of: impl Fn(&str) -> Option<&'a Self>) -> Option<&'a Self> {
        let of_family = |(suffix, types): &(&str, &[MetricType])| {
            row_of(name.strip_suffix(suffix)?).filter(|row| types.contains(&row.kind))
        };
        row_of(name).or_else(|| SUFFIXES.iter().find_map(of_family))
    }
}

/// A decoded write request. Reused between requests: [`Batch::clear`] keeps the allocations.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Batch {
    /// Concatenated label sets in canonical form.
    pub labels: String,
    /// Series in the order of the request.
    pub series: Vec<SeriesRow>,
    pub samples: Vec<SampleRow>,
    pub histograms: Vec<HistogramRow>,
    pub exemplars: Vec<ExemplarRow>,
    pub metadata: Vec<MetadataRow>,
}

/// The cost of one native histogram, measured in float samples.
const HISTOGRAM_WEIGHT: usize = 10;

impl Batch {
    /// The cost of storing the samples, measured in float samples.
    pub fn weight(&self) -> usize {
        self.samples.len() + self.histograms.len() * HISTOGRAM_WEIGHT
    }

    /// Bytes of the label sets and of the series, sample and histogram rows.
    pub fn bytes(&self) -> usize {
        self.labels.len() + size_of_val(&*self.series) + size_of_val(&*self.samples) + size_of_val(&*self.histograms)
    }

    /// Splits the rows into batches of at most `max_weight`. Those of a series keep their order, and those of a histogram
    /// or summary stay together if they fit. A heavier sample gets a batch of its own. The last batch holds the metadata.
    pub fn parts(&self, max_weight: usize) -> Vec<Self> {
        let (mut parts, mut part) = (Vec::new(), Self::default());
        for rows in self.rows_by_key().chunk_by(|a, b| a.0 == b.0) {
            let weight: usize =
                rows.iter().map(|(_, row)| row.samples.len() + row.histograms.len() * HISTOGRAM_WEIGHT).sum();
            if weight <= max_weight && part.weight() + weight > max_weight {
                parts.push(std::mem::take(&mut part));
            }
            for (_, row) in rows {
                self.copy_row(row, max_weight, &mut part, &mut parts);
            }
        }
        part.metadata.clone_from(&self.metadata);
        parts.push(part);
        parts
    }

    /// Sorts the rows by the position of the first one that has their shard key, and returns each with that.
    fn rows_by_key(&self) -> Vec<(usize, &SeriesRow)> {
        let mut first = HashMap::new();
        let mut first_of =
            |at, row: &SeriesRow| *first.entry(ShardKey::of(row.hash, self.labels_of(row))).or_insert(at);
        let mut rows = Vec::from_iter(self.series.iter().enumerate().map(|(at, row)| (first_of(at, row), row)));
        rows.sort_by_key(|(first, _)| *first);
        rows
    }

    /// Adds a row to `part`, which moves to `full` whenever it would exceed `max_weight`.
    fn copy_row(&self, row: &SeriesRow, max_weight: usize, part: &mut Self, full: &mut Vec<Self>) {
        let floats = self.samples_of(row).chunks(max_weight.max(1)).map(|chunk| (chunk, &[][..]));
        let histograms = self.histograms_of(row).chunks((max_weight / HISTOGRAM_WEIGHT).max(1));
        for (floats, histograms) in floats.chain(histograms.map(|chunk| (&[][..], chunk))) {
            let weight = part.weight() + floats.len() + histograms.len() * HISTOGRAM_WEIGHT;
            if weight > max_weight && !part.series.is_empty() {
                full.push(std::mem::take(part));
            }
            let begin = part.row_counts();
            part.samples.extend_from_slice(floats);
            part.histograms.extend_from_slice(histograms);
            part.push_series(self.labels_of(row), row.hash, begin);
        }
        // Exemplars follow the samples, because their series must already exist.
        let begin = part.row_counts();
        part.exemplars.extend_from_slice(self.exemplars_of(row));
        part.push_series(self.labels_of(row), row.hash, begin);
    }

    #[inline]
    pub fn row_counts(&self) -> [u32; 3] {
        [self.samples.len() as u32, self.histograms.len() as u32, self.exemplars.len() as u32]
    }

    /// Adds a series for the rows appended since `begin`, unless there are none.
    #[inline]
    pub fn push_series(&mut self, labels: &str, hash: u64, begin: [u32; 3]) {
        let end = self.row_counts();
        if end == begin {
            return;
        }
        let from = self.labels.len() as u32;
        self.labels.push_str(labels);
        self.series.push(SeriesRow {
            labels: from..self.labels.len() as u32,
            hash,
            samples: begin[0]..end[0],
            histograms: begin[1]..end[1],
            exemplars: begin[2]..end[2],
        });
    }

    /// Copies the samples and exemplars whose timestamps satisfy `keep`, with their series. Omits metadata.
    pub fn part(&self, keep: impl Fn(i64) -> bool) -> Self {
        self.part_of(|_, float| keep(float.t), |_, histogram| keep(histogram.t), |_, exemplar| keep(exemplar.t))
    }

    /// Copies the floats, histograms and exemplars that satisfy their predicate, with their series. Omits metadata.
    pub fn part_of(
        &self,
        float: impl Fn(&SeriesRow, &SampleRow) -> bool,
        histogram: impl Fn(&SeriesRow, &HistogramRow) -> bool,
        exemplar: impl Fn(&SeriesRow, &ExemplarRow) -> bool,
    ) -> Self {
        let mut part = Self::default();
        for row in &self.series {
            let begin = part.row_counts();
            part.samples.extend(self.samples_of(row).iter().filter(|sample| float(row, sample)));
            part.histograms.extend(self.histograms_of(row).iter().filter(|sample| histogram(row, sample)).cloned());
            part.exemplars.extend(self.exemplars_of(row).iter().filter(|entry| exemplar(row, entry)).cloned());
            part.push_series(self.labels_of(row), row.hash, begin);
        }
        part
    }

    /// Copies some series of this batch. Omits metadata.
    pub fn with_series<'a>(&self, rows: impl Iterator<Item = &'a SeriesRow>) -> Self {
        let mut part = Self::default();
        for row in rows {
            let begin = part.row_counts();
            part.samples.extend_from_slice(self.samples_of(row));
            part.histograms.extend_from_slice(self.histograms_of(row));
            part.exemplars.extend_from_slice(self.exemplars_of(row));
            part.push_series(self.labels_of(row), row.hash, begin);
        }
        part
    }

    /// Timestamps of the floats and histograms of all series. Samples that no [`SeriesRow`] refers to are skipped.
    pub fn times(&self) -> impl Iterator<Item = i64> {
        self.series.iter().flat_map(|row| self.times_of(row))
    }

    /// Timestamps of the floats and histograms of a series of this batch.
    #[inline]
    pub fn times_of(&self, row: &SeriesRow) -> impl Iterator<Item = i64> {
        let floats = self.samples_of(row).iter().map(|sample| sample.t);
        floats.chain(self.histograms_of(row).iter().map(|sample| sample.t))
    }

    /// Removes all rows but keeps the allocations.
    pub fn clear(&mut self) {
        self.labels.clear();
        self.series.clear();
        self.samples.clear();
        self.histograms.clear();
        self.exemplars.clear();
        self.metadata.clear();
    }

    /// The canonical label set of a series of this batch.
    #[inline]
    pub fn labels_of(&self, row: &SeriesRow) -> &str {
        &self.labels[row.labels.start as usize..row.labels.end as usize]
    }

    /// The floats of a series of this batch.
    #[inline]
    pub fn samples_of(&self, row: &SeriesRow) -> &[SampleRow] {
        &self.samples[row.samples.start as usize..row.samples.end as usize]
    }

    /// The histograms of a series of this batch.
    #[inline]
    pub fn histograms_of(&self, row: &SeriesRow) -> &[HistogramRow] {
        &self.histograms[row.histograms.start as usize..row.histograms.end as usize]
    }

    /// The exemplars of a series of this batch.
    #[inline]
    pub fn exemplars_of(&self, row: &SeriesRow) -> &[ExemplarRow] {
        &self.exemplars[row.exemplars.start as usize..row.exemplars.end as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_preserve_row_order_and_respect_the_weight_limit() {
        let mut batch = Batch::default();
        for (labels, floats, histograms) in [("a", 25, 0), ("b", 1, 3), ("c", 0, 0)] {
            let begin = batch.row_counts();
            batch.samples.extend((0..floats).map(|t| SampleRow { t, v: 1.0, start: 0 }));
            batch.histograms.extend((0..histograms).map(|t| HistogramRow { t, h: Arc::default(), start: 0 }));
            batch.exemplars.push(ExemplarRow { t: 1, v: 1.0, labels: Labels::empty() });
            batch.push_series(labels, 7, begin);
        }
        let parts = batch.parts(20);
        assert!(parts.iter().all(|part| part.weight() <= 20), "{parts:?}");
        let rows = |batch: &Batch| -> Vec<(String, i64, char)> {
            let rows_of_series = |row: &SeriesRow| {
                let floats = batch.samples_of(row).iter().map(|float| (float.t, 'f'));
                let histograms = batch.histograms_of(row).iter().map(|entry| (entry.t, 'h'));
                let exemplars = batch.exemplars_of(row).iter().map(|entry| (entry.t, 'e'));
                let all = floats.chain(histograms).chain(exemplars);
                all.map(|(t, kind)| (batch.labels_of(row).to_owned(), t, kind)).collect::<Vec<_>>()
            };
            batch.series.iter().flat_map(rows_of_series).collect()
        };
        assert_eq!(parts.iter().flat_map(rows).collect::<Vec<_>>(), rows(&batch));
    }

    #[test]
    fn a_histogram_is_not_cut_between_parts() {
        let mut batch = Batch::default();
        for (le, n) in ["1", "2", "3"].into_iter().flat_map(|le| ["a", "b", "c"].map(|n| (le, n))) {
            let begin = batch.row_counts();
            batch.samples.push(SampleRow { t: 0, v: 1.0, start: 0 });
            batch.push_series(crate::Labels::from_pairs([("le", le), ("n", n)]).canonical(), 0, begin);
        }
        let names =
            |part: &Batch| String::from_iter(part.series.iter().filter_map(|row| part.labels_of(row).chars().last()));
        assert_eq!(Vec::from_iter(batch.parts(7).iter().map(names)), ["aaabbb", "ccc"]);
    }
}
