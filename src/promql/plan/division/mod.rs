//! Cuts a plan into *chains*, which can be evaluated over any subset of the series, and a rest that reads no storage.
//!
//! *Terms:* a chain begins with a *leaf*, which reads stored series. Its *links* then take one series at a time, and its
//! *sink* collects or reduces what is left. A join is a link if its other operand, the *side*, is looked up. The leaf
//! of a *cut* chain reads no storage, but is an operator that is evaluated in parts (`cuts`).
//!
//! *Invariants:* a division depends only on the plan and on [`Sizes`], so all cluster nodes derive the same one. Sizes
//! decide what a query costs, never its values.
//!
//! *Not here:* evaluating chains (`exec::divided`), choosing the subsets and their nodes (`query::pieces`).

mod cuts;
mod labels;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use super::{NodeId, Op, Plan, RangeInput, SelectorOutput};
use crate::ast::{Cardinality, Matching};
use crate::operator::{AggregateOp as A, BinaryOp};
use crate::signature::FunctionName as F;
pub use cuts::Cut;
use metrolith_model::{METRIC_NAME, MatchOp};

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
    /// Multiplies the estimated parts of sides and cuts. Zero stands for one part. Only the coordinator uses it.
    pub part_factor: u32,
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
    /// The same, but a join counts as its smaller operand, which narrows the other.
    narrowed_series: u64,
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
    pub cut: Option<Cut>,
}

impl Chain {
    fn new(cut: Option<Cut>) -> Self {
        Self { nodes: Vec::new(), sides: BTreeMap::new(), sink: Sink::Series, cut }
    }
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
            match division.cut(id).filter(|_| !keeps_order) {
                Some(cut) => division.add_cut(id, cut),
                None => division.add(id),
            }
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
            None if op.request().is_some() => Chain::new(None),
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
        let (chain, side) = (self.open(many).filter(|_| self.sizes.is_some())?, self.open(one));
        let metric = side.filter(|side| side.sides.is_empty()).and_then(|side| self.unchanged_metric(side));
        let matches_all = !matching.on && matching.labels.is_empty() && matching.include.is_empty();
        if matches_all && metric.is_some() && metric == self.unchanged_metric(chain) {
            return Some(Supply::Local);
        }
        if self.series(many) < self.series(one) / LARGER_SIDE && self.parts(many) <= 1 {
            return None;
        }
        let may_cut = side.is_some_and(|side| self.cut_sides(side) + self.cut_sides(chain) < MAX_SIDES_IN_PARTS);
        Some(if may_cut && self.parts(one) > 1 { Supply::InParts(self.parts(one)) } else { Supply::Sent })
    }

    /// How many times the series of a node exceed the memory of a side, up to [`MAX_PARTS`].
    fn parts(&self, id: NodeId) -> u32 {
        let side_bytes = self.sizes.as_ref().map_or(u64::MAX, |sizes| sizes.side_bytes.max(1));
        let series_bytes = SERIES_BYTES + 8 * self.plan.node(id).grid.len() as u64;
        self.series(id).saturating_mul(series_bytes).div_ceil(side_bytes).min(MAX_PARTS) as u32
    }

    /// The number of nested loops over parts that evaluate a chain.
    fn cut_sides(&self, chain: &Chain) -> usize {
        let cut = chain.sides.values().filter(|side| matches!(side.supply, Supply::InParts(_)));
        let of_sides: usize = cut.map(|side| 1 + self.cut_sides(&self.chains[&side.root])).sum();
        of_sides + chain.cut.as_ref().map_or(0, |cut| cut.loops)
    }

    /// Whether [`Sizes::part_factor`] matters.
    pub fn has_parts(&self) -> bool {
        self.chains.values().any(|chain| self.cut_sides(chain) > 0)
    }

    /// Whether an operand of a cut is estimated at over `parts`, and keeps all the series that it selects.
    pub fn surely_needs_parts(&self, parts: u32) -> bool {
        let is_plain = |id: &NodeId| matches!(self.plan.node(*id).op, Op::Select { .. } | Op::RangeCall { .. });
        let is_too_large = |root: &NodeId| {
            let chain = self.chains.get(root).filter(|chain| chain.sink == Sink::Series);
            self.parts(*root) > parts
                && chain.is_some_and(|chain| chain.nodes.iter().all(is_plain) && self.narrowings(chain).is_empty())
        };
        self.chains.values().flat_map(|chain| &chain.cut).flat_map(|cut| &cut.operands).any(is_too_large)
    }

    /// Whether the series that leave a chain have the labels that they are stored with, but for the reserved ones.
    pub(crate) fn keeps_labels(&self, chain: &Chain) -> bool {
        chain.cut.is_none()
            && chain.sides.values().all(|side| side.supply == Supply::Local)
            && chain.nodes.iter().all(|id| self.relabeling(*id).is_none())
    }

    /// The metric of a chain whose series keep their other labels.
    fn unchanged_metric(&self, chain: &Chain) -> Option<&str> {
        self.metric(chain).filter(|_| self.keeps_labels(chain))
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

    /// Of the inputs of a node, that with the least rank is evaluated first, so that it can narrow the others.
    pub(crate) fn rank(&self, id: NodeId) -> u64 {
        let facts = self.facts[id.0 as usize];
        let is_info = matches!(self.plan.node(id).op, Op::Select { pick: SelectorOutput::InfoTimestamp, .. });
        if is_info { u64::MAX } else { facts.narrowed_series }
    }

    pub(crate) fn subtree(&self, id: NodeId) -> RangeInclusive<NodeId> {
        self.facts[id.0 as usize].begin..=id
    }

    pub(crate) fn is_inner(&self, id: NodeId) -> bool {
        self.facts[id.0 as usize].is_inner
    }

    /// Whether the sink must know the order of its series.
    pub fn is_ordered(&self, chain: &Chain) -> bool {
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
        let mut facts = NodeFacts {
            begin: id,
            consumer: None,
            series,
            narrowed_series: series,
            is_ordered: keeps_order,
            is_inner: false,
        };
        node.op.inputs(|input, _| {
            let input = &mut all[input.0 as usize];
            (input.consumer, facts.series) = (Some(id), facts.series.max(input.series));
            facts.narrowed_series = facts.narrowed_series.max(input.narrowed_series);
            if !matches!(node.op, Op::Same(_)) {
                facts.begin = facts.begin.min(input.begin);
            }
        });
        if let Some(Lookup { op, many, one, .. }) = node.op.lookup() {
            let [many, one] = [many, one].map(|operand| all[operand.0 as usize].narrowed_series);
            facts.narrowed_series = if op == BinaryOp::Unless { many } else { many.min(one) };
        }
        all.push(facts);
    }
    plan.shared.iter().for_each(|shared| all[shared.root.0 as usize].consumer = None);
    for (at, node) in plan.nodes.iter().enumerate().rev() {
        let needs_order = node.op.needs_order(all[at].is_ordered);
        node.op.inputs(|input, _| all[input.0 as usize].is_ordered |= needs_order);
    }
    all
}
