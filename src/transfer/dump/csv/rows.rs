//! Splits CSV into rows, and rows into fields.
//!
//! *Invariants:* only a field in double quotes spans lines, and its line breaks become LF. White space around a field
//! is removed, except inside its quotes.

use std::borrow::Cow;

use smallvec::SmallVec;

use crate::Error;
use crate::dump::json;
use crate::dump::lines::{Lines, TEXT_LIMIT, excerpt};
use crate::dump::sink::Sink;
use metrolith_formats::exposition::syntax::{expected, split_string};

pub(super) const SEPARATORS: [u8; 3] = *b",;\t";

pub(super) type Fields<'a> = SmallVec<Cow<'a, [u8]>, 8>;

pub(super) struct Row {
    /// The number of its first line.
    pub line: u64,
    pub text: Vec<u8>,
    pub has_line_break: bool,
}

impl Row {
    /// Reads the next row that has more than separators and white space.
    pub(super) fn read(lines: &mut Lines, sink: &mut Sink) -> Result<Option<Self>, Error> {
        let is_filler = |byte: &u8| byte.is_ascii_whitespace() || SEPARATORS.contains(byte);
        let mut text = loop {
            match lines.next_untrimmed(sink)? {
                None => return Ok(None),
                Some(text) if text.iter().all(is_filler) => {}
                Some(text) => break text.to_vec(),
            }
        };
        let (line, mut is_open) = (lines.number(), ends_within_quotes(&text));
        while is_open {
            let Some(more) = lines.next_untrimmed(sink)?.filter(|_| text.len() <= TEXT_LIMIT.bytes) else {
                return Err(lines.error_at(line, format_args!("the closing quote is missing in {}", excerpt(&text))));
            };
            is_open = ends_within_quotes(&[b"\"", more].concat());
            text.push(b'\n');
            text.extend_from_slice(more);
        }
        Ok(Some(Self { line, text, has_line_break: lines.has_line_break() }))
    }

    pub(super) fn fields(&self, separator: u8) -> Result<Fields<'_>, String> {
        split(&self.text, &[separator]).map_err(|error| match error {
            BadQuote::Unclosed => format!("the closing quote is missing in {}", excerpt(&self.text)),
            BadQuote::FollowedBy(text) => expected("a separator after the closing quote", text),
        })
    }
}

enum BadQuote<'a> {
    Unclosed,
    FollowedBy(&'a [u8]),
}

/// Accepts every separator, because the file's own is detected from whole rows.
fn ends_within_quotes(line: &[u8]) -> bool {
    line.contains(&b'"') && matches!(split(line, &SEPARATORS), Err(BadQuote::Unclosed))
}

fn split<'a>(text: &'a [u8], separators: &[u8]) -> Result<Fields<'a>, BadQuote<'a>> {
    let (mut fields, mut rest) = (Fields::new(), Some(text));
    while let Some(text) = rest {
        let field;
        (field, rest) = split_field(skip_blanks(text, separators), separators)?;
        fields.push(field);
    }
    Ok(fields)
}

/// The contents of a field, and the text after its separator if it has one.
type Split<'a> = (Cow<'a, [u8]>, Option<&'a [u8]>);

fn split_field<'a>(text: &'a [u8], separators: &[u8]) -> Result<Split<'a>, BadQuote<'a>> {
    let unquoted = || {
        let end = text.iter().position(|byte| separators.contains(byte));
        (Cow::Borrowed(text[..end.unwrap_or(text.len())].trim_ascii()), end.map(|at| &text[at + 1..]))
    };
    match text {
        [b'"', body @ ..] => {
            split_quoted(b'"', body, separators).or_else(|error| split_json_string(text, separators).ok_or(error))
        }
        // VictoriaMetrics reads single quotes too. A quote that does not enclose the field is an apostrophe.
        [b'\'', body @ ..] => Ok(split_quoted(b'\'', body, separators).unwrap_or_else(|_| unquoted())),
        _ => Ok(unquoted()),
    }
}

/// Splits off a field that is quoted as a JSON string. VictoriaMetrics exports a quote within a label value as `\"`,
/// which is not valid CSV.
fn split_json_string<'a>(text: &'a [u8], separators: &[u8]) -> Option<Split<'a>> {
    let (escaped, rest) = split_string(text).ok()?;
    Some((json::unescape(escaped).ok()?, after_separator(rest, separators).ok()?))
}

/// `rest` starts after the opening quote.
fn split_quoted<'a>(quote: u8, mut rest: &'a [u8], separators: &[u8]) -> Result<Split<'a>, BadQuote<'a>> {
    let mut field = Cow::<[u8]>::default();
    loop {
        let at = memchr::memchr(quote, rest).ok_or(BadQuote::Unclosed)?;
        let is_doubled = rest.get(at + 1) == Some(&quote);
        let part = &rest[..at + usize::from(is_doubled)];
        if field.is_empty() {
            field = Cow::Borrowed(part);
        } else {
            field.to_mut().extend_from_slice(part);
        }
        rest = &rest[part.len() + 1..];
        if !is_doubled {
            return Ok((field, after_separator(rest, separators)?));
        }
    }
}

fn after_separator<'a>(text: &'a [u8], separators: &[u8]) -> Result<Option<&'a [u8]>, BadQuote<'a>> {
    match skip_blanks(text, separators) {
        [] => Ok(None),
        [byte, rest @ ..] if separators.contains(byte) => Ok(Some(rest)),
        other => Err(BadQuote::FollowedBy(other)),
    }
}

fn skip_blanks<'a>(text: &'a [u8], separators: &[u8]) -> &'a [u8] {
    &text[text.iter().take_while(|byte| byte.is_ascii_whitespace() && !separators.contains(byte)).count()..]
}
