//! Binary operator modifiers and label lists.
//!
//! *Invariants:* the order is `bool`, `on`/`ignoring`, `group_left`/`group_right`, `fill…`; `group_…` needs `on` or
//! `ignoring`.
//!
//! *Not here:* which modifiers fit which operands (`promql::check`).

use std::sync::Arc;

use super::{Parser, SyntaxContext};
use crate::labels::quote_bytes;
use crate::promql::ast::{Cardinality, Matching};
use crate::promql::error::RawParseError;
use crate::promql::literal::unquote;
use crate::promql::token::{Keyword, TokenKind};

const LABEL: SyntaxContext = SyntaxContext { construct: "grouping opts", expected: "label" };
const OPEN: SyntaxContext = SyntaxContext { construct: "grouping opts", expected: "\"(\"" };
const SEPARATOR: SyntaxContext = SyntaxContext { construct: "grouping opts", expected: "\",\" or \")\"" };
const NO_CONTEXT: SyntaxContext = SyntaxContext { construct: "", expected: "" };

impl Parser<'_> {
    /// Parses the modifiers between an operator and its right operand; the flag is set for `bool`.
    pub(super) fn binary_modifiers(&mut self) -> Result<(bool, Matching), RawParseError> {
        let mut matching = Matching::default();
        let return_bool = self.take_if(TokenKind::Word(Keyword::Bool))?.is_some();
        let kind = self.peek()?.kind;
        if matches!(kind, TokenKind::Word(Keyword::On | Keyword::Ignoring)) {
            self.take()?;
            matching.on = kind == TokenKind::Word(Keyword::On);
            matching.labels = self.label_list()?;
            self.group_modifier(&mut matching)?;
        }
        self.fill_modifiers(&mut matching)?;
        Ok((return_bool, matching))
    }

    fn group_modifier(&mut self, matching: &mut Matching) -> Result<(), RawParseError> {
        matching.cardinality = match self.peek()?.kind {
            TokenKind::Word(Keyword::GroupLeft) => Cardinality::ManyToOne,
            TokenKind::Word(Keyword::GroupRight) => Cardinality::OneToMany,
            _ => return Ok(()),
        };
        self.take()?;
        let next = self.peek()?;
        let fill = matches!(next.kind, TokenKind::Word(Keyword::Fill | Keyword::FillLeft | Keyword::FillRight));
        if next.kind == TokenKind::LeftParen {
            matching.include = self.label_list()?;
        } else if !fill && !next.kind.starts_expression() {
            return Err(self.unexpected(next, OPEN));
        }
        Ok(())
    }

    fn fill_modifiers(&mut self, matching: &mut Matching) -> Result<(), RawParseError> {
        if self.take_if(TokenKind::Word(Keyword::Fill))?.is_some() {
            let value = self.fill_value()?;
            (matching.fill_left, matching.fill_right) = (Some(value), Some(value));
            return Ok(());
        }
        loop {
            match self.peek()?.kind {
                TokenKind::Word(Keyword::FillLeft) if matching.fill_left.is_none() => {
                    self.take()?;
                    matching.fill_left = Some(self.fill_value()?);
                }
                TokenKind::Word(Keyword::FillRight) if matching.fill_right.is_none() => {
                    self.take()?;
                    matching.fill_right = Some(self.fill_value()?);
                }
                _ => return Ok(()),
            }
        }
    }

    fn fill_value(&mut self) -> Result<f64, RawParseError> {
        self.expect(TokenKind::LeftParen, NO_CONTEXT)?;
        let negative = self.sign()?.is_some_and(|(negative, _)| negative);
        let Some((value, ..)) = self.literal()? else {
            let token = self.peek()?;
            return Err(self.unexpected(token, NO_CONTEXT));
        };
        self.expect(TokenKind::RightParen, NO_CONTEXT)?;
        Ok(if negative { -value } else { value })
    }

    /// `(a, b, "c.d")`; a trailing comma is allowed.
    pub(super) fn label_list(&mut self) -> Result<Vec<Arc<str>>, RawParseError> {
        self.expect(TokenKind::LeftParen, OPEN)?;
        let mut labels: Vec<Arc<str>> = Vec::new();
        while self.take_if(TokenKind::RightParen)?.is_none() {
            let token = self.peek()?;
            match token.kind {
                TokenKind::String => {
                    self.take()?;
                    let name = unquote(token.text(self.text));
                    match std::str::from_utf8(&name) {
                        Ok(name) if !name.is_empty() => labels.push(Arc::from(name)),
                        _ => {
                            let message = format!("invalid label name for grouping: {}", quote_bytes(&name));
                            return Err(RawParseError::new(token.span, message));
                        }
                    }
                }
                kind if kind.is_label() => {
                    self.take()?;
                    labels.push(Arc::from(token.text(self.text)));
                }
                _ => return Err(self.unexpected(token, LABEL)),
            }
            if self.peek()?.kind != TokenKind::RightParen {
                self.expect(TokenKind::Comma, SEPARATOR)?;
            }
        }
        Ok(labels)
    }
}
