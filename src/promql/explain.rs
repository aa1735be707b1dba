//! Joins a query's syntax tree with its measured costs.
//!
//! *Invariants:* an expression precedes its operands. Parentheses and unary plus are left out, and a range selector is
//! one expression. A figure that was not measured is `None`, never 0.
//!
//! *Not here:* measuring (`exec::profile`), the descriptions (`meaning`).

use std::time::Duration;

use crate::ast::{Ast, Expr, ExprId};
use crate::exec::profile::{ExprCost, Profile};

/// An expression with its cost.
#[derive(Debug, Clone)]
pub struct ExplainedExpr {
    pub id: ExprId,
    /// The index of the expression of which this one is an operand.
    pub parent: Option<usize>,
    pub depth: usize,
    /// `None` if the expression was not evaluated on its own.
    pub cost: Option<ExprCost>,
    /// The series that the operands yielded, plus those read from storage.
    pub series_in: Option<u64>,
    /// The time of the expression and its operands.
    pub total_time: Option<Duration>,
}

/// Lists the expressions of a query in pre-order.
pub fn explain(ast: &Ast, profile: &Profile) -> Vec<ExplainedExpr> {
    let mut all: Vec<ExplainedExpr> = Vec::new();
    let mut stack: Vec<(ExprId, Option<usize>)> = vec![(ast.root, None)];

    while let Some((id, parent)) = stack.pop() {
        match ast.expr(id) {
            Expr::Paren(inner) | Expr::Unary { negative: false, expr: inner } => {
                stack.push((*inner, parent));
                continue;
            }
            Expr::Matrix(_) => {}
            _ => stack.extend(ast.children(id).into_iter().rev().map(|child| (child, Some(all.len())))),
        }
        let (cost, above) = (profile.costs.get(&ast.span(id)).copied(), parent.map(|at| &all[at]));
        let explained = ExplainedExpr {
            id,
            parent,
            depth: above.map_or(0, |above| above.depth + 1),
            cost,
            series_in: cost.and_then(|cost| cost.read).map(|read| read.series),
            total_time: cost.map(|cost| cost.time),
        };
        all.push(explained);
    }
    // In reverse order, an expression is complete before it is added to its parent.
    for at in (0..all.len()).rev() {
        let ExplainedExpr { parent, cost, total_time, .. } = all[at];
        let Some(parent) = parent.map(|parent| &mut all[parent]) else { continue };
        let output = cost.and_then(|cost| cost.output);
        // A subquery under a function has no plan node: it passes on the value of its operand.
        if matches!(ast.expr(parent.id), Expr::Subquery(_)) && cost.is_some() {
            parent.cost.get_or_insert(ExprCost { output, ..ExprCost::default() });
        }
        if let Some(output) = output {
            *parent.series_in.get_or_insert(0) += output.series;
        }
        if let Some(time) = total_time {
            *parent.total_time.get_or_insert_default() += time;
        }
    }
    all
}
