//! Operator-precedence parsing of expressions.
//!
//! *Invariants:* the stack holds the constructs awaiting an operand, outermost first. Before an operator is pushed,
//! pending operators that bind first are applied. Precedence, lowest first: `or`; `and unless`; comparisons and
//! `</ >/`; `+ -`; `* / % atan2` and signs; `^`.
//!
//! *Not here:* selectors (`selector`), ranges (`range`), operator modifiers (`modifiers`).

use super::{Parser, SyntaxContext};
use crate::promql::ast::{Aggregate, Binary, Call, Expr, ExprId, Matching};
use crate::promql::error::RawParseError;
use crate::promql::literal;
use crate::promql::operator::{AggregateOp, BinaryOp};
use crate::promql::position::Span;
use crate::promql::signature::Function;
use crate::promql::token::{Keyword, Token, TokenKind};

/// Precedence of a unary sign.
const SIGN_PRECEDENCE: u8 = 5;

const AGGREGATION: SyntaxContext = SyntaxContext { construct: "aggregation", expected: "" };
const NO_CONTEXT: SyntaxContext = SyntaxContext { construct: "", expected: "" };

/// An unfinished construct awaiting an operand.
pub(super) enum ParseFrame {
    Sign { negative: bool, start: u32 },
    Binary { op: BinaryOp, lhs: ExprId, return_bool: bool, matching: Box<Matching> },
    Paren { start: u32 },
    Call { name: Token, args: Vec<ExprId> },
    Aggregate { op: AggregateOp, start: u32, grouping: Option<Grouping>, args: Vec<ExprId> },
}

/// `by (…)` or `without (…)`.
pub(super) struct Grouping {
    without: bool,
    labels: Vec<std::sync::Arc<str>>,
}

/// The element that the parser expects next.
enum ParseState {
    Operand,
    Operator(ExprId),
    Done(ExprId),
}

fn precedence(op: BinaryOp) -> u8 {
    match op {
        BinaryOp::Or => 1,
        BinaryOp::And | BinaryOp::Unless => 2,
        BinaryOp::Add | BinaryOp::Sub => 4,
        BinaryOp::Mul | BinaryOp::Div | BinaryOp::Mod | BinaryOp::Atan2 => SIGN_PRECEDENCE,
        BinaryOp::Pow => 6,
        _ => 3,
    }
}

impl Parser<'_> {
    pub(super) fn whole_expression(&mut self) -> Result<ExprId, RawParseError> {
        if self.peek()?.kind == TokenKind::Eof {
            return Err(RawParseError::new(Span::default(), "no expression found in input"));
        }
        let mut next = ParseState::Operand;
        loop {
            next = match next {
                ParseState::Operand => self.operand()?,
                ParseState::Operator(value) => self.operator(value)?,
                ParseState::Done(root) => return Ok(root),
            };
        }
    }

    fn operand(&mut self) -> Result<ParseState, RawParseError> {
        if let Some((value, duration, span)) = self.literal()? {
            return Ok(ParseState::Operator(self.push(Expr::Number { value, duration }, span)));
        }
        if let Some((negative, span)) = self.sign()? {
            self.stack.push(ParseFrame::Sign { negative, start: span.start });
            return Ok(ParseState::Operand);
        }
        let token = self.peek()?;
        match token.kind {
            TokenKind::String => {
                self.take()?;
                let bytes = literal::unquote(token.text(self.text)).into_boxed_slice();
                Ok(ParseState::Operator(self.push(Expr::String(bytes), token.span)))
            }
            TokenKind::LeftParen => {
                self.take()?;
                self.stack.push(ParseFrame::Paren { start: token.span.start });
                Ok(ParseState::Operand)
            }
            TokenKind::LeftBrace => Ok(ParseState::Operator(self.vector_selector(None)?)),
            TokenKind::Aggregate(op) => self.aggregate(op),
            kind if kind.is_metric_name() => self.call_or_selector(),
            _ => Err(self.unexpected_here(token)),
        }
    }

    /// Parses a name as a function call if a parenthesis follows, otherwise as a selector.
    fn call_or_selector(&mut self) -> Result<ParseState, RawParseError> {
        let name = self.take()?;
        let callable =
            name.kind == TokenKind::Identifier || matches!(name.kind, TokenKind::Word(word) if word.is_function());
        if !callable || self.take_if(TokenKind::LeftParen)?.is_none() {
            return Ok(ParseState::Operator(self.vector_selector(Some(name))?));
        }
        if self.take_if(TokenKind::RightParen)?.is_some() {
            return self.close_call(name, Vec::new()).map(ParseState::Operator);
        }
        self.stack.push(ParseFrame::Call { name, args: Vec::new() });
        Ok(ParseState::Operand)
    }

    fn aggregate(&mut self, op: AggregateOp) -> Result<ParseState, RawParseError> {
        let name = self.take()?;
        let start = name.span.start;
        let next = self.peek()?.kind;
        if !matches!(next, TokenKind::LeftParen | TokenKind::Word(Keyword::By | Keyword::Without)) {
            return Ok(ParseState::Operator(self.vector_selector(Some(name))?));
        }
        let grouping = self.grouping()?;
        self.expect(TokenKind::LeftParen, AGGREGATION)?;
        if self.take_if(TokenKind::RightParen)?.is_some() {
            return self.close_aggregate(op, start, grouping, Vec::new()).map(ParseState::Operator);
        }
        self.stack.push(ParseFrame::Aggregate { op, start, grouping, args: Vec::new() });
        Ok(ParseState::Operand)
    }

    fn grouping(&mut self) -> Result<Option<Grouping>, RawParseError> {
        let without = match self.peek()?.kind {
            TokenKind::Word(Keyword::By) => false,
            TokenKind::Word(Keyword::Without) => true,
            _ => return Ok(None),
        };
        self.take()?;
        Ok(Some(Grouping { without, labels: self.label_list()? }))
    }

    /// Parses the token after operand `value`: a postfix modifier, a binary operator or the end of an expression.
    fn operator(&mut self, value: ExprId) -> Result<ParseState, RawParseError> {
        let token = self.peek()?;
        match token.kind {
            TokenKind::LeftBracket => self.range(value).map(ParseState::Operator),
            TokenKind::At => self.at(value).map(ParseState::Operator),
            TokenKind::Word(Keyword::Offset) => self.offset(value).map(ParseState::Operator),
            TokenKind::Word(Keyword::Anchored) => self.anchored_or_smoothed(value, true).map(ParseState::Operator),
            TokenKind::Word(Keyword::Smoothed) => self.anchored_or_smoothed(value, false).map(ParseState::Operator),
            TokenKind::Op(op) => {
                let lhs = self.reduce(value, Some(op))?;
                self.take()?;
                let (return_bool, matching) = self.binary_modifiers()?;
                self.stack.push(ParseFrame::Binary { op, lhs, return_bool, matching: Box::new(matching) });
                Ok(ParseState::Operand)
            }
            _ => {
                let value = self.reduce(value, None)?;
                self.close(value, token)
            }
        }
    }

    /// Handles the token after a complete expression, which must end an argument, a parenthesis or the query.
    fn close(&mut self, value: ExprId, token: Token) -> Result<ParseState, RawParseError> {
        match (self.stack.pop(), token.kind) {
            (None, TokenKind::Eof) => Ok(ParseState::Done(value)),
            (Some(ParseFrame::Paren { start }), TokenKind::RightParen) => {
                self.take()?;
                let span = Span { start, end: token.span.end };
                Ok(ParseState::Operator(self.push(Expr::Paren(value), span)))
            }
            (Some(ParseFrame::Call { name, mut args }), TokenKind::RightParen) => {
                self.take()?;
                args.push(value);
                self.close_call(name, args).map(ParseState::Operator)
            }
            (Some(ParseFrame::Aggregate { op, start, grouping, mut args }), TokenKind::RightParen) => {
                self.take()?;
                args.push(value);
                self.close_aggregate(op, start, grouping, args).map(ParseState::Operator)
            }
            (Some(mut frame @ (ParseFrame::Call { .. } | ParseFrame::Aggregate { .. })), TokenKind::Comma) => {
                self.take()?;
                if let ParseFrame::Call { args, .. } | ParseFrame::Aggregate { args, .. } = &mut frame {
                    args.push(value);
                }
                self.stack.push(frame);
                if !self.peek()?.kind.starts_expression() {
                    return Err(RawParseError::new(token.span, "trailing commas not allowed in function call args"));
                }
                Ok(ParseState::Operand)
            }
            (frame, _) => {
                self.stack.extend(frame);
                Err(self.unexpected_here(token))
            }
        }
    }

    /// Applies the pending operators that bind to `value` before `op` does. If `op` is `None`, applies all of them up
    /// to the enclosing parenthesis.
    fn reduce(&mut self, mut value: ExprId, op: Option<BinaryOp>) -> Result<ExprId, RawParseError> {
        loop {
            let pending = match self.stack.last() {
                Some(ParseFrame::Sign { .. }) => SIGN_PRECEDENCE,
                Some(ParseFrame::Binary { op, .. }) => precedence(*op),
                _ => return Ok(value),
            };
            // Operators of one precedence associate to the left, `^` to the right.
            if op.is_some_and(|op| precedence(op) > pending || op == BinaryOp::Pow && pending == precedence(op)) {
                return Ok(value);
            }
            value = match self.stack.pop() {
                Some(ParseFrame::Sign { negative, start }) => self.apply_sign(negative, start, value),
                Some(ParseFrame::Binary { op, lhs, return_bool, matching }) => {
                    self.apply_binary(op, lhs, value, return_bool, *matching)?
                }
                _ => return Ok(value),
            };
        }
    }

    fn apply_sign(&mut self, negative: bool, start: u32, operand: ExprId) -> ExprId {
        let node = &mut self.ast.nodes[operand.0 as usize];
        if let Expr::Number { value, .. } = &mut node.expr {
            if negative {
                *value = -*value;
            }
            node.span.start = start;
            return operand;
        }
        let span = Span { start, end: node.span.end };
        self.push(Expr::Unary { negative, expr: operand }, span)
    }

    fn apply_binary(
        &mut self,
        op: BinaryOp,
        lhs: ExprId,
        rhs: ExprId,
        return_bool: bool,
        matching: Matching,
    ) -> Result<ExprId, RawParseError> {
        let span = self.ast.span(lhs).to(self.ast.span(rhs));
        let has_fill = matching.fill_left.is_some() || matching.fill_right.is_some();
        if has_fill && !self.options.fill_modifiers {
            return Err(RawParseError::new(span, "binop fill modifiers are experimental and not enabled"));
        }
        let binary = Binary { op, lhs, rhs, return_bool, matching: Some(matching) };
        Ok(self.push(Expr::Binary(Box::new(binary)), span))
    }

    fn close_call(&mut self, name: Token, args: Vec<ExprId>) -> Result<ExprId, RawParseError> {
        let text = name.text(self.text);
        // Function names that are also keywords are case-insensitive.
        let function = match name.kind {
            TokenKind::Word(_) => Function::by_name(&text.to_ascii_lowercase()),
            _ => Function::by_name(text),
        };
        let Some(function) = function else {
            return Err(RawParseError::new(name.span, format!("unknown function with name \"{text}\"")));
        };
        if function.experimental && !self.options.experimental_functions {
            return Err(RawParseError::new(name.span, format!("function \"{text}\" is not enabled")));
        }
        // `last_closing` is the end of the `)` that was just consumed.
        let span = Span { start: name.span.start, end: self.last_closing };
        Ok(self.push(Expr::Call(Call { function, args }), span))
    }

    fn close_aggregate(
        &mut self,
        op: AggregateOp,
        start: u32,
        mut grouping: Option<Grouping>,
        args: Vec<ExprId>,
    ) -> Result<ExprId, RawParseError> {
        if grouping.is_none() {
            grouping = self.grouping()?;
        }
        let span = Span { start, end: self.last_closing };
        let (param, expr) = match (op.has_param(), &*args) {
            (_, []) => return Err(RawParseError::new(span, "no arguments for aggregate expression provided")),
            _ if op.is_experimental() && !self.options.experimental_functions => {
                let flag = "must be enabled with --enable-feature=promql-experimental-functions";
                return Err(RawParseError::new(span, format!("{op}() is experimental and {flag}")));
            }
            (false, [expr]) => (None, *expr),
            (true, [param, expr]) => (Some(*param), *expr),
            (has_param, _) => {
                let message = format!(
                    "wrong number of arguments for aggregate expression provided, expected {}, got {}",
                    1 + usize::from(has_param),
                    args.len()
                );
                return Err(RawParseError::new(span, message));
            }
        };
        let Grouping { without, labels } = grouping.unwrap_or(Grouping { without: false, labels: Vec::new() });
        let aggregate = Aggregate { op, expr, param, without, grouping: labels };
        Ok(self.push(Expr::Aggregate(Box::new(aggregate)), span))
    }

    /// The error for an unexpected token, which mentions an enclosing aggregation if there is one.
    fn unexpected_here(&self, token: Token) -> RawParseError {
        let in_aggregation = self.stack.iter().any(|frame| matches!(frame, ParseFrame::Aggregate { .. }));
        self.unexpected(token, if in_aggregation { AGGREGATION } else { NO_CONTEXT })
    }
}
