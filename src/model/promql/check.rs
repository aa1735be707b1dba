//! Semantic checks of an AST: operand and argument types, and selectors that would match everything.
//!
//! *Invariants:* the first error is reported, in Prometheus' checking order: a call's arity before its arguments, and
//! operands from left to right before their operator. The walk uses an explicit stack.
//!
//! *Not here:* syntax (`parser`).

use super::ast::{Ast, Call, Cardinality, Expr, ExprId, VectorSelector};
use super::error::RawParseError;
use super::operator::AggregateOp;
use super::position::Span;
use super::signature::FunctionName;
use super::value_type::ValueType;
use crate::METRIC_NAME;
use crate::labels::Quoted;

/// A pending check.
enum CheckTask {
    /// Run a node's pre-order checks and schedule its children.
    Enter(ExprId),
    /// Run a node's post-order checks.
    Leave(ExprId),
    /// Check the type of an operand that has passed its own checks.
    Expect { operand: ExprId, expected: ValueType, role: OperandRole },
}

#[derive(Clone, Copy)]
enum OperandRole {
    Aggregation,
    Parameter,
    Call(&'static str),
}

/// Checks the tree, and adapts the vector matching of each binary operation to its operator and operand types.
pub(super) fn check(ast: &mut Ast) -> Result<(), RawParseError> {
    let mut tasks = vec![CheckTask::Enter(ast.root)];
    while let Some(task) = tasks.pop() {
        match task {
            CheckTask::Enter(id) => enter(ast, id, &mut tasks)?,
            CheckTask::Leave(id) => leave(ast, id)?,
            CheckTask::Expect { operand, expected, role } => expect(ast, operand, expected, role)?,
        }
    }
    Ok(())
}

fn enter(ast: &Ast, id: ExprId, tasks: &mut Vec<CheckTask>) -> Result<(), RawParseError> {
    let first = tasks.len();
    match ast.expr(id) {
        Expr::Number { .. } | Expr::String(_) | Expr::Duration(_) => {}
        Expr::Vector(selector) => check_selector(selector, ast.span(id))?,
        Expr::Aggregate(aggregate) => {
            let expected = ValueType::Vector;
            tasks.push(CheckTask::Enter(aggregate.expr));
            tasks.push(CheckTask::Expect { operand: aggregate.expr, expected, role: OperandRole::Aggregation });
            if let Some(operand) = aggregate.param {
                let is_count_values = aggregate.op == AggregateOp::CountValues;
                let expected = if is_count_values { ValueType::String } else { ValueType::Scalar };
                tasks.push(CheckTask::Enter(operand));
                tasks.push(CheckTask::Expect { operand, expected, role: OperandRole::Parameter });
            }
        }
        Expr::Call(call) => {
            check_arity(call, ast.span(id))?;
            check_info(ast, call)?;
            push_arguments(call, tasks);
        }
        Expr::Binary(_) | Expr::Unary { .. } | Expr::Paren(_) | Expr::Subquery(_) | Expr::Matrix(_) => {
            tasks.extend(ast.children(id).into_iter().map(CheckTask::Enter));
            tasks.push(CheckTask::Leave(id));
        }
    }
    // Reverse, so that tasks are popped in the order they were pushed.
    tasks[first..].reverse();
    Ok(())
}

fn leave(ast: &mut Ast, id: ExprId) -> Result<(), RawParseError> {
    let span = ast.span(id);
    match ast.expr(id) {
        Expr::Binary(_) => check_binary(ast, id),
        Expr::Unary { expr, .. } => match ast.value_type(*expr) {
            ValueType::Scalar | ValueType::Vector => Ok(()),
            other => {
                let expected = "unary expression only allowed on expressions of type scalar or instant vector";
                Err(RawParseError::new(span, format!("{expected}, got \"{other}\"")))
            }
        },
        Expr::Subquery(subquery) => match ast.value_type(subquery.expr) {
            ValueType::Vector => Ok(()),
            other => {
                let got = other.raw_name();
                Err(RawParseError::new(span, format!("subquery is only allowed on instant vector, got {got} instead")))
            }
        },
        _ => Ok(()),
    }
}

fn expect(ast: &Ast, operand: ExprId, expected: ValueType, role: OperandRole) -> Result<(), RawParseError> {
    let got = ast.value_type(operand);
    if got == expected {
        return Ok(());
    }
    let role = match role {
        OperandRole::Aggregation => "aggregation expression".to_owned(),
        OperandRole::Parameter => "aggregation parameter".to_owned(),
        OperandRole::Call(name) => format!("call to function \"{name}\""),
    };
    Err(RawParseError::new(ast.span(operand), format!("expected type {expected} in {role}, got {got}")))
}

fn check_selector(selector: &VectorSelector, span: Span) -> Result<(), RawParseError> {
    if let Some(name) = &selector.name {
        let braced_matchers = &selector.matchers[..selector.matchers.len().saturating_sub(1)];
        return match braced_matchers.iter().find(|m| *m.name == *METRIC_NAME) {
            None => Ok(()),
            Some(duplicate) => {
                let names = format!("{} or {}", Quoted(name), Quoted(&duplicate.value));
                Err(RawParseError::new(span, format!("metric name must not be set twice: {names}")))
            }
        };
    }
    if selector.matchers.iter().all(|m| m.matches_empty()) {
        return Err(RawParseError::new(span, "vector selector must contain at least one non-empty matcher"));
    }
    Ok(())
}

fn check_arity(call: &Call, span: Span) -> Result<(), RawParseError> {
    let function = call.function;
    let (declared, got) = (function.args.len(), call.args.len());
    // `variadic` says how often the last declared argument may appear: 0 means exactly once, n > 0 up to n times, and
    // -1 any number of times.
    let required = declared.saturating_sub(1);
    let max_args = required + usize::try_from(function.variadic).unwrap_or(0);
    let expected = match function.variadic {
        0 if declared != got => declared.to_string(),
        0 => return Ok(()),
        _ if required > got => format!("at least {required}"),
        1.. if max_args < got => format!("at most {max_args}"),
        _ => return Ok(()),
    };
    let name = function.name;
    Err(RawParseError::new(span, format!("expected {expected} argument(s) in call to \"{name}\", got {got}")))
}

/// The second argument of `info` is a selector without a name: it selects labels, not series.
fn check_info(ast: &Ast, call: &Call) -> Result<(), RawParseError> {
    let (FunctionName::Info, Some(selector)) = (call.function.id, call.args.get(1)) else { return Ok(()) };
    expect(ast, *selector, ValueType::Vector, OperandRole::Call(call.function.name))?;
    match ast.expr(*selector) {
        Expr::Vector(vs) if vs.name.is_none() => Ok(()),
        Expr::Vector(_) => {
            Err(RawParseError::new(ast.span(*selector), "expected label selectors only, got vector selector instead"))
        }
        _ => Err(RawParseError::new(ast.span(*selector), "expected label selectors only")),
    }
}

fn push_arguments(call: &Call, tasks: &mut Vec<CheckTask>) {
    let types = call.function.args;
    for (at, operand) in call.args.iter().copied().enumerate() {
        let Some(expected) = types.get(at).or(types.last()).copied() else { return };
        // Skip the second argument of `info`: it was checked already, and may match everything.
        if call.function.id != FunctionName::Info || at != 1 {
            tasks.push(CheckTask::Enter(operand));
        }
        tasks.push(CheckTask::Expect { operand, expected, role: OperandRole::Call(call.function.name) });
    }
}

fn check_binary(ast: &mut Ast, id: ExprId) -> Result<(), RawParseError> {
    let Expr::Binary(binary) = ast.expr(id) else { return Ok(()) };
    let span = ast.span(id);
    let op = binary.op;
    let (left, right) = (ast.value_type(binary.lhs), ast.value_type(binary.rhs));
    let operator = || operator_span(&ast.text, ast.span(binary.lhs), ast.span(binary.rhs));
    if binary.return_bool && !op.is_comparison() {
        return Err(RawParseError::new(operator(), "bool modifier can only be used on comparison operators"));
    }
    let both_scalars = left == ValueType::Scalar && right == ValueType::Scalar;
    if op.is_comparison() && !binary.return_bool && both_scalars {
        return Err(RawParseError::new(operator(), "comparisons between scalars must use BOOL modifier"));
    }
    let Some(matching) = &binary.matching else { return Ok(()) };
    if let Some(label) = matching.labels.iter().find(|label| matching.on && matching.include.contains(label)) {
        let message = format!("label {} must not occur in ON and GROUP clause at once", Quoted(label));
        return Err(RawParseError::new(operator(), message));
    }
    for (operand, value_type) in [(binary.lhs, left), (binary.rhs, right)] {
        if !matches!(value_type, ValueType::Scalar | ValueType::Vector) {
            let message = "binary expression must contain only scalar and instant vector types";
            return Err(RawParseError::new(ast.span(operand), message));
        }
    }
    let has_fill = matching.fill_left.is_some() || matching.fill_right.is_some();
    let both_vectors = left == ValueType::Vector && right == ValueType::Vector;
    let error_message = match both_vectors {
        false if !matching.labels.is_empty() => "vector matching only allowed between instant vectors".to_owned(),
        false if has_fill => "filling in missing series only allowed between instant vectors".to_owned(),
        false if op.is_set() => format!("set operator \"{op}\" not allowed in binary scalar expression"),
        true if op.is_set() && matching.cardinality != Cardinality::OneToOne => {
            format!("no grouping allowed for \"{op}\" operation")
        }
        true if op.is_set() && has_fill => "filling in missing series not allowed for set operators".to_owned(),
        _ => return complete_matching(ast, id, both_vectors),
    };
    Err(RawParseError::new(span, error_message))
}

/// Removes the vector matching unless both operands are vectors. For a set operator, makes it many-to-many.
fn complete_matching(ast: &mut Ast, id: ExprId, both_vectors: bool) -> Result<(), RawParseError> {
    if let Expr::Binary(binary) = ast.expr_mut(id) {
        match &mut binary.matching {
            Some(matching) if both_vectors && binary.op.is_set() => matching.cardinality = Cardinality::ManyToMany,
            Some(_) if both_vectors => {}
            matching => *matching = None,
        }
    }
    Ok(())
}

/// The span from the operator to its last modifier.
fn operator_span(text: &str, lhs: Span, rhs: Span) -> Span {
    let between = text.get(lhs.end as usize..rhs.start as usize).unwrap_or_default();
    let is_space = |c: char| matches!(c, ' ' | '\t' | '\n' | '\r');
    let start = lhs.end as usize + (between.len() - between.trim_start_matches(is_space).len());
    let end = lhs.end as usize + between.trim_end_matches(is_space).len();
    // Prometheus ends this span at the last character, not after it.
    Span::new(start, end.saturating_sub(1).max(start))
}
