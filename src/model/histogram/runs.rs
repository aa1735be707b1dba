//! The native histograms of one series in columns. Heads and blocks decode into this form; flushes, merges and `rate`
//! read it.
//!
//! *Terms:* a *layout* is everything in a histogram but its counts, its sum and its reset hint. A *run* is adjacent
//! samples with the same layout, bit for bit.
//!
//! *Invariants:* every sample belongs to a run, and has an element in each column. `starts` may be empty instead.
//!
//! *Not here:* series that also have floats (`Columns`), encodings (`chunk::histogram`, `block::histograms`).

use std::ops::Range;

use super::sample::is_valid_layout;
use super::{Histogram, ResetHint, Span, detect_reset, reuse};
use crate::Columns;
use crate::simd::vectorised;

/// A [`Histogram`] with borrowed lists.
#[derive(Debug, Clone, Copy, Default)]
pub struct HistogramView<'a> {
    pub integer: bool,
    pub schema: i32,
    pub reset_hint: ResetHint,
    pub zero_threshold: f64,
    pub zero_count: f64,
    pub count: f64,
    pub sum: f64,
    pub positive_spans: &'a [Span],
    pub positive: &'a [f64],
    pub negative_spans: &'a [Span],
    pub negative: &'a [f64],
    pub custom_values: &'a [f64],
}

impl<'a> From<&'a Histogram> for HistogramView<'a> {
    #[inline(always)]
    fn from(h: &'a Histogram) -> Self {
        Self {
            integer: h.integer,
            schema: h.schema,
            reset_hint: h.reset_hint,
            zero_threshold: h.zero_threshold,
            zero_count: h.zero_count,
            count: h.count,
            sum: h.sum,
            positive_spans: &h.positive_spans,
            positive: &h.positive,
            negative_spans: &h.negative_spans,
            negative: &h.negative,
            custom_values: &h.custom_values,
        }
    }
}

impl HistogramView<'_> {
    /// The number of spans, buckets and bounds.
    pub fn elements(&self) -> usize {
        let spans = self.positive_spans.len() + self.negative_spans.len();
        spans + self.positive.len() + self.negative.len() + self.custom_values.len()
    }
}

/// What the samples of a run have in common. Pairs are the positive and the negative side.
#[derive(Debug, Clone, Default)]
pub struct Layout {
    pub integer: bool,
    pub schema: i32,
    pub zero_threshold: f64,
    pub spans: [Vec<Span>; 2],
    /// The number of buckets.
    pub widths: [usize; 2],
    pub custom_values: Vec<f64>,
}

impl Layout {
    fn of(h: &HistogramView<'_>) -> Self {
        Self {
            integer: h.integer,
            schema: h.schema,
            zero_threshold: h.zero_threshold,
            spans: [h.positive_spans.to_vec(), h.negative_spans.to_vec()],
            widths: [h.positive.len(), h.negative.len()],
            custom_values: h.custom_values.to_vec(),
        }
    }

    /// Whether the buckets can be iterated.
    pub fn is_valid(&self) -> bool {
        is_valid_layout(self.schema, [&self.spans[0], &self.spans[1]], self.widths, self.custom_values.len())
    }

    fn fits(&self, h: &HistogramView<'_>) -> bool {
        let bits = |bound: &f64| bound.to_bits();
        (self.integer, self.schema, self.zero_threshold.to_bits()) == (h.integer, h.schema, h.zero_threshold.to_bits())
            && self.widths == [h.positive.len(), h.negative.len()]
            && self.spans == [h.positive_spans, h.negative_spans]
            && self.custom_values.iter().map(bits).eq(h.custom_values.iter().map(bits))
    }
}

#[derive(Debug, Clone)]
struct RunStart {
    layout: Layout,
    /// The run's first sample, and its first bucket on each side.
    sample: usize,
    buckets: [usize; 2],
}

/// Samples of one run.
#[derive(Debug, Clone)]
pub struct Run<'a> {
    pub layout: &'a Layout,
    pub samples: Range<usize>,
    /// As in [`HistogramRuns::buckets`].
    pub buckets: [&'a [f64]; 2],
}

#[derive(Debug, Clone, Default)]
pub struct HistogramRuns {
    pub timestamps: Vec<i64>,
    /// Start timestamps, with 0 for none.
    pub starts: Vec<i64>,
    pub reset_hints: Vec<ResetHint>,
    pub zero_counts: Vec<f64>,
    pub counts: Vec<f64>,
    pub sums: Vec<f64>,
    /// The counts of the positive and of the negative buckets, one sample after another.
    pub buckets: [Vec<f64>; 2],
    runs: Vec<RunStart>,
}

impl HistogramRuns {
    pub fn len(&self) -> usize {
        self.timestamps.len()
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.timestamps.is_empty()
    }

    /// Keeps the memory of the columns.
    pub fn clear(&mut self) {
        self.timestamps.clear();
        self.starts.clear();
        self.reset_hints.clear();
        self.zero_counts.clear();
        self.counts.clear();
        self.sums.clear();
        self.buckets.iter_mut().for_each(Vec::clear);
        self.runs.clear();
    }

    pub fn heap_bytes(&self) -> usize {
        let times = self.timestamps.capacity() + self.starts.capacity();
        let numbers = [&self.zero_counts, &self.counts, &self.sums].into_iter().chain(&self.buckets).map(Vec::capacity);
        let layouts = self.runs.iter().map(|run| &run.layout);
        let lists = layouts.map(|layout| layout.spans[0].len() + layout.spans[1].len() + layout.custom_values.len());
        8 * (times + numbers.chain(lists).sum::<usize>()) + self.reset_hints.capacity() + size_of_val(&self.runs[..])
    }

    /// Gives this layout to the samples that are appended next. There must be at least one.
    pub fn begin_run(&mut self, layout: Layout) {
        self.runs.push(RunStart { layout, sample: self.len(), buckets: self.buckets.each_ref().map(Vec::len) });
    }

    pub fn push(&mut self, t: i64, h: &HistogramView<'_>) {
        if !self.runs.last().is_some_and(|run| run.layout.fits(h)) {
            self.begin_run(Layout::of(h));
        }
        self.push_to_run(t, h);
    }

    /// Like [`HistogramRuns::push`], for a sample that has the layout of the last one.
    #[inline(always)]
    pub fn push_to_run(&mut self, t: i64, h: &HistogramView<'_>) {
        self.timestamps.push(t);
        self.reset_hints.push(h.reset_hint);
        self.zero_counts.push(h.zero_count);
        self.counts.push(h.count);
        self.sums.push(h.sum);
        self.buckets[0].extend_from_slice(h.positive);
        if !h.negative.is_empty() {
            self.buckets[1].extend_from_slice(h.negative);
        }
    }

    /// Sets the start timestamps of the samples that were appended last. `starts` is empty if they have none.
    pub fn set_last_starts(&mut self, starts: &[i64]) {
        if !self.starts.is_empty() || starts.iter().any(|start| *start != 0) {
            self.starts.resize(self.len() - starts.len(), 0);
            self.starts.extend_from_slice(starts);
        }
    }

    /// Appends the histograms of `columns`, and skips its floats.
    pub fn append_columns(&mut self, columns: &Columns) {
        for (at, h) in &columns.histograms {
            self.push(columns.timestamps[*at as usize], &(&**h).into());
            self.set_last_starts(&[columns.start(*at as usize)]);
        }
    }

    /// Moves the samples of `newer` to the end.
    pub fn append(&mut self, newer: &mut Self) {
        if self.is_empty() {
            return std::mem::swap(self, newer);
        }
        let (samples, before) = (self.len(), self.buckets.each_ref().map(Vec::len));
        self.runs.extend(newer.runs.drain(..).map(|RunStart { layout, sample, buckets }| RunStart {
            layout,
            sample: samples + sample,
            buckets: [before[0] + buckets[0], before[1] + buckets[1]],
        }));
        self.timestamps.append(&mut newer.timestamps);
        self.set_last_starts(&newer.starts);
        newer.starts.clear();
        self.reset_hints.append(&mut newer.reset_hints);
        self.zero_counts.append(&mut newer.zero_counts);
        self.counts.append(&mut newer.counts);
        self.sums.append(&mut newer.sums);
        self.buckets.iter_mut().zip(&mut newer.buckets).for_each(|(own, newer)| own.append(newer));
    }

    /// Appends a histogram for each sample to `out`.
    pub fn append_to(&self, out: &mut Columns) {
        for run in self.runs_in(0..self.len()) {
            for at in run.samples.clone() {
                out.push_histogram(self.timestamps[at], reuse::copy_of(&self.view_in(&run, at)));
                out.set_last_start(self.starts.get(at).copied().unwrap_or(0));
            }
        }
    }

    /// The parts of the runs that lie within `samples`.
    pub fn runs_in(&self, samples: Range<usize>) -> impl Iterator<Item = Run<'_>> + Clone {
        let first = self.runs.partition_point(|run| run.sample <= samples.start).saturating_sub(1);
        let end = self.runs.partition_point(|run| run.sample < samples.end);
        (first..end).map(move |run| {
            let next = self.runs.get(run + 1).map_or(usize::MAX, |next| next.sample);
            self.part(&self.runs[run], self.runs[run].sample.max(samples.start)..next.min(samples.end))
        })
    }

    #[inline(always)]
    fn part<'a>(&'a self, run: &'a RunStart, samples: Range<usize>) -> Run<'a> {
        let buckets = |side: usize| {
            let width = run.layout.widths[side];
            &self.buckets[side][run.buckets[side] + (samples.start - run.sample) * width..][..samples.len() * width]
        };
        Run { layout: &run.layout, buckets: [buckets(0), buckets(1)], samples }
    }

    #[inline(always)]
    pub fn view(&self, at: usize) -> HistogramView<'_> {
        let run = &self.runs[self.runs.partition_point(|run| run.sample <= at) - 1];
        self.view_in(&self.part(run, at..at + 1), at)
    }

    #[inline(always)]
    fn view_in<'a>(&self, Run { layout, samples, buckets }: &Run<'a>, at: usize) -> HistogramView<'a> {
        let side = |side: usize| &buckets[side][(at - samples.start) * layout.widths[side]..][..layout.widths[side]];
        HistogramView {
            integer: layout.integer,
            schema: layout.schema,
            reset_hint: self.reset_hints[at],
            zero_threshold: layout.zero_threshold,
            zero_count: self.zero_counts[at],
            count: self.counts[at],
            sum: self.sums[at],
            positive_spans: &layout.spans[0],
            positive: side(0),
            negative_spans: &layout.spans[1],
            negative: side(1),
            custom_values: &layout.custom_values,
        }
    }

    /// Whether [`detect_reset`] holds for any sample and the one before it.
    pub fn has_reset(&self) -> bool {
        let resets_within = |run: &Run<'_>| {
            let totals = [&self.counts, &self.zero_counts].map(|column| &column[run.samples.clone()]);
            totals.into_iter().any(|counts| decreases(counts, 1))
                || run.buckets.into_iter().zip(run.layout.widths).any(|(counts, width)| decreases(counts, width))
        };
        let resets_at = |at: usize| {
            let pair = [at, at - 1].map(|at| reuse::copy_of(&self.view(at)));
            let is_reset = detect_reset(&pair[0], &pair[1]);
            reuse::recycle(pair.into_iter());
            is_reset
        };
        self.reset_hints.get(1..).is_some_and(|hints| hints.contains(&ResetHint::Reset))
            || self.runs_in(0..self.len()).any(|run| resets_within(&run))
            || self.runs.iter().skip(1).any(|run| resets_at(run.sample))
    }
}

/// Whether any of `counts` is less than the one `distance` places before it.
fn decreases(counts: &[f64], distance: usize) -> bool {
    vectorised(
        #[inline(always)]
        || counts[distance..].iter().zip(counts).fold(false, |found, (count, before)| found | (count < before)),
    )
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;

    use super::*;
    use crate::histogram::tests::{custom, of};

    /// Each sample is its kind of layout, the growth of one bucket, its hint and its start timestamp.
    fn columns(first_t: i64, samples: &[(u8, i8, u8, i64)]) -> Columns {
        let (mut columns, mut n) = (Columns::default(), 100.0);
        for (t, (kind, growth, hint, start)) in (first_t..).zip(samples) {
            n += f64::from(*growth);
            let mut h = match kind {
                0 => custom(&[1.0, 2.0], &[n, 1.0]),
                1 => of(0, 1, &[n, 1.0, 0.0]),
                2 => Histogram {
                    negative_spans: vec![Span { offset: 0, length: 1 }],
                    negative: vec![n],
                    ..of(0, 1, &[])
                },
                _ => of(0, 1, &[n, 1.0]),
            };
            h.count = t as f64;
            h.reset_hint = ResetHint::from_u8(*hint);
            columns.push_histogram(t, Arc::new(h));
            columns.set_last_start(*start.max(&0));
        }
        columns
    }

    proptest! {
        #[test]
        fn runs_hold_the_samples_and_resets_of_columns(
            parts in prop::collection::vec(prop::collection::vec((0..20u8, -1..9i8, 0..20u8, -9..3i64), 0..5), 1..4),
        ) {
            let mut runs = HistogramRuns::default();
            let (mut expected, mut found) = (Columns::default(), Columns::default());
            for part in &parts {
                let (mut newer, part) = (HistogramRuns::default(), columns(expected.len() as i64, part));
                newer.append_columns(&part);
                runs.append(&mut newer);
                expected.append(&part);
                prop_assert!(newer.is_empty());
            }
            runs.append_to(&mut found);
            prop_assert_eq!(&found, &expected);
            for (at, h) in &expected.histograms {
                prop_assert_eq!(&reuse::copy_of(&runs.view(*at as usize)), h);
            }
            let has_reset = expected.histograms.windows(2).any(|pair| detect_reset(&pair[1].1, &pair[0].1));
            prop_assert_eq!(runs.has_reset(), has_reset);
        }
    }
}
