//! Duration expressions: arithmetic over numbers, durations, `step()`, `range()`, `min_of` and `max_of`.
//!
//! *Invariants:* a single literal, signed or not, is parsed as `Expr::Number`. [`super::DURATION_LIMIT`] limits nesting
//! and length, which bounds recursion here and in `promql::duration` and `promql::printer`.
//!
//! *Not here:* values (`promql::duration`).

use super::{DURATION_LIMIT, Parser, SyntaxContext};
use crate::promql::ast::{DurationExpr, DurationOp, Expr, ExprId};
use crate::promql::error::RawParseError;
use crate::promql::operator::BinaryOp;
use crate::promql::position::Span;
use crate::promql::token::{Keyword, TokenKind};

/// The longest duration that fits in `i64` nanoseconds.
const MAX_SECONDS: f64 = 9_223_372_036.854_775;
/// Precedence of a unary sign, equal to that of `*`.
const SIGN_PRECEDENCE: u8 = 2;

fn operator(kind: TokenKind) -> Option<(DurationOp, u8)> {
    let TokenKind::Op(op) = kind else { return None };
    Some(match op {
        BinaryOp::Add => (DurationOp::Add, 1),
        BinaryOp::Sub => (DurationOp::Sub, 1),
        BinaryOp::Mul => (DurationOp::Mul, 2),
        BinaryOp::Div => (DurationOp::Div, 2),
        BinaryOp::Mod => (DurationOp::Mod, 2),
        BinaryOp::Pow => (DurationOp::Pow, 3),
        _ => return None,
    })
}

impl Parser<'_> {
    /// Parses a duration expression in brackets.
    pub(super) fn duration(&mut self, context: SyntaxContext) -> Result<ExprId, RawParseError> {
        self.duration_budget = DURATION_LIMIT;
        self.duration_operation(1, context)
    }

    /// Parses the duration after `offset`. Only a duration that starts with `(` takes in later operators: the offset
    /// of `a offset (5m) * 2` is 10m, but `a offset 5m * 2` and `a offset -(5m) * 2` multiply the vector.
    pub(super) fn duration_of_offset(&mut self, context: SyntaxContext) -> Result<ExprId, RawParseError> {
        self.duration_budget = DURATION_LIMIT;
        let sign = self.sign()?;
        let parenthesised = self.peek()?.kind == TokenKind::LeftParen;
        match sign {
            None if parenthesised => self.duration_operation(1, context),
            None => self.duration_primary(context),
            Some((negative, span)) => {
                let token = self.peek()?;
                if matches!(token.kind, TokenKind::Op(_)) {
                    return Err(self.unexpected(token, context));
                }
                let operand = self.duration_primary(context)?;
                self.signed_duration(negative, span, operand)
            }
        }
    }

    fn duration_operation(&mut self, min_precedence: u8, context: SyntaxContext) -> Result<ExprId, RawParseError> {
        let mut lhs = match self.sign()? {
            Some((negative, span)) => {
                self.spend_duration_budget(span)?;
                let operand = self.duration_operation(SIGN_PRECEDENCE + 1, context)?;
                self.signed_duration(negative, span, operand)?
            }
            None => self.duration_primary(context)?,
        };
        loop {
            let token = self.peek()?;
            let Some((op, precedence)) = operator(token.kind).filter(|(_, p)| *p >= min_precedence) else {
                return Ok(lhs);
            };
            self.take()?;
            let right_associative = op == DurationOp::Pow;
            let rhs = self.duration_operation(precedence + u8::from(!right_associative), context)?;
            if matches!(self.ast.expr(rhs), Expr::Number { value: 0., .. }) {
                match op {
                    DurationOp::Div => return Err(RawParseError::new(token.span, "division by zero")),
                    DurationOp::Mod => return Err(RawParseError::new(token.span, "modulo by zero")),
                    _ => {}
                }
            }
            let span = self.ast.span(lhs).to(self.ast.span(rhs));
            lhs = self.push_duration(op, Some(lhs), Some(rhs), span);
        }
    }

    fn duration_primary(&mut self, context: SyntaxContext) -> Result<ExprId, RawParseError> {
        let token = self.peek()?;
        self.spend_duration_budget(token.span)?;
        if let Some((value, duration, span)) = self.literal()? {
            let id = self.push(Expr::Number { value, duration }, span);
            return self.check_duration_range(id, span);
        }
        match token.kind {
            TokenKind::Word(Keyword::Step) => self.duration_variable(DurationOp::Step, context),
            TokenKind::Word(Keyword::Range) => self.duration_variable(DurationOp::Range, context),
            TokenKind::Word(Keyword::MinOf) => self.duration_function(DurationOp::Min, context),
            TokenKind::Word(Keyword::MaxOf) => self.duration_function(DurationOp::Max, context),
            TokenKind::LeftParen => self.duration_in_parens(context),
            _ => Err(self.unexpected(token, context)),
        }
    }

    fn duration_variable(&mut self, op: DurationOp, context: SyntaxContext) -> Result<ExprId, RawParseError> {
        let name = self.take()?;
        self.expect(TokenKind::LeftParen, context)?;
        let close = self.expect(TokenKind::RightParen, context)?;
        Ok(self.push_duration(op, None, None, name.span.to(close.span)))
    }

    fn duration_function(&mut self, op: DurationOp, context: SyntaxContext) -> Result<ExprId, RawParseError> {
        let name = self.take()?;
        self.expect(TokenKind::LeftParen, context)?;
        let lhs = self.duration_operation(1, context)?;
        self.expect(TokenKind::Comma, context)?;
        let rhs = self.duration_operation(1, context)?;
        let close = self.expect(TokenKind::RightParen, context)?;
        Ok(self.push_duration(op, Some(lhs), Some(rhs), name.span.to(close.span)))
    }

    fn duration_in_parens(&mut self, context: SyntaxContext) -> Result<ExprId, RawParseError> {
        let open = self.take()?;
        let inner = self.duration_operation(1, context)?;
        let close = self.expect(TokenKind::RightParen, context)?;
        if let Expr::Duration(expr) = self.ast.expr_mut(inner) {
            expr.wrapped = true;
            return Ok(inner);
        }
        // The `wrapped` flag records parentheses. A literal has no such flag, so wrap it in a unary plus that has one.
        let id = self.push_duration(DurationOp::Add, None, Some(inner), open.span.to(close.span));
        if let Expr::Duration(expr) = self.ast.expr_mut(id) {
            expr.wrapped = true;
        }
        Ok(id)
    }

    fn signed_duration(&mut self, negative: bool, sign: Span, operand: ExprId) -> Result<ExprId, RawParseError> {
        let span = sign.to(self.ast.span(operand));
        let node = &mut self.ast.nodes[operand.0 as usize];
        if let Expr::Number { value, .. } = &mut node.expr {
            if negative {
                *value = -*value;
            }
            node.span = span;
            return self.check_duration_range(operand, sign);
        }
        Ok(if negative { self.push_duration(DurationOp::Sub, None, Some(operand), span) } else { operand })
    }

    fn check_duration_range(&self, id: ExprId, error_span: Span) -> Result<ExprId, RawParseError> {
        match self.ast.expr(id) {
            Expr::Number { value, .. } if value.abs() > MAX_SECONDS || value.is_nan() => {
                Err(RawParseError::new(error_span, "duration out of range"))
            }
            _ => Ok(id),
        }
    }

    fn push_duration(&mut self, op: DurationOp, lhs: Option<ExprId>, rhs: Option<ExprId>, span: Span) -> ExprId {
        self.push(Expr::Duration(DurationExpr { op, lhs, rhs, wrapped: false }), span)
    }

    /// Counts one operand or sign against `DURATION_LIMIT`, and fails if the expression has too many.
    fn spend_duration_budget(&mut self, span: Span) -> Result<(), RawParseError> {
        match self.duration_budget.checked_sub(1) {
            Some(remaining) => self.duration_budget = remaining,
            None => {
                let message = format!("duration expression has more than {DURATION_LIMIT} parts");
                return Err(RawParseError::new(span, message));
            }
        }
        Ok(())
    }
}
