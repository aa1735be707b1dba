//! The reads that a recording rule can serve: one aggregation, directly of a metric or of a range function of it.
//!
//! *Invariants:* the aggregation gives the same result if it is applied in two stages. A matcher becomes a grouping
//! label, so one reduction stands for all values of a dashboard's variables, and holds no label value.
//!
//! *Not here:* evaluating them (`api::http::query::advice`).

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use metrolith_model::cold::CollectTree;
use metrolith_model::{METRIC_NAME, Matcher};
use metrolith_promql::ast::{Aggregate, AggregateOp, Ast, Expr};

/// `OPERATOR by (LABELS) (FUNCTION(metric[RANGE]))`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Reduction {
    pub operator: String,
    /// The range function, and its range in milliseconds.
    pub window: Option<(String, i64)>,
    pub labels: BTreeSet<String>,
}

impl Reduction {
    pub(super) fn of(ast: &Ast, aggregate: &Aggregate) -> Option<Self> {
        if !frees_labels(aggregate) {
            return None;
        }
        let (selector, window) = match ast.expr(ast.unwrap_parens(aggregate.expr)) {
            Expr::Vector(selector) => (&**selector, None),
            Expr::Call(call) if call.args.len() == 1 && call.function.name != "absent_over_time" => {
                let Expr::Matrix(matrix) = ast.expr(call.args[0]) else { return None };
                let range_ms = matrix.range_expr.is_none().then_some(matrix.range_ms)?;
                (ast.selector(matrix.vector)?, Some((call.function.name.to_owned(), range_ms)))
            }
            _ => return None,
        };
        let plain = Self::new(aggregate.op, aggregate.grouping.iter().map(|name| &**name), &selector.matchers)?;
        (!selector.anchored && !selector.smoothed).then_some(Self { window, ..plain })
    }

    /// `None` unless the matchers name one metric.
    pub(super) fn new<'a>(op: AggregateOp, by: impl Iterator<Item = &'a str>, matchers: &[Matcher]) -> Option<Self> {
        let (names, others): (Vec<_>, Vec<_>) = matchers.iter().partition(|matcher| *matcher.name == *METRIC_NAME);
        let labels = by.map(str::to_owned).chain(others.iter().map(|matcher| matcher.name.to_string())).collect_tree();
        let names_one = names.len() == 1 && names[0].literals().is_some_and(|all| all.len() == 1);
        names_one.then(|| Self { operator: op.as_str().to_owned(), window: None, labels })
    }
}

/// Whether the result is independent of how the other labels divide the series.
pub(super) fn frees_labels(aggregate: &Aggregate) -> bool {
    !aggregate.without
        && matches!(aggregate.op, AggregateOp::Sum | AggregateOp::Min | AggregateOp::Max | AggregateOp::Group)
}
