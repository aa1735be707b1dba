//! Finds the tasks that another server can evaluate from their text, and merges in its answers.
//!
//! *Terms:* a *subtotal* is a simple aggregation over the series of one server.
//!
//! *Invariants:* merging a subtotal gives the values that adding its series would, up to rounding. The groups are
//! ordered by their own labels, because those of their series are unknown.
//!
//! *Not here:* the text, and asking the server (`query::servers`).

use std::sync::Arc;

use super::output::Results;
use super::{Task, Work};
use crate::exec::error::Error;
use crate::functions::window::Windows;
use crate::operator::AggregateOp as A;
use crate::plan::division::Sink;
use crate::plan::{Op, RangeInput, SelectorOutput};
use crate::signature::FUNCTIONS;
use crate::source::SelectRequest;
use metrolith_model::Labels;

/// The functions of one range that every Prometheus 3 has, and evaluates as this engine does.
const RANGE_FUNCTIONS: [&str; 17] = [
    "avg_over_time",
    "changes",
    "count_over_time",
    "delta",
    "deriv",
    "idelta",
    "increase",
    "irate",
    "last_over_time",
    "max_over_time",
    "min_over_time",
    "present_over_time",
    "rate",
    "resets",
    "stddev_over_time",
    "stdvar_over_time",
    "sum_over_time",
];

/// An aggregation directly over a selector, or over one function of its range.
pub struct SimpleAggregation<'a> {
    pub op: A,
    pub grouping: &'a [Arc<str>],
    pub without: bool,
    pub function: Option<&'static str>,
    pub request: &'a SelectRequest,
    /// Without a function, their range is the lookback.
    pub windows: Windows,
}

#[derive(Default)]
pub struct Subtotal {
    pub rows: Vec<SubtotalRow>,
    /// The server's annotations about the expression, without their prefix and position.
    pub infos: Vec<String>,
    pub warnings: Vec<String>,
    /// Its other warnings.
    pub storage_warnings: Vec<String>,
}

/// The result for some series of one group.
pub struct SubtotalRow {
    /// They may be more than those of the group.
    pub labels: Labels,
    /// Whether the values are numbers of series. An average has such rows, and rows of sums.
    pub is_count: bool,
    /// One per step.
    pub values: Vec<f64>,
}

impl Work<'_> {
    /// One item per task.
    pub fn simple_aggregations(&self) -> Vec<Option<SimpleAggregation<'_>>> {
        let options = self.engine.options();
        // These change results, and the server may lack them.
        let is_standard =
            !(options.delayed_name_removal || options.use_start_timestamps || options.type_and_unit_labels);
        self.tasks.iter().map(|task| self.simple_aggregation(task).filter(|_| is_standard)).collect()
    }

    fn simple_aggregation(&self, task: &Task) -> Option<SimpleAggregation<'_>> {
        let (plan, chain) = (&self.division.plan, &self.division.chains[&task.root]);
        let Op::Aggregate { op, input, param: None, grouping, without, .. } = &plan.node(task.root).op else {
            return None;
        };
        let (function, request, windows) = match &plan.node(*input).op {
            Op::Select { request, windows, pick: SelectorOutput::Value } => (None, *request, *windows),
            Op::RangeCall { function, range, .. } if !range.anchored && !range.smoothed => {
                let RangeInput::Stored(request) = range.input else { return None };
                let name = RANGE_FUNCTIONS.into_iter().find(|name| *name == FUNCTIONS[*function as usize].name)?;
                (Some(name), request, range.windows)
            }
            _ => return None,
        };
        let is_simple = matches!(op, A::Sum | A::Min | A::Max | A::Count | A::Avg | A::Group)
            && matches!(chain.sink, Sink::Reduction)
            && chain.cut.is_none()
            && task.part.is_none()
            && !task.is_traced
            && windows.at.is_none()
            && windows.grid == plan.node(task.root).grid;
        let request = &plan.requests[request];
        is_simple.then_some(SimpleAggregation { op: *op, grouping, without: *without, function, request, windows })
    }

    /// Merges in a subtotal for the task at `index`, which must be a simple aggregation.
    pub fn merge_subtotal(&self, results: &mut Results, index: usize, subtotal: Subtotal) -> Result<(), Error> {
        let (plan, root, result) = (&self.division.plan, self.tasks[index].root, &mut results.0[index]);
        let (Some(groups), Op::Aggregate { input, .. }) = (&mut result.groups, &plan.node(root).op) else {
            return Err(Error::query("BUG: a subtotal has no aggregation"));
        };
        subtotal.rows.iter().for_each(|row| groups.add_subtotal(&row.labels, row.is_count, &row.values));
        let span = match &plan.node(*input).op {
            Op::RangeCall { range, .. } => range.span,
            _ => plan.span(*input),
        };
        let notes = &mut result.tallies.entry(root).or_default().notes;
        subtotal.infos.into_iter().for_each(|text| notes.info(span, text));
        subtotal.warnings.into_iter().for_each(|text| notes.warning(span, text));
        subtotal.storage_warnings.into_iter().for_each(|text| notes.storage_warning(text));
        Ok(())
    }

    /// The work of the tasks at `indexes`.
    pub fn only(&self, indexes: &[usize]) -> Self {
        Self { tasks: indexes.iter().map(|index| self.tasks[*index].clone()).collect(), ..*self }
    }

    /// Merges in the results of [`Work::only`].
    pub fn merge_only(&self, results: &mut Results, indexes: &[usize], other: Results) -> Result<(), Error> {
        for (index, other) in indexes.iter().zip(other.0) {
            self.reducer(&self.tasks[*index])?.merge(&mut results.0[*index], other);
        }
        Ok(())
    }
}
