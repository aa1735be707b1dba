//! Numbers with a decimal point or a decimal comma.
//!
//! *Invariants:* the mark in `1,200` or `1.200` may also separate thousands. The comma is read as decimal only if other
//! numbers have decimal commas and none has a decimal point; the point, unless another has a decimal comma, or the
//! file has semicolons and no other decimal point.

use crate::dump::lines::{excerpt, parse_value};

/// The decimal marks that a file is known to use.
pub(super) struct DecimalMarks {
    pub has_comma: bool,
    pub has_point: bool,
    /// Spreadsheets separate fields with semicolons where the point separates thousands.
    pub has_semicolons: bool,
}

impl DecimalMarks {
    pub(super) fn learn(&mut self, text: &[u8]) {
        for (mark, is_known) in [(b',', &mut self.has_comma), (b'.', &mut self.has_point)] {
            *is_known = *is_known || text.contains(&mark) && !may_group(text, mark) && parse_either(text).is_some();
        }
    }

    pub(super) fn parse(&mut self, text: &[u8]) -> Result<f64, String> {
        self.learn(text);
        let advice = if self.has_comma && may_group(text, b'.') {
            "the file has decimal commas, so the point may separate thousands; save it with one decimal mark only"
        } else if self.has_semicolons && !self.has_point && may_group(text, b'.') {
            "if the point separates thousands, remove it; otherwise add decimal:point to the format"
        } else if (self.has_point || !self.has_comma) && may_group(text, b',') {
            "if the comma separates thousands, remove it; if the file has no decimal points, add decimal:comma to the format"
        } else {
            let expected = "a value such as -1.5, 2e3, +Inf or NaN, without thousands separators or units";
            return parse_either(text).ok_or_else(|| format!("expected {expected}, found {}", excerpt(text)));
        };
        Err(format!("{} is ambiguous: {advice}", excerpt(text)))
    }
}

/// Whether `text` is meant as a number, even if it cannot be read.
pub(super) fn looks_numeric(text: &[u8]) -> bool {
    let is_part = |byte: &u8| byte.is_ascii_digit() || b"+-.,' ".contains(byte) || !byte.is_ascii();
    text.last().is_some_and(u8::is_ascii_digit) && text.iter().all(is_part) || parse_either(text).is_some()
}

fn parse_either(text: &[u8]) -> Option<f64> {
    match memchr::memchr(b',', text) {
        None => parse_value(text).ok(),
        Some(at) if at + 1 == text.len() => None,
        Some(at) => parse_value(&[&text[..at], b".", &text[at + 1..]].concat()).ok(),
    }
}

/// Whether `text` is also a whole number in which `mark` separates the thousands.
fn may_group(text: &[u8], mark: u8) -> bool {
    let ([b'+' | b'-', digits @ ..] | digits) = text;
    let [b'1'..=b'9', more @ .., found, a, b, c] = digits else { return false };
    *found == mark && more.len() <= 2 && more.iter().chain([a, b, c]).all(u8::is_ascii_digit)
}
