//! Finds selectors that need only the count and sum of native histograms, not their buckets.
//!
//! *Invariants:* buckets are dropped only under `histogram_count`, `histogram_sum` or `histogram_avg`, and never if an
//! ancestor reads buckets or is a subquery (resets between subquery steps can only be detected from the buckets).
//!
//! *Not here:* dropping the buckets (`exec::pipeline::reader`).

use super::{Op, Plan, RangeInput, SelectorOutput};
use crate::operator::BinaryOp;
use crate::signature::FunctionName;

/// The parts of a node's histograms that its ancestors read.
#[derive(Clone, Copy, Default)]
struct HistogramUsage {
    /// Count or sum.
    totals: bool,
    buckets: bool,
}

/// Marks the selectors that need only count and sum.
pub(super) fn mark(plan: &mut Plan) {
    let mut usage = vec![HistogramUsage::default(); plan.nodes.len()];
    // Consumers follow their inputs, so reverse order walks from the root down.
    for i in (0..plan.nodes.len()).rev() {
        let node_usage = usage[i];
        let op = &mut plan.nodes[i].op;
        let totals_only = node_usage.totals && !node_usage.buckets;
        match op {
            Op::Select { pick, .. } if totals_only && *pick == SelectorOutput::Value => *pick = SelectorOutput::Totals,
            Op::RangeCall { range, .. } if totals_only => range.totals = matches!(range.input, RangeInput::Stored(_)),
            _ => {}
        }
        let input_usage = HistogramUsage {
            totals: node_usage.totals || reads_totals(op),
            buckets: node_usage.buckets || reads_buckets(op),
        };
        op.inputs(|input, _| usage[input.0 as usize] = input_usage);
    }
}

fn reads_totals(op: &Op) -> bool {
    use FunctionName as F;
    matches!(op, Op::Call { function: F::HistogramCount | F::HistogramSum | F::HistogramAvg, .. })
}

fn reads_buckets(op: &Op) -> bool {
    use FunctionName as F;
    match op {
        Op::Call { function, .. } => matches!(
            function,
            F::HistogramQuantile
                | F::HistogramQuantiles
                | F::HistogramFraction
                | F::HistogramStddev
                | F::HistogramStdvar
        ),
        Op::VectorBinary { op, .. } | Op::VectorScalar { op, .. } => {
            matches!(op, BinaryOp::TrimUpper | BinaryOp::TrimLower | BinaryOp::Eq | BinaryOp::Ne)
        }
        Op::RangeCall { range, .. } => matches!(range.input, RangeInput::Subquery(_)),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::super::{PlanOptions, build};
    use super::*;
    use crate::{ParseOptions, parse};
    use metrolith_model::StepGrid;

    /// Whether each selector of a query drops buckets, in plan order.
    fn without_buckets(query: &str) -> Vec<bool> {
        let ast = parse(query, ParseOptions::all()).unwrap();
        let plan =
            build(&ast, StepGrid::instant(0), PlanOptions { lookback: 300_000, subquery_step: 60_000, share: false });
        let drops_buckets = |op: &Op| match op {
            Op::Select { pick, .. } => Some(*pick == SelectorOutput::Totals),
            Op::RangeCall { range, .. } if matches!(range.input, RangeInput::Stored(_)) => Some(range.totals),
            _ => None,
        };
        plan.nodes.iter().filter_map(|n| drops_buckets(&n.op)).collect()
    }

    #[test]
    fn buckets_are_dropped_only_if_unused() {
        for (query, want) in [
            ("h", vec![false]),
            ("histogram_count(h)", vec![true]),
            ("histogram_avg(sum by (a) (rate(h[5m])))", vec![true]),
            ("histogram_sum(h + g) / histogram_count(rate(h[5m]))", vec![true, true, true]),
            ("histogram_count(h unless histogram_quantile(0.5, h) < 3)", vec![true, false]),
            ("histogram_quantile(0.5, h unless histogram_count(h) == 0)", vec![false, false]),
            ("histogram_count(increase(h[40m:9m]))", vec![false]),
            ("max_over_time(histogram_count(h)[10m:1m])", vec![false]),
            ("histogram_count(h </ 3)", vec![false]),
            ("histogram_count(h == g)", vec![false, false]),
            ("histogram_count(histogram_stddev(h))", vec![false]),
        ] {
            assert_eq!(without_buckets(query), want, "{query}");
        }
    }
}
