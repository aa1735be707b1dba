//! Per-step sample statistics, counted as in Prometheus (`stats=all`).
//!
//! *Invariants:*
//! - A sample counts as `queryable` at every step that uses it. It counts as `read` at each of these steps for an
//!   instant selector, but only at the first for a range selector.
//! - A histogram counts as the number of float samples that would occupy the same memory in Prometheus.
//! - Selectors inside a subquery count only towards `read`; the function over the subquery counts towards `queryable`.
//! - Every occurrence of a selector counts, so subexpression sharing is disabled for these queries.
//!
//! *Not here:* limits (`exec::control`). These statistics never cause a query to be rejected.
//!
//! Source: Prometheus `util/stats/query_stats.go` and its callers in `promql/engine.go`.

use super::column::Column;
use super::pipeline::reader::RangeSamples;
use crate::functions::histogram_hours::{OmittedHistograms, float_hours};
use crate::functions::histogram_range::MonotonicCounter;
use crate::functions::window::{Edges, Windows, is_absent};
use crate::plan::{NodeId, Op, Plan};
use metrolith_model::StepGrid;
use metrolith_model::histogram::runs::HistogramView;
use metrolith_model::hours::{Summary, ceil_hour, floor_hour};

/// Size of Prometheus' `FloatHistogram`, excluding slice contents, plus a timestamp.
const HISTOGRAM_BYTES: usize = 168 + 8;
/// Bytes of a float sample in Prometheus.
const FLOAT_BYTES: usize = 16;

/// How a plan node's steps map to the query's steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StepMapping {
    /// One to one.
    OneToOne,
    /// The node's single step is repeated for all query steps.
    Repeated,
    /// The node is inside a subquery and uses its steps.
    Subquery,
}

/// Samples per step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SampleCounts {
    /// Steps of the query.
    pub grid: StepGrid,
    /// Samples used on each step.
    pub queryable: Vec<u64>,
    /// Samples read on each step. Range selectors count only those that no earlier step used.
    pub read: Vec<u64>,
    /// Indexed by plan node.
    mappings: Vec<StepMapping>,
}

impl SampleCounts {
    pub fn new(plan: &Plan) -> Self {
        let steps = plan.grid.len();
        Self { grid: plan.grid, queryable: vec![0; steps], read: vec![0; steps], mappings: mappings(plan) }
    }

    /// Adds the counts of the steps that follow.
    pub fn append(&mut self, later: &Self) {
        self.grid.end = later.grid.end;
        self.queryable.extend(&later.queryable);
        self.read.extend(&later.read);
    }

    /// `queryable`, then `read`.
    pub(crate) fn columns(&self) -> Vec<u64> {
        [&*self.queryable, &*self.read].concat()
    }

    /// Adds the [`SampleCounts::columns`] of other series.
    pub(crate) fn add_columns(&mut self, columns: &[u64]) {
        let counts = self.queryable.iter_mut().chain(&mut self.read);
        counts.zip(columns).for_each(|(count, more)| *count = count.saturating_add(*more));
    }

    /// Counts the samples that an instant vector selector selected from one series.
    pub fn selected(&mut self, node: NodeId, grid: StepGrid, column: &Column) {
        for (step, v) in column.values.iter().enumerate() {
            if !is_absent(*v) {
                self.add(node, grid, step, 1, 1);
            }
        }
        for (step, h) in &column.histograms {
            let weight = sample_weight(&**h);
            self.add(node, grid, *step as usize, weight, weight);
        }
    }

    /// Counts the samples in the range windows of one series; `stored` is false for the result of a subquery.
    pub fn windowed(&mut self, node: NodeId, windows: &Windows, samples: &RangeSamples, stored: bool) {
        let weight = |at: usize| sample_weight(&*samples.histograms[at]);
        self.weighted(node, windows, [&samples.ts, &samples.histogram_ts], weight, stored);
    }

    /// Like [`SampleCounts::windowed`], for a stored series that was read as runs.
    pub(crate) fn monotonic(&mut self, node: NodeId, windows: &Windows, counter: MonotonicCounter<'_>) {
        self.weighted(node, windows, [&[], &counter.runs.timestamps], |at| sample_weight(counter.sample(at)), true);
    }

    /// Takes the timestamps of floats and histograms, and the weight of each histogram.
    fn weighted(
        &mut self,
        node: NodeId,
        windows: &Windows,
        [ts, histogram_ts]: [&[i64]; 2],
        weight: impl Fn(usize) -> u64,
        stored: bool,
    ) {
        let (mut floats, mut histograms) = (Edges::default(), Edges::default());
        for step in 0..windows.grid.len() {
            let window = windows.window(step);
            let (start, end) = (window.start - windows.before, window.end + windows.after);
            let (floats_before, histograms_before) = (floats.hi, histograms.hi);
            floats.advance(ts, start, end);
            histograms.advance(histogram_ts, start, end);
            let sum = |lo: usize, hi: usize| (lo..hi).map(&weight).sum::<u64>();
            let queryable = (floats.hi - floats.lo) as u64 + sum(histograms.lo, histograms.hi);
            // Edges only advance, so samples before the previous right edge are not new.
            let new_floats = (floats.hi - floats.lo.max(floats_before)) as u64;
            let new_histograms = sum(histograms.lo.max(histograms_before), histograms.hi);
            let newly_read = if stored { new_floats + new_histograms } else { 0 };
            self.add(node, windows.grid, step, queryable, newly_read);
        }
    }

    /// Like [`SampleCounts::windowed`], for a series that was read as hourly summaries. The samples behind a summary
    /// count as `queryable`, but not as `read`. A histogram that a rollup omits weighs as much as the last of its hour.
    pub fn summarised(&mut self, node: NodeId, windows: &Windows, samples: &RangeSamples, hours: &[Summary]) {
        if !samples.ts.is_empty() || !samples.histograms.is_empty() {
            self.windowed(node, windows, samples, true);
        }
        if samples.histograms.is_empty() {
            return self.summarised_floats(node, windows, samples, hours);
        }
        self.summarised_floats(node, windows, samples, &float_hours(hours, samples.points()));
        let weight = |hour: &Summary| {
            samples.histograms[hour.rows(&samples.histogram_ts)].last().map_or(0, |h| sample_weight(&**h))
        };
        let omitted = OmittedHistograms::new(hours, [&samples.ts, &samples.histogram_ts], weight);
        for step in 0..windows.grid.len() {
            self.add(node, windows.grid, step, omitted.within(windows.window(step)), 0);
        }
    }

    fn summarised_floats(&mut self, node: NodeId, windows: &Windows, samples: &RangeSamples, hours: &[Summary]) {
        // `full` spans the summaries of the window's whole hours, and `in_full_hours` is their sample count. `counted`
        // spans the raw samples in those hours, which `windowed` has already counted.
        let (mut full, mut in_full_hours, mut counted) = (Edges::default(), 0, Edges::default());
        for step in 0..windows.grid.len() {
            let window = windows.window(step);
            let (from, to) = (ceil_hour(window.start), floor_hour(window.end));
            while let Some(hour) = hours.get(full.hi).filter(|hour| hour.last_t <= to) {
                (full.hi, in_full_hours) = (full.hi + 1, in_full_hours + u64::from(hour.count));
            }
            while let Some(hour) = hours[..full.hi].get(full.lo).filter(|hour| hour.last_t <= from) {
                (full.lo, in_full_hours) = (full.lo + 1, in_full_hours - u64::from(hour.count));
            }
            counted.advance(&samples.ts, from, to);
            self.add(node, windows.grid, step, in_full_hours.saturating_sub((counted.hi - counted.lo) as u64), 0);
        }
    }

    fn add(&mut self, node: NodeId, grid: StepGrid, step: usize, queryable: u64, newly_read: u64) {
        match self.mappings[node.0 as usize] {
            StepMapping::OneToOne => {
                self.queryable[step] += queryable;
                self.read[step] += newly_read;
            }
            StepMapping::Repeated => {
                self.queryable.iter_mut().for_each(|n| *n += queryable);
                self.read[0] += newly_read;
            }
            StepMapping::Subquery => {
                // Count the samples at the first query step that is not before this subquery step.
                let elapsed = grid.at(step).saturating_sub(self.grid.start).max(0);
                let first = (elapsed as u64).div_ceil(self.grid.step.max(1) as u64) as usize;
                self.read[first.min(self.grid.len() - 1)] += newly_read;
            }
        }
    }
}

/// The weight of a histogram, in float samples.
fn sample_weight<'a>(h: impl Into<HistogramView<'a>>) -> u64 {
    ((HISTOGRAM_BYTES + 8 * h.into().elements()) / FLOAT_BYTES) as u64
}

/// Derives each node's mapping from the root down. Inputs precede their consumers, so this iterates in reverse.
fn mappings(plan: &Plan) -> Vec<StepMapping> {
    let mut mappings = vec![StepMapping::OneToOne; plan.nodes.len()];
    for at in (0..plan.nodes.len()).rev() {
        let mapping = mappings[at];
        let op = &plan.nodes[at].op;
        let input_mapping = match (op, mapping) {
            (Op::Repeat(_), StepMapping::OneToOne) => StepMapping::Repeated,
            _ => mapping,
        };
        op.inputs(|input, subquery| {
            mappings[input.0 as usize] = if subquery { StepMapping::Subquery } else { input_mapping }
        });
    }
    mappings
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_model::Histogram;
    use metrolith_model::Span;

    #[test]
    fn a_histogram_is_weighted_by_its_size() {
        let h = Histogram {
            positive_spans: vec![Span { offset: 0, length: 4 }],
            positive: vec![1.0; 4],
            ..Histogram::default()
        };
        assert_eq!(sample_weight(&Histogram::default()), 11);
        assert_eq!(sample_weight(&h), 13);
    }
}
