//! Scans string tokens and validates their escapes.
//!
//! *Invariants:* every scanned string can be unquoted.
//!
//! *Not here:* the bytes of the string (`promql::literal`).

use super::{LexResult, Lexer};
use crate::promql::error::RawParseError;
use crate::promql::token::TokenKind;

impl Lexer<'_> {
    /// Scans a string whose opening quote has been consumed.
    pub(super) fn string(&mut self, quote: char) -> LexResult {
        let raw = quote == '`';
        loop {
            match self.bump() {
                Some(c) if c == quote => return Ok(TokenKind::String),
                Some(char::REPLACEMENT_CHARACTER) => return Err(self.error("invalid UTF-8 rune")),
                None if raw => return Err(self.error("unterminated raw string")),
                None => return Err(self.error("unterminated quoted string")),
                Some('\n') if !raw => return Err(self.error("unterminated quoted string")),
                Some('\\') if !raw => self.escape(quote)?,
                Some(_) => {}
            }
        }
    }

    fn escape(&mut self, quote: char) -> Result<(), RawParseError> {
        let unterminated = "escape sequence not terminated";
        let Some(first) = self.bump() else { return Err(self.error(unterminated)) };
        let (digits, base, max) = match first {
            'a' | 'b' | 'f' | 'n' | 'r' | 't' | 'v' | '\\' => return Ok(()),
            _ if first == quote => return Ok(()),
            '0'..='7' => {
                self.pos -= 1;
                (3, 8, 255)
            }
            'x' => (2, 16, 255),
            'u' => (4, 16, char::MAX as u32),
            'U' => (8, 16, char::MAX as u32),
            other => return Err(self.error(format!("unknown escape sequence {}", code_point(other)))),
        };
        let mut code = 0u32;
        for _ in 0..digits {
            let Some(c) = self.bump() else { return Err(self.error(unterminated)) };
            let Some(digit) = c.to_digit(base) else {
                return Err(self.error(format!("illegal character {} in escape sequence", code_point(c))));
            };
            code = code.wrapping_mul(base).wrapping_add(digit);
        }
        if code > max || (0xd800..0xe000).contains(&code) {
            return Err(self.error("escape sequence is an invalid Unicode code point"));
        }
        Ok(())
    }
}

/// Formats a code point as `U+0063 'c'`, omitting an unprintable character.
fn code_point(c: char) -> String {
    let number = format!("U+{:04X}", c as u32);
    if c.is_control() { number } else { format!("{number} '{c}'") }
}
