//! Common subexpression elimination.
//!
//! *Terms:* a *span* is a node's position in the query text. Equal nodes form a *class*.
//!
//! *Invariants:*
//! - Two nodes are equal if they have the same operation, steps, inputs and relative spans throughout their subtrees.
//!   Their values are then bit-identical, and their annotations differ only in position.
//! - A streamed node, which passes its series to its consumer one by one, is never shared: reuse would retain them all.
//! - The pass is linear in the size of the plan.
//!
//! *Not here:* deduplication of storage requests (`build`), reuse of values and annotations (`exec::shared`).
//!
//! The pass is skipped when samples are counted (`stats`), because Prometheus counts every occurrence.

use std::collections::HashMap;

use super::{NodeId, Op, Plan, PlanNode, RangeInput, RangeVector, SelectorOutput, SharedNode};
use crate::ast::Matching;
use crate::functions::window::Windows;
use crate::position::Span;
use metrolith_model::{Matcher, StepGrid};

/// Replaces each subtree that equals an earlier one with [`Op::Same`], if its root `is_worthwhile` and not streamed.
pub(super) fn share(plan: &mut Plan, is_worthwhile: fn(&Op) -> bool) {
    let mut sharing = Deduplicator { nodes: Vec::with_capacity(plan.nodes.len()), ..Deduplicator::default() };
    // Maps old node ids to new ones.
    let mut new_ids: Vec<NodeId> = Vec::with_capacity(plan.nodes.len());
    for mut node in std::mem::take(&mut plan.nodes) {
        node.op.inputs_mut(|input| *input = new_ids[input.0 as usize]);
        new_ids.push(sharing.push(node, is_worthwhile));
    }
    plan.root = new_ids[plan.root.0 as usize];
    plan.shared = sharing.shared();
    plan.nodes = sharing.nodes;
}

#[derive(Default)]
struct Deduplicator {
    nodes: Vec<PlanNode>,
    /// The subtree start and equivalence class of each node.
    subtrees: Vec<PlanSubtree>,
    classes: HashMap<Box<[u8]>, u32>,
    /// By class: the first node that later equal nodes can reuse.
    first: Vec<Option<NodeId>>,
    key: Vec<u8>,
}

#[derive(Clone, Copy)]
struct PlanSubtree {
    begin: u32,
    class: u32,
}

impl Deduplicator {
    fn push(&mut self, node: PlanNode, is_worthwhile: fn(&Op) -> bool) -> NodeId {
        let at = self.nodes.len() as u32;
        let mut begin = at;
        node.op.inputs(|input, _| begin = begin.min(self.subtrees[input.0 as usize].begin));
        let class = self.class_of(&node);
        let is_shareable = !node.streamed && is_worthwhile(&node.op);
        match &mut self.first[class as usize] {
            Some(original) if is_shareable => {
                let same = PlanNode { op: Op::Same(*original), streamed: false, ..node };
                // A subtree is contiguous and ends with its root, so truncating removes exactly the duplicate.
                self.nodes.truncate(begin as usize);
                self.subtrees.truncate(begin as usize);
                self.nodes.push(same);
            }
            first => {
                if is_shareable {
                    *first = Some(NodeId(at));
                }
                self.nodes.push(node);
            }
        }
        self.subtrees.push(PlanSubtree { begin, class });
        NodeId(self.nodes.len() as u32 - 1)
    }

    fn class_of(&mut self, node: &PlanNode) -> u32 {
        let mut key = PlanNodeKey { bytes: std::mem::take(&mut self.key), begin: node.span.start };
        key.bytes.clear();
        key.node(node, |input| (self.subtrees[input.0 as usize].class, self.nodes[input.0 as usize].span));
        self.key = key.bytes;
        if let Some(class) = self.classes.get(&*self.key) {
            return *class;
        }
        let class = self.first.len() as u32;
        self.classes.insert(self.key.as_slice().into(), class);
        self.first.push(None);
        class
    }

    /// The reused nodes, sorted by subtree start.
    fn shared(&self) -> Vec<SharedNode> {
        let mut uses: HashMap<NodeId, u32> = HashMap::new();
        for node in &self.nodes {
            if let Op::Same(of) = node.op {
                *uses.entry(of).or_default() += 1;
            }
        }
        let of = |(root, reuse_count): (NodeId, u32)| SharedNode {
            begin: NodeId(self.subtrees[root.0 as usize].begin),
            root,
            again: reuse_count,
        };
        let mut shared: Vec<SharedNode> = uses.into_iter().map(of).collect();
        shared.sort_by_key(|s| (s.begin, std::cmp::Reverse(s.root)));
        shared
    }
}

/// Serialises a node for equality checks. The methods destructure without `..`, so a new field causes a compile error.
struct PlanNodeKey {
    bytes: Vec<u8>,
    /// Start of the node's span; all spans are encoded relative to it.
    begin: u32,
}

impl PlanNodeKey {
    fn node(&mut self, node: &PlanNode, class_of: impl Fn(NodeId) -> (u32, Span)) {
        let PlanNode { op, grid, span, streamed: _ } = node;
        self.span(*span);
        self.grid(grid);
        op.inputs(|input, _| {
            let (class, span) = class_of(input);
            self.number(i64::from(class));
            self.span(span);
        });
        self.op(op);
    }

    /// Encodes an operation, excluding its inputs.
    fn op(&mut self, op: &Op) {
        match op {
            Op::Number(v) => self.tag(0).float(*v),
            Op::String(text) => self.tag(1).text(text),
            Op::Time => self.tag(2),
            Op::Select { request, windows, pick } => self.tag(3).request(*request).windows(windows).pick(*pick),
            Op::Matrix(range) => self.tag(4).range(range),
            Op::RangeCall { function, range, params } => {
                self.tag(5).number(*function as i64).number(params.len() as i64).range(range)
            }
            Op::Repeat(_) => self.tag(6),
            // Needed only for exhaustiveness: `push` classifies a node before it replaces it with `Op::Same`.
            Op::Same(original) => self.tag(7).number(i64::from(original.0)),
            Op::Negate(_) => self.tag(8),
            Op::ScalarBinary { op, lhs: _, rhs: _ } => self.tag(9).number(*op as i64),
            Op::VectorScalar { op, vector: _, scalar: _, scalar_left, return_bool } => {
                self.tag(10).number(*op as i64).flag(*scalar_left).flag(*return_bool)
            }
            Op::VectorBinary { op, lhs: _, rhs: _, return_bool, matching } => {
                self.tag(11).number(*op as i64).flag(*return_bool).matching(matching)
            }
            Op::Aggregate { op, input: _, param, grouping, without } => {
                let labels = grouping.iter().map(|name| &**name);
                self.tag(12).number(*op as i64).flag(param.is_some()).flag(*without).texts(labels)
            }
            Op::Absent { input: _, labels } => self.tag(13).text(labels.canonical().as_bytes()),
            Op::Info { input: _, info: _, matchers } => self.tag(14).matchers(matchers),
            Op::Call { function, args } => self.tag(15).number(*function as i64).number(args.len() as i64),
        };
    }

    fn tag(&mut self, tag: u8) -> &mut Self {
        self.bytes.push(tag);
        self
    }

    fn flag(&mut self, flag: bool) -> &mut Self {
        self.tag(u8::from(flag))
    }

    fn number(&mut self, n: i64) -> &mut Self {
        self.bytes.extend_from_slice(&n.to_le_bytes());
        self
    }

    fn request(&mut self, request: usize) -> &mut Self {
        self.number(request as i64)
    }

    /// Encodes the bit pattern, so −0 differs from 0 and a NaN equals itself.
    fn float(&mut self, v: f64) -> &mut Self {
        self.number(v.to_bits() as i64)
    }

    fn optional(&mut self, n: Option<i64>) -> &mut Self {
        self.flag(n.is_some()).number(n.unwrap_or_default())
    }

    fn text(&mut self, text: &[u8]) -> &mut Self {
        self.number(text.len() as i64);
        self.bytes.extend_from_slice(text);
        self
    }

    fn texts<'a>(&mut self, texts: impl ExactSizeIterator<Item = &'a str>) -> &mut Self {
        self.number(texts.len() as i64);
        texts.for_each(|text| {
            self.text(text.as_bytes());
        });
        self
    }

    fn span(&mut self, span: Span) -> &mut Self {
        let begin = i64::from(self.begin);
        self.number(i64::from(span.start) - begin).number(i64::from(span.end) - begin)
    }

    fn grid(&mut self, grid: &StepGrid) -> &mut Self {
        let StepGrid { start, end, step } = grid;
        self.number(*start).number(*end).number(*step)
    }

    fn windows(&mut self, windows: &Windows) -> &mut Self {
        let Windows { grid, offset, range, at, before, after } = windows;
        self.grid(grid).number(*offset).number(*range).optional(*at).number(*before).number(*after)
    }

    fn pick(&mut self, pick: SelectorOutput) -> &mut Self {
        self.tag(pick as u8)
    }

    fn range(&mut self, range: &RangeVector) -> &mut Self {
        // `totals`: only the count and sum of histograms are read. `absent`: the labels of `absent_over_time`.
        let RangeVector { input, windows, anchored, smoothed, totals, span, absent } = range;
        match input {
            RangeInput::Stored(request) => self.tag(0).request(*request),
            // The inner node's class is encoded with the inputs.
            RangeInput::Subquery(_) => self.tag(1),
        };
        self.windows(windows).flag(*anchored).flag(*smoothed).flag(*totals).span(*span);
        self.text(absent.canonical().as_bytes())
    }

    fn matching(&mut self, matching: &Matching) -> &mut Self {
        let Matching { cardinality, on, labels, include, fill_left, fill_right } = matching;
        let bits = |v: &Option<f64>| v.map(|v| v.to_bits() as i64);
        self.tag(*cardinality as u8).flag(*on).optional(bits(fill_left)).optional(bits(fill_right));
        self.texts(labels.iter().map(|name| &**name)).texts(include.iter().map(|name| &**name))
    }

    fn matchers(&mut self, matchers: &[Matcher]) -> &mut Self {
        self.number(matchers.len() as i64);
        for m in matchers {
            self.text(m.name.as_bytes()).tag(m.op as u8).text(m.value.as_bytes());
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::super::{PlanOptions, build};
    use super::*;
    use crate::{ParseOptions, parse};

    fn plan(query: &str) -> Plan {
        let ast = parse(query, ParseOptions::all()).unwrap();
        let grid = StepGrid { start: 0, end: 600_000, step: 60_000 };
        build(&ast, grid, PlanOptions { lookback: 300_000, subquery_step: 60_000, share: true })
    }

    /// Returns the number of requests and the reuse count of each shared node.
    fn requests_and_reuses(query: &str) -> (usize, Vec<u32>) {
        let plan = plan(query);
        for (i, node) in plan.nodes.iter().enumerate() {
            node.op.inputs(|input, _| assert!((input.0 as usize) < i, "{query}: {node:?}"));
        }
        (plan.requests.len(), plan.shared.iter().map(|s| s.again).collect())
    }

    #[test]
    fn the_largest_common_subexpressions_are_shared() {
        for (query, requests, reuse_counts) in [
            ("a + a", 1, vec![1]),
            ("a + (a) + a", 1, vec![2]),
            ("sum(rate(a[5m])) / sum(rate(a[5m]))", 1, vec![1]),
            ("sum by (x) (a) / on () group_left () sum by (y) (a)", 1, vec![]),
            ("(a + b) * (a + b) - (a + b) * (a + b)", 2, vec![1, 1]),
            ("max_over_time((a - b)[10m:]) - min_over_time((a - b)[10m:])", 2, vec![1]),
            ("abs(a - b) < ceil(a - b)", 2, vec![1]),
            ("a * scalar(b) + c * scalar(b)", 3, vec![1]),
            ("topk(3, a) or bottomk(3, a)", 1, vec![1]),
            ("time() + time()", 0, vec![]),
        ] {
            assert_eq!(requests_and_reuses(query), (requests, reuse_counts), "{query}");
        }
    }

    #[test]
    fn streamed_nodes_share_only_their_request() {
        assert_eq!(requests_and_reuses("sum(rate(a[5m])) / count(rate(a[5m]))"), (1, vec![]));
        assert_eq!(requests_and_reuses("rate(a[5m]) / on () group_left () sum(rate(a[5m]))"), (1, vec![]));
    }

    #[test]
    fn similar_subexpressions_are_not_shared() {
        for (query, requests) in [
            ("a + a offset 5m", 2),
            ("a @ 100 + a", 2),
            ("a @ 100 + a @ 200", 2),
            ("sum(a) + sum(a offset 5m)", 2),
            (r#"a{x="1"} + a{x!="1"}"#, 2),
            (r#"a{x="1"} + a{x=~"1"}"#, 2),
            ("rate(a[5m]) + rate(a[6m])", 2),
            ("rate(a[5m]) + increase(a[5m])", 1),
            ("a + fill(0) b - (a + fill(-0) b)", 2),
            ("clamp(a, 0, 1) + clamp(a, -0, 1)", 1),
            ("quantile(0.5, a) + quantile(0.6, a)", 1),
            ("histogram_count(a) + histogram_quantile(0.5, a)", 1),
            ("max_over_time(sum(a)[10m:1m]) + sum(a)", 2),
        ] {
            let plan = plan(query);
            let found = (plan.requests.len(), plan.shared.iter().filter(|s| !is_selector(&plan, s.root)).count());
            assert_eq!(found, (requests, 0), "{query}");
        }
    }

    fn is_selector(plan: &Plan, id: NodeId) -> bool {
        matches!(plan.node(id).op, Op::Select { .. })
    }

    #[test]
    fn equal_terms_of_a_very_long_sum_share_one_request() {
        let plan = plan(&vec!["a"; 100_000].join(" + "));
        assert_eq!((plan.requests.len(), plan.shared[0].again), (1, 99_999));
        assert_eq!(plan.nodes.len(), 199_999);
        let deep = format!("{}a{}", "abs(".repeat(5_000), ")".repeat(5_000));
        assert_eq!(requests_and_reuses(&format!("{deep} + {deep}")), (1, vec![1]));
    }
}
