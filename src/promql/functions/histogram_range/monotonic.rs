//! The rate of a histogram counter that never resets, from the columns in which storage decodes it.
//!
//! *Invariants:* a window needs only its first and its last sample. The result and the findings equal those of
//! [`Rate::eval`] on all samples, bit for bit.
//!
//! *Not here:* resets, gauges, stale markers and changes of the schema (`histogram_range`).

use std::sync::Arc;

use super::{Counter, Findings, HistogramPoints, Rate, SampledInterval};
use crate::functions::rate::{is_start_overlap, is_start_reset};
use crate::functions::window::{Edges, Window};
use metrolith_model::histogram::reuse;
use metrolith_model::histogram::runs::{HistogramRuns, HistogramView};
use metrolith_model::{Histogram, ResetHint, is_stale, simd};

#[derive(Clone, Copy)]
pub(crate) struct MonotonicCounter<'a> {
    pub runs: &'a HistogramRuns,
    /// Whether start timestamps count.
    pub with_starts: bool,
    /// Whether only counts and sums are wanted.
    pub totals: bool,
}

impl MonotonicCounter<'_> {
    /// Whether the runs are such a counter. The other methods need that.
    pub(crate) fn is_valid(&self) -> bool {
        let (runs, ts, starts) = (self.runs, &self.runs.timestamps, self.starts());
        let restarts_at = |i: usize| {
            is_start_reset(starts[i - 1], ts[i - 1], starts[i], ts[i])
                || is_start_overlap(starts[i - 1], ts[i - 1], starts[i])
        };
        runs.runs_in(0..runs.len()).is_sorted_by(|a, b| a.layout.schema == b.layout.schema)
            && !runs.reset_hints.contains(&ResetHint::Gauge)
            && !simd::any(&runs.sums, is_stale)
            && !(1..starts.len()).any(restarts_at)
            && !runs.has_reset()
    }

    fn starts(&self) -> &[i64] {
        if self.with_starts { &self.runs.starts } else { &[] }
    }

    #[inline(always)]
    pub(crate) fn sample(&self, at: usize) -> HistogramView<'_> {
        let h = self.runs.view(at);
        if !self.totals {
            return h;
        }
        let reset_hint = if at > 0 { ResetHint::NotReset } else { h.reset_hint };
        HistogramView { schema: h.schema, reset_hint, count: h.count, sum: h.sum, ..HistogramView::default() }
    }

    /// Evaluates a window that has samples. `rate` must be that of a counter.
    pub(crate) fn rate(
        &self,
        rate: Rate,
        Edges { lo, hi }: Edges,
        window: Window,
        found: &mut Findings,
    ) -> Option<Arc<Histogram>> {
        let (ts, starts) = (&self.runs.timestamps, self.starts());
        let ends = [self.sample(lo), self.sample(hi - 1)];
        if hi - lo >= 2 && starts.get(lo).is_none_or(|start| *start == 0 || *start <= window.start) {
            let interval = SampledInterval { first_t: ts[lo], last_t: ts[hi - 1], gaps: hi - lo - 1 };
            if let Some(steady) = rate.between(&ends[0], &ends[1], interval, window) {
                return Some(steady);
            }
        }
        let (hs, kept) = (ends.each_ref().map(reuse::copy_of), (hi - lo).min(2));
        let starts = [lo, hi - 1].map(|at| starts.get(at).copied().unwrap_or(0));
        let points = HistogramPoints { ts: &[ts[lo], ts[hi - 1]], hs: &hs, starts: &starts };
        let result = rate.eval_key_samples(&Counter::default(), points, (0, kept), hi - lo - kept, window, found);
        reuse::recycle(hs.into_iter());
        result.map(Arc::new)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use metrolith_model::histogram::CUSTOM_BUCKETS_SCHEMA;
    use metrolith_model::{Columns, Span};

    /// Now and then, something other than the counts changes: `event` says what.
    fn advance(h: &mut Histogram, start: &mut i64, t: i64, event: u8) {
        h.reset_hint = ResetHint::NotReset;
        h.positive[0] += 2.0;
        h.count += 2.0;
        h.sum += 0.3;
        match event {
            0..6 => {
                h.positive_spans[0].length += 1;
                h.positive.push(1.0);
            }
            6 => h.positive[0] = 0.0,
            7 => h.reset_hint = ResetHint::Reset,
            8 => h.reset_hint = ResetHint::Gauge,
            9 if h.is_custom() => h.custom_values.push(t as f64),
            9 => h.schema -= 1,
            10 if !h.is_custom() => h.zero_threshold += 0.001,
            11 => *start = t - 1,
            12 => *start = 5,
            _ => {}
        }
    }

    proptest! {
        #[test]
        fn equals_the_general_rate(
            events in prop::collection::vec(0..40u8, 1..8),
            is_custom: bool,
            mut start in 0..9i64,
            window_start in 0..9i64,
        ) {
            let positive_spans = vec![Span { offset: 0, length: 1 }];
            let mut h = Histogram { positive_spans, positive: vec![1.0], ..Histogram::default() };
            if is_custom {
                h.schema = CUSTOM_BUCKETS_SCHEMA;
                h.custom_values = (0..9).map(f64::from).collect();
            }
            let (mut columns, mut runs) = (Columns::default(), HistogramRuns::default());
            for (t, event) in (10..).step_by(10).zip(&events) {
                advance(&mut h, &mut start, t, *event);
                columns.push_histogram(t, Arc::new(h.clone()));
                columns.set_last_start(start);
            }
            runs.append_columns(&columns);
            let monotonic = MonotonicCounter { runs: &runs, with_starts: true, totals: false };
            if !monotonic.is_valid() {
                prop_assert!(events.iter().any(|event| (6..=12).contains(event)));
                return Ok(());
            }
            let hs: Vec<_> = columns.histograms.iter().map(|(_, h)| Arc::clone(h)).collect();
            let points = HistogramPoints { ts: &columns.timestamps, hs: &hs, starts: &columns.starts };
            let mut counter = Counter::default();
            counter.scan(points);
            let rate = Rate { counter: true, per: 0.1 };
            let window = Window { start: window_start, end: 99, t: 99, step: 0 };
            for (lo, hi) in (0..hs.len()).flat_map(|lo| (lo + 1..=hs.len()).map(move |hi| (lo, hi))) {
                let (mut expected, mut found) = (Findings::default(), Findings::default());
                let general = rate.eval(&counter, points, (lo, hi), window, &mut expected);
                let direct = monotonic.rate(rate, Edges { lo, hi }, window, &mut found);
                prop_assert_eq!((direct.as_deref(), found), (general.as_ref(), expected));
            }
        }
    }
}
