//! Appends the series of a point to the batch, within the limits of a request.
//!
//! *Invariants:* limits are checked for each series. The size of the message is no bound, because each bucket
//! repeats the labels of its point, and each point those of its resource.
//!
//! *Not here:* which labels and times a point has (`translator`).

use std::ops::Range;
use std::sync::Arc;

use foldhash::HashMap;

use super::labels::PointLabels;
use super::messages::Point;
use crate::decode::DecodeLimits;
use crate::decode::assembly::{charge_text_budget, check_limit};
use crate::decode::wire::{ProtoReader, WireResult};
use metrolith_model::labels::{LabelIter, push_canonical};
use metrolith_model::number::format_f;
use metrolith_model::{
    BatchBuilder, ExemplarRow, Histogram, HistogramRow, METRIC_NAME, MetadataRow, SampleRow, stale_nan,
};

/// Size of the cache of formatted bounds and quantiles.
const MAX_CACHED_NUMBERS: usize = 1024;

/// What the series of one point have in common.
pub(super) struct Common<'a> {
    /// The point's place in the request, for errors.
    pub(super) at: ProtoReader<'a>,
    pub(super) labels: PointLabels<'a>,
    pub(super) t: i64,
    pub(super) start: i64,
    pub(super) is_stale: bool,
}

/// The label `le` or `quantile` of a series, with the range of the point's labels that it replaces.
type NumberLabel<'a> = (&'static str, f64, &'a Range<usize>);

pub(super) struct Rows<'a> {
    pub(super) builder: &'a mut BatchBuilder,
    limits: &'a DecodeLimits,
    text_left: usize,
    /// Remaining bytes of inherited labels. Unlike `text_left`, it also covers points that are then refused.
    merging_left: usize,
    buckets: usize,
    numbers: HashMap<u64, String>,
    /// Holds a metric name with its suffix.
    name: String,
    /// Holds the label set of a series.
    canonical: String,
}

impl<'a> Rows<'a> {
    pub(super) fn new(builder: &'a mut BatchBuilder, limits: &'a DecodeLimits) -> Self {
        Self {
            builder,
            limits,
            text_left: limits.text_bytes,
            merging_left: limits.text_bytes,
            buckets: 0,
            numbers: HashMap::default(),
            name: String::new(),
            canonical: String::new(),
        }
    }

    pub(super) fn charge_merging(&mut self, at: &ProtoReader<'_>, bytes: usize) -> WireResult<()> {
        charge_text_budget(&mut self.merging_left, self.limits, at, bytes)
    }

    /// Returns the index of the new row.
    pub(super) fn metadata(&mut self, at: &ProtoReader<'_>, row: MetadataRow) -> WireResult<usize> {
        check_limit(at, "metrics", self.builder.batch.metadata.len(), self.limits.metadata)?;
        charge_text_budget(&mut self.text_left, self.limits, at, row.metric.len() + row.help.len() + row.unit.len())?;
        self.builder.batch.metadata.push(row);
        Ok(self.builder.batch.metadata.len() - 1)
    }

    pub(super) fn number(
        &mut self,
        common: &Common<'_>,
        name: &str,
        v: f64,
        exemplars: &[ExemplarRow],
    ) -> WireResult<()> {
        self.float(common, (name, ""), None, v, exemplars)
    }

    /// The point's exemplars must be sorted by value.
    pub(super) fn classic_histogram(&mut self, common: &Common<'_>, name: &str, point: &Point<'_>) -> WireResult<()> {
        if let Some(sum) = point.value {
            self.float(common, (name, "_sum"), None, sum, &[])?;
        }
        self.float(common, (name, "_count"), None, point.count as f64, &[])?;
        let (place, mut total, mut exemplars) = (locate(common.labels.canonical, "le"), 0u64, &point.exemplars[..]);
        for (bound, count) in point.bounds.iter().zip(&point.buckets.counts) {
            total = total.saturating_add(*count);
            let (within, above) = exemplars.split_at(exemplars.partition_point(|exemplar| exemplar.v <= *bound));
            self.float(common, (name, "_bucket"), Some(("le", *bound, &place)), total as f64, within)?;
            exemplars = above;
        }
        self.float(common, (name, "_bucket"), Some(("le", f64::INFINITY, &place)), point.count as f64, exemplars)
    }

    pub(super) fn summary(&mut self, common: &Common<'_>, name: &str, point: &Point<'_>) -> WireResult<()> {
        self.float(common, (name, "_sum"), None, point.value.unwrap_or(0.0), &[])?;
        self.float(common, (name, "_count"), None, point.count as f64, &[])?;
        let place = locate(common.labels.canonical, "quantile");
        for (quantile, value) in &point.quantiles {
            self.float(common, (name, ""), Some(("quantile", *quantile, &place)), *value, &[])?;
        }
        Ok(())
    }

    pub(super) fn native(
        &mut self,
        common: &Common<'_>,
        name: &str,
        h: Histogram,
        exemplars: &[ExemplarRow],
    ) -> WireResult<()> {
        self.buckets += h.positive.capacity() + h.negative.capacity() + h.custom_values.len();
        check_limit(&common.at, "histogram buckets", self.buckets, self.limits.histogram_buckets)?;
        check_limit(&common.at, "histograms", self.builder.batch.histograms.len(), self.limits.histograms)?;
        self.builder.histogram(HistogramRow { t: common.t, h: Arc::new(h), start: common.start });
        self.end_series(common, (name, ""), None, exemplars)
    }

    fn float(
        &mut self,
        common: &Common<'_>,
        name: (&str, &str),
        number: Option<NumberLabel<'_>>,
        v: f64,
        exemplars: &[ExemplarRow],
    ) -> WireResult<()> {
        let v = if common.is_stale { stale_nan() } else { v };
        self.builder.float(SampleRow { t: common.t, v, start: common.start });
        self.end_series(common, name, number, exemplars)
    }

    /// Gives the last sample its labels and exemplars.
    fn end_series(
        &mut self,
        common: &Common<'_>,
        (name, suffix): (&str, &str),
        number: Option<NumberLabel<'_>>,
        exemplars: &[ExemplarRow],
    ) -> WireResult<()> {
        let (builder, canonical, labels) = (&mut *self.builder, &mut self.canonical, common.labels.canonical);
        check_limit(&common.at, "samples", builder.batch.series.len(), self.limits.series)?;
        let name_place = locate(labels, METRIC_NAME);
        canonical.clear();
        canonical.push_str(&labels[..name_place.start]);
        push_canonical(canonical, METRIC_NAME, concatenate(name, suffix, &mut self.name));
        let mut copied = name_place.end;
        if let Some((label, value, place)) = number {
            if self.numbers.len() == MAX_CACHED_NUMBERS {
                self.numbers.clear();
            }
            let text = self.numbers.entry(value.to_bits()).or_insert_with(|| format_f(value));
            canonical.push_str(&labels[copied..place.start]);
            push_canonical(canonical, label, text);
            copied = place.end;
        }
        canonical.push_str(&labels[copied..]);
        charge_text_budget(&mut self.text_left, self.limits, &common.at, canonical.len())?;
        let first_exemplar = builder.batch.exemplars.len();
        for exemplar in exemplars {
            check_limit(&common.at, "exemplars", builder.batch.exemplars.len(), self.limits.exemplars)?;
            let t = if exemplar.t == 0 { common.t } else { exemplar.t };
            builder.exemplar(ExemplarRow { t, ..exemplar.clone() });
        }
        if exemplars.len() > 1 {
            // A head drops an exemplar that is older than the one before.
            builder.batch.exemplars[first_exemplar..].sort_by_key(|exemplar| exemplar.t);
        }
        builder.end_counted_series(canonical, common.labels.count + 2);
        Ok(())
    }
}

#[inline]
fn concatenate<'a>(name: &'a str, suffix: &str, buffer: &'a mut String) -> &'a str {
    if suffix.is_empty() {
        return name;
    }
    buffer.clear();
    buffer.extend([name, suffix]);
    buffer
}

/// The bytes of a label in a canonical form, or the empty range where it belongs.
#[inline]
fn locate(canonical: &str, wanted: &str) -> Range<usize> {
    let (mut labels, mut start) = (LabelIter::over(canonical), 0);
    while let Some((name, _)) = labels.next().filter(|(name, _)| name.bytes().le(wanted.bytes())) {
        let end = canonical.len() - labels.rest().len();
        if name == wanted {
            return start..end;
        }
        start = end;
    }
    start..start
}
