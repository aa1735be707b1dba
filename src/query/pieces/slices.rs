//! Cuts the steps of a range query into consecutive slices of time, and joins their results.
//!
//! A column has an element for every step. In a slice, a series thus costs only the steps around its own life.
//!
//! *Flow:* the whole range is tried first, because every slice selects and sorts the series again. Slices then shrink
//! from four weeks, until one fits. They end on block boundaries, so that few rows are decoded twice.
//!
//! *Invariants:* values are bit-identical to an evaluation of the whole range. But `topk` may break a tie in another way,
//! and series that get the same labels are an error only within a slice. The results cache keeps neither.
//!
//! *Not here:* when slices shrink (`attempts`).

use crate::error::QueryError;
use crate::frontend::charge;
use crate::jobs::budget::QueryBudget;
use crate::results_cache::extent::{SeriesSlice, join};
use metrolith_model::StepGrid;
use metrolith_model::time::{DAY_MS, HOUR_MS, WINDOW_MS};
use metrolith_promql::annotations::Annotations;
use metrolith_promql::ast::Ast;
use metrolith_promql::exec::Times;
use metrolith_promql::exec::error::Error;
use metrolith_promql::exec::result::{QueryResult, QueryStats, QueryValue, RangeSeries};
use metrolith_promql::stepwise::uses_range;

/// The lengths of slices, in the order in which they are tried.
const SLICE_LENGTHS_MS: [i64; 7] = [28 * DAY_MS, 7 * DAY_MS, DAY_MS, DAY_MS / 3, WINDOW_MS, HOUR_MS / 2, HOUR_MS / 12];

/// Slices of under a day read whole rows of blocks, so they save only columns. With so few steps, those are small.
const FEW_STEPS: usize = 16;

pub(super) struct Slices<'a> {
    ast: &'a Ast,
    /// The steps that have no result yet.
    rest: Option<Times>,
    /// `None` while the whole range is tried.
    length_ms: Option<i64>,
    results: Vec<QueryResult>,
    bytes: usize,
    samples: usize,
}

impl<'a> Slices<'a> {
    pub(super) fn new(times: Times, ast: &'a Ast) -> Self {
        Self { ast, rest: Some(times), length_ms: None, results: Vec::new(), bytes: 0, samples: 0 }
    }

    pub(super) fn length_ms(&self) -> Option<i64> {
        self.length_ms
    }

    /// The memory of the results so far.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn is_done(&self) -> bool {
        self.rest.is_none()
    }

    /// The steps to evaluate next.
    pub(super) fn next(&self) -> Times {
        match (self.rest, self.length_ms) {
            (Some(Times::Range(rest)), Some(length)) => Times::Range(first_slice(rest, length)),
            (Some(times), _) => times,
            (None, _) => unreachable!("BUG: all slices are evaluated"),
        }
    }

    /// The greatest length that makes the next slice shorter.
    fn shorter_length(&self) -> Option<i64> {
        let (Some(Times::Range(rest)), failed) = (self.rest, self.next().grid()) else { return None };
        let is_worthwhile = |length: &i64| *length >= DAY_MS || failed.len() > FEW_STEPS;
        let mut lengths = SLICE_LENGTHS_MS.into_iter().filter(is_worthwhile);
        lengths.find(|length| first_slice(rest, *length).len() < failed.len()).filter(|_| !uses_range(self.ast))
    }

    pub(super) fn can_shorten(&self) -> bool {
        self.shorter_length().is_some()
    }

    pub(super) fn shorten(&mut self) {
        self.length_ms = self.shorter_length().or(self.length_ms);
    }

    /// Takes the result of the next slice.
    pub(super) fn push(&mut self, result: QueryResult, max_samples: usize) -> Result<(), Error> {
        let evaluated = self.next().grid().len();
        self.rest = match self.rest {
            Some(Times::Range(rest)) if evaluated < rest.len() => {
                Some(Times::Range(StepGrid { start: rest.at(evaluated), ..rest }))
            }
            _ => None,
        };
        if let (QueryValue::Matrix(series), Some(_)) = (&result.value, self.length_ms) {
            self.bytes += result.value.bytes();
            self.samples += series.iter().map(RangeSeries::samples).sum::<usize>();
        }
        self.results.push(result);
        if self.samples > max_samples { Err(Error::TooManySamples) } else { Ok(()) }
    }

    /// Returns the result of all steps. `held` is the number of bytes that were charged before the first attempt.
    pub(super) fn finish(mut self, budget: &QueryBudget, held: u64) -> Result<QueryResult, QueryError> {
        if let Some(whole) = self.results.pop_if(|_| self.length_ms.is_none()) {
            return Ok(whole);
        }
        // Joining copies the samples.
        budget.set_held(held);
        charge(budget, 2 * self.bytes)?;
        let (mut series, mut annotations, mut stats) = (Vec::new(), Annotations::default(), QueryStats::default());
        for result in self.results {
            if let QueryValue::Matrix(of_slice) = result.value {
                series.push(of_slice);
            }
            stats.entangled |= !annotations.agrees(&result.annotations);
            annotations.merge(result.annotations);
            add_stats(&mut stats, result.stats);
        }
        let slices: Vec<_> = series.iter().map(|series| SeriesSlice { series, times: (i64::MIN, i64::MAX) }).collect();
        Ok(QueryResult { value: QueryValue::Matrix(join(&slices)), annotations, stats })
    }
}

fn add_stats(all: &mut QueryStats, later: QueryStats) {
    all.samples_read += later.samples_read;
    all.series_read = all.series_read.max(later.series_read);
    all.peak_samples = all.peak_samples.max(later.peak_samples);
    all.entangled |= later.entangled;
    match (&mut all.counts, later.counts) {
        (Some(counts), Some(later)) => counts.append(&later),
        (counts, first) => *counts = first,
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
