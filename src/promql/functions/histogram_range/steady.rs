//! The rate of a histogram counter over a window in which nothing but the counts changes, as in nearly all windows.
//!
//! *Invariants:* the result equals that of [`Rate::eval`] bit for bit, and such a window has no findings.
//!
//! *Not here:* resets, start timestamps and changes of buckets (`histogram_range`).

use std::sync::Arc;

use super::{Counter, HistogramPoints, Rate, SampledInterval, within};
use crate::functions::window::{Edges, Window};
use metrolith_model::buckets::index_runs;
use metrolith_model::histogram::runs::HistogramView;
use metrolith_model::histogram::{CUSTOM_BUCKETS_SCHEMA, reuse};
use metrolith_model::{Histogram, ResetHint, Span};

impl Rate {
    /// Returns `None` if the window needs [`Rate::eval`].
    pub(crate) fn eval_steady(
        self,
        counter: &Counter,
        points: HistogramPoints<'_>,
        Edges { lo, hi }: Edges,
        window: Window,
    ) -> Option<Arc<Histogram>> {
        let is_steady = self.counter
            && hi - lo >= 2
            && !counter.has_gauge_or_schema_change
            && points.starts.get(lo).is_none_or(|start| *start == 0 || *start <= window.start)
            && counter.within(lo, hi).chain(within(&counter.overlaps, lo, hi)).next().is_none();
        if !is_steady {
            return None;
        }
        let interval = SampledInterval { first_t: points.ts[lo], last_t: points.ts[hi - 1], gaps: hi - lo - 1 };
        self.between(&(&*points.hs[lo]).into(), &(&*points.hs[hi - 1]).into(), interval, window)
    }

    /// The rate of a steady window with these ends. `None` if they have different buckets.
    #[inline(always)]
    pub(super) fn between(
        self,
        first: &HistogramView<'_>,
        last: &HistogramView<'_>,
        interval: SampledInterval,
        window: Window,
    ) -> Option<Arc<Histogram>> {
        if !has_same_buckets(first, last) {
            return None;
        }
        let is_custom = last.schema == CUSTOM_BUCKETS_SCHEMA;
        let factor = self.factor(interval, None, window, (first.count, last.count - first.count));
        Some(reuse::build(|h| {
            h.integer = false;
            h.schema = last.schema;
            h.reset_hint = ResetHint::Gauge;
            h.zero_threshold = last.zero_threshold;
            h.zero_count = if is_custom { last.zero_count } else { last.zero_count - first.zero_count } * factor;
            h.count = (last.count - first.count) * factor;
            h.sum = (last.sum - first.sum) * factor;
            let positive = Increase { spans: last.positive_spans, from: first.positive, to: last.positive };
            positive.write(factor, &mut h.positive_spans, &mut h.positive);
            let negative = Increase { spans: last.negative_spans, from: first.negative, to: last.negative };
            negative.write(factor, &mut h.negative_spans, &mut h.negative);
            reuse::assign(&mut h.custom_values, last.custom_values);
        }))
    }
}

fn has_same_buckets(a: &HistogramView<'_>, b: &HistogramView<'_>) -> bool {
    a.zero_threshold == b.zero_threshold
        && a.positive_spans == b.positive_spans
        && a.negative_spans == b.negative_spans
        && a.positive.len() == b.positive.len()
        && a.negative.len() == b.negative.len()
        && (std::ptr::eq(a.custom_values, b.custom_values) || a.custom_values == b.custom_values)
}

/// The counts of one side at both ends of a window.
struct Increase<'a> {
    spans: &'a [Span],
    from: &'a [f64],
    to: &'a [f64],
}

impl Increase<'_> {
    /// Writes the buckets that are not empty. It has no branch on that, because the outer ones are empty at random.
    fn write(&self, factor: f64, spans: &mut Vec<Span>, counts: &mut Vec<f64>) {
        /// The bits of a mask.
        const GROUP: usize = 64;
        spans.clear();
        spans.shrink_to(self.to.len().max(4));
        reuse::make_room(counts, self.to.len());
        counts.extend(self.to.iter().zip(self.from).map(|(to, from)| (to - from) * factor));
        let (mut read, mut kept) = (0, 0);
        // The index after the last span.
        let mut end = 0i32;
        for run in index_runs(self.spans) {
            for start in run.clone().step_by(GROUP) {
                let len = (start..run.end).len().min(GROUP).min(counts.len() - read);
                let mut mask = 0u64;
                for bit in 0..len {
                    let count = counts[read + bit];
                    counts[kept] = count;
                    kept += usize::from(count != 0.0);
                    mask |= u64::from(count != 0.0) << bit;
                }
                read += len;
                while mask != 0 {
                    let first = start + mask.trailing_zeros() as i32;
                    let length = (mask >> mask.trailing_zeros()).trailing_ones();
                    match spans.last_mut() {
                        Some(last) if first == end => last.length += length,
                        _ => spans.push(Span { offset: first.saturating_sub(end), length }),
                    }
                    end = first + length as i32;
                    // Clears the lowest run of ones.
                    mask &= mask.wrapping_add(1 << mask.trailing_zeros());
                }
            }
        }
        counts.truncate(kept);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::functions::histogram_range::Findings;

    proptest! {
        #[test]
        fn equals_the_general_rate(
            layout in prop::collection::vec((0..3i32, 0..80u32), 0..4),
            offset in -100..100i32,
            growth in prop::collection::vec(0..3u8, 240),
        ) {
            let mut spans: Vec<Span> = layout.iter().map(|&(offset, length)| Span { offset, length }).collect();
            spans.iter_mut().take(1).for_each(|first| first.offset = offset);
            let buckets = spans.iter().map(|span| span.length as usize).sum();
            let sample = |n: u8| {
                let counts: Vec<f64> = growth[..buckets].iter().map(|step| f64::from(1 + n * step)).collect();
                Arc::new(Histogram {
                    count: 2.0 * counts.iter().sum::<f64>() + f64::from(n),
                    zero_count: f64::from(n),
                    sum: 0.1 * f64::from(n),
                    positive_spans: spans.clone(),
                    negative_spans: spans.clone(),
                    positive: counts.clone(),
                    negative: counts,
                    ..Histogram::default()
                })
            };
            let points = HistogramPoints { ts: &[7_000, 22_000, 37_000], hs: &[0, 1, 2].map(sample), starts: &[] };
            let (rate, window) = (Rate { counter: true, per: 45.0 }, Window { start: 0, end: 45_000, t: 45_000, step: 0 });
            let (mut counter, mut found) = (Counter::default(), Findings::default());
            counter.scan(points);
            let expected = rate.eval(&counter, points, (0, 3), window, &mut found).unwrap();
            prop_assert_eq!(&*rate.eval_steady(&counter, points, Edges { lo: 0, hi: 3 }, window).unwrap(), &expected);
            prop_assert!(found.is_empty());
        }
    }
}
