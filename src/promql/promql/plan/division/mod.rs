//! Cuts a plan into *chains*, which can be evaluated over any subset of the series, and a rest that reads no storage.
//!
//! *Terms:* a chain begins with a *leaf*, which reads stored series. Its *links* then take one series at a time, and its
//! *sink* collects or reduces what is left. A join is a link if its other operand, the *side*, is looked up.
//!
//! *Invariants:* a division depends only on the plan and on [`Sizes`], so all cluster nodes derive the same one. Sizes
//! decide what a query costs, never its values.
//!
//! *Not here:* evaluating chains (`exec::divided`), choosing the subsets and their nodes (`query::pieces`).

mod labels;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use super::{NodeId, Op, Plan, RangeInput};
use crate::model::{METRIC_NAME, MatchOp};
use crate::promql::ast::{Cardinality, Matching};
use crate::promql::operator::{AggregateOp as A, BinaryOp};
use crate::promql::signature::FunctionName as F;

/// Series pass through links by recursion.
const MAX_LINKS: usize = 32;
/// The rounds of such sides multiply.
const MAX_SIDES_IN_PARTS: usize = 2;
/// Each round reads both operands.
const MAX_PARTS: u64 = 32;
/// The assumed memory of a series of a side, without its values.
const SERIES_BYTES: u64 = 600;
/// A side that has this many times the series of the other operand is not sent to it, but narrowed by it.
const LARGER_SIDE: u64 = 4;

/// What is known of a large query.
#[derive(Debug, Clone)]
pub struct Sizes {
    /// The estimated series of each request of the plan.
    pub series: Vec<u64>,
    /// The memory that one side may take.
    pub side_bytes: u64,
}

pub struct Division {
    pub plan: Plan,
    /// `None` for a small query. Its joins are no links, so that its chains need not wait for each other.
    pub sizes: Option<Sizes>,
    /// By their roots.
    pub chains: BTreeMap<NodeId, Chain>,
    facts: Vec<NodeFacts>,
}

#[derive(Clone, Copy)]
struct NodeFacts {
    /// The first node of the subtree.
    begin: NodeId,
    /// `None` for the root, and for a node with several consumers.
    consumer: Option<NodeId>,
    /// The series of the largest selector in the subtree.
    series: u64,
    /// Whether the order of the node's series can show in the result.
    is_ordered: bool,
    /// Whether a chain computes the node, and does not return its value.
    is_inner: bool,
}

pub struct Chain {
    /// The leaf, then the links.
    pub nodes: Vec<NodeId>,
    /// By their joins.
    pub sides: BTreeMap<NodeId, Side>,
    pub sink: Sink,
}

#[derive(Debug, Clone, Copy)]
pub struct Side {
    pub root: NodeId,
    pub supply: Supply,
}

/// How a side reaches its join.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Supply {
    /// It is evaluated first, and sent to all pieces.
    Sent,
    /// Like `Sent`. It is a chain, which may have to be cut into about so many parts by the hash of its matching labels.
    InParts(u32),
    /// It is a chain over the same stored series, so each piece evaluates it.
    Local,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sink {
    Series,
    /// Only the matching labels of this `and` or `unless`.
    Signatures(NodeId),
    /// The root: an aggregation, `absent` or `absent_over_time`.
    Reduction,
}

/// A binary operation whose result consists of series of `many`, each of which needs only its matches in `one`.
pub struct Lookup<'p> {
    pub op: BinaryOp,
    pub many: NodeId,
    pub one: NodeId,
    pub return_bool: bool,
    pub matching: &'p Matching,
}

impl Op {
    #[doc(hidden)]
    pub fn lookup(&self) -> Option<Lookup<'_>> {
        let &Self::VectorBinary { op, lhs, rhs, return_bool, ref matching } = self else { return None };
        let (many, one) = if matching.cardinality == Cardinality::OneToMany { (rhs, lhs) } else { (lhs, rhs) };
        let is_lookup = op != BinaryOp::Or && matching.fill_left.or(matching.fill_right).is_none();
        is_lookup.then_some(Lookup { op, many, one, return_bool, matching })
    }

    /// The only vector input, if the operation takes its series one by one.
    fn series_input(&self) -> Option<NodeId> {
        match self {
            Self::Repeat(input) => Some(*input),
            Self::Call { function: F::LabelReplace | F::LabelJoin, args } => args.first().copied(),
            Self::RangeCall { range, .. } => match range.input {
                RangeInput::Subquery(inner) => Some(inner),
                RangeInput::Stored(_) => None,
            },
            op => op.streams(),
        }
    }

    /// Whether the order of the inputs' series matters, given whether that of the result does.
    fn needs_order(&self, is_ordered: bool) -> bool {
        match self {
            Self::Aggregate { op: A::Topk | A::Bottomk | A::Limitk, .. } | Self::Info { .. } => true,
            Self::Call { function: F::Sort | F::SortDesc, .. } => true,
            Self::Aggregate { param: None, grouping, without: false, .. } if grouping.is_empty() => false,
            _ => is_ordered,
        }
    }
}

impl Division {
    /// The plan must share only aggregations, and must not return raw samples. `keeps_order` is for engines in which
    /// the order of series matters everywhere.
    pub(crate) fn new(plan: Plan, sizes: Option<Sizes>, keeps_order: bool) -> Self {
        let facts = facts_of(&plan, sizes.as_ref(), keeps_order);
        let mut division = Self { plan, sizes, chains: BTreeMap::new(), facts };
        for id in (0..division.plan.nodes.len() as u32).map(NodeId) {
            division.add(id);
        }
        division
    }

    fn add(&mut self, id: NodeId) {
        let op = &self.plan.node(id).op;
        let lookup = op.lookup();
        let side = lookup.as_ref().and_then(|lookup| Some(Side { root: lookup.one, supply: self.supply(lookup)? }));
        if let Some(Lookup { one, .. }) = lookup.as_ref().filter(|lookup| lookup.op.is_set())
            && let Some(chain) = self.chains.get_mut(one).filter(|chain| chain.sink == Sink::Series)
        {
            chain.sink = Sink::Signatures(id);
        }
        let reduced = match op {
            Op::Aggregate { input, .. } | Op::Absent { input, .. } => Some(*input),
            _ => None,
        };
        let input = reduced.or(op.series_input()).or(side.and(lookup).map(|lookup| lookup.many));
        let input = input.filter(|input| self.open(*input).is_some());
        let mut chain = match input.and_then(|input| self.chains.remove(&input)) {
            Some(chain) => chain,
            None if op.request().is_some() => Chain { nodes: Vec::new(), sides: BTreeMap::new(), sink: Sink::Series },
            None => return,
        };
        chain.nodes.extend(reduced.is_none().then_some(id));
        chain.sides.extend(side.map(|side| (id, side)));
        if reduced.is_some() || matches!(op, Op::RangeCall { function: F::AbsentOverTime, .. }) {
            chain.sink = Sink::Reduction;
        }
        for inner in input.into_iter().chain(side.filter(|side| side.supply != Supply::Sent).map(|side| side.root)) {
            self.facts[inner.0 as usize].is_inner = true;
        }
        self.chains.insert(id, chain);
    }

    /// The chain that ends at `id`, if it can go on.
    fn open(&self, id: NodeId) -> Option<&Chain> {
        self.chains.get(&id).filter(|chain| chain.sink == Sink::Series && chain.nodes.len() <= MAX_LINKS)
    }

    /// `None` if the join is no link.
    fn supply(&self, &Lookup { many, one, matching, .. }: &Lookup<'_>) -> Option<Supply> {
        let (side_bytes, chain, side) = (self.sizes.as_ref()?.side_bytes.max(1), self.open(many)?, self.open(one));
        let metric = side.filter(|side| side.sides.is_empty()).and_then(|side| self.unchanged_metric(side));
        let matches_all = !matching.on && matching.labels.is_empty() && matching.include.is_empty();
        if matches_all && metric.is_some() && metric == self.unchanged_metric(chain) {
            return Some(Supply::Local);
        }
        let series_bytes = SERIES_BYTES + 8 * self.plan.node(one).grid.len() as u64;
        let parts = |id: NodeId| self.series(id).saturating_mul(series_bytes).div_ceil(side_bytes);
        if self.series(many) < self.series(one) / LARGER_SIDE && parts(many) <= 1 {
            return None;
        }
        let may_cut = side.is_some_and(|side| self.cut_sides(side) + self.cut_sides(chain) < MAX_SIDES_IN_PARTS);
        Some(if may_cut && parts(one) > 1 { Supply::InParts(parts(one).min(MAX_PARTS) as u32) } else { Supply::Sent })
    }

    fn cut_sides(&self, chain: &Chain) -> usize {
        let cut = chain.sides.values().filter(|side| matches!(side.supply, Supply::InParts(_)));
        cut.map(|side| 1 + self.cut_sides(&self.chains[&side.root])).sum()
    }

    /// The metric of a chain whose series keep their other labels.
    fn unchanged_metric(&self, chain: &Chain) -> Option<&str> {
        let is_unchanged = chain.sides.values().all(|side| side.supply == Supply::Local)
            && chain.nodes.iter().all(|id| self.relabeling(*id).is_none());
        self.metric(chain).filter(|_| is_unchanged)
    }

    /// The name that all series of the leaf have.
    pub(crate) fn metric(&self, chain: &Chain) -> Option<&str> {
        let matchers = &self.plan.requests[self.plan.node(chain.nodes[0]).op.request()?].matchers;
        matchers.iter().find(|m| m.op == MatchOp::Equal && *m.name == *METRIC_NAME).map(|m| &*m.value)
    }

    /// The series of the largest selector below a node; 0 in a small query.
    pub(crate) fn series(&self, id: NodeId) -> u64 {
        self.facts[id.0 as usize].series
    }

    pub(crate) fn subtree(&self, id: NodeId) -> RangeInclusive<NodeId> {
        self.facts[id.0 as usize].begin..=id
    }

    pub(crate) fn is_inner(&self, id: NodeId) -> bool {
        self.facts[id.0 as usize].is_inner
    }

    /// Whether the sink must know the order of its series.
    pub(crate) fn is_ordered(&self, chain: &Chain) -> bool {
        chain.nodes.last().is_some_and(|last| self.facts[last.0 as usize].is_ordered)
    }

    /// The scalars and strings that the chain at `root` and its local sides need.
    pub(crate) fn arguments(&self, root: NodeId) -> Vec<NodeId> {
        let (chain, mut found) = (&self.chains[&root], Vec::new());
        for id in chain.nodes.iter().filter(|id| **id != root).chain([&root]) {
            match chain.sides.get(id) {
                Some(side) if side.supply == Supply::Local => found.extend(self.arguments(side.root)),
                Some(_) => {}
                None => {
                    self.plan.node(*id).op.inputs(|input, _| found.extend((!self.is_inner(input)).then_some(input)))
                }
            }
        }
        found
    }

    /// The leaves that a piece reads for the chain at `root`: those of its local sides, then its own.
    pub fn leaves(&self, root: NodeId) -> Vec<NodeId> {
        let local = self.chains[&root].sides.values().filter(|side| side.supply == Supply::Local);
        local.map(|side| side.root).chain([root]).map(|root| self.chains[&root].nodes[0]).collect()
    }
}

fn facts_of(plan: &Plan, sizes: Option<&Sizes>, keeps_order: bool) -> Vec<NodeFacts> {
    let mut all: Vec<NodeFacts> = Vec::with_capacity(plan.nodes.len());
    for (id, node) in (0..).map(NodeId).zip(&plan.nodes) {
        let series = node.op.request().and_then(|request| sizes?.series.get(request).copied()).unwrap_or(0);
        let mut facts = NodeFacts { begin: id, consumer: None, series, is_ordered: keeps_order, is_inner: false };
        node.op.inputs(|input, _| {
            let input = &mut all[input.0 as usize];
            (input.consumer, facts.series) = (Some(id), facts.series.max(input.series));
            if !matches!(node.op, Op::Same(_)) {
                facts.begin = facts.begin.min(input.begin);
            }
        });
        all.push(facts);
    }
    plan.shared.iter().for_each(|shared| all[shared.root.0 as usize].consumer = None);
    for (at, node) in plan.nodes.iter().enumerate().rev() {
        let needs_order = node.op.needs_order(all[at].is_ordered);
        node.op.inputs(|input, _| all[input.0 as usize].is_ordered |= needs_order);
    }
    all
}
