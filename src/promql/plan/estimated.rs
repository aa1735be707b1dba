//! Finds the parts of a query that need expired raw samples, and says what they read instead.
//!
//! *Terms:* a selector's *border* is the whole hour after which all its series have their raw samples. A step is
//! *estimated* if its window begins before that.
//!
//! *Invariants:* the plan keeps its nodes, steps and windows. A node with estimated steps has a request of its own.
//!
//! *Not here:* the estimate (`exec::estimate`), finding the borders (`query::evaluation::estimated`).

use std::collections::{BTreeMap, BTreeSet};

use super::{NodeId, Op, Plan, RangeInput, RangeVector};
use crate::functions::hours::HourKernel;
use crate::functions::window::Windows;
use crate::signature::FunctionName as F;
use crate::source::SelectRequest;
use metrolith_model::hours::{Aggregates, TAIL_MS, ceil_hour, floor_hour};
use metrolith_model::time::HOUR_MS;
use metrolith_model::{Matcher, ReadWindows, SampleSelection, TimeRange};

/// The border of each selector that has lost raw samples, by the text of its matchers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Borders(pub BTreeMap<String, i64>);

impl Borders {
    pub fn add(&mut self, matchers: &[Matcher], border: i64) {
        let known = self.0.entry(format!("{matchers:?}")).or_insert(border);
        *known = border.max(*known);
    }

    /// Gives each estimated node a request for all hours that its windows touch.
    pub(crate) fn widen_requests(&self, plan: &mut Plan) {
        for (id, leaf) in plan.estimates(self).leaves {
            let (Op::Select { request, .. }
            | Op::RangeCall { range: RangeVector { input: RangeInput::Stored(request), .. }, .. }
            | Op::Matrix(RangeVector { input: RangeInput::Stored(request), .. })) = &mut plan.nodes[id.0 as usize].op
            else {
                continue;
            };
            let matchers = plan.requests[*request].matchers.clone();
            *request = plan.requests.len();
            plan.requests.push(SelectRequest { matchers, sight: leaf.touched_hours() });
        }
        let used: BTreeSet<usize> = plan.nodes.iter().filter_map(|node| node.op.request()).collect();
        for (_, unused) in plan.requests.iter_mut().enumerate().filter(|(at, _)| !used.contains(at)) {
            unused.sight = TimeRange::new(0, -1).into();
        }
    }
}

/// What storage reads for an estimated node.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct EstimateRequest {
    pub border: i64,
    pub aggregates: Aggregates,
    /// The samples in the windows. After the border, no others are needed.
    pub in_windows: SampleSelection,
    /// Whole hours that lie inside every window, and whose summaries suffice.
    pub summarised: Option<TimeRange>,
    /// Storage sets this once it has found native histograms, whose summaries need their key samples.
    pub reads_key_samples: bool,
}

/// A node that reads stored series, and whose first steps are estimated.
#[derive(Debug, Clone, Copy)]
pub struct EstimatedLeaf {
    pub border: i64,
    /// `None` for a selector.
    pub function: Option<F>,
    /// How many of the newest samples of a window the node reads, unless it reads all.
    pub newest: Option<i64>,
    windows: Windows,
}

impl EstimatedLeaf {
    /// The time that a step reads, with the margins of `anchored` and `smoothed`.
    pub(crate) fn length(&self) -> i64 {
        self.windows.before.saturating_add(self.windows.range).saturating_add(self.windows.after)
    }

    /// The ends of the first and of the last window.
    fn ends(&self) -> [i64; 2] {
        [0, self.windows.grid.len() - 1].map(|step| self.windows.window(step).end.saturating_add(self.windows.after))
    }

    /// The first end of a window at or after `t`.
    pub(crate) fn next_end(&self, t: i64) -> Option<i64> {
        let ([first, last], every) = (self.ends(), self.windows.grid.step.max(1));
        (t <= last).then(|| last - (last - t.max(first)) / every * every)
    }

    /// The first start or end of a window at or after `t`.
    pub(crate) fn next_edge(&self, t: i64) -> i64 {
        let start = self.next_end(t.saturating_add(self.length())).map(|end| end - self.length());
        start.into_iter().chain(self.next_end(t)).min().unwrap_or(i64::MAX)
    }

    /// Whether summaries answer the function. They lack the resets that only start timestamps show.
    pub(crate) fn is_summarised(&self, with_starts: bool) -> bool {
        let kernel = self.function.and_then(|function| HourKernel::new(function, self.windows.range));
        self.length() == self.windows.range && kernel.is_some_and(|kernel| !(with_starts && kernel.aggregates().lost))
    }

    /// Whether the function depends on how often each value occurred.
    pub(crate) fn reads_distribution(&self) -> bool {
        self.function.is_some_and(|it| is_percentile(it) || matches!(it, F::StddevOverTime | F::StdvarOverTime))
    }

    pub(crate) fn request(&self, with_starts: bool) -> EstimateRequest {
        let ([end, last], length, every) = (self.ends(), self.length(), self.windows.grid.step);
        let (last_start, newest) = (last.saturating_sub(length), self.newest == Some(1));
        let inner = TimeRange::new(ceil_hour(last_start) + 1, floor_hour(end) - TAIL_MS);
        EstimateRequest {
            border: self.border,
            aggregates: match self.function {
                Some(F::Rate | F::Increase | F::Irate | F::Resets) => {
                    Aggregates { lost: true, ..Aggregates::default() }
                }
                _ => Aggregates { spread: self.reads_distribution(), ..Aggregates::ALL },
            },
            in_windows: SampleSelection {
                range: TimeRange::new(end.saturating_sub(length) + 1, last),
                windows: (newest || length < every).then_some(ReadWindows { end, every, length, newest }),
            },
            summarised: (self.is_summarised(with_starts) && last_start < self.border && !inner.is_empty())
                .then_some(inner),
            reads_key_samples: false,
        }
    }

    /// The hours that the windows touch, each with the tail before it, which tells whether a series is new.
    fn touched_hours(&self) -> SampleSelection {
        let ([first, last], every) = (self.ends(), self.windows.grid.step);
        let (end, length) = (first.saturating_add(HOUR_MS), self.length().saturating_add(2 * HOUR_MS + TAIL_MS));
        let start = floor_hour(first.saturating_sub(self.length())).saturating_sub(TAIL_MS - 1);
        SampleSelection {
            range: TimeRange::new(start, last.max(ceil_hour(last).min(self.border))),
            windows: (length < every).then_some(ReadWindows { end, every, length, newest: false }),
        }
    }

    /// The time of the last estimated step, if there is one.
    fn until(&self) -> Option<i64> {
        let ([first, _], grid) = (self.ends(), self.windows.grid);
        let ahead = self.border.saturating_add(self.length() - 1).saturating_sub(first);
        let step = if self.windows.at.is_some() { usize::MAX } else { (ahead / grid.step.max(1)) as usize };
        (ahead >= 0).then(|| grid.at(step.min(grid.len() - 1)))
    }
}

/// Whether hourly means say nothing about the function's result.
pub(crate) fn is_percentile(function: F) -> bool {
    matches!(function, F::QuantileOverTime | F::MadOverTime)
}

/// The effect of borders on a plan.
#[derive(Debug, Default)]
pub struct Estimates {
    pub leaves: BTreeMap<NodeId, EstimatedLeaf>,
    until: Vec<Option<i64>>,
}

impl Estimates {
    /// The last time at which the value of a node may depend on an estimate.
    pub fn until(&self, id: NodeId) -> Option<i64> {
        *self.until.get(id.0 as usize)?
    }

    /// If the node is a percentile of a subquery: the last time at which that has hourly means in place of samples.
    /// Steps on the hour read the samples that rollups keep.
    pub(crate) fn smoothed_until(&self, plan: &Plan, id: NodeId) -> Option<i64> {
        let Op::RangeCall { function, range, .. } = &plan.node(id).op else { return None };
        let RangeInput::Subquery(inner) = range.input else { return None };
        self.until(inner).filter(|_| is_percentile(*function) && plan.node(inner).grid.step % HOUR_MS != 0)
    }

    /// The number of the node's steps that may depend on an estimate.
    pub(crate) fn steps(&self, plan: &Plan, id: NodeId) -> usize {
        self.until(id).map_or(0, |until| plan.node(id).grid.iter().take_while(|t| *t <= until).count())
    }
}

impl Plan {
    pub fn estimates(&self, borders: &Borders) -> Estimates {
        let mut found = Estimates::default();
        for (id, node) in (0..).map(NodeId).zip(&self.nodes) {
            let leaf = self.leaf_with_border(&node.op, borders);
            let mut last = leaf.and_then(|leaf| leaf.until());
            found.leaves.extend(leaf.filter(|_| last.is_some()).map(|leaf| (id, leaf)));
            node.op.inputs(|input, is_subquery| {
                let reach = |t: i64| match &node.op {
                    Op::Repeat(_) => i64::MAX,
                    Op::RangeCall { range, .. } | Op::Matrix(range) if is_subquery => match range.windows.at {
                        Some(_) => i64::MAX,
                        None => t.saturating_add(range.windows.range).saturating_add(range.windows.offset),
                    },
                    _ => t,
                };
                last = last.max(found.until(input).map(reach));
            });
            found.until.push(last.map(|t| t.min(node.grid.end)));
        }
        found
    }

    fn leaf_with_border(&self, op: &Op, borders: &Borders) -> Option<EstimatedLeaf> {
        let (windows, function, newest) = match op {
            Op::Select { windows, .. } => (*windows, None, (windows.after == 0).then_some(1)),
            Op::Matrix(range) => (range.windows, None, None),
            Op::RangeCall { function, range, .. } => {
                (range.windows, Some(*function), matches!(function, F::Irate | F::Idelta).then_some(2))
            }
            _ => return None,
        };
        let border = *borders.0.get(&format!("{:?}", self.requests[op.request()?].matchers))?;
        (!windows.grid.is_empty()).then_some(EstimatedLeaf { border, function, newest, windows })
    }
}
