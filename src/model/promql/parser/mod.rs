//! Parses query text into an AST.
//!
//! *Terms:*
//! - *frame*: an operator, parenthesis or call that awaits an operand;
//! - *duration expression*: arithmetic in a range, subquery step or offset, such as `[5m + step()]`.
//!
//! *Flow:*
//! 1. `expression` pulls tokens from the lexer, alternating between operands and operators.
//! 2. It delegates to `selector`, `range`, `duration` and `modifiers`.
//! 3. `check` validates the finished AST.
//!
//! *Invariants:* the first error found is reported, with Prometheus' message and position. Expressions are parsed
//! with an explicit stack, so nesting cannot overflow the call stack. Duration expressions recurse, but at most
//! [`DURATION_LIMIT`] deep.
//!
//! *Not here:* types (`check`), tokens (`lexer`), sample values of test scripts (`series_values`).

use std::sync::Arc;

use super::ast::{Ast, Expr, ExprId, Node};
use super::check;
use super::error::{ParseError, RawParseError};
use super::lexer::Lexer;
use super::operator::BinaryOp;
use super::position::Span;
use super::token::{Token, TokenKind};
use crate::{Labels, Matcher};

mod duration;
mod expression;
mod modifiers;
mod range;
mod selector;

/// Maximum number of operands, signs and parentheses in one duration expression.
const DURATION_LIMIT: usize = 200;

/// Maximum total size of a query's compiled regular expressions.
pub const PATTERN_BYTES: usize = 64 << 20;

/// The parser reserves memory from its caller (`admit` in `parse_within`) in multiples of this size.
const RESERVATION_BYTES: usize = 64 << 10;

/// Parts of the language that Prometheus hides behind feature flags.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ParseOptions {
    /// Functions and aggregations marked as experimental.
    pub experimental_functions: bool,
    /// `anchored` and `smoothed`.
    pub extended_range_selectors: bool,
    /// `fill`, `fill_left`, `fill_right`.
    pub fill_modifiers: bool,
    /// Allows regular expressions of any length, for queries that another cluster node has already accepted.
    pub long_patterns: bool,
}

impl ParseOptions {
    /// Enables all language features. `long_patterns` stays off.
    pub fn all() -> Self {
        Self { experimental_functions: true, extended_range_selectors: true, fill_modifiers: true, ..Self::default() }
    }
}

/// Parses and type-checks a query.
pub fn parse(text: &str, options: ParseOptions) -> Result<Ast, ParseError> {
    parse_within(text, options, usize::MAX, &|_| true)
}

/// Like [`parse`], but rejects a query whose AST and parser stack exceed `max_bytes`. The parser also requests memory
/// from `admit` for the AST, the stack and regular expressions, and fails if `admit` returns `false`.
pub fn parse_within(
    text: &str,
    options: ParseOptions,
    max_bytes: usize,
    admit: &dyn Fn(usize) -> bool,
) -> Result<Ast, ParseError> {
    let mut parser = Parser::new(text, options);
    (parser.max_bytes, parser.admit) = (max_bytes, admit);
    let parsed = parser.whole_expression().and_then(|root| {
        parser.ast.root = root;
        check::check(&mut parser.ast)
    });
    match parsed {
        Ok(()) => Ok(parser.ast),
        Err(error) => Err(ParseError::new(error, text)),
    }
}

/// Parses a series selector (`match[]`) into matchers, with the name matcher last. They may all match the empty string;
/// callers that need a non-empty matcher must check [`Matcher::matches_empty`].
pub fn parse_selector(text: &str) -> Result<Vec<Matcher>, ParseError> {
    let mut parser = Parser::new(text, ParseOptions::all());
    parser.whole_selector().map_err(|error| ParseError::new(error, text))
}

/// Parses the metric at the start of a series description (`metric{a="b"} …`); returns its labels and end offset.
pub fn parse_metric(text: &str) -> Result<(Labels, usize), ParseError> {
    let mut parser = Parser::new(text, ParseOptions::all());
    parser.metric().map_err(|error| ParseError::new(error, text))
}

/// The construct being parsed and the tokens expected, for syntax error messages.
#[derive(Clone, Copy)]
struct SyntaxContext {
    construct: &'static str,
    expected: &'static str,
}

struct Parser<'a> {
    text: &'a str,
    lexer: Lexer<'a>,
    peeked: Option<Token>,
    /// End offset of the most recently consumed `)`, `]`, `}`, number or duration.
    last_closing: u32,
    options: ParseOptions,
    ast: Ast,
    stack: Vec<expression::ParseFrame>,
    /// Number of operands, signs and parentheses that the current duration expression may still have.
    duration_budget: usize,
    /// Bytes of compiled regular expressions.
    pattern_bytes: usize,
    /// Heap bytes owned by AST nodes.
    node_bytes: usize,
    max_bytes: usize,
    admit: &'a dyn Fn(usize) -> bool,
    /// Bytes granted by `admit`.
    admitted: usize,
}

impl<'a> Parser<'a> {
    fn new(text: &'a str, options: ParseOptions) -> Self {
        Self {
            text,
            lexer: Lexer::new(text),
            peeked: None,
            last_closing: 0,
            options,
            ast: Ast { nodes: Vec::new(), root: ExprId(0), text: Arc::from(text) },
            stack: Vec::new(),
            duration_budget: 0,
            pattern_bytes: 0,
            node_bytes: 0,
            max_bytes: usize::MAX,
            admit: &|_| true,
            admitted: 0,
        }
    }

    fn peek(&mut self) -> Result<Token, RawParseError> {
        match self.peeked {
            Some(token) => Ok(token),
            None => Ok(*self.peeked.insert(self.lexer.next()?)),
        }
    }

    fn take(&mut self) -> Result<Token, RawParseError> {
        let token = self.peek()?;
        if self.held_bytes() > self.max_bytes {
            let message = format!("query is too large: parsing it takes more than {} bytes", self.max_bytes);
            return Err(RawParseError::new(token.span, message));
        }
        self.reserve(0, token.span)?;
        self.peeked = None;
        if matches!(
            token.kind,
            TokenKind::RightBrace
                | TokenKind::RightParen
                | TokenKind::RightBracket
                | TokenKind::Duration
                | TokenKind::Number
        ) {
            self.last_closing = token.span.end;
        }
        Ok(token)
    }

    fn take_if(&mut self, kind: TokenKind) -> Result<Option<Token>, RawParseError> {
        if self.peek()?.kind == kind { self.take().map(Some) } else { Ok(None) }
    }

    /// Consumes a token of the given kind, or fails with a syntax error.
    fn expect(&mut self, kind: TokenKind, context: SyntaxContext) -> Result<Token, RawParseError> {
        let token = self.peek()?;
        if token.kind == kind { self.take() } else { Err(self.unexpected(token, context)) }
    }

    fn unexpected(&self, token: Token, context: SyntaxContext) -> RawParseError {
        let mut message = format!("unexpected {}", token.describe(self.text));
        if !context.construct.is_empty() {
            message = format!("{message} in {}", context.construct);
        }
        if !context.expected.is_empty() {
            message = format!("{message}, expected {}", context.expected);
        }
        RawParseError::new(token.span, message)
    }

    /// Consumes an optional sign; the flag is true for `-`.
    fn sign(&mut self) -> Result<Option<(bool, Span)>, RawParseError> {
        let token = self.peek()?;
        Ok(match token.kind {
            TokenKind::Op(op @ (BinaryOp::Add | BinaryOp::Sub)) => {
                self.take()?;
                Some((op == BinaryOp::Sub, token.span))
            }
            _ => None,
        })
    }

    /// The value of a number or duration token, and whether it is a duration; `None` for other tokens.
    fn literal(&mut self) -> Result<Option<(f64, bool, Span)>, RawParseError> {
        let token = self.peek()?;
        let (value, duration) = match token.kind {
            TokenKind::Number => (super::literal::number(token.text(self.text)), false),
            TokenKind::Duration => (super::literal::duration_seconds(token.text(self.text)), true),
            _ => return Ok(None),
        };
        self.take()?;
        value.map(|v| Some((v, duration, token.span))).map_err(|message| RawParseError::new(token.span, message))
    }

    /// The text of a string token, which must be UTF-8 here because it names a label or is a label's value.
    fn utf8_string(&self, token: Token) -> Result<String, RawParseError> {
        String::from_utf8(super::literal::unquote(token.text(self.text)))
            .map_err(|_| RawParseError::new(token.span, "label names and values must be valid UTF-8"))
    }

    fn push(&mut self, expr: Expr, span: Span) -> ExprId {
        self.node_bytes += expr.heap_bytes();
        self.ast.push(expr, span)
    }

    /// Raises the reservation with `admit` to at least [`Self::held_bytes`] plus `extra_bytes`.
    fn reserve(&mut self, extra_bytes: usize, span: Span) -> Result<(), RawParseError> {
        let missing = (self.held_bytes() + extra_bytes).saturating_sub(self.admitted);
        if missing == 0 {
            return Ok(());
        }
        let increment = missing.next_multiple_of(RESERVATION_BYTES);
        if !(self.admit)(increment) {
            return Err(RawParseError::new(span, "not enough memory to parse the query".to_owned()));
        }
        self.admitted += increment;
        Ok(())
    }

    /// Size of the AST and the parser stack. A `Vec` counts three times: while it doubles, it holds both buffers.
    fn held_bytes(&self) -> usize {
        let lists = size_of::<Node>() * self.ast.nodes.len() + size_of::<expression::ParseFrame>() * self.stack.len();
        self.node_bytes + 3 * lists
    }
}

#[cfg(test)]
mod tests;
