//! Decides which storage requests hourly summaries can answer.
//!
//! *Terms:*
//! - *aligned* windows end on the hour. Their length is one or more whole hours, plus at most five minutes.
//! - *long* windows end anywhere and span at least two days. They are evaluated once, or at least two days apart, so
//!   the partial hours at their edges, which need raw samples, are a small part of the range.
//!
//! *Invariants:* the decision depends only on the query, never on what is stored. A result is therefore bit-identical
//! before and after the compactor writes rollups.
//!
//! *Not here:* reading hours (`query::storage::rollups`), evaluating them (`functions::hours`).

use super::{Op, Plan};
use crate::functions::hours::HourKernel;
use crate::functions::window::Windows;
use metrolith_model::hours::{Aggregates, Summary, TAIL_MS, ceil_hour, floor_hour};
use metrolith_model::time::{DAY_MS, HOUR_MS};
use metrolith_model::{ReadWindows, TimeRange, TimeRanges};

/// Aligned windows prefer summaries if the query reads at least this span. Shorter queries are fast enough on raw
/// samples, which give the same bits as Prometheus.
const MIN_ALIGNED_SPAN_MS: i64 = 14 * DAY_MS;
const MIN_LONG_RANGE_MS: i64 = 2 * DAY_MS;

/// The windows of a storage request that hours can answer.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct HoursRequest {
    /// The end of the first window, the interval between windows and their length, in milliseconds.
    end: i64,
    every: i64,
    length: i64,
    windows: usize,
    pub aggregates: Aggregates,
    /// Whether hours are faster than raw samples. If not, they are of use only where raw samples have expired.
    pub is_preferred: bool,
    /// Storage sets this once it has found an hour with native histograms, so that floats do not pay for them.
    pub reads_key_samples: bool,
}

impl HoursRequest {
    /// `unplanned_ms` is the part of the query's span that this plan does not cover, because its steps are cached
    /// or another plan evaluates them.
    fn new(windows: &Windows, aggregates: Aggregates, is_instant: bool, unplanned_ms: i64) -> Option<Self> {
        if windows.grid.is_empty() {
            return None;
        }
        let is_single = windows.at.is_some() || (is_instant && windows.grid.len() == 1);
        let (end, length) = (windows.window(0).end, windows.range);
        let (every, count) = if is_single { (HOUR_MS, 1) } else { (windows.grid.step, windows.grid.len()) };

        let request =
            Self { end, every, length, windows: count, aggregates, is_preferred: false, reads_key_samples: false };
        let is_long = length >= MIN_LONG_RANGE_MS && (is_single || every >= MIN_LONG_RANGE_MS);
        let steps_ms = if is_single { 0 } else { every.saturating_mul(count as i64 - 1).saturating_add(unplanned_ms) };
        let is_preferred = is_long || steps_ms.saturating_add(length) >= MIN_ALIGNED_SPAN_MS;
        (is_long || request.is_aligned()).then_some(Self { is_preferred, ..request })
    }

    fn is_aligned(&self) -> bool {
        self.end % HOUR_MS == 0
            && self.every % HOUR_MS == 0
            && self.length >= HOUR_MS
            && self.length % HOUR_MS <= TAIL_MS
    }

    /// The parts of aligned windows that precede their first full hour. Each lies in the last five minutes (the tail)
    /// of an hour, whose samples rollups keep.
    pub fn tails(&self) -> Option<ReadWindows> {
        let length = self.length % HOUR_MS;
        let end = self.end.saturating_sub(self.length - length);
        (self.is_aligned() && length > 0).then_some(ReadWindows { end, every: self.every, length, newest: false })
    }

    /// The partial hours at both edges of each window, which only raw samples cover. Empty for aligned windows.
    pub fn cut_hours(&self) -> TimeRanges {
        let ends = (0..if self.is_aligned() { 0 } else { self.windows as i64 }).map(|n| self.end + n * self.every);
        let cuts = |end: i64| {
            let start = end.saturating_sub(self.length);
            [TimeRange::new(start + 1, ceil_hour(start)), TimeRange::new(floor_hour(end) + 1, end)]
        };
        ends.flat_map(cuts).collect()
    }

    /// Whether the functions need no more of native histograms than their key samples. Sums need all samples.
    pub fn answers_histograms(&self) -> bool {
        !self.aggregates.sum
    }

    /// Whether a stored hour lacks key samples that the functions need.
    pub fn needs_raw(&self, hour: &Summary) -> bool {
        hour.has_histograms() && (!hour.has_key_samples() || (self.aggregates.lost && hour.has_gauges()))
    }

    /// Combines the needs of two functions that read the same request.
    fn and(self, other: Self) -> Option<Self> {
        let aggregates = self.aggregates.union(other.aggregates);
        let combined = Self { aggregates, ..self };
        (combined == Self { aggregates, ..other }).then_some(combined)
    }
}

impl Plan {
    /// Returns one entry per storage request: `Some` if hourly summaries can answer it. `query_span_ms` is the time
    /// from the first to the last step of the query, of which this plan may evaluate only a part.
    pub fn hours_requests(&self, query_span_ms: i64, uses_start_timestamps: bool) -> Vec<Option<HoursRequest>> {
        let unplanned_ms = query_span_ms.saturating_sub(self.grid.span_ms()).max(0);
        // The outer `None` means that no node has read the request yet; `Some(None)` that a node needs raw samples.
        let mut requests: Vec<Option<Option<HoursRequest>>> = vec![None; self.requests.len()];
        for op in self.nodes.iter().map(|node| &node.op) {
            let Some(index) = op.request() else { continue };
            let request = match op {
                Op::RangeCall { function, range, .. } if !range.anchored && !range.smoothed => {
                    let aggregates = HourKernel::new(*function, range.windows.range).map(|kernel| kernel.aggregates());
                    // `lost` is set if the function needs the amounts that a counter lost in its resets.
                    // Summaries record a reset only where the value falls, so they miss resets from start timestamps.
                    let aggregates = aggregates.filter(|aggregates| !(aggregates.lost && uses_start_timestamps));
                    aggregates.and_then(|aggregates| {
                        HoursRequest::new(&range.windows, aggregates, query_span_ms == 0, unplanned_ms)
                    })
                }
                _ => None,
            };
            requests[index] = Some(requests[index].map_or(request, |earlier| earlier?.and(request?)));
        }
        requests.into_iter().map(Option::flatten).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exec::{Engine, Times};
    use crate::{ParseOptions, parse};
    use metrolith_model::StepGrid;

    /// Whether the query's first selector prefers hours; `None` if it cannot use them.
    fn choice(query: &str, grid: StepGrid, query_span_ms: i64) -> Option<bool> {
        let plan = Engine::default().plan(&parse(query, ParseOptions::all()).unwrap(), Times::Range(grid)).unwrap();
        plan.hours_requests(query_span_ms, false)[0].map(|request| request.is_preferred)
    }

    #[test]
    fn the_query_alone_decides() {
        let month = StepGrid { start: 100 * DAY_MS, end: 130 * DAY_MS, step: 6 * HOUR_MS };
        let (instant, day) = (StepGrid::instant(month.end + 451_000), StepGrid { end: 101 * DAY_MS, ..month });
        for (query, grid, expected) in [
            ("rate(x[1h])", month, Some(true)),
            ("sum(max_over_time(x[6h5m] offset 1d))", month, Some(true)),
            ("rate(x[1h]) / count_over_time(x[1h])", month, Some(true)),
            ("increase(x[30d])", instant, Some(true)),
            ("max_over_time(rate(x[1h])[30d:1h])", instant, Some(true)),
            ("increase(x[2d1ms] @ 9000001)", month, Some(true)),
            ("rate(x[1h])", day, Some(false)),
            ("rate(x[1h])", StepGrid { start: month.start + 1, ..month }, None),
            ("rate(x[1h])", StepGrid { step: month.step + 1, ..month }, None),
            ("rate(x[1h] offset 1ms)", month, None),
            ("rate(x[1h5m1ms])", month, None),
            ("rate(x[5m])", month, None),
            ("increase(x[1d])", instant, None),
            ("increase(x[30d])", StepGrid { step: 60_000, ..day }, None),
            ("changes(x[1h])", month, None),
            ("rate(x[1h] anchored)", month, None),
            ("rate(x[1h]) / changes(x[1h])", month, None),
        ] {
            assert_eq!(choice(query, grid, grid.span_ms()), expected, "{query} at {grid:?}");
        }
        assert_eq!(choice("rate(x[1h])", day, month.span_ms()), Some(true), "the uncached part of a long query");
    }
}
