//! Scans number and duration tokens.
//!
//! *Invariants:* a scanned token may still be invalid; `literal` checks its value.
//!
//! *Not here:* values (`promql::literal`).

use super::{LexResult, Lexer, is_alphanumeric};
use crate::labels::Quoted;
use crate::promql::token::TokenKind;

impl Lexer<'_> {
    /// Scans a number or duration whose first character has been consumed.
    pub(super) fn number_or_duration(&mut self) -> LexResult {
        self.pos = self.start;
        // These flags matter only inside square brackets, where a colon may now follow.
        self.before_duration = false;
        self.got_duration = true;
        if self.scan_number() {
            return Ok(TokenKind::Number);
        }
        if self.scan_rest_of_duration() {
            return Ok(TokenKind::Duration);
        }
        let text = &self.text[self.start..self.pos];
        Err(self.error(format!("bad number or duration syntax: {}", Quoted(text))))
    }

    /// Scans a decimal or hexadecimal number, with optional fraction, exponent and underscores. Returns `false` if it
    /// is malformed or a letter follows, as in a duration.
    fn scan_number(&mut self) -> bool {
        let mut digits = "0123456789";
        if self.accept('0') && self.accept_any("xX") {
            self.accept('_');
            digits = "0123456789abcdefABCDEF";
        }
        self.accept('.');
        self.accept_any(digits);
        let (mut has_dot, mut has_exponent) = (false, false);
        while let Some(c) = self.peek() {
            let ok = match c {
                '.' => {
                    self.pos += 1;
                    // One dot only, no fractions in base 16.
                    !std::mem::replace(&mut has_dot, true) && !self.accept_any("_.") && digits.len() == 10
                }
                'e' | 'E' => {
                    self.pos += 1;
                    if std::mem::replace(&mut has_exponent, true) {
                        return false;
                    }
                    self.accept_any("+-");
                    !self.accept_any("._eE") && self.peek().is_some()
                }
                '_' => {
                    self.pos += 1;
                    !self.accept_any("._eE") && self.peek().is_some()
                }
                _ if digits.contains(c) => {
                    while self.accept_any(digits) {}
                    true
                }
                _ => break,
            };
            if !ok {
                return false;
            }
        }
        self.pos > self.start && !self.peek().is_some_and(is_alphanumeric)
    }

    /// Scans the units and digits after a duration's first number. Invalid units such as `hs` are rejected later.
    fn scan_rest_of_duration(&mut self) -> bool {
        if !self.accept_any("smhdwy") {
            return false;
        }
        self.accept('s');
        while self.accept_any("0123456789") {
            while self.accept_any("0123456789") {}
            if !self.accept_any("smhdw") {
                return false;
            }
            self.accept('s');
        }
        if self.peek().is_some_and(is_alphanumeric) {
            // Include the character in the error message.
            self.pos += 1;
            return false;
        }
        true
    }
}
