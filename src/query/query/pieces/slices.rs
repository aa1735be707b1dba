//! Evaluates a range query in consecutive time slices if it reads much data and exceeds its memory budget.
//!
//! *Flow:* the whole range is tried first, because every slice selects and sorts the series again. Slices then shrink
//! from four weeks to a day, until one fits. Slices end on block boundaries, so that few rows are decoded twice.
//!
//! *Invariants:* the result is bit-identical to an evaluation of the whole range. A query whose steps depend on each
//! other is not sliced, and fails.
//!
//! *Not here:* which steps are independent (`promql::stepwise`).

use crate::env::work::WaitFor;
use crate::error::{HasKind, Kind};
use crate::model::StepGrid;
use crate::model::time::DAY_MS;
use crate::promql::annotations::Annotations;
use crate::promql::exec::Times;
use crate::promql::exec::error::Error as EvalError;
use crate::promql::exec::result::{QueryResult, QueryStats, QueryValue, RangeSeries};
use crate::query::error::QueryError;
use crate::query::frontend::{QueryEvaluator, charge};
use crate::query::results_cache::extent::{SeriesSlice, join};

/// The lengths of slices, in the order in which they are tried.
const SLICE_LENGTHS_MS: [i64; 3] = [28 * DAY_MS, 7 * DAY_MS, DAY_MS];

/// The results of the slices evaluated so far.
#[derive(Default)]
struct SliceResults {
    series: Vec<Vec<RangeSeries>>,
    annotations: Annotations,
    stats: QueryStats,
    bytes: usize,
    samples: usize,
}

impl QueryEvaluator<'_> {
    /// Evaluates the query, and retries in slices if that may cure its lack of memory.
    pub(in crate::query) fn run_within_budget(&mut self, times: Times) -> Result<QueryResult, QueryError> {
        let budget = &self.active.budget;
        let held = budget.held();
        // Reading the flag clears it, so that only a refusal during this run counts.
        budget.take_data_refusal();
        match (self.run(times), times) {
            // `reach` fails if the steps cannot be evaluated independently.
            (Err(e), Times::Range(grid)) if self.is_too_large(&e) && self.engine.reach(&self.ast, grid).is_ok() => {
                self.run_slices(grid, held, e)
            }
            (result, _) => result,
        }
    }

    /// Whether the last run exceeded a limit, and read more data than it could hold at once.
    fn is_too_large(&self, e: &QueryError) -> bool {
        self.active.budget.take_data_refusal() && e.kind() == Kind::Limited
    }

    /// `held` is the number of bytes charged to the budget before evaluation began. `overflow` is the error to return
    /// if slices do not help.
    fn run_slices(&mut self, grid: StepGrid, held: u64, overflow: QueryError) -> Result<QueryResult, QueryError> {
        let (budget, mut results, mut rest) = (&self.active.budget, SliceResults::default(), grid);
        // Each slice may be within the series limit although the whole range is not.
        if budget.has_series_limit() {
            budget.set_held(held);
            let plan = self.engine.plan(&self.ast, Times::Range(grid))?;
            self.runtime.wait_for(self.source.check_series_limit(&plan.requests)).map_err(EvalError::Storage)?;
        }
        let mut failed = grid;
        for length in SLICE_LENGTHS_MS {
            while let Some(slice) = Some(first_slice(rest, length)).filter(|slice| *slice != failed) {
                budget.set_held(held);
                charge(budget, results.bytes)?;
                match self.run(Times::Range(slice)) {
                    Ok(result) if results.accepts(&result) => results.push(result),
                    Ok(_) => return Err(overflow),
                    Err(e) if self.is_too_large(&e) => failed = slice,
                    Err(e) => return Err(e),
                }
                if results.samples > self.engine.options().limits.max_samples {
                    return Err(EvalError::TooManySamples.into());
                }
                if slice == failed {
                    break;
                }
                if slice.len() == rest.len() {
                    // Joining copies the samples.
                    budget.set_held(held);
                    charge(budget, 2 * results.bytes)?;
                    return Ok(results.finish());
                }
                rest.start = rest.at(slice.len());
            }
        }
        Err(overflow)
    }
}

/// The steps of `grid` up to and including the first multiple of `length`. A step on that boundary belongs to this
/// slice, because it reads the time before it. Neither the slice nor the rest is a single step, which the engine would
/// evaluate as an instant query.
fn first_slice(grid: StepGrid, length: i64) -> StepGrid {
    let boundary = grid.start.saturating_add((length - grid.start.rem_euclid(length)) % length);
    let steps = StepGrid { end: boundary.min(grid.end), ..grid }.len().max(2);
    if steps + 2 > grid.len() { grid } else { StepGrid { end: grid.at(steps - 1), ..grid } }
}

impl SliceResults {
    /// Whether a slice's result equals its part of the whole result: its steps do not depend on each other
    /// (`entangled`), and its annotations point to the same places in the query as those of earlier slices.
    fn accepts(&self, result: &QueryResult) -> bool {
        !result.stats.entangled && self.annotations.agrees(&result.annotations)
    }

    fn push(&mut self, QueryResult { value, annotations, stats }: QueryResult) {
        self.bytes += value.bytes();
        if let QueryValue::Matrix(series) = value {
            self.samples += series.iter().map(RangeSeries::samples).sum::<usize>();
            self.series.push(series);
        }
        self.annotations.merge(annotations);
        self.stats.samples_read += stats.samples_read;
        self.stats.series_read = self.stats.series_read.max(stats.series_read);
        self.stats.peak_samples = self.stats.peak_samples.max(stats.peak_samples);
        match (&mut self.stats.counts, stats.counts) {
            (Some(counts), Some(later)) => counts.append(&later),
            (counts, first) => *counts = first,
        }
    }

    fn finish(self) -> QueryResult {
        let slices: Vec<_> =
            self.series.iter().map(|series| SeriesSlice { series, times: (i64::MIN, i64::MAX) }).collect();
        QueryResult { value: QueryValue::Matrix(join(&slices)), annotations: self.annotations, stats: self.stats }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_end_on_a_boundary_and_leave_no_single_step() {
        for ((start, end, step), expected_end) in [
            ((1, 250, 10), 91),
            ((10, 250, 10), 100),
            ((100, 250, 10), 110),
            ((10, 110, 10), 110),
            ((0, 900, 300), 300),
        ] {
            assert_eq!(first_slice(StepGrid { start, end, step }, 100).end, expected_end, "{start} {end} {step}");
        }
    }
}
