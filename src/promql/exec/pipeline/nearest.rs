//! Evaluates a leaf whose first steps have moved to the nearest windows that rollups have.
//!
//! *Invariants:* the usual selector and functions compute each segment, and the values go to the requested steps. A
//! function over tails sees no other sample, even where raw samples exist: they would outweigh the rest of its window.
//!
//! *Not here:* choosing the windows (`plan::moved`).

use std::sync::Arc;

use super::reader::{RangeSamples, SeriesHours};
use super::select::select;
use crate::model::Columns;
use crate::model::histogram::scaled;
use crate::model::hours::{Summary, floor_hour, is_in_tail};
use crate::promql::annotations::Annotations;
use crate::promql::exec::column::{Column, Sample, Series};
use crate::promql::exec::control::CancelToken;
use crate::promql::exec::error::Error;
use crate::promql::exec::range::RangeFunction;
use crate::promql::functions::histogram_range::Findings;
use crate::promql::plan::moved::{MovedWindows, Segment};
use crate::promql::plan::{RangeInput, RangeVector, SelectorOutput};
use crate::promql::signature::{FUNCTIONS, FunctionName};

pub(crate) enum NearestLeaf {
    Select(MovedWindows),
    Call(Box<NearestCall>),
}

/// Like [`select`].
pub(super) fn select_nearest(
    samples: &Columns,
    moved: &MovedWindows,
    pick: SelectorOutput,
    out: &mut Column,
    found: &mut Findings,
) {
    out.reset(moved.windows.grid.len());
    let mut values = Column::default();
    for segment in moved.moved_segments(false, false).chain(moved.raw_segment()) {
        select(samples, &segment.windows, pick, &mut values, found);
        distribute(&values, moved, segment, out);
    }
    out.histograms.sort_by_key(|(step, _)| *step);
}

/// The arguments of a range function, from which it is built anew for each segment.
pub(crate) struct NearestCall {
    pub moved: MovedWindows,
    pub range: RangeVector,
    /// The scalar arguments at each step.
    pub params: Vec<Vec<f64>>,
    pub cancel: CancelToken,
}

impl NearestCall {
    /// Computes the column of `out` in place of `requested`.
    pub(super) fn eval(
        &self,
        requested: &RangeFunction,
        (samples, hours): (&RangeSamples, &SeriesHours),
        out: &mut Series,
        notes: &mut Annotations,
    ) -> Result<(), Error> {
        let (moved, mut values) = (&self.moved, Column::default());
        let counting = moved.counting_function();
        let seen = match self.range.input {
            RangeInput::Subquery(_) => Some(samples.thinned(|t| Some(floor_hour(t)))),
            _ if counting.is_some() => Some(with_evident_samples(samples, &hours.all, requested.function)),
            _ if moved.spans_hours() && !hours.is_used => Some(samples.thinned(|t| is_in_tail(t).then_some(t))),
            _ => None,
        };
        if moved.wants_hours() && !hours.is_used {
            let name = FUNCTIONS[requested.function as usize].name;
            notes.info(requested.span, format!("{name} was estimated from the last five minutes of each hour"));
        }
        out.column.reset(moved.windows.grid.len());
        for segment in moved.moved_segments(hours.is_used, !self.params.is_empty()) {
            let mut function = self.function_for(requested, &segment)?;
            match hours.is_used && counting.is_none() {
                true => function.eval_rollup(&out.labels, &hours.all, samples, &mut values, notes)?,
                false => function.eval(&out.labels, seen.as_ref().unwrap_or(samples), &mut values, notes)?,
            }
            distribute(&values, moved, segment, &mut out.column);
        }
        if let Some(segment) = moved.raw_segment() {
            self.function_for(requested, &segment)?.eval(&out.labels, samples, &mut values, notes)?;
            distribute(&values, moved, segment, &mut out.column);
        }
        out.column.histograms.sort_by_key(|(step, _)| *step);
        Ok(())
    }

    fn function_for(&self, requested: &RangeFunction, segment: &Segment) -> Result<RangeFunction, Error> {
        self.cancel.check()?;
        let range = RangeVector { windows: segment.windows, ..self.range.clone() };
        let params = self.params.iter().map(|param| segment.steps.clone().map(|step| param[step]).collect());
        RangeFunction::new(requested.function, &range, requested.span, params.collect(), &self.cancel)
    }
}

/// The `samples`, and stand-ins for the expired floats that `hours` prove. `changes` or `resets` over them misses no
/// hour in which something happened, and never counts too many.
fn with_evident_samples(samples: &RangeSamples, hours: &[Summary], function: FunctionName) -> RangeSamples {
    let kept = |rows: std::ops::Range<usize>| rows.map(|at| (samples.ts[at], samples.vs[at]));
    let (mut all, mut copied) = (Vec::with_capacity(samples.ts.len()), 0);
    for hour in hours.iter().filter(|hour| !hour.has_histograms()) {
        let rows = hour.rows(&samples.ts);
        if rows.len() >= hour.count as usize {
            continue;
        }
        all.extend(kept(copied..rows.start));
        let first = all.len();
        all.push((hour.first_t, hour.first));
        all.extend(kept(rows.clone()).filter(|(t, _)| *t > hour.first_t && *t < hour.last_t));
        all.extend((hour.last_t > hour.first_t).then_some((hour.last_t, hour.last)));
        let next_t = all.get(first + 1).map_or(hour.first_t, |(t, _)| *t);
        let missing = missing_values(hour, &all[first..], function);
        all.splice(first + 1..first + 1, (hour.first_t + 1..next_t).zip(missing));
        copied = rows.end;
    }
    all.extend(kept(copied..samples.ts.len()));
    let (ts, vs) = all.into_iter().unzip();
    RangeSamples { ts, vs, ..samples.thinned(Some) }
}

/// The values that make the `known` samples of an hour agree with its summary.
fn missing_values(hour: &Summary, known: &[(i64, f64)], function: FunctionName) -> Vec<f64> {
    if function == FunctionName::Resets {
        let has_reset = known.windows(2).any(|pair| pair[1].1 < pair[0].1);
        // Whatever follows is lower, so this adds one reset.
        return Vec::from_iter((hour.lost != 0.0 && !has_reset).then_some(f64::INFINITY));
    }
    [hour.min, hour.max].into_iter().filter(|extreme| known.iter().all(|(_, v)| v != extreme)).collect()
}

/// Copies the `values` of a segment to its steps in `out`.
fn distribute(values: &Column, moved: &MovedWindows, Segment { windows, steps, scale }: Segment, out: &mut Column) {
    for step in steps {
        let at = (moved.windows.grid.at(step) - windows.grid.start) / windows.grid.step.max(1);
        match values.sample(at as usize) {
            Some(sample) if scale == 1.0 => out.put(step, sample),
            Some(Sample::Float(v)) => out.put(step, Sample::Float(v * scale)),
            Some(Sample::Histogram(h)) => out.put(step, Sample::Histogram(Arc::new(scaled(&h, scale)))),
            None => {}
        }
    }
}
