//! The sum or mean of the native histograms of one group at one step.
//!
//! *Terms:* a *layout* is a schema, a zero threshold and custom bounds.
//!
//! *Invariants:* neither the result nor its annotations depend on the order of additions and merges. Reconciling layouts
//! would, so each has exact sums of its own, and they are combined at the end, finest first.
//!
//! *Not here:* how layouts are reconciled (`model::histogram::accumulator`).

use std::cmp::Ordering;

use super::sums::Sums;
use crate::annotations::Annotations;
use crate::exec::histogram_notes as wording;
use crate::position::Span;
use metrolith_model::buckets::{index_runs, indexed};
use metrolith_model::codec::{ByteReader, Malformed, put_f64, put_str, put_varint, put_zigzag};
use metrolith_model::histogram::side::Side;
use metrolith_model::histogram::{Accumulator, CUSTOM_BUCKETS_SCHEMA, Compensated, Span as BucketSpan};
use metrolith_model::{Histogram, ResetHint};

/// The lanes of [`LayoutSum::totals`].
const COUNT: usize = 0;
const SUM: usize = 1;
const ZERO_COUNT: usize = 2;
const TOTALS: usize = 3;

/// Schema, zero threshold and custom bounds.
type Layout<'a> = (i32, f64, &'a [f64]);

#[derive(Default)]
pub(super) struct HistogramSum {
    /// In [`layout_order`].
    layouts: Vec<LayoutSum>,
}

struct LayoutSum {
    schema: i32,
    zero_threshold: f64,
    bounds: Vec<f64>,
    /// The least metric name, for a warning.
    metric: Box<str>,
    /// The [`hint_bit`] of each reset hint seen.
    hints: u8,
    histograms: f64,
    totals: Sums,
    positive: Buckets,
    negative: Buckets,
}

#[derive(Default)]
struct Buckets {
    /// The bucket of each lane, strictly ascending.
    indexes: Vec<i32>,
    sums: Sums,
}

impl HistogramSum {
    pub(super) fn bytes(&self) -> usize {
        let heap = |l: &LayoutSum| {
            8 * l.bounds.len() + l.metric.len() + l.totals.bytes() + l.positive.bytes() + l.negative.bytes()
        };
        size_of_val(self.layouts.as_slice()) + self.layouts.iter().map(heap).sum::<usize>()
    }

    pub(super) fn add(&mut self, h: &Histogram, metric: &str) {
        let sum = self.sum_for((h.schema, h.zero_threshold, h.custom_values.as_slice()), metric);
        sum.hints |= hint_bit(h.reset_hint);
        sum.histograms += 1.0;
        sum.totals.add_all(COUNT, &[h.count, h.sum, h.zero_count]);
        sum.positive.add(&h.positive_spans, &h.positive);
        sum.negative.add(&h.negative_spans, &h.negative);
    }

    pub(super) fn merge(&mut self, other: &Self) {
        for more in &other.layouts {
            let sum = self.sum_for(more.layout(), &more.metric);
            sum.hints |= more.hints;
            sum.histograms += more.histograms;
            sum.totals.merge_alike(&more.totals);
            sum.positive.merge(&more.positive);
            sum.negative.merge(&more.negative);
        }
    }

    /// Finds or creates the sum of a layout, and records `metric` in it.
    fn sum_for(&mut self, layout: Layout<'_>, metric: &str) -> &mut LayoutSum {
        let found = self.layouts.binary_search_by(|sum| layout_order(sum.layout(), layout));
        let at = found.unwrap_or_else(|at| {
            // Most steps have one layout.
            self.layouts.reserve_exact(1);
            self.layouts.insert(at, LayoutSum::new(layout, metric));
            at
        });
        let sum = &mut self.layouts[at];
        if !sum.metric.is_empty() && metric < &*sum.metric {
            sum.metric = metric.into();
        }
        sum
    }

    /// The sum or mean; `None` if there is no histogram, or if exponential and custom buckets are mixed.
    pub(super) fn finish(&self, is_mean: bool, span: Span, notes: &mut Annotations) -> Option<Histogram> {
        let (mut totals, mut hints, mut histograms) = (Sums::new(TOTALS), 0u8, 0.0f64);
        for sum in &self.layouts {
            totals.merge_alike(&sum.totals);
            hints |= sum.hints;
            histograms += sum.histograms;
        }
        let value = |sums: &Sums, lane: usize| if is_mean { sums.mean(lane, histograms) } else { sums.rounded(lane).0 };
        let (first, others) = self.layouts.split_first()?;
        let mut out = first.buckets(&value);
        if !others.is_empty() {
            let mut combined = Accumulator::<Compensated>::of(&out);
            for sum in others {
                let Ok(added) = combined.add(&sum.buckets(&value), 1.0) else {
                    notes.warning(span, wording::mixed_schemas(self.incompatible_metric()));
                    return None;
                };
                if added.bounds_reconciled {
                    notes.info(span, wording::reconciled_bounds("aggregation"));
                }
            }
            out = combined.finish();
        }
        let has = |hint: ResetHint| hints & hint_bit(hint) != 0;
        if has(ResetHint::Reset) && has(ResetHint::NotReset) {
            notes.warning(span, wording::conflicting_resets("aggregation"));
        }
        out.reset_hint = match hints.count_ones() {
            1 => ResetHint::from_u8(hints.trailing_zeros() as u8),
            _ if has(ResetHint::Gauge) => ResetHint::Gauge,
            _ => ResetHint::Unknown,
        };
        (out.count, out.sum) = (value(&totals, COUNT), value(&totals, SUM));
        Some(out)
    }

    /// The metric at which a sum in the order of names would meet the second kind of buckets.
    fn incompatible_metric(&self) -> &str {
        let least = |is_custom: bool| {
            let of_kind = self.layouts.iter().filter(|sum| (sum.schema == CUSTOM_BUCKETS_SCHEMA) == is_custom);
            of_kind.map(|sum| &*sum.metric).min()
        };
        least(true).max(least(false)).unwrap_or_default()
    }

    /// The number of entries that encode the sum; 0 if it has no histogram.
    pub(super) fn entries(&self) -> usize {
        self.layouts.len()
    }

    pub(super) fn write(&self, entry: usize, out: &mut Vec<u8>) {
        let sum = &self.layouts[entry];
        put_zigzag(out, i64::from(sum.schema));
        put_f64(out, sum.zero_threshold);
        put_varint(out, sum.bounds.len() as u64);
        sum.bounds.iter().for_each(|bound| put_f64(out, *bound));
        put_str(out, &sum.metric);
        out.push(sum.hints);
        put_varint(out, sum.histograms as u64);
        (0..TOTALS).for_each(|lane| sum.totals.write(lane, out));
        sum.positive.write(out);
        sum.negative.write(out);
    }

    /// Merges in the output of [`HistogramSum::write`].
    pub(super) fn read(&mut self, input: &mut ByteReader<'_>) -> Result<(), Malformed> {
        let Ok(schema @ (-4..=8 | CUSTOM_BUCKETS_SCHEMA)) = i32::try_from(input.zigzag("schema")?) else {
            return Err(input.malformed("schema"));
        };
        let zero_threshold = input.f64("zero threshold")?;
        let bounds = (0..input.count("bounds")?).map(|_| input.f64("bound")).collect::<Result<Vec<f64>, _>>()?;
        let sum = self.sum_for((schema, zero_threshold, bounds.as_slice()), input.str("metric")?);
        sum.hints |= input.byte("hints")?;
        sum.histograms += input.varint("histograms")? as f64;
        for lane in 0..TOTALS {
            sum.totals.read(lane, input)?;
        }
        sum.positive.read(input)?;
        sum.negative.read(input)
    }
}

impl LayoutSum {
    fn new((schema, zero_threshold, bounds): Layout<'_>, metric: &str) -> Self {
        Self {
            schema,
            zero_threshold,
            bounds: bounds.to_vec(),
            metric: metric.into(),
            hints: 0,
            histograms: 0.0,
            totals: Sums::new(TOTALS),
            positive: Buckets::default(),
            negative: Buckets::default(),
        }
    }

    fn layout(&self) -> Layout<'_> {
        (self.schema, self.zero_threshold, self.bounds.as_slice())
    }

    /// A histogram with the `value` of each bucket, and without count, sum and hint.
    fn buckets(&self, value: &impl Fn(&Sums, usize) -> f64) -> Histogram {
        let spans = |buckets: &Buckets| {
            let mut side = Side::<f64>::default();
            side.add(buckets.indexes.iter().enumerate().map(|(lane, index)| (*index, value(&buckets.sums, lane))), 1.0);
            side.into_spans()
        };
        let ((positive_spans, positive), (negative_spans, negative)) = (spans(&self.positive), spans(&self.negative));
        Histogram {
            schema: self.schema,
            zero_threshold: self.zero_threshold,
            zero_count: value(&self.totals, ZERO_COUNT),
            positive_spans,
            positive,
            negative_spans,
            negative,
            custom_values: self.bounds.clone(),
            ..Histogram::default()
        }
    }
}

impl Buckets {
    fn bytes(&self) -> usize {
        4 * self.indexes.capacity() + self.sums.bytes()
    }

    fn add(&mut self, spans: &[BucketSpan], counts: &[f64]) {
        let mut rest = counts;
        for run in index_runs(spans).filter(|run| !run.is_empty()) {
            let Some(run_counts) = rest.split_off(..run.len()) else { return };
            let mut first = lane_of(&self.indexes, run.start);
            // Indexes increase strictly, so the last one vouches for the others.
            if self.indexes.get(first + run.len() - 1) != Some(&(run.end - 1)) {
                self.cover(indexed(spans, counts).map(|(index, _)| index));
                first = lane_of(&self.indexes, run.start);
            }
            self.sums.add_all(first, run_counts);
        }
    }

    /// Gives each of `wanted` a lane.
    fn cover(&mut self, wanted: impl Iterator<Item = i32>) {
        let mut indexes: Vec<i32> = wanted.filter(|index| self.indexes.binary_search(index).is_err()).collect();
        if indexes.is_empty() {
            return;
        }
        indexes.extend_from_slice(&self.indexes);
        indexes.sort_unstable();
        indexes.dedup();
        let mut sums = Sums::new(indexes.len());
        sums.merge(&self.sums, |lane| lane_of(&indexes, self.indexes[lane]));
        *self = Self { indexes, sums };
    }

    fn merge(&mut self, other: &Self) {
        self.cover(other.indexes.iter().copied());
        self.sums.merge(&other.sums, |lane| lane_of(&self.indexes, other.indexes[lane]));
    }

    fn write(&self, out: &mut Vec<u8>) {
        put_varint(out, self.indexes.len() as u64);
        self.indexes.iter().for_each(|index| put_zigzag(out, i64::from(*index)));
        (0..self.indexes.len()).for_each(|lane| self.sums.write(lane, out));
    }

    fn read(&mut self, input: &mut ByteReader<'_>) -> Result<(), Malformed> {
        let mut indexes = Vec::new();
        for _ in 0..input.count("buckets")? {
            indexes.push(i32::try_from(input.zigzag("bucket")?).map_err(|_| input.malformed("bucket"))?);
        }
        self.cover(indexes.iter().copied());
        indexes.into_iter().try_for_each(|index| self.sums.read(lane_of(&self.indexes, index), input))
    }
}

fn lane_of(indexes: &[i32], index: i32) -> usize {
    indexes.partition_point(|other| *other < index)
}

fn hint_bit(hint: ResetHint) -> u8 {
    1 << (hint as u8)
}

/// Custom buckets come last, so a mix with exponential ones fails before any bounds are reconciled.
fn layout_order(a: Layout<'_>, b: Layout<'_>) -> Ordering {
    let by_bounds = || a.2.iter().map(|v| v.to_bits()).cmp(b.2.iter().map(|v| v.to_bits()));
    b.0.cmp(&a.0).then(a.1.to_bits().cmp(&b.1.to_bits())).then_with(by_bounds)
}
