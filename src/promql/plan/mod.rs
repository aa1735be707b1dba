//! The logical plan of a query: a list of operations and their steps, with all times resolved.
//!
//! *Terms:*
//! - *node*: one operation of the plan;
//! - *request*: the matchers and time range that a selector fetches from storage;
//! - *streamed*: computed one series at a time by its consumer, and never materialised;
//! - *chain*: operations that can be evaluated over any subset of the series (`division`).
//!
//! *Flow:*
//! 1. `invariant` finds step-invariant subexpressions.
//! 2. `build` emits nodes and requests, and marks streamed nodes.
//! 3. `totals` marks selectors that need no histogram buckets.
//! 4. `share` eliminates common subexpressions.
//!
//! *Invariants:*
//! - Nodes are in post-order: each subtree is contiguous and ends with its root, so evaluation needs no recursion.
//! - A node has at most one consumer other than [`Op::Same`].
//! - Requests are deduplicated. If `share` ran, `Op::Same` reuses the value of an earlier, equal subexpression.
//! - `start()`, `end()`, `range()`, `step()`, `@` and offsets are resolved, so windows yield absolute times.
//! - Step-invariant subexpressions are evaluated at one step and repeated by [`Op::Repeat`].
//! - A plan contains no label sets of stored series.
//!
//! *Not here:* evaluation (`exec`), distribution across the cluster (`query::pieces`).

mod build;
mod counted;
pub mod division;
pub mod estimated;
mod hours;
mod inputs;
mod invariant;
mod share;
mod totals;

use std::sync::Arc;

use crate::ast::Matching;
use crate::functions::window::Windows;
use crate::operator::{AggregateOp, BinaryOp};
use crate::position::Span;
use crate::signature::FunctionName;
use crate::source::SelectRequest;
use crate::value_type::ValueType;
use metrolith_model::{Labels, Matcher, StepGrid};

pub use build::build;
pub use hours::HoursRequest;

/// Index of a node in a [`Plan`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct NodeId(pub u32);

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct PlanOptions {
    /// Maximum age of a sample that an instant selector returns, in milliseconds.
    pub lookback: i64,
    /// Default subquery step, in milliseconds.
    pub subquery_step: i64,
    /// Whether common subexpressions are evaluated only once.
    pub share: bool,
}

/// A planned query.
#[derive(Debug, Clone)]
pub struct Plan {
    /// Inputs precede their consumers.
    pub nodes: Vec<PlanNode>,
    /// The node whose value is the query result.
    pub root: NodeId,
    /// Type of the query result.
    pub value_type: ValueType,
    /// Steps of the query.
    pub grid: StepGrid,
    /// Deduplicated storage requests; nodes refer to them by index.
    pub requests: Vec<SelectRequest>,
    /// The targets of [`Op::Same`], sorted by `begin`, larger subtrees first.
    pub shared: Vec<SharedNode>,
    /// The query's text: spans point into it.
    pub text: Arc<str>,
}

/// One operation of a plan.
#[derive(Debug, Clone)]
pub struct PlanNode {
    pub op: Op,
    /// The steps at which the node is evaluated.
    pub grid: StepGrid,
    pub span: Span,
    /// Computed one series at a time by its consumer, and never materialised.
    pub streamed: bool,
}

/// A node whose value is used more than once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SharedNode {
    /// First node of the subtree.
    pub begin: NodeId,
    /// The node whose value is reused.
    pub root: NodeId,
    /// Number of uses after the first.
    pub again: u32,
}

/// The value a selector yields at each step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SelectorOutput {
    /// The newest sample within the lookback.
    Value,
    /// The timestamp of that sample in seconds (`timestamp(selector)`).
    Timestamp,
    /// The start timestamp of that sample in seconds (`start_timestamp(selector)`).
    StartTimestamp,
    /// Like `Timestamp`, for the info series of the `info` function. Histograms pass through, so that it can reject
    /// them.
    InfoTimestamp,
    /// Linear interpolation between the surrounding samples (`smoothed`).
    Smoothed,
    /// Like `Value`, but histograms keep only their count and sum.
    Totals,
}

/// Where the samples of a range function come from.
#[derive(Debug, Clone, PartialEq)]
pub enum RangeInput {
    /// Stored series: an index into [`Plan::requests`].
    Stored(usize),
    /// The steps of a subquery.
    Subquery(NodeId),
}

/// A range vector: samples and the windows over them.
#[derive(Debug, Clone, PartialEq)]
pub struct RangeVector {
    pub input: RangeInput,
    pub windows: Windows,
    pub anchored: bool,
    pub smoothed: bool,
    /// Only the count and sum of histograms are needed.
    pub totals: bool,
    pub span: Span,
    /// Output labels of `absent_over_time`: the labels that the selector pins to one value.
    pub absent: Labels,
}

/// An operation on the values of other nodes.
#[derive(Debug, Clone)]
pub enum Op {
    Number(f64),
    String(Box<[u8]>),
    /// `time()`: the step's time in seconds.
    Time,
    /// Instant vector selector; `windows.range` is the lookback.
    Select {
        /// Index into [`Plan::requests`].
        request: usize,
        /// Steps and lookback.
        windows: Windows,
        /// The value to yield at each step.
        pick: SelectorOutput,
    },
    /// A range vector as the result of an instant query.
    Matrix(RangeVector),
    /// A function of a range vector.
    RangeCall {
        function: FunctionName,
        range: RangeVector,
        /// The scalar arguments, in call order.
        params: Vec<NodeId>,
    },
    /// Repeats the value of a single-step node at every step.
    Repeat(NodeId),
    /// Reuses the value of an earlier occurrence of the same subexpression, and replays its annotations at this span.
    Same(NodeId),
    /// Unary minus on a vector.
    Negate(NodeId),
    /// An operator on two scalars.
    ScalarBinary {
        op: BinaryOp,
        lhs: NodeId,
        rhs: NodeId,
    },
    /// An operator on a vector and a scalar.
    VectorScalar {
        op: BinaryOp,
        vector: NodeId,
        scalar: NodeId,
        /// The scalar is the left operand.
        scalar_left: bool,
        /// The `bool` modifier.
        return_bool: bool,
    },
    /// An operator on two vectors, set operators included.
    VectorBinary {
        op: BinaryOp,
        lhs: NodeId,
        rhs: NodeId,
        /// The `bool` modifier.
        return_bool: bool,
        matching: Matching,
    },
    Aggregate {
        op: AggregateOp,
        input: NodeId,
        /// Parameter (a string for `count_values`).
        param: Option<NodeId>,
        /// Grouping labels, sorted.
        grouping: Vec<Arc<str>>,
        /// `without` rather than `by`.
        without: bool,
    },
    /// `absent(v)`.
    Absent {
        input: NodeId,
        /// Labels the selector pins to one value.
        labels: Labels,
    },
    /// `info(v, selector)`.
    Info {
        input: NodeId,
        /// Selects the info series, with sample timestamps as values.
        info: NodeId,
        /// Matchers of the second argument.
        matchers: Vec<Matcher>,
    },
    /// Any other function.
    Call {
        function: FunctionName,
        args: Vec<NodeId>,
    },
}

impl Plan {
    pub fn node(&self, id: NodeId) -> &PlanNode {
        &self.nodes[id.0 as usize]
    }

    pub fn span(&self, id: NodeId) -> Span {
        self.node(id).span
    }

    /// Heap bytes held, excluding data shared with the AST.
    pub fn heap_bytes(&self) -> usize {
        let matchers: usize = self.requests.iter().map(|r| size_of_val(&*r.matchers)).sum();
        size_of::<PlanNode>() * self.nodes.capacity() + size_of::<SelectRequest>() * self.requests.capacity() + matchers
    }

    /// Whether the result is stored samples. It is then larger than its input, so reading that bit by bit saves nothing.
    pub fn is_raw(&self) -> bool {
        matches!(&self.node(self.root).op, op @ Op::Matrix(_) if op.request().is_some())
    }

    /// Shares no other values, because they may be as large as their selectors.
    pub(crate) fn share_aggregations(&mut self) {
        share::share(self, |op| matches!(op, Op::Aggregate { .. }));
    }

    /// Whether the query has one step only.
    pub fn is_instant(&self) -> bool {
        self.grid.start == self.grid.end
    }
}

impl Op {
    /// Returns the node of the input vector if this operation transforms each input sample independently.
    pub fn streams(&self) -> Option<NodeId> {
        match self {
            Self::Negate(input) | Self::VectorScalar { vector: input, .. } => Some(*input),
            Self::Call { function, args } if is_per_sample(*function) => args.first().copied(),
            _ => None,
        }
    }
}

/// Whether a function maps each sample of its first argument independently.
fn is_per_sample(function: FunctionName) -> bool {
    use crate::functions::{math, time};
    use FunctionName as F;
    math::unary(function).is_some()
        || time::calendar(function).is_some()
        || matches!(function, F::Round | F::Clamp | F::ClampMin | F::ClampMax | F::Timestamp | F::StartTimestamp)
        || matches!(function, F::HistogramCount | F::HistogramSum | F::HistogramAvg)
        || matches!(function, F::HistogramStddev | F::HistogramStdvar)
}
