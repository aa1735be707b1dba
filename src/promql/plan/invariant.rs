//! Finds step-invariant subexpressions, which have the same value at every step.
//!
//! *Invariants:* the rules follow Prometheus' `PreprocessExpr`; its `StepInvariantExpr` is `Op::Repeat` here. Unlike in
//! Prometheus, an aggregation is step-invariant only if its parameter is too.
//!
//! *Not here:* hoisting these subexpressions (`build`).

use crate::ast::{Ast, Expr, ExprId};
use crate::signature::FunctionName;

/// The analysis result for one expression.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Invariance {
    /// The same value on every step.
    pub invariant: bool,
    /// Worth evaluating once and repeating. False for literals, and for range selectors, which are hoisted only
    /// together with the function that reads them.
    pub hoist: bool,
}

/// The invariance of every node of a tree.
pub(super) fn analyse(ast: &Ast) -> Vec<Invariance> {
    let mut out = vec![Invariance::default(); ast.nodes.len()];
    for (i, node) in ast.nodes.iter().enumerate() {
        let invariance_of = |id: ExprId| out[id.0 as usize];
        let hoist_if_invariant = |is_invariant: bool| Invariance { invariant: is_invariant, hoist: is_invariant };
        let found = match &node.expr {
            Expr::Number { .. } | Expr::String(_) | Expr::Duration(_) => Invariance { invariant: true, hoist: false },
            Expr::Vector(vs) => hoist_if_invariant(vs.shift.at.is_some()),
            Expr::Matrix(ms) => Invariance { invariant: invariance_of(ms.vector).invariant, hoist: false },
            Expr::Subquery(sub) => hoist_if_invariant(sub.shift.at.is_some()),
            Expr::Unary { expr, .. } | Expr::Paren(expr) => invariance_of(*expr),
            Expr::Aggregate(a) => {
                let param = a.param.is_none_or(|param| invariance_of(param).invariant);
                Invariance {
                    invariant: invariance_of(a.expr).invariant && param,
                    hoist: invariance_of(a.expr).hoist && param,
                }
            }
            Expr::Binary(b) => hoist_if_invariant(invariance_of(b.lhs).invariant && invariance_of(b.rhs).invariant),
            Expr::Call(call) => hoist_if_invariant(
                !depends_on_step(call.function.id) && call.args.iter().all(|a| invariance_of(*a).invariant),
            ),
        };
        out[i] = found;
    }
    out
}

/// Whether a function's value may differ from step to step although its arguments do not.
fn depends_on_step(name: FunctionName) -> bool {
    use FunctionName as F;
    matches!(
        name,
        F::DaysInMonth | F::DayOfMonth | F::DayOfWeek | F::DayOfYear | F::Hour | F::Minute | F::Month | F::Year
    ) || matches!(name, F::PredictLinear | F::Time | F::Timestamp)
}
