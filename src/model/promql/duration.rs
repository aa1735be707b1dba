//! Folds duration expressions into constants, given the query's start, end and step.
//!
//! *Invariants:* recursion is bounded, because the parser limits the size of a duration expression. After a successful
//! fold, no range or step in the AST is negative.
//!
//! *Not here:* syntax (`parser`).

use std::borrow::Cow;

use super::ast::{Ast, DurationOp, Expr, ExprId};
use super::error::ParseError;
use super::literal::seconds_to_ms;
use super::position::LineCol;
use crate::StepGrid;

/// Returns the AST with its duration expressions folded, cloning it only if it has any.
pub fn folded<'a>(ast: &'a Ast, grid: &StepGrid) -> Result<Cow<'a, Ast>, ParseError> {
    let has_duration_expr = |expr: &Expr| match expr {
        Expr::Vector(selector) => selector.shift.offset_expr.is_some(),
        Expr::Matrix(matrix) => matrix.range_expr.is_some(),
        Expr::Subquery(subquery) => {
            subquery.shift.offset_expr.is_some() || subquery.range_expr.is_some() || subquery.step_expr.is_some()
        }
        _ => false,
    };
    if !ast.nodes.iter().any(|node| has_duration_expr(&node.expr)) {
        return Ok(Cow::Borrowed(ast));
    }
    let mut ast = ast.clone();
    fold_durations(&mut ast, grid)?;
    Ok(Cow::Owned(ast))
}

/// Evaluates each `*_expr` into its `*_ms` field, keeping the expression for printing. `step()` and `range()` are 0 for
/// an instant query (start equals end).
pub fn fold_durations(ast: &mut Ast, grid: &StepGrid) -> Result<(), ParseError> {
    for at in 0..ast.nodes.len() {
        let id = ExprId(at as u32);
        let (offset, range, step) = match ast.expr(id) {
            Expr::Vector(selector) => (selector.shift.offset_expr, None, None),
            Expr::Matrix(matrix) => (None, matrix.range_expr, None),
            Expr::Subquery(subquery) => (subquery.shift.offset_expr, subquery.range_expr, subquery.step_expr),
            _ => continue,
        };
        let offset = offset.map(|expr| evaluate_to_ms(ast, grid, expr, true)).transpose()?;
        let step = step.map(|expr| evaluate_to_ms(ast, grid, expr, false)).transpose()?;
        let range = range.map(|expr| evaluate_to_ms(ast, grid, expr, false)).transpose()?;
        match ast.expr_mut(id) {
            Expr::Vector(selector) => selector.shift.offset_ms = offset.unwrap_or(selector.shift.offset_ms),
            Expr::Matrix(matrix) => matrix.range_ms = range.unwrap_or(matrix.range_ms),
            Expr::Subquery(subquery) => {
                subquery.shift.offset_ms = offset.unwrap_or(subquery.shift.offset_ms);
                subquery.range_ms = range.unwrap_or(subquery.range_ms);
                subquery.step_ms = step.unwrap_or(subquery.step_ms);
            }
            _ => {}
        }
    }
    Ok(())
}

fn evaluate_to_ms(ast: &Ast, grid: &StepGrid, expr: ExprId, negative_allowed: bool) -> Result<i64, ParseError> {
    let seconds = evaluate(ast, grid, expr).map_err(|(at, message)| duration_error(ast, at, message))?;
    if seconds <= 0. && !negative_allowed {
        return Err(duration_error(ast, expr, "duration must be greater than 0"));
    }
    // The duration must fit in `i64` nanoseconds, as in Prometheus.
    if seconds.is_nan() || seconds.abs() > i64::MAX as f64 / 1e9 {
        return Err(duration_error(ast, expr, "duration is out of range"));
    }
    Ok(seconds_to_ms(seconds))
}

type FoldResult = Result<f64, (ExprId, &'static str)>;

fn evaluate(ast: &Ast, grid: &StepGrid, id: ExprId) -> FoldResult {
    let expr = match ast.expr(id) {
        Expr::Number { value, .. } => return Ok(*value),
        Expr::Duration(expr) => expr,
        _ => return Err((id, "unexpected duration expression")),
    };
    let side = |side: Option<ExprId>| side.map_or(Ok(0.), |operand| evaluate(ast, grid, operand));
    let (lhs, rhs) = (side(expr.lhs)?, side(expr.rhs)?);
    Ok(match expr.op {
        DurationOp::Step if grid.start == grid.end => 0.,
        DurationOp::Step => grid.step as f64 / 1000.,
        DurationOp::Range => (grid.end - grid.start) as f64 / 1000.,
        // A unary sign has no left operand, so `lhs` is 0.
        DurationOp::Add => lhs + rhs,
        DurationOp::Sub => lhs - rhs,
        DurationOp::Mul => lhs * rhs,
        DurationOp::Div if rhs == 0. => return Err((id, "division by zero")),
        DurationOp::Div => lhs / rhs,
        DurationOp::Mod if rhs == 0. => return Err((id, "modulo by zero")),
        DurationOp::Mod => lhs % rhs,
        DurationOp::Pow => lhs.powf(rhs),
        DurationOp::Min => lhs.min(rhs),
        DurationOp::Max => lhs.max(rhs),
    })
}

fn duration_error(ast: &Ast, at: ExprId, message: &str) -> ParseError {
    let span = ast.span(at);
    // Prometheus' error has no position field here, so the byte offsets go in the message.
    let message = format!("{}:{}: {message}", span.start, span.end);
    ParseError { span, position: LineCol::of(&ast.text, span.start), message }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::promql::{ParseOptions, parse};

    fn range_ms(text: &str, grid: StepGrid) -> Result<i64, String> {
        let mut ast = parse(text, ParseOptions::all()).unwrap();
        fold_durations(&mut ast, &grid).map_err(|e| e.message)?;
        match ast.expr(ast.root) {
            Expr::Matrix(matrix) => Ok(matrix.range_ms),
            Expr::Vector(selector) => Ok(selector.shift.offset_ms),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn durations_are_computed_from_the_grid() {
        let grid = StepGrid { start: 0, end: 60_000, step: 15_000 };
        for (text, ms) in [
            ("foo[step()]", 15_000),
            ("foo[range() / 2]", 30_000),
            ("foo[11s+10s-5*2^2]", 1000),
            ("foo[-(10s-5s)+20s]", 15_000),
            ("foo[0--2^2]", 4000),
            ("foo[max_of(step(), 1h) % 7m]", 240_000),
            ("foo offset -min_of(step(), 1500ms)", -1500),
            ("foo offset (5s - 8)", -3000),
            ("foo[4.018]", 4018),
        ] {
            assert_eq!(range_ms(text, grid), Ok(ms), "{text}");
        }
    }

    #[test]
    fn rejects_invalid_durations() {
        let grid = StepGrid::instant(0);
        let error_message = |text| range_ms(text, grid).unwrap_err();
        assert_eq!(error_message("foo[step()]"), "4:10: duration must be greater than 0");
        assert_eq!(error_message("foo[5s / step()]"), "4:15: division by zero");
        assert_eq!(error_message("foo[10 ^ 300]"), "4:12: duration is out of range");
        assert_eq!(error_message("foo[0/1 % (1 - 1)]"), "4:16: modulo by zero");
    }
}
