//! Builds the batch for both protocol versions and enforces the decoding limits.
//!
//! *Invariants:* the rows of a rejected series are removed before the next series begins. The limits are checked before
//! every `push`, so they bound memory use regardless of the lengths the input declares.
//!
//! *Not here:* wire formats (`v1`, `v2`).

use std::sync::Arc;

use super::DecodeLimits;
use super::histogram::{BucketBudget, HistogramReader};
use super::labels::LabelWriter;
use super::wire::{ProtoReader, WireErrorKind, WireResult};
use crate::outcome::{Reason, Rejections};
use metrolith_model::labels::{LabelBounds, SeriesHasher};
use metrolith_model::{Batch, ExemplarRow, HistogramRow, Labels, MetadataRow, MetricType, SampleRow, SeriesRow};

/// Maximum total characters in the label names and values of one exemplar (OpenMetrics 1.0, "Exemplars").
pub(super) const MAX_EXEMPLAR_CHARS: usize = 128;

/// Help texts and units are truncated to this many bytes.
pub(super) const MAX_METADATA_TEXT_BYTES: usize = 1024;

/// The batch offsets at which the rows of the current series begin.
pub(super) struct SeriesOffsets {
    samples: usize,
    histograms: usize,
    exemplars: usize,
}

pub(super) struct BatchAssembler<'a> {
    pub(super) batch: &'a mut Batch,
    pub(super) rejected: &'a mut Rejections,
    pub(super) bounds: &'a mut LabelBounds,
    pub(super) labels: &'a mut LabelWriter,
    pub(super) exemplar_labels: &'a mut LabelWriter,
    pub(super) histogram: &'a mut HistogramReader,
    pub(super) limits: &'a DecodeLimits,
    /// Limits the histogram buckets, spans and custom bounds of the whole request.
    pub(super) buckets: BucketBudget,
    pub(super) hasher: SeriesHasher,
    /// Series begun so far.
    pub(super) series: usize,
    /// Remaining budget for label and metadata bytes. The body size is no bound, because remote write 2.0 refers to
    /// strings (symbols) by index, and may do so any number of times.
    pub(super) text_left: usize,
    /// Remaining budget for resolving symbols, in bytes. Unlike `text_left`, it also covers text that is then dropped.
    pub(super) resolve_left: usize,
}

impl BatchAssembler<'_> {
    #[inline]
    pub(super) fn begin(&mut self, r: &ProtoReader<'_>) -> WireResult<SeriesOffsets> {
        check_limit(r, "series", self.series, self.limits.series)?;
        self.series += 1;
        self.labels.start();
        Ok(SeriesOffsets {
            samples: self.batch.samples.len(),
            histograms: self.batch.histograms.len(),
            exemplars: self.batch.exemplars.len(),
        })
    }

    #[inline]
    pub(super) fn sample(&mut self, r: &ProtoReader<'_>, row: SampleRow) -> WireResult<()> {
        check_limit(r, "samples", self.batch.samples.len(), self.limits.samples)?;
        self.batch.samples.push(row);
        Ok(())
    }

    /// Reads a native histogram and adds it if it is valid.
    pub(super) fn histogram(&mut self, message: ProtoReader<'_>, with_start: bool) -> WireResult<()> {
        check_limit(&message, "histograms", self.batch.histograms.len(), self.limits.histograms)?;
        self.histogram.read(message, with_start, &mut self.buckets).map_err(|e| e.inside("Histogram"))?;
        let (t, start) = (self.histogram.t, self.histogram.start);
        match self.histogram.build() {
            Ok(h) => self.batch.histograms.push(HistogramRow { t, h: Arc::new(h), start }),
            Err(problem) => {
                let labels = &self.labels;
                let example = || format!("{} at {t}: {problem}", labels.describe());
                self.rejected.add(Reason::NativeHistogramInvalid, 1, example);
            }
        }
        Ok(())
    }

    /// Adds an exemplar with the labels last written to `exemplar_labels`, if they are valid.
    pub(super) fn exemplar(&mut self, r: &ProtoReader<'_>, t: i64, v: f64) -> WireResult<()> {
        check_limit(r, "exemplars", self.batch.exemplars.len(), self.limits.exemplars)?;
        let labels = self.exemplar_labels.finish().ok().and_then(|canonical| {
            // At most four bytes of UTF-8 per character, and two length bytes per label.
            let is_small = canonical.len() <= 6 * MAX_EXEMPLAR_CHARS;
            is_small.then(|| Labels::from_canonical(canonical)).flatten()
        });
        let chars = |l: &Labels| l.iter().map(|(n, v)| n.chars().count() + v.chars().count()).sum::<usize>();
        match labels.filter(|l| chars(l) <= MAX_EXEMPLAR_CHARS) {
            Some(labels) => self.batch.exemplars.push(ExemplarRow { t, v, labels }),
            None => {
                let (series, exemplar) = (&self.labels, &self.exemplar_labels);
                let example = || format!("exemplar {} of {}", exemplar.describe(), series.describe());
                self.rejected.add(Reason::ExemplarInvalid, 1, example);
            }
        }
        Ok(())
    }

    /// Charges the work of resolving `bytes` of symbols.
    #[inline]
    pub(super) fn charge_resolved(&mut self, r: &ProtoReader<'_>, bytes: usize) -> WireResult<()> {
        charge_text_budget(&mut self.resolve_left, self.limits, r, bytes)
    }

    /// Ends a series. `created` is the default start timestamp for its samples; 0 means none.
    #[inline]
    pub(super) fn end(&mut self, r: &ProtoReader<'_>, offsets: &SeriesOffsets, created: i64) -> WireResult<()> {
        let samples = self.batch.samples.len() - offsets.samples + self.batch.histograms.len() - offsets.histograms;
        if samples == 0 && self.batch.exemplars.len() == offsets.exemplars {
            return Ok(());
        }
        let label_count = self.labels.count();
        let canonical = match self.labels.finish() {
            Ok(canonical) => canonical,
            Err(reason) => {
                self.reject_series(offsets, reason, samples as u64);
                return Ok(());
            }
        };
        let from = self.batch.labels.len();
        charge_text_budget(&mut self.text_left, self.limits, r, canonical.len())?;
        self.bounds.include(canonical, label_count);
        self.batch.labels.push_str(canonical);
        self.batch.series.push(SeriesRow {
            labels: from as u32..self.batch.labels.len() as u32,
            hash: self.hasher.hash(canonical),
            samples: offsets.samples as u32..self.batch.samples.len() as u32,
            histograms: offsets.histograms as u32..self.batch.histograms.len() as u32,
            exemplars: offsets.exemplars as u32..self.batch.exemplars.len() as u32,
        });
        if created != 0 {
            self.set_starts(offsets, created);
        }
        Ok(())
    }

    #[cold]
    fn reject_series(&mut self, offsets: &SeriesOffsets, reason: Reason, samples: u64) {
        self.batch.samples.truncate(offsets.samples);
        self.batch.histograms.truncate(offsets.histograms);
        self.batch.exemplars.truncate(offsets.exemplars);
        let (index, labels) = (self.series - 1, &self.labels);
        let detail =
            if reason == Reason::LabelInvalid { " has a label without a name, or one that is not UTF-8" } else { "" };
        self.rejected.add(reason, samples, || format!("series {index} {}{detail}", labels.describe()));
    }

    fn set_starts(&mut self, offsets: &SeriesOffsets, created: i64) {
        for row in self.batch.samples[offsets.samples..].iter_mut().filter(|row| row.start == 0) {
            row.start = created;
        }
        for row in self.batch.histograms[offsets.histograms..].iter_mut().filter(|row| row.start == 0) {
            row.start = created;
        }
    }

    pub(super) fn metadata(
        &mut self,
        r: &ProtoReader<'_>,
        metric: &str,
        kind: MetricType,
        help: &str,
        unit: &str,
    ) -> WireResult<()> {
        if metric.is_empty() {
            return Ok(());
        }
        check_limit(r, "metadata entries", self.batch.metadata.len(), self.limits.metadata)?;
        charge_text_budget(&mut self.text_left, self.limits, r, metric.len() + help.len() + unit.len())?;
        // Truncate, because metadata is long-lived in the heads.
        let truncate = |text: &str| text[..text.floor_char_boundary(MAX_METADATA_TEXT_BYTES)].into();
        let (metric, help, unit) = (metric.into(), truncate(help), truncate(unit));
        self.batch.metadata.push(MetadataRow { metric, kind, help, unit });
        Ok(())
    }
}

#[inline]
pub(super) fn check_limit(r: &ProtoReader<'_>, what: &'static str, count: usize, limit: usize) -> WireResult<()> {
    if count >= limit { r.fail(WireErrorKind::TooMany { what, limit }) } else { Ok(()) }
}

#[inline]
pub(super) fn charge_text_budget(
    left: &mut usize,
    limits: &DecodeLimits,
    r: &ProtoReader<'_>,
    bytes: usize,
) -> WireResult<()> {
    match left.checked_sub(bytes) {
        Some(rest) => {
            *left = rest;
            Ok(())
        }
        None => r.fail(WireErrorKind::TooMany { what: "bytes of labels and metadata", limit: limits.text_bytes }),
    }
}
