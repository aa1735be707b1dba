//! Finds the storage requests whose series are only counted, so that their order or even their labels do not matter.

use super::{Op, Plan, SelectorOutput};
use crate::operator::AggregateOp;

impl Plan {
    /// Returns one entry per storage request: whether it is read only by plain selectors that feed `count` or `group`.
    pub(crate) fn counted_requests(&self) -> Vec<bool> {
        self.requests_counted_by(|_| true)
    }

    /// Like [`Plan::counted_requests`], if these aggregations have no grouping, and so read no label.
    pub(crate) fn unlabelled_requests(&self) -> Vec<bool> {
        self.requests_counted_by(
            |op| matches!(op, Op::Aggregate { grouping, without: false, .. } if grouping.is_empty()),
        )
    }

    fn requests_counted_by(&self, is_eligible: fn(&Op) -> bool) -> Vec<bool> {
        let mut is_counted = vec![false; self.nodes.len()];
        let mut has_other_reader = vec![false; self.nodes.len()];
        for op in self.nodes.iter().map(|node| &node.op) {
            let counts =
                matches!(op, Op::Aggregate { op: AggregateOp::Count | AggregateOp::Group, .. }) && is_eligible(op);
            op.inputs(|input, _| {
                (if counts { &mut is_counted } else { &mut has_other_reader })[input.0 as usize] = true
            });
        }
        let mut requests = vec![true; self.requests.len()];
        for (at, op) in self.nodes.iter().map(|node| &node.op).enumerate() {
            let is_plain = matches!(op, Op::Select { pick: SelectorOutput::Value | SelectorOutput::Totals, .. });
            if let Some(request) = op.request() {
                requests[request] &= is_plain && is_counted[at] && !has_other_reader[at];
            }
        }
        requests
    }
}

#[cfg(test)]
mod tests {
    use super::super::{PlanOptions, build};
    use crate::{ParseOptions, parse};
    use metrolith_model::StepGrid;

    #[test]
    fn a_request_needs_no_order_if_all_its_readers_count() {
        for (query, expected) in [
            ("count(a)", &[true][..]),
            ("group(a) + count by () (a)", &[true]),
            ("count(a) + sum(b)", &[true, false]),
            ("a", &[false]),
            ("count(a) + sum(a)", &[false]),
            ("sum(a) + count(a)", &[false]),
            ("count(a) + sum(sum_over_time(a[5m]))", &[false]),
            ("count by (job) (a)", &[true]),
            ("count without () (a)", &[true]),
            ("count(-a)", &[false]),
            ("count(rate(a[5m]))", &[false]),
        ] {
            for share in [false, true] {
                let options = PlanOptions { lookback: 300_000, subquery_step: 60_000, share };
                let plan = build(&parse(query, ParseOptions::all()).unwrap(), StepGrid::instant(0), options);
                assert_eq!(plan.counted_requests(), expected, "{query}, share {share}");
            }
        }
    }

    #[test]
    fn a_request_needs_no_labels_if_no_reader_groups() {
        for (query, expected) in [
            ("count(a) + group by () (a)", &[true][..]),
            ("count(a) + count by (job) (b)", &[true, false]),
            ("count(a) + count by (job) (a)", &[false]),
            ("count without () (a)", &[false]),
            ("count(a) + a", &[false]),
            ("count(a > 1)", &[false]),
            ("sum(a)", &[false]),
        ] {
            let options = PlanOptions { lookback: 300_000, subquery_step: 60_000, share: true };
            let plan = build(&parse(query, ParseOptions::all()).unwrap(), StepGrid::instant(0), options);
            assert_eq!(plan.unlabelled_requests(), expected, "{query}");
        }
    }
}
