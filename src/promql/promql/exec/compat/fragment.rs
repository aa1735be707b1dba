//! Fragments: aggregations that can be evaluated over subsets of the series and then merged. Nodes below protocol level 13
//! and users of the library ask for them; queries are divided by `division`.
//!
//! *Terms:* a *pipeline* is a *leaf* (a selector or range function) and the operations after it that transform each
//! sample independently. For such an operation, `Op::streams` returns the input node.
//!
//! *Invariants:* a fragment reads exactly one storage request and processes each series independently. Its nodes feed
//! only its final aggregation.
//!
//! *Not here:* serving them (`query::pieces::fragments`), their results
//! (`partial`).

use std::collections::HashSet;

use crate::promql::plan::{NodeId, Op, Plan, RangeInput};

/// An aggregation over a pipeline that reads one storage request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fragment {
    /// First node of the aggregation's subtree.
    pub begin: NodeId,
    /// The aggregation node.
    pub node: NodeId,
    /// Index into [`Plan::requests`]. Only fragments read this request.
    pub request: usize,
}

impl Plan {
    /// All fragments, in the order of their aggregations. Linear in the size of the plan.
    pub fn fragments(&self) -> Vec<Fragment> {
        let shared: HashSet<NodeId> = self.shared.iter().map(|s| s.root).collect();
        let mut subtree_starts: Vec<u32> = Vec::with_capacity(self.nodes.len());
        let mut found = Vec::new();
        for (at, node) in (0u32..).zip(&self.nodes) {
            let mut begin = at;
            node.op.inputs(|input, _| begin = begin.min(subtree_starts[input.0 as usize]));
            // The subtree that `Op::Same` refers to lies elsewhere in the plan.
            subtree_starts.push(if matches!(node.op, Op::Same(_)) { at } else { begin });
            if let Op::Aggregate { op, input, param: None, .. } = &node.op
                && op.merges()
                && let Some((leaf, request)) = self.leaf(*input)
                && (begin..at).map(NodeId).all(|id| !shared.contains(&id) && self.belongs_to_fragment(id, leaf))
            {
                found.push(Fragment { begin: NodeId(begin), node: NodeId(at), request });
            }
        }
        // A request that is also read outside fragments must be fetched in full anyway.
        let mut uses_outside_fragments = vec![0; self.requests.len()];
        self.nodes.iter().filter_map(|node| node.op.request()).for_each(|request| uses_outside_fragments[request] += 1);
        found.iter().for_each(|fragment| uses_outside_fragments[fragment.request] -= 1);
        found.retain(|fragment| uses_outside_fragments[fragment.request] == 0);
        found
    }

    /// Returns the leaf and request of the pipeline that ends at `input`, if that pipeline streams stored series.
    fn leaf(&self, input: NodeId) -> Option<(NodeId, usize)> {
        let mut at = input;
        while self.node(at).streamed {
            match &self.node(at).op {
                Op::Select { request, .. } => return Some((at, *request)),
                Op::RangeCall { range, .. } => {
                    let RangeInput::Stored(request) = range.input else { return None };
                    return Some((at, request));
                }
                op => at = op.streams()?,
            }
        }
        None
    }

    /// Whether node `id` belongs to the pipeline that starts at `leaf`, or is a scalar that needs no storage.
    fn belongs_to_fragment(&self, id: NodeId, leaf: NodeId) -> bool {
        let node = self.node(id);
        match &node.op {
            _ if id == leaf => true,
            op if node.streamed => op.streams().is_some(),
            Op::Number(_) | Op::String(_) | Op::Time | Op::Repeat(_) | Op::ScalarBinary { .. } | Op::Call { .. } => {
                true
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::StepGrid;
    use crate::promql::exec::{Engine, EngineOptions, Times};
    use crate::promql::{ParseOptions, parse};

    /// The source text of each fragment of a query.
    fn fragments(query: &str) -> Vec<&str> {
        let ast = parse(query, ParseOptions::all()).unwrap();
        let times = Times::Range(StepGrid { start: 0, end: 600_000, step: 60_000 });
        let plan = Engine::new(EngineOptions::default()).plan(&ast, times).unwrap();
        let text_of = |f: &Fragment| {
            let span = plan.span(f.node);
            &query[span.start as usize..span.end as usize]
        };
        plan.fragments().iter().map(text_of).collect()
    }

    #[test]
    fn a_fragment_ends_with_the_innermost_aggregation_of_stored_series() {
        for (query, expected) in [
            ("sum(a)", &["sum(a)"][..]),
            ("topk(3, sum by (x) (rate(a[5m])))", &["sum by (x) (rate(a[5m]))"]),
            ("sum(sum by (x) (a))", &["sum by (x) (a)"]),
            ("sum(a * 2 + time()) / sum(rate(b[1m]))", &["sum(a * 2 + time())", "sum(rate(b[1m]))"]),
            ("avg(clamp(-a, 1, pi()))", &["avg(clamp(-a, 1, pi()))"]),
            ("max without (x) (quantile_over_time(0.5, a[5m]))", &["max without (x) (quantile_over_time(0.5, a[5m]))"]),
            ("sum(a @ 100)", &["sum(a @ 100)"]),
            ("max_over_time(sum(a)[5m:1m])", &["sum(a)"]),
            ("sum(rate(a[5m])) / count(rate(a[5m]))", &["sum(rate(a[5m]))", "count(rate(a[5m]))"]),
            ("sum(a) / sum(a)", &["sum(a)"]),
        ] {
            assert_eq!(fragments(query), expected, "{query}");
        }
    }

    #[test]
    fn expressions_that_need_other_series_are_not_fragments() {
        for query in [
            "a",
            "topk(1, a)",
            "stddev(a)",
            "quantile(0.5, a)",
            "sum(a + b)",
            "sum(a * scalar(b))",
            "sum(a * scalar(sum(b)))",
            "sum(max_over_time(a[5m:1m]))",
            "sum(absent(a))",
            "sum(label_replace(a, \"x\", \"\", \"\", \"\"))",
            "sum(a) + a",
        ] {
            let expected: &[&str] = if query == "sum(a * scalar(sum(b)))" { &["sum(b)"] } else { &[] };
            assert_eq!(fragments(query), expected, "{query}");
        }
    }
}
