//! The grammar of a sample line in both text formats: series, value, timestamp and exemplar.
//!
//! *Invariants:* the functions keep no state, and return names and values still escaped. An error says what was
//! expected and quotes what was found; the caller adds the line.
//!
//! *Not here:* comments, metadata and the end of a body (`text`).

use std::borrow::Cow;

use metrolith_model::METRIC_NAME;
use metrolith_model::labels::quote_bytes;
use metrolith_model::number::format_g;

pub const UTF8_BOM: &[u8] = b"\xef\xbb\xbf";

/// Prometheus' `value.NormalNaN`. Every NaN becomes this one, so none is a stale marker.
pub(super) const NORMAL_NAN: f64 = f64::from_bits(0x7ff8_0000_0000_0001);

/// The timestamp that Prometheus gives to seconds that overflow.
pub const OVERFLOWED_TIME: i64 = i64::MIN;

#[derive(Clone, Copy, PartialEq)]
pub enum Dialect {
    OpenMetrics,
    Prometheus,
}

/// A value with its optional timestamp.
#[derive(Clone, Copy)]
pub struct Point {
    pub value: f64,
    pub timestamp: Option<i64>,
}

/// What follows the series on a line.
pub struct Tail<'a> {
    pub point: Point,
    /// The labels of the exemplar in their braces, and its point.
    pub(super) exemplar: Option<(&'a [u8], Point)>,
}

/// Reads the series at the start of `text`, such as `a{b="c"}` or `{"a.b","c.d"="e"}`, and returns its length. Passes
/// each name and value to `label`, the metric name too.
pub fn scan_series<'a>(
    text: &'a [u8],
    dialect: Dialect,
    label: &mut dyn FnMut(&'a [u8], &'a [u8]),
) -> Result<usize, String> {
    let (name, rest) = text.split_at(name_length(text, true));
    if !name.is_empty() {
        label(METRIC_NAME.as_bytes(), name);
    }
    let Some(rest) = skip_blanks(rest, dialect).strip_prefix(b"{") else {
        return if name.is_empty() { Err(expected("a metric name", text)) } else { Ok(name.len()) };
    };
    let mut rest = skip_blanks(rest, dialect);
    while !rest.starts_with(b"}") {
        let is_quoted = rest.starts_with(b"\"");
        let (name, after) = if is_quoted { split_string(rest)? } else { rest.split_at(name_length(rest, false)) };
        if name.is_empty() {
            return Err(expected("a label name", rest));
        }
        rest = skip_blanks(after, dialect);
        if let Some(after) = rest.strip_prefix(b"=") {
            let (value, after) = split_string(skip_blanks(after, dialect))?;
            label(name, value);
            rest = skip_blanks(after, dialect);
        } else if is_quoted && matches!(rest, [b',' | b'}', ..]) {
            label(METRIC_NAME.as_bytes(), name);
        } else {
            return Err(expected("`=` after the label name", rest));
        }
        match rest {
            [b',', after @ ..] => rest = skip_blanks(after, dialect),
            [b'}', ..] => {}
            _ if dialect == Dialect::OpenMetrics => return Err(expected("`,` or `}`", rest)),
            _ => {}
        }
    }
    let length = text.len() - rest.len() + 1;
    if dialect == Dialect::OpenMetrics && memchr::memchr(b'\n', &text[..length]).is_some() {
        return Err(format!("the closing quote is missing in {}", excerpt(text)));
    }
    Ok(length)
}

/// Parses the rest of a line after its series.
pub fn parse_tail(text: &[u8], dialect: Dialect) -> Result<Tail<'_>, String> {
    if dialect == Dialect::Prometheus {
        return Ok(Tail { point: value_and_milliseconds(text)?, exemplar: None });
    }
    let Some(at) = memchr::memchr(b'#', text) else {
        return Ok(Tail { point: value_and_seconds(text)?, exemplar: None });
    };
    let (Some(sample), Some(exemplar @ [b'{', ..])) = (text[..at].strip_suffix(b" "), text[at..].strip_prefix(b"# "))
    else {
        return Err(expected("an exemplar such as ` # {a=\"b\"} 1`", &text[at..]));
    };
    let (labels, rest) = exemplar.split_at(scan_series(exemplar, dialect, &mut |_, _| {})?);
    Ok(Tail { exemplar: Some((labels, value_and_seconds(rest)?)), point: value_and_seconds(sample)? })
}

fn value_and_milliseconds(text: &[u8]) -> Result<Point, String> {
    let mut words = words(text);
    let value = parse_value(words.next().unwrap_or_default())?;
    let timestamp = match words.next() {
        Some(word @ [b'+' | b'-', ..]) => return Err(expected("a timestamp without a sign", word)),
        word => word.map(|word| parse_whole_time(word, "milliseconds")).transpose()?,
    };
    words.next().map_or(Ok(Point { value, timestamp }), |word| Err(expected("the end of the line", word)))
}

/// Parses ` value` or ` value seconds`.
fn value_and_seconds(text: &[u8]) -> Result<Point, String> {
    let mut words = text.split(|b| *b == b' ');
    let (Some([]), Some(value), seconds, None) = (words.next(), words.next(), words.next(), words.next()) else {
        return Err(expected("a value and a timestamp, each after one space", text));
    };
    let parse_seconds = |word| match parse_value(word) {
        Ok(seconds) if seconds.is_finite() => Ok(milliseconds(seconds).unwrap_or(OVERFLOWED_TIME)),
        _ => Err(expected("a timestamp in seconds", word)),
    };
    Ok(Point { value: parse_value(value)?, timestamp: seconds.map(parse_seconds).transpose()? })
}

/// Prometheus truncates, so 1.001 s is 1000 ms.
pub(super) fn milliseconds(seconds: f64) -> Option<i64> {
    let ms = seconds * 1000.0;
    (ms.abs() < i64::MAX as f64).then_some(ms as i64)
}

/// Reads the usual tail in one pass: a space, an unsigned decimal and a line feed. Returns the value and the next lines.
///
/// The digits and the power of ten must both be exact floats, so that one operation rounds correctly (Clinger, 1990).
#[inline]
pub(super) fn plain_tail(text: &[u8]) -> Option<(f64, &[u8])> {
    static POWERS: [f64; 23] = [
        1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12, 1e13, 1e14, 1e15, 1e16, 1e17, 1e18, 1e19,
        1e20, 1e21, 1e22,
    ];
    let [b' ', number @ ..] = text else { return None };
    let (mut digits, mut rest) = append_digits(0, number)?;
    let mut exponent = 0;
    if let [b'.', fraction @ ..] = rest {
        (digits, rest) = append_digits(digits, fraction)?;
        exponent = rest.len() as i64 - fraction.len() as i64;
    }
    if let [b'e', sign @ (b'+' | b'-'), after @ ..] = rest {
        let (power, after) = append_digits(0, after)?;
        exponent += if *sign == b'+' { power } else { -power };
        rest = after;
    }
    let [b'\n', rest @ ..] = rest else { return None };
    let scale = POWERS.get(usize::try_from(exponent.abs()).ok()?)?;
    Some((if exponent < 0 { digits as f64 / scale } else { digits as f64 * scale }, rest))
}

/// `None` if `text` starts with no digit, or if the number exceeds 2⁵³.
#[inline(always)]
fn append_digits(mut number: i64, text: &[u8]) -> Option<(i64, &[u8])> {
    let mut rest = text;
    while let [digit @ b'0'..=b'9', after @ ..] = rest {
        number = number * 10 + i64::from(digit - b'0');
        if number > 1 << 53 {
            return None;
        }
        rest = after;
    }
    (rest.len() < text.len()).then_some((number, rest))
}

/// Parses the usual value or timestamp: only digits, and at most 2⁵³.
#[inline]
pub fn plain_integer(text: &[u8]) -> Option<i64> {
    append_digits(0, text).filter(|(_, rest)| rest.is_empty()).map(|(number, _)| number)
}

/// Parses a decimal float, `Inf` or `NaN` as Prometheus does. Rust alone would accept `-NaN` and `1e400`.
pub fn parse_value(text: &[u8]) -> Result<f64, String> {
    if let Some(number) = plain_integer(text) {
        return Ok(number as f64);
    }
    match str::from_utf8(text).ok().and_then(|text| text.parse::<f64>().ok()) {
        Some(v) if v.is_finite() => Ok(v),
        Some(v) if v.is_infinite() && !text.iter().any(u8::is_ascii_digit) => Ok(v),
        Some(_) if text.eq_ignore_ascii_case(b"nan") => Ok(NORMAL_NAN),
        _ => Err(format!("expected a value such as 1.5, 2e3, +Inf or NaN, found {}", excerpt(text))),
    }
}

/// Parses a timestamp that is a whole number of `unit`.
pub fn parse_whole_time(text: &[u8], unit: &str) -> Result<i64, String> {
    let time = plain_integer(text).or_else(|| str::from_utf8(text).ok()?.parse().ok());
    time.ok_or_else(|| format!("expected a timestamp in whole {unit}, found {}", excerpt(text)))
}

/// Spells a value of `le` or `quantile` as Prometheus 3 does, `1` as `1.0`, so that all formats give the same series.
pub fn format_bound(bound: f64) -> String {
    let text = format_g(if bound == 0.0 { 0.0 } else { bound });
    if bound.is_finite() && !text.contains(['.', 'e']) { text + ".0" } else { text }
}

/// Splits `"contents"rest` into the contents, still escaped, and the rest.
pub fn split_string(text: &[u8]) -> Result<(&[u8], &[u8]), String> {
    let body = text.strip_prefix(b"\"").ok_or_else(|| expected("text in double quotes", text))?;
    let mut at = 0;
    while let Some(byte) = body.get(at) {
        match byte {
            b'"' => return Ok((&body[..at], &body[at + 1..])),
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
    Err(format!("the closing quote is missing in {}", excerpt(text)))
}

/// Splits at the first line feed. The rest is `None` if there is none.
pub(super) fn split_line(text: &[u8]) -> (&[u8], Option<&[u8]>) {
    memchr::memchr(b'\n', text).map_or((text, None), |at| (&text[..at], Some(&text[at + 1..])))
}

/// Resolves `\\`, `\n` and, if `has_quotes`, `\"`. Any other backslash stays.
pub fn unescape(mut text: &[u8], has_quotes: bool) -> Cow<'_, [u8]> {
    if memchr::memchr(b'\\', text).is_none() {
        return text.into();
    }
    let mut out = Vec::with_capacity(text.len());
    loop {
        let (byte, rest) = match text {
            [] => return out.into(),
            [b'\\', b'n', rest @ ..] => (b'\n', rest),
            [b'\\', b'"', rest @ ..] if has_quotes => (b'"', rest),
            [b'\\', byte @ b'\\', rest @ ..] | [byte, rest @ ..] => (*byte, rest),
        };
        out.push(byte);
        text = rest;
    }
}

/// Like [`unescape`], for text that must be UTF-8.
pub(super) fn unescape_utf8(text: &[u8], has_quotes: bool) -> Result<Cow<'_, str>, String> {
    match unescape(text, has_quotes) {
        Cow::Borrowed(plain) => Ok(utf8(plain)?.into()),
        Cow::Owned(plain) => Ok(utf8(&plain)?.to_owned().into()),
    }
}

pub(super) fn utf8(text: &[u8]) -> Result<&str, String> {
    str::from_utf8(text).map_err(|_| format!("{} is not UTF-8", excerpt(text)))
}

/// The length of the unquoted name at the start of `text`. Only metric names may have colons.
#[inline]
pub fn name_length(text: &[u8], allows_colon: bool) -> usize {
    if text.first().is_some_and(u8::is_ascii_digit) {
        return 0;
    }
    text.iter().take_while(|&&b| b.is_ascii_alphanumeric() || b == b'_' || allows_colon && b == b':').count()
}

/// OpenMetrics allows no optional white space.
pub(super) fn skip_blanks(text: &[u8], dialect: Dialect) -> &[u8] {
    match dialect {
        Dialect::Prometheus => &text[text.iter().take_while(|byte| is_blank(byte)).count()..],
        Dialect::OpenMetrics => text,
    }
}

#[inline]
pub fn is_blank(byte: &u8) -> bool {
    matches!(byte, b' ' | b'\t')
}

pub fn words(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split(is_blank).filter(|word| !word.is_empty())
}

#[cold]
pub fn expected(what: &str, found: &[u8]) -> String {
    let found = split_line(found).0;
    format!("expected {what}, found {}", if found.is_empty() { "the end of the line".into() } else { excerpt(found) })
}

/// Quotes the start of `text` for a message.
pub fn excerpt(text: &[u8]) -> String {
    const MAX_BYTES: usize = 60;
    if text.len() > MAX_BYTES { quote_bytes(&text[..MAX_BYTES]) + "…" } else { quote_bytes(text) }
}
