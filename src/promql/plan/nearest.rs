//! Plans a query whose selectors have lost raw samples, so that rollups answer with the nearest windows they have.
//!
//! *Invariants:* the plan keeps its nodes and their steps. A node with moved steps has a storage request of its own.
//! Given the borders, the window of a step does not depend on the other steps, so results can be cached and sliced.
//!
//! *Not here:* which window a step gets (`plan::moved`), evaluation (`exec::pipeline::nearest`), finding the borders
//! (`query::nearest`).

use std::collections::{BTreeMap, BTreeSet};

use super::clock::Clock;
use super::moved::{Border, MovedWindows, WindowUse, is_slope};
use super::{NodeId, Op, Plan, PlanOptions, RangeInput, RangeVector, build};
use crate::model::time::HOUR_MS;
use crate::model::{Matcher, StepGrid, TimeRange};
use crate::promql::ast::{Ast, Expr};
use crate::promql::functions::window::Windows;
use crate::promql::signature::{FUNCTIONS, FunctionName};
use crate::promql::source::SelectRequest;

/// How much earlier the moved window of a subquery can begin.
const SUBQUERY_MARGIN_MS: i64 = 3 * HOUR_MS;

/// The border of each selector that has lost raw samples, by the text of its matchers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Borders(BTreeMap<String, Border>);

impl Borders {
    pub(crate) fn add(&mut self, matchers: &[Matcher], border: Border) {
        self.0.entry(format!("{matchers:?}")).and_modify(|known| *known = known.and(border)).or_insert(border);
    }

    fn of(&self, matchers: &[Matcher]) -> Option<Border> {
        self.0.get(&format!("{matchers:?}")).copied()
    }

    /// Like [`build()`], with the requests that moved windows need.
    pub(crate) fn plan(&self, ast: &Ast, grid: StepGrid, options: PlanOptions) -> Plan {
        let mut plan = build_with_margins(ast, grid, options);
        for (id, moved) in plan.moves(self).nodes {
            let (Op::Select { request, .. }
            | Op::RangeCall { range: RangeVector { input: RangeInput::Stored(request), .. }, .. }
            | Op::Matrix(RangeVector { input: RangeInput::Stored(request), .. })) = &mut plan.nodes[id.0 as usize].op
            else {
                continue;
            };
            let matchers = plan.requests[*request].matchers.clone();
            *request = plan.requests.len();
            plan.requests.push(SelectRequest { matchers, sight: moved.range().into() });
        }
        let used: BTreeSet<usize> = plan.nodes.iter().filter_map(|node| node.op.request()).collect();
        for (_, unused) in plan.requests.iter_mut().enumerate().filter(|(at, _)| !used.contains(at)) {
            unused.sight = TimeRange::new(0, -1).into();
        }
        plan
    }
}

/// Builds a plan in which the subqueries whose windows may move have steps for that.
fn build_with_margins(ast: &Ast, grid: StepGrid, options: PlanOptions) -> Plan {
    let mut widened = ast.clone();
    for node in &ast.nodes {
        if let Expr::Call(call) = &node.expr
            && let Some(argument) = call.args.first().filter(|_| is_slope(call.function.id))
            && let Expr::Subquery(subquery) = &mut widened.nodes[ast.unwrap_parens(*argument).0 as usize].expr
        {
            subquery.range_ms = subquery.range_ms.saturating_add(SUBQUERY_MARGIN_MS);
        }
    }
    let mut plan = build(&widened, grid, options);
    for node in &mut plan.nodes {
        if let Op::RangeCall { function, range: RangeVector { input: RangeInput::Subquery(_), windows, .. }, .. } =
            &mut node.op
            && is_slope(*function)
        {
            windows.range -= SUBQUERY_MARGIN_MS;
        }
    }
    plan
}

/// The effect of borders on a plan.
#[derive(Debug, Default)]
pub(crate) struct Moves {
    pub nodes: BTreeMap<NodeId, MovedWindows>,
    /// The last time of the result that may depend on a moved window.
    pub until: Option<i64>,
    /// For the nodes that use the time of their step.
    pub clocks: BTreeMap<NodeId, Clock>,
    /// Whether one of them is combined with selectors that move by different amounts.
    pub has_ambiguous_clock: bool,
    sampled_subqueries: Vec<FunctionName>,
}

impl Moves {
    /// The names of the functions that see only the tails of their windows.
    pub(crate) fn sampled_functions(&self) -> BTreeSet<&'static str> {
        let of_subqueries = self.sampled_subqueries.iter().map(|f| FUNCTIONS[*f as usize].name);
        self.names(MovedWindows::sampled_function).into_iter().chain(of_subqueries).collect()
    }

    /// The names of the functions that count events.
    pub(crate) fn counting_functions(&self) -> BTreeSet<&'static str> {
        self.names(MovedWindows::counting_function)
    }

    fn names(&self, function: fn(&MovedWindows) -> Option<FunctionName>) -> BTreeSet<&'static str> {
        self.nodes.values().filter_map(function).map(|f| FUNCTIONS[f as usize].name).collect()
    }
}

impl Plan {
    pub(crate) fn moves(&self, borders: &Borders) -> Moves {
        let clocks = self.clocks(borders);
        // `until` has the last affected time of each node so far.
        let (mut nodes, mut until) = (BTreeMap::new(), Vec::<Option<i64>>::with_capacity(self.nodes.len()));
        for (id, node) in (0..).map(NodeId).zip(&self.nodes) {
            let moved = self.moved_windows(&node.op, borders, clocks.before[id.0 as usize], &until);
            let mut last = moved.as_ref().map(MovedWindows::last_moved_time);
            node.op.inputs(|input, is_subquery| {
                let reach = |t: i64| match &node.op {
                    Op::Repeat(_) => i64::MAX,
                    Op::RangeCall { range, .. } | Op::Matrix(range) if is_subquery => match range.windows.at {
                        Some(_) => i64::MAX,
                        None => t.saturating_add(range.windows.range).saturating_add(range.windows.offset),
                    },
                    _ => t,
                };
                last = last.max(until[input.0 as usize].map(reach));
            });
            until.push(last.map(|t| t.min(node.grid.end)));
            nodes.extend(moved.map(|moved| (id, moved)));
        }
        let sampled_subqueries = self.sampled_subqueries(&nodes);
        let has_ambiguous_clock =
            clocks.readers.iter().any(|(id, clock)| clock.is_ambiguous_from(self.node(*id).grid.start));
        Moves {
            nodes,
            has_ambiguous_clock,
            until: until[self.root.0 as usize],
            clocks: clocks.readers,
            sampled_subqueries,
        }
    }

    /// The functions over subqueries whose steps may read only tails.
    fn sampled_subqueries(&self, moved: &BTreeMap<NodeId, MovedWindows>) -> Vec<FunctionName> {
        let (mut functions, mut reads_tails) = (Vec::new(), Vec::<bool>::with_capacity(self.nodes.len()));
        for (id, node) in (0..).map(NodeId).zip(&self.nodes) {
            let mut own = moved.get(&id).is_some_and(MovedWindows::reads_only_tails);
            node.op.inputs(|input, is_subquery| {
                own |= reads_tails[input.0 as usize];
                if let (Op::RangeCall { function, .. }, true) = (&node.op, is_subquery && reads_tails[input.0 as usize])
                {
                    functions.push(*function);
                }
            });
            reads_tails.push(own);
        }
        functions
    }

    /// The windows of a node that reads stored series, and their border.
    pub(super) fn stored_windows(&self, op: &Op, borders: &Borders) -> Option<(Windows, WindowUse, Option<Border>)> {
        let (windows, usage) = match op {
            Op::Select { windows, .. } => (*windows, WindowUse::Selector),
            Op::Matrix(range) => (range.windows, WindowUse::Matrix),
            Op::RangeCall { function, range, .. } => (range.windows, WindowUse::Call(*function)),
            _ => return None,
        };
        Some((windows, usage, borders.of(&self.requests[op.request()?].matchers)))
    }

    fn moved_windows(&self, op: &Op, borders: &Borders, clock: i64, until: &[Option<i64>]) -> Option<MovedWindows> {
        match op {
            // The subquery yields a staircase. Its slope would be zero in most windows, and far too steep in the rest.
            Op::RangeCall {
                function, range: RangeVector { input: RangeInput::Subquery(inner), windows, .. }, ..
            } => {
                let step = self.node(*inner).grid.step;
                let until = until[inner.0 as usize].filter(|_| is_slope(*function) && step < HOUR_MS)?;
                let usage = WindowUse::Subquery { function: *function, step };
                MovedWindows::new(*windows, usage, Border { until, has_thin_tails: false }, clock)
            }
            _ => {
                let (windows, usage, border) = self.stored_windows(op, borders)?;
                MovedWindows::new(windows, usage, border.unwrap_or(Border::NONE), clock)
            }
        }
    }
}
