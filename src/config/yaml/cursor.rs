//! The characters of a YAML text: its encoding, its line breaks, and a position in it.
//!
//! *Invariants:* CR LF is one line break.
//!
//! *Not here:* what the characters mean (`scanner`, `scalar`).

use std::io;

use super::document::YamlPosition;

/// Line breaks in YAML 1.1, and ordinary characters in YAML 1.2 and JSON.
pub(super) const UNICODE_BREAKS: [char; 3] = ['\u{85}', '\u{2028}', '\u{2029}'];
pub(super) const BYTE_ORDER_MARK: char = '\u{feff}';

/// Reads UTF-8, or UTF-16 with a byte order mark, which PowerShell writes.
pub fn read_text(mut input: impl io::Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    input.read_to_end(&mut bytes)?;
    let invalid = |what: &str| io::Error::new(io::ErrorKind::InvalidData, format!("{what}: save the file as UTF-8"));
    let unit = match bytes[..] {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => {
            return String::from_utf8(bytes).map_err(|e| {
                let line = e.as_bytes()[..e.utf8_error().valid_up_to()].split(|byte| *byte == b'\n').count();
                invalid(&format!("line {line}: invalid UTF-8"))
            });
        }
    };
    let (pairs, rest) = bytes.as_chunks::<2>();
    let text: Result<String, _> = char::decode_utf16(pairs.iter().copied().map(unit)).collect();
    text.ok().filter(|_| rest.is_empty()).ok_or_else(|| invalid("invalid UTF-16"))
}

/// Whether YAML allows a character without an escape.
pub(super) fn is_printable(c: char) -> bool {
    matches!(c, '\t' | '\n' | '\r' | '\u{85}') || !(c.is_control() || matches!(c, '\u{fffe}' | '\u{ffff}'))
}

pub(super) fn is_blank(c: char) -> bool {
    matches!(c, ' ' | '\t')
}

/// Decides the few forms that both dialects accept, but read differently.
#[derive(Clone, Copy, PartialEq)]
pub enum Dialect {
    /// Prometheus' library.
    Go,
    /// YAML 1.2, in which released versions read settings.
    Standard,
}

#[derive(Clone, Copy)]
pub(super) struct Cursor<'a> {
    pub rest: &'a str,
    pub position: YamlPosition,
    dialect: Dialect,
    has_unicode_breaks: bool,
}

impl<'a> Cursor<'a> {
    pub(super) fn new(text: &'a str, dialect: Dialect, has_unicode_breaks: bool) -> Self {
        Self { rest: text, position: YamlPosition { line: 1, column: 1 }, dialect, has_unicode_breaks }
    }

    pub(super) fn is_standard(&self) -> bool {
        self.dialect == Dialect::Standard
    }

    pub(super) fn peek(&self) -> Option<char> {
        self.rest.chars().next()
    }

    fn is_break(&self, c: char) -> bool {
        matches!(c, '\n' | '\r') || (self.has_unicode_breaks && UNICODE_BREAKS.contains(&c))
    }

    /// Whether white space or the end of the text comes after `count` characters.
    pub(super) fn is_space_after(&self, count: usize) -> bool {
        self.rest.chars().nth(count).is_none_or(|c| is_blank(c) || self.is_break(c))
    }

    pub(super) fn is_at_line_end(&self) -> bool {
        self.peek().is_none_or(|c| self.is_break(c))
    }

    pub(super) fn is_at_document_marker(&self) -> bool {
        self.position.column == 1 && matches!(self.rest.get(..3), Some("---" | "...")) && self.is_space_after(3)
    }

    /// Consumes a character, unless the line has ended.
    pub(super) fn take_if(&mut self, is_wanted: impl Fn(char) -> bool) -> Option<char> {
        let c = self.peek().filter(|c| !self.is_break(*c) && is_wanted(*c))?;
        self.rest = &self.rest[c.len_utf8()..];
        self.position.column += 1;
        Some(c)
    }

    pub(super) fn take(&mut self) -> Option<char> {
        self.take_if(|_| true)
    }

    pub(super) fn skip(&mut self, expected: char) -> bool {
        self.take_if(|c| c == expected).is_some()
    }

    pub(super) fn take_while(&mut self, is_wanted: impl Fn(char) -> bool) -> &'a str {
        let start = self.rest;
        while self.take_if(&is_wanted).is_some() {}
        &start[..start.len() - self.rest.len()]
    }

    pub(super) fn take_line(&mut self) -> &'a str {
        self.take_while(|_| true)
    }

    /// Consumes a line break, and returns the character that stands for it in a scalar.
    pub(super) fn take_break(&mut self) -> Option<char> {
        let c = self.peek().filter(|c| self.is_break(*c))?;
        self.rest = self.rest.strip_prefix("\r\n").unwrap_or(&self.rest[c.len_utf8()..]);
        self.position = YamlPosition { line: self.position.line + 1, column: 1 };
        Some(if matches!(c, '\r' | '\u{85}') { '\n' } else { c })
    }

    /// Skips blanks and a comment. Returns the column of the first tab, if the line goes on after the blanks.
    pub(super) fn skip_blanks_and_comment(&mut self) -> Option<usize> {
        let (column, blanks) = (self.position.column, self.take_while(is_blank));
        if self.skip('#') {
            self.take_line();
        }
        blanks.find('\t').filter(|_| !self.is_at_line_end()).map(|at| column + at)
    }
}
