//! Builds a plan from an AST.
//!
//! *Terms:* an *invariant* expression has the same value at every step. To *hoist* it is to evaluate it at the first
//! step only, and to repeat that value. A *shift* is the `offset` and `@` modifiers of a selector or subquery.
//!
//! *Invariants:* an explicit stack replaces recursion, so a query of any depth can be planned.
//!
//! *Not here:* duration arithmetic (`duration`) and type checks (`check`), which both run earlier.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use super::invariant::{self, Invariance};
use super::{NodeId, Op, Plan, PlanNode, PlanOptions, RangeInput, RangeVector, SelectorOutput, share, totals};
use crate::ast::{Ast, At, Binary, Expr, ExprId, Shift, Subquery, VectorSelector};
use crate::functions::window::Windows;
use crate::operator::AggregateOp;
use crate::position::Span;
use crate::signature::FunctionName;
use crate::source::SelectRequest;
use crate::value_type::ValueType;
use metrolith_model::labels::METRIC_NAME;
use metrolith_model::{Labels, LabelsBuilder, MatchOp, Matcher, ReadWindows, SampleSelection, StepGrid, TimeRange};

/// The default info metric.
const TARGET_INFO: &str = "target_info";
/// Regex for the names of info metrics.
const INFO_METRICS: &str = ".+_info";

/// Plans a checked AST for the steps of `grid`. Duration expressions must already be folded.
pub fn build(ast: &Ast, grid: StepGrid, options: PlanOptions) -> Plan {
    let mut builder = PlanBuilder {
        ast,
        query_grid: grid,
        options,
        invariance: invariant::analyse(ast),
        nodes: Vec::new(),
        requests: Vec::new(),
        request_indexes: HashMap::new(),
        has_repeated_request: false,
        tasks: Vec::new(),
        operands: Vec::new(),
    };
    builder.visit_maybe_once(ast.root, grid, builder.invariance_of(ast.root).hoist);
    while let Some(task) = builder.tasks.pop() {
        match task {
            PlanTask::Visit(id, grid) => builder.visit(id, grid),
            PlanTask::Assemble(id, grid) => builder.assemble(id, grid),
            PlanTask::Repeat(grid) => {
                let input = builder.pop();
                let span = builder.nodes[input.0 as usize].span;
                builder.push(Op::Repeat(input), grid, span);
            }
        }
    }
    let (root, has_repeated_request) = (builder.pop(), builder.has_repeated_request);
    let mut plan = Plan {
        nodes: builder.nodes,
        root,
        value_type: ast.value_type(ast.root),
        grid,
        requests: builder.requests,
        shared: Vec::new(),
        text: Arc::clone(&ast.text),
    };
    mark_streamed(&mut plan);
    totals::mark(&mut plan);
    // Without a repeated request, common subexpressions read no series and are cheaper to evaluate than to detect.
    if options.share && has_repeated_request {
        share::share(&mut plan, |op| !matches!(op, Op::Number(_) | Op::String(_) | Op::Time));
    }
    plan
}

/// Deduplication key of a storage request: its matchers (regexes compared as text) and time range.
type RequestKey = (Vec<(Arc<str>, MatchOp, Arc<str>)>, TimeRange);

enum PlanTask {
    /// Plan an expression and its children.
    Visit(ExprId, StepGrid),
    /// Create the node; its inputs are already planned.
    Assemble(ExprId, StepGrid),
    /// Wrap the most recent node in `Op::Repeat`.
    Repeat(StepGrid),
}

struct PlanBuilder<'a> {
    ast: &'a Ast,
    query_grid: StepGrid,
    options: PlanOptions,
    invariance: Vec<Invariance>,
    nodes: Vec<PlanNode>,
    requests: Vec<SelectRequest>,
    /// Index of each request in `requests`.
    request_indexes: HashMap<RequestKey, usize>,
    /// Whether any request occurs more than once.
    has_repeated_request: bool,
    tasks: Vec<PlanTask>,
    operands: Vec<NodeId>,
}

impl PlanBuilder<'_> {
    fn invariance_of(&self, id: ExprId) -> Invariance {
        self.invariance[id.0 as usize]
    }

    fn push(&mut self, op: Op, grid: StepGrid, span: Span) {
        let id = NodeId(self.nodes.len() as u32);
        self.nodes.push(PlanNode { op, grid, span, streamed: false });
        self.operands.push(id);
    }

    fn pop(&mut self) -> NodeId {
        let id = self.operands.pop();
        assert!(id.is_some(), "BUG: an operator was planned before its operands");
        id.unwrap_or(NodeId(0))
    }

    /// Schedules an expression. If `once`, it is evaluated at the first step only and then repeated.
    fn visit_maybe_once(&mut self, id: ExprId, grid: StepGrid, once: bool) {
        if once && grid.start < grid.end {
            self.tasks.push(PlanTask::Repeat(grid));
            self.tasks.push(PlanTask::Visit(id, StepGrid { end: grid.start, ..grid }));
        } else {
            self.tasks.push(PlanTask::Visit(id, grid));
        }
    }

    fn visit(&mut self, id: ExprId, grid: StepGrid) {
        let span = self.ast.span(id);
        match self.ast.expr(id) {
            Expr::Number { value, .. } => self.push(Op::Number(*value), grid, span),
            Expr::String(bytes) => self.push(Op::String(bytes.clone()), grid, span),
            Expr::Duration(_) => self.push(Op::Number(f64::NAN), grid, span),
            Expr::Paren(inner) => self.tasks.push(PlanTask::Visit(*inner, grid)),
            Expr::Unary { negative: false, expr } => self.tasks.push(PlanTask::Visit(*expr, grid)),
            Expr::Vector(vs) => {
                let pick = if vs.smoothed { SelectorOutput::Smoothed } else { SelectorOutput::Value };
                self.select(vs, grid, span, pick);
            }
            Expr::Unary { expr, .. } => {
                self.tasks.push(PlanTask::Assemble(id, grid));
                self.tasks.push(PlanTask::Visit(*expr, grid));
            }
            Expr::Binary(b) => self.visit_binary(id, b, grid),
            Expr::Aggregate(a) => {
                self.tasks.push(PlanTask::Assemble(id, grid));
                self.tasks.push(PlanTask::Visit(self.ast.unwrap_parens(a.expr), grid));
                if let Some(param) = a.param {
                    self.tasks.push(PlanTask::Visit(self.ast.unwrap_parens(param), grid));
                }
            }
            Expr::Call(_) => self.visit_call(id, grid),
            Expr::Matrix(_) => self.tasks.push(PlanTask::Assemble(id, grid)),
            Expr::Subquery(sub) => {
                self.tasks.push(PlanTask::Assemble(id, grid));
                self.visit_subquery(sub, grid);
            }
        }
    }

    fn visit_binary(&mut self, id: ExprId, b: &Binary, grid: StepGrid) {
        let parent_is_invariant = self.invariance_of(id).invariant;
        self.tasks.push(PlanTask::Assemble(id, grid));
        for side in [b.rhs, b.lhs] {
            self.visit_maybe_once(side, grid, !parent_is_invariant && self.invariance_of(side).hoist);
        }
    }

    fn visit_call(&mut self, id: ExprId, grid: StepGrid) {
        let (ast, span) = (self.ast, self.ast.span(id));
        let Expr::Call(call) = ast.expr(id) else { return };
        let seconds = |ms: i64| ms as f64 / 1000.0;
        let range = self.query_grid.end - self.query_grid.start;
        let constant = match call.function.id {
            FunctionName::Start => Some(seconds(self.query_grid.start)),
            FunctionName::End => Some(seconds(self.query_grid.end)),
            FunctionName::Range => Some(seconds(range)),
            FunctionName::Step => Some(if range == 0 { 0.0 } else { seconds(self.query_grid.step) }),
            _ => None,
        };
        if let Some(value) = constant {
            return self.push(Op::Number(value), grid, span);
        }
        let pick = match call.function.id {
            FunctionName::Timestamp => Some(SelectorOutput::Timestamp),
            FunctionName::StartTimestamp => Some(SelectorOutput::StartTimestamp),
            _ => None,
        };
        if let (Some(pick), Some(arg)) = (pick, call.args.first())
            && let Expr::Vector(vs) = ast.expr(ast.unwrap_parens(*arg))
            && !vs.smoothed
        {
            return self.select(vs, grid, span, pick);
        }
        let parent_is_invariant = self.invariance_of(id).invariant;
        self.tasks.push(PlanTask::Assemble(id, grid));
        // The second argument of `info` is not evaluated; it only selects the info series.
        let args = if call.function.id == FunctionName::Info { &call.args[..1] } else { &call.args[..] };
        for arg in args.iter().rev() {
            let arg = ast.unwrap_parens(*arg);
            match ast.expr(arg) {
                Expr::Matrix(_) => {}
                Expr::Subquery(sub) => self.visit_subquery(sub, grid),
                _ => self.visit_maybe_once(arg, grid, !parent_is_invariant && self.invariance_of(arg).hoist),
            }
        }
    }

    fn visit_subquery(&mut self, sub: &Subquery, grid: StepGrid) {
        let inner = self.subquery_grid(sub, grid);
        self.visit_maybe_once(sub.expr, inner, self.invariance_of(sub.expr).invariant);
    }

    /// A subquery's steps: the multiples of its step within the range spanned by all outer windows.
    fn subquery_grid(&self, sub: &Subquery, grid: StepGrid) -> StepGrid {
        let step = if sub.step_ms > 0 { sub.step_ms } else { self.options.subquery_step.max(1) };
        let (first, last) = self.first_and_last_time(&sub.shift, grid);
        let before = first.saturating_sub(sub.range_ms);
        StepGrid { start: before.div_euclid(step).saturating_add(1).saturating_mul(step), end: last, step }
    }

    /// The times of the first and last step, after applying `@` and `offset`.
    fn first_and_last_time(&self, shift: &Shift, grid: StepGrid) -> (i64, i64) {
        let last = if grid.is_empty() { grid.end } else { grid.at(grid.len() - 1) };
        let shift_time = |t: i64| self.at(shift).unwrap_or(t).saturating_sub(shift.offset_ms);
        (shift_time(grid.start), shift_time(last))
    }

    fn at(&self, shift: &Shift) -> Option<i64> {
        shift.at.map(|at| match at {
            At::Time(t) => t,
            At::Start => self.query_grid.start,
            At::End => self.query_grid.end,
        })
    }

    fn windows(&self, shift: &Shift, grid: StepGrid, range: i64) -> Windows {
        // `before` and `after` widen each window for `anchored` and `smoothed`, which read samples beyond its ends.
        Windows { grid, offset: shift.offset_ms, range, at: self.at(shift), before: 0, after: 0 }
    }

    /// Registers a storage request for the samples in `windows` (only the last of each if `newest`); returns its index.
    fn request(&mut self, matchers: &[Matcher], shift: &Shift, windows: &Windows, newest: bool) -> usize {
        let (first, last) = self.first_and_last_time(shift, windows.grid);
        let start = first.saturating_sub(windows.range).saturating_sub(windows.before).saturating_add(1);
        let mut range = TimeRange::new(start, last.saturating_add(windows.after));
        if windows.grid.is_empty() {
            range = TimeRange::new(0, -1);
        }
        let length = windows.before.saturating_add(windows.range).saturating_add(windows.after);
        let read_windows =
            ReadWindows { end: first.saturating_add(windows.after), every: windows.grid.step, length, newest };
        // Adjacent or overlapping windows leave no samples to skip, unless only the newest of each is needed.
        let read_windows = (newest || length < windows.grid.step).then_some(read_windows);
        let matcher_keys = matchers.iter().map(|m| (Arc::clone(&m.name), m.op, Arc::clone(&m.value))).collect();
        let requests = &mut self.requests;
        let index = match self.request_indexes.entry((matcher_keys, range)) {
            Entry::Occupied(entry) => {
                self.has_repeated_request = true;
                *entry.get()
            }
            Entry::Vacant(slot) => {
                requests.push(SelectRequest {
                    matchers: matchers.to_vec(),
                    // `sight` tells storage which samples the steps read.
                    sight: SampleSelection { range, windows: read_windows },
                });
                *slot.insert(requests.len() - 1)
            }
        };
        // Selectors that share a request but read different windows need all samples of its range.
        if requests[index].sight.windows != read_windows {
            requests[index].sight.windows = None;
        }
        index
    }

    fn select(&mut self, vs: &VectorSelector, grid: StepGrid, span: Span, pick: SelectorOutput) {
        let mut windows = self.windows(&vs.shift, grid, self.options.lookback);
        if pick == SelectorOutput::Smoothed {
            windows.after = self.options.lookback;
        }
        let request = self.request(&vs.matchers, &vs.shift, &windows, pick != SelectorOutput::Smoothed);
        self.push(Op::Select { request, windows, pick }, grid, span);
    }

    /// The range vector of a matrix selector, or of a subquery whose inner node was planned last.
    fn range_vector(&mut self, id: ExprId, grid: StepGrid) -> Option<RangeVector> {
        let (ast, span) = (self.ast, self.ast.span(id));
        match ast.expr(id) {
            Expr::Matrix(ms) => {
                let vs = ast.selector(id)?;
                let mut windows = self.windows(&vs.shift, grid, ms.range_ms);
                windows.before = if vs.anchored || vs.smoothed { self.options.lookback } else { 0 };
                windows.after = if vs.smoothed { self.options.lookback } else { 0 };
                let input = RangeInput::Stored(self.request(&vs.matchers, &vs.shift, &windows, false));
                let (anchored, smoothed) = (vs.anchored, vs.smoothed);
                // `absent` holds the output labels of `absent_over_time`. `totals` (only the count and sum of
                // histograms are needed) is set by a later pass.
                let absent = pinned_labels(&vs.matchers);
                Some(RangeVector { input, windows, anchored, smoothed, totals: false, span, absent })
            }
            Expr::Subquery(sub) => {
                let windows = self.windows(&sub.shift, grid, sub.range_ms);
                let input = RangeInput::Subquery(self.pop());
                let absent = Labels::empty();
                Some(RangeVector { input, windows, anchored: false, smoothed: false, totals: false, span, absent })
            }
            _ => None,
        }
    }

    fn assemble(&mut self, id: ExprId, grid: StepGrid) {
        let (ast, span) = (self.ast, self.ast.span(id));
        let op = match ast.expr(id) {
            Expr::Unary { expr, .. } => {
                let input = self.pop();
                if ast.value_type(*expr) == ValueType::Scalar {
                    // Multiply by −1 rather than subtract from 0, which would not negate 0 to −0.
                    self.push(Op::Number(-1.0), grid, span);
                    let rhs = self.pop();
                    Op::ScalarBinary { op: crate::operator::BinaryOp::Mul, lhs: input, rhs }
                } else {
                    Op::Negate(input)
                }
            }
            Expr::Binary(b) => {
                let (rhs, lhs) = (self.pop(), self.pop());
                binary_op(ast, b, lhs, rhs)
            }
            Expr::Aggregate(a) => {
                let input = self.pop();
                let param = a.param.map(|_| self.pop());
                let mut grouping = a.grouping.clone();
                grouping.sort();
                grouping.dedup();
                Op::Aggregate { op: a.op, input, param, grouping, without: a.without }
            }
            Expr::Matrix(_) | Expr::Subquery(_) => match self.range_vector(id, grid) {
                Some(range) => Op::Matrix(range),
                None => Op::Number(f64::NAN),
            },
            _ => self.assemble_call(id, grid),
        };
        self.push(op, grid, span);
    }

    /// Plans `info`. Info series are selected with the `@` and `offset` of the vector's first selector.
    fn assemble_info(&mut self, args: &[ExprId], grid: StepGrid) -> Op {
        let (ast, input) = (self.ast, self.pop());
        let shift = first_shift(ast, args[0]);
        let matchers = args.get(1).and_then(|a| ast.selector(ast.unwrap_parens(*a))).map(|vs| vs.matchers.clone());
        let matchers = matchers.unwrap_or_default();
        let mut info_matchers = matchers.clone();
        let mut names = matchers.iter().filter(|m| *m.name == *METRIC_NAME).peekable();
        if names.peek().is_none() {
            info_matchers.push(Matcher::equal(METRIC_NAME, TARGET_INFO));
        } else if names.all(|m| m.op.is_negative()) {
            // If all name matchers are negative, select the remaining info metrics rather than all metrics.
            info_matchers.extend(Matcher::new(METRIC_NAME, MatchOp::Regex, INFO_METRICS));
        }
        let windows = self.windows(&shift, grid, self.options.lookback);
        let request = self.request(&info_matchers, &shift, &windows, true);
        self.push(Op::Select { request, windows, pick: SelectorOutput::InfoTimestamp }, grid, ast.span(args[0]));
        Op::Info { input, info: self.pop(), matchers }
    }

    fn assemble_call(&mut self, id: ExprId, grid: StepGrid) -> Op {
        let ast = self.ast;
        let Expr::Call(call) = ast.expr(id) else { return Op::Number(f64::NAN) };
        if call.function.id == FunctionName::Info {
            return self.assemble_info(&call.args, grid);
        }
        let (mut range, mut args) = (None, Vec::new());
        // Inputs were planned left to right, so they come off the stack from right to left.
        for arg in call.args.iter().rev() {
            let arg = ast.unwrap_parens(*arg);
            match ast.expr(arg) {
                Expr::Matrix(_) | Expr::Subquery(_) => range = self.range_vector(arg, grid),
                _ => args.push(self.pop()),
            }
        }
        args.reverse();
        let function = call.function.id;
        if let Some(range) = range {
            return Op::RangeCall { function, range, params: args };
        }
        match function {
            FunctionName::Time => Op::Time,
            FunctionName::Pi => Op::Number(std::f64::consts::PI),
            FunctionName::Absent => {
                let arg = ast.unwrap_parens(call.args[0]);
                let labels = ast.selector(arg).map_or_else(Labels::empty, |vs| pinned_labels(&vs.matchers));
                Op::Absent { input: args[0], labels }
            }
            _ => Op::Call { function, args },
        }
    }
}

/// The `@` and `offset` of the first selector under `id`, combined with those of the subqueries around it.
fn first_shift(ast: &Ast, id: ExprId) -> Shift {
    let combine = |outer: Shift, inner: &Shift| match inner.at {
        Some(_) => *inner,
        None => Shift { offset_ms: outer.offset_ms.saturating_add(inner.offset_ms), ..outer },
    };
    let mut stack = vec![(id, Shift::default())];
    while let Some((id, shift)) = stack.pop() {
        let inner = match ast.expr(id) {
            Expr::Vector(vs) => return combine(shift, &vs.shift),
            Expr::Subquery(sub) => combine(shift, &sub.shift),
            _ => shift,
        };
        stack.extend(ast.children(id).into_iter().rev().map(|child| (child, inner)));
    }
    Shift::default()
}

fn binary_op(ast: &Ast, b: &Binary, lhs: NodeId, rhs: NodeId) -> Op {
    let is_scalar = |id| ast.value_type(id) == ValueType::Scalar;
    let (op, return_bool) = (b.op, b.return_bool);
    match (is_scalar(b.lhs), is_scalar(b.rhs)) {
        (true, true) => Op::ScalarBinary { op, lhs, rhs },
        (true, false) => Op::VectorScalar { op, vector: rhs, scalar: lhs, scalar_left: true, return_bool },
        (false, true) => Op::VectorScalar { op, vector: lhs, scalar: rhs, scalar_left: false, return_bool },
        (false, false) => {
            let matching = b.matching.clone().unwrap_or_default();
            Op::VectorBinary { op, lhs, rhs, return_bool, matching }
        }
    }
}

/// The labels of a selector's `=` matchers, except the name. As in Prometheus, a label is left out if another matcher
/// for the same label follows its first `=` matcher.
fn pinned_labels(matchers: &[Matcher]) -> Labels {
    let mut builder = LabelsBuilder::new();
    let mut seen: Vec<&str> = Vec::new();
    for m in matchers.iter().filter(|m| *m.name != *METRIC_NAME) {
        if m.op == MatchOp::Equal && !seen.contains(&&*m.name) {
            builder.set(&m.name, &m.value);
            seen.push(&m.name);
        } else {
            builder.remove(&m.name);
        }
    }
    builder.build()
}

/// Marks the nodes that are streamed to their consumer one series at a time.
fn mark_streamed(plan: &mut Plan) {
    for i in 0..plan.nodes.len() {
        let input = match &plan.nodes[i].op {
            Op::Aggregate { op, input, .. } if is_streaming(*op) => Some(*input),
            op => op.streams(),
        };
        let Some(input) = input else { continue };
        let node = &mut plan.nodes[input.0 as usize];
        let per_series = match &node.op {
            Op::Select { .. } => true,
            Op::RangeCall { function, .. } => *function != FunctionName::AbsentOverTime,
            op => op.streams().is_some(),
        };
        node.streamed = per_series;
    }
}

/// Whether an aggregation consumes series one at a time without retaining them.
fn is_streaming(op: AggregateOp) -> bool {
    use AggregateOp as A;
    matches!(op, A::Sum | A::Avg | A::Min | A::Max | A::Count | A::Group | A::Stddev | A::Stdvar)
}
