//! Vector selectors and literal label sets.
//!
//! *Invariants:* a name before the braces becomes the last matcher.
//!
//! *Not here:* rejecting selectors that match everything (`promql::check`).

use std::sync::Arc;

use super::{PATTERN_BYTES, Parser, SyntaxContext};
use crate::promql::ast::{Expr, ExprId, Shift, VectorSelector};
use crate::promql::error::RawParseError;
use crate::promql::operator::BinaryOp;
use crate::promql::token::{Token, TokenKind};
use crate::regexp::{check_length, working_bytes};
use crate::{Labels, LabelsBuilder, METRIC_NAME, MatchOp, Matcher};

const MATCHING: &str = "label matching";
const MATCHER: SyntaxContext = SyntaxContext { construct: MATCHING, expected: "identifier or \"}\"" };
const OPERATOR: SyntaxContext = SyntaxContext { construct: MATCHING, expected: "label matching operator" };
const VALUE: SyntaxContext = SyntaxContext { construct: MATCHING, expected: "string" };
const SEPARATOR: SyntaxContext = SyntaxContext { construct: MATCHING, expected: "\",\" or \"}\"" };
const SET: &str = "label set";
const SET_ITEM: SyntaxContext = SyntaxContext { construct: SET, expected: "identifier or \"}\"" };
const SET_OPERATOR: SyntaxContext = SyntaxContext { construct: SET, expected: "\"=\"" };
const SET_VALUE: SyntaxContext = SyntaxContext { construct: SET, expected: "string" };
const SET_SEPARATOR: SyntaxContext = SyntaxContext { construct: SET, expected: "\",\" or \"}\"" };
const NO_CONTEXT: SyntaxContext = SyntaxContext { construct: "", expected: "" };

impl Parser<'_> {
    /// Parses a selector that starts with `name` (already consumed) or with a brace.
    pub(super) fn vector_selector(&mut self, name: Option<Token>) -> Result<ExprId, RawParseError> {
        let start = name.map_or(self.peek()?.span, |token| token.span);
        let mut span = start;
        let mut matchers = Vec::new();
        if self.peek()?.kind == TokenKind::LeftBrace {
            matchers = self.matchers()?;
            span.end = self.last_closing;
        }
        let name = name.map(|token| token.text(self.text));
        matchers.reserve_exact(1);
        matchers.extend(name.map(|name| Matcher::equal(METRIC_NAME, name)));
        let selector = VectorSelector {
            name: name.map(Arc::from),
            matchers,
            shift: Shift::default(),
            anchored: false,
            smoothed: false,
        };
        Ok(self.push(Expr::Vector(Box::new(selector)), span))
    }

    /// Parses the entire input as one selector.
    pub(super) fn whole_selector(&mut self) -> Result<Vec<Matcher>, RawParseError> {
        let token = self.peek()?;
        let name = match token.kind {
            TokenKind::LeftBrace => None,
            kind if kind.is_metric_name() => Some(self.take()?),
            _ => return Err(self.unexpected(token, NO_CONTEXT)),
        };
        let id = self.vector_selector(name)?;
        self.expect(TokenKind::Eof, NO_CONTEXT)?;
        Ok(match self.ast.expr_mut(id) {
            Expr::Vector(selector) => std::mem::take(&mut selector.matchers),
            _ => Vec::new(),
        })
    }

    fn matchers(&mut self) -> Result<Vec<Matcher>, RawParseError> {
        self.take()?;
        let mut matchers = Vec::new();
        while self.take_if(TokenKind::RightBrace)?.is_none() {
            matchers.push(self.matcher()?);
            if self.peek()?.kind != TokenKind::RightBrace {
                self.expect(TokenKind::Comma, SEPARATOR)?;
            }
        }
        Ok(matchers)
    }

    /// `label="value"`, `"label"=~"value"`, or the name of the metric as a string.
    fn matcher(&mut self) -> Result<Matcher, RawParseError> {
        let label = self.peek()?;
        let name = match label.kind {
            TokenKind::Identifier => label.text(self.text).to_owned(),
            TokenKind::String => self.utf8_string(label)?,
            _ => return Err(self.unexpected(label, MATCHER)),
        };
        self.take()?;
        let operator = self.peek()?;
        let op = match operator.kind {
            TokenKind::Assign => MatchOp::Equal,
            TokenKind::Op(BinaryOp::Ne) => MatchOp::NotEqual,
            TokenKind::EqualRegex => MatchOp::Regex,
            TokenKind::NotEqualRegex => MatchOp::NotRegex,
            _ if label.kind == TokenKind::String => return Ok(Matcher::equal(METRIC_NAME, &name)),
            _ => return Err(self.unexpected(operator, OPERATOR)),
        };
        self.take()?;
        let value = self.expect(TokenKind::String, VALUE)?;
        let pattern = self.utf8_string(value)?;
        let span = label.span.to(value.span);
        let is_regex = matches!(op, MatchOp::Regex | MatchOp::NotRegex);
        if is_regex && !self.options.long_patterns {
            check_length(&pattern).map_err(|message| RawParseError::new(span, message))?;
        }
        if is_regex {
            // Reserve memory before compiling: for the patterns compiled so far, and for parsing this one.
            self.reserve(self.pattern_bytes + working_bytes(&pattern), span)?;
        }
        // `accepted` skips the length check, which was made above if it applies.
        let matcher = Matcher::accepted(&name, op, &pattern).map_err(|message| RawParseError::new(span, message))?;
        self.pattern_bytes += matcher.pattern_bytes();
        if self.pattern_bytes > PATTERN_BYTES {
            let limit = PATTERN_BYTES;
            return Err(RawParseError::new(span, format!("compiled regular expressions take more than {limit} bytes")));
        }
        Ok(matcher)
    }

    /// Parses `name{a="b"}`, where both parts are optional; returns the labels and the byte offset after them.
    pub(super) fn metric(&mut self) -> Result<(Labels, usize), RawParseError> {
        let mut labels = LabelsBuilder::new();
        let token = self.peek()?;
        let mut end = 0;
        if token.kind.is_metric_name() {
            self.take()?;
            end = token.span.end as usize;
            // Without braces, sample values follow the name. They are not PromQL tokens, so do not scan them.
            if !self.text[end..].trim_start_matches([' ', '\t']).starts_with('{') {
                return Ok((labels.set(METRIC_NAME, token.text(self.text)).build(), end));
            }
        }
        if self.take_if(TokenKind::LeftBrace)?.is_some() {
            self.label_set(&mut labels)?;
            end = self.last_closing as usize;
        }
        if token.kind.is_metric_name() {
            labels.set(METRIC_NAME, token.text(self.text));
        }
        Ok((labels.build(), end))
    }

    fn label_set(&mut self, labels: &mut LabelsBuilder) -> Result<(), RawParseError> {
        while self.take_if(TokenKind::RightBrace)?.is_none() {
            let label = self.peek()?;
            let name = match label.kind {
                TokenKind::Identifier => label.text(self.text).to_owned(),
                TokenKind::String => self.utf8_string(label)?,
                _ => return Err(self.unexpected(label, SET_ITEM)),
            };
            self.take()?;
            if self.peek()?.kind != TokenKind::Assign && label.kind == TokenKind::String {
                labels.set(METRIC_NAME, &name);
            } else {
                self.expect(TokenKind::Assign, SET_OPERATOR)?;
                let value = self.expect(TokenKind::String, SET_VALUE)?;
                labels.set(&name, &self.utf8_string(value)?);
            }
            if self.peek()?.kind != TokenKind::RightBrace {
                self.expect(TokenKind::Comma, SET_SEPARATOR)?;
            }
        }
        Ok(())
    }
}
