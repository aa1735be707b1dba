//! Bracketed character classes: `[a-z_[:digit:]\pL]`.
//!
//! *Invariants:* there are no nested classes or set operators. A leading `]` and a `-` outside a range are literals.
//!
//! *Not here:* named classes (`class`), single-character escapes (`escape`).

use regex_syntax::hir::{ClassUnicode, ClassUnicodeRange};

use super::escape::{Rune, escape};
use super::parse::consumed;
use super::{SyntaxError, class};

/// Parses the class at the start of `input`, and returns it with the remaining text. `fold` ignores case.
pub(super) fn bracket(input: &str, fold: bool) -> Result<(ClassUnicode, &str), SyntaxError> {
    let mut class = ClassUnicode::empty();
    let inner = &input[1..];
    let negated = inner.starts_with('^');
    let mut text = inner.strip_prefix('^').unwrap_or(inner);
    let mut first = true;
    // Collect the characters and case-fold them together, because folding them one by one is slow.
    let mut literal_ranges = Vec::new();
    while first || !text.starts_with(']') {
        first = false;
        let named = match text.starts_with("[:") && text.len() > 2 {
            true => class::posix(text, fold)?,
            false => class::escaped(text, fold)?,
        };
        if let Some((named, rest)) = named {
            class.union(&named);
            text = rest;
            continue;
        }
        let begin = text;
        let (lo, rest) = parse_char(text, input)?;
        let (mut hi, mut rest) = (lo, rest);
        // `[a-]` is `a` or `-`.
        if rest.len() >= 2 && rest.starts_with('-') && !rest.starts_with("-]") {
            (hi, rest) = parse_char(&rest[1..], input)?;
            if hi < lo {
                return Err(SyntaxError::new("invalid character class range", consumed(begin, rest)));
            }
        }
        literal_ranges.extend(char_range(lo, hi));
        text = rest;
    }
    let mut literal_ranges = ClassUnicode::new(literal_ranges);
    if fold {
        literal_ranges.case_fold_simple();
    }
    class.union(&literal_ranges);
    if negated {
        class.negate();
    }
    Ok((class, &text[1..]))
}

/// Parses one character of `text`, which may be escaped. `input` starts at the `[` and is quoted in errors.
fn parse_char<'t>(text: &'t str, input: &str) -> Result<(Rune, &'t str), SyntaxError> {
    if text.starts_with('\\') {
        return escape(text);
    }
    let mut chars = text.chars();
    match chars.next() {
        Some(c) => Ok((Rune(c as u32), chars.as_str())),
        None => Err(SyntaxError::new("missing closing ]", input)),
    }
}

/// Builds a range without surrogates, which cannot occur in UTF-8.
fn char_range(Rune(lo): Rune, Rune(hi): Rune) -> Option<ClassUnicodeRange> {
    let lo = char::from_u32(lo).unwrap_or('\u{e000}');
    let hi = char::from_u32(hi).unwrap_or('\u{d7ff}');
    (lo <= hi).then(|| ClassUnicodeRange::new(lo, hi))
}
