//! OpenMetrics and the Prometheus text format.
//!
//! *Invariants:* a sample gets the labels, time and value that Prometheus' parser gives it, except that `le` and
//! `quantile` are also normalised in metrics without a type. White space around a line is ignored. Within an
//! OpenMetrics sample, white space is checked as strictly as in Prometheus. Comments and metadata are not validated,
//! and only `# TYPE` and `# EOF` have an effect.
//!
//! *Not here:* line endings and encodings (`lines`). The input is split into lines first, so a label value cannot hold
//! an unescaped line feed.

use super::lines::{Lines, excerpt, parse_value, parse_whole_time, time_or_default};
use super::series::{Pairs, SeriesCache, build_labels};
use super::sink::Sink;
use super::truncation::TruncationCheck;
use super::{Error, Options};
use crate::model::number::format_g;
use crate::model::{Labels, METRIC_NAME};

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Dialect {
    OpenMetrics,
    Prometheus,
}

pub(super) fn decode(dialect: Dialect, mut lines: Lines, options: &Options, sink: &mut Sink) -> Result<(), Error> {
    let is_open_metrics = dialect == Dialect::OpenMetrics;
    let (cache, labels) = (SeriesCache::default(), Labels::empty());
    let (typed_name, key, truncation) = Default::default();
    let mut parser = Parser { dialect, options, cache, family: Family::Other, typed_name, key, labels, truncation };
    let mut has_ended = false;
    while lines.next(sink)?.is_some() {
        let line = lines.current().trim_ascii_start();
        if has_ended {
            return Err(lines.error("there is text after `# EOF`; keep `# EOF` only as the last line"));
        } else if let Some(comment) = line.strip_prefix(b"#") {
            has_ended = is_open_metrics && comment == b" EOF";
            parser.comment(comment);
        } else {
            match parser.sample(line, lines.has_line_break()) {
                Ok(sample) => sink.push(&parser.labels, [sample]),
                Err(reason) if is_open_metrics => return Err(lines.error(reason)),
                Err(reason) => sink.skip("line", reason),
            }
        }
    }
    if is_open_metrics && !has_ended && !sink.is_stopped() {
        return Err(lines.error("`# EOF` is missing, so the file may be truncated; if it is complete, add that line"));
    }
    Ok(())
}

/// Returns the timestamp of a sample in either dialect, in the unit of the file. The result is `None` if `line` is not
/// a sample, and `Some(None)` if the sample has no timestamp.
pub(super) fn raw_time(line: &[u8]) -> Option<Option<f64>> {
    let mut words = words(&line[series_length(line).ok()?..]);
    parse_value(words.next()?).ok()?;
    words.next().filter(|word| *word != b"#").map(parse_value).transpose().ok()
}

/// The type in the last `# TYPE` line. It decides whether `le` or `quantile` values are normalised.
#[derive(Clone, Copy)]
enum Family {
    Histogram,
    Summary,
    Other,
}

struct Parser<'a> {
    dialect: Dialect,
    options: &'a Options,
    cache: SeriesCache,
    family: Family,
    /// The metric name in the last `# TYPE` line; empty if that line leaves the type open.
    typed_name: Vec<u8>,
    /// The cache key of `labels`: `family` and whether the series has a type in one byte each, then the text of the series.
    key: Vec<u8>,
    labels: Labels,
    truncation: TruncationCheck,
}

impl Parser<'_> {
    fn comment(&mut self, comment: &[u8]) {
        let mut words = words(comment);
        if comment.first().is_some_and(is_blank) && words.next() == Some(b"TYPE") {
            let (name, kind) = (words.next().unwrap_or_default(), words.last());
            self.typed_name = if matches!(kind, Some(b"untyped" | b"unknown")) { Vec::new() } else { name.to_vec() };
            self.key.clear();
            self.family = match kind {
                Some(b"histogram") => Family::Histogram,
                Some(b"summary") => Family::Summary,
                _ => Family::Other,
            };
        }
    }

    /// Whether the last `# TYPE` line is about this series.
    fn is_typed(&self, series: &[u8]) -> bool {
        let rest = series.strip_prefix(b"{").unwrap_or(series).strip_prefix(self.typed_name.as_slice());
        let suffix = rest.filter(|_| !self.typed_name.is_empty()).map(|rest| &rest[..name_length(rest, true)]);
        matches!(suffix, Some(b"" | b"_total" | b"_info" | b"_bucket" | b"_count" | b"_sum"))
    }

    /// Parses a sample, and leaves its series in `self.labels`.
    fn sample(&mut self, line: &[u8], has_line_break: bool) -> Result<(i64, f64), String> {
        let rest = self.series(line)?;
        let (time, value) = match self.dialect {
            Dialect::OpenMetrics => open_metrics_sample(rest)?,
            Dialect::Prometheus => {
                self.truncation.check(words(rest).nth(1).unwrap_or_default(), has_line_break)?;
                prometheus_sample(rest)?
            }
        };
        Ok((time_or_default(time, self.options)?, value))
    }

    /// Sets `self.labels`, and returns the rest of the line.
    fn series<'l>(&mut self, line: &'l [u8]) -> Result<&'l [u8], String> {
        // Reuse the labels if the line starts with the previous series. That series must end with a brace, because a
        // bare metric name could be a prefix of a longer one.
        if let Some(previous @ [.., b'}']) = self.key.get(2..)
            && let Some(rest) = line.strip_prefix(previous)
        {
            return Ok(rest);
        }
        let (text, rest) = line.split_at(series_length(line)?);
        self.key.clear();
        let is_typed = self.is_typed(text);
        self.key.extend([self.family as u8, u8::from(is_typed)]);
        self.key.extend_from_slice(text);
        let build = || parse_series(text, self.dialect, (self.family, is_typed), &self.options.extra_labels);
        self.labels = self.cache.get_or_build(&self.key, build).inspect_err(|_| self.key.clear())?;
        Ok(rest)
    }
}

fn prometheus_sample(text: &[u8]) -> Result<(Option<i64>, f64), String> {
    let mut words = words(text);
    let value = parse_value(words.next().unwrap_or_default())?;
    let time = match words.next() {
        Some(word @ [b'+' | b'-', ..]) => return Err(expected("a timestamp without a sign", word)),
        word => word.map(|word| parse_whole_time(word, "milliseconds")).transpose()?,
    };
    words.next().map_or(Ok((time, value)), |word| Err(expected("the end of the line", word)))
}

fn open_metrics_sample(text: &[u8]) -> Result<(Option<i64>, f64), String> {
    let Some(at) = memchr::memchr(b'#', text) else { return value_and_seconds(text) };
    let (Some(sample), Some(exemplar @ [b'{', ..])) = (text[..at].strip_suffix(b" "), text[at..].strip_prefix(b"# "))
    else {
        return Err(expected("an exemplar such as ` # {a=\"b\"} 1`", &text[at..]));
    };
    let (labels, rest) = exemplar.split_at(series_length(exemplar)?);
    parse_braces(labels, Dialect::OpenMetrics, &mut Pairs::new())?;
    value_and_seconds(rest)?;
    value_and_seconds(sample)
}

/// Parses ` value` or ` value seconds`.
fn value_and_seconds(text: &[u8]) -> Result<(Option<i64>, f64), String> {
    let mut words = text.split(|b| *b == b' ');
    let (Some([]), Some(value), seconds, None) = (words.next(), words.next(), words.next(), words.next()) else {
        return Err(expected("a value and a timestamp, each after one space", text));
    };
    let value = parse_value(value)?;
    let Some(seconds) = seconds else { return Ok((None, value)) };
    match parse_value(seconds).map(|seconds| seconds * 1000.0) {
        // Prometheus truncates, so 1.001 s is 1000 ms.
        Ok(ms) if ms.abs() < i64::MAX as f64 => Ok((Some(ms as i64), value)),
        _ => Err(expected("a timestamp in seconds", seconds)),
    }
}

/// Finds the end of the series at the start of `line`, without checking its labels.
fn series_length(line: &[u8]) -> Result<usize, String> {
    let name = name_length(line, true);
    let mut rest = line[name..].trim_ascii_start();
    if !rest.starts_with(b"{") {
        return if name > 0 { Ok(name) } else { Err(expected("a metric name", line)) };
    }
    while let Some(at) = memchr::memchr2(b'"', b'}', rest) {
        if rest[at] == b'}' {
            return Ok(line.len() - rest.len() + at + 1);
        }
        rest = split_string(&rest[at..])?.1;
    }
    Err(format!("the closing brace is missing in {}", excerpt(line)))
}

fn parse_series(
    text: &[u8],
    dialect: Dialect,
    (family, is_typed): (Family, bool),
    extra: &Labels,
) -> Result<Labels, String> {
    let (name, braces) = text.split_at(name_length(text, true));
    let mut pairs: Pairs = vec![(METRIC_NAME.into(), name.into())];
    if !braces.is_empty() {
        parse_braces(skip_blanks(braces, dialect), dialect, &mut pairs)?;
    }
    let Some((_, metric)) = pairs.iter().find(|(name, value)| name == METRIC_NAME.as_bytes() && !value.is_empty())
    else {
        return Err(format!("the metric name is missing in {}", excerpt(text)));
    };
    // Dumps and federation lose the types, but their series must continue in those that Prometheus scrapes.
    let has_buckets = matches!(family, Family::Histogram) || !is_typed && metric.ends_with(b"_bucket");
    let has_quantiles = matches!(family, Family::Summary) || !is_typed;
    for (name, value) in &mut pairs {
        if has_buckets && name == b"le" || has_quantiles && name == b"quantile" {
            normalise_float(value);
        }
    }
    build_labels(&pairs, extra)
}

/// Rewrites `1` as `1.0`, as Prometheus 3 does, so that imported and scraped buckets are the same series.
fn normalise_float(text: &mut Vec<u8>) {
    let Ok(v) = parse_value(text) else { return };
    *text = format_g(if v == 0.0 { 0.0 } else { v }).into_bytes();
    if v.is_finite() && !text.iter().any(|b| matches!(b, b'.' | b'e')) {
        text.extend_from_slice(b".0");
    }
}

/// Parses `{a="b","c.d"="e","metric.name"}`.
fn parse_braces(text: &[u8], dialect: Dialect, pairs: &mut Pairs) -> Result<(), String> {
    let mut rest = skip_blanks(text.strip_prefix(b"{").ok_or_else(|| expected("`{`", text))?, dialect);
    while rest != b"}" {
        let is_quoted = rest.starts_with(b"\"");
        let (name, after) = if is_quoted { split_string(rest)? } else { rest.split_at(name_length(rest, false)) };
        if name.is_empty() {
            return Err(expected("a label name", rest));
        }
        rest = skip_blanks(after, dialect);
        if let Some(after) = rest.strip_prefix(b"=") {
            let (value, after) = split_string(skip_blanks(after, dialect))?;
            pairs.push((unescape(name), unescape(value)));
            rest = skip_blanks(after, dialect);
        } else if is_quoted && matches!(rest, [b',' | b'}', ..]) {
            pairs.push((METRIC_NAME.into(), unescape(name)));
        } else {
            return Err(expected("`=` after the label name", rest));
        }
        match rest {
            [b',', after @ ..] => rest = skip_blanks(after, dialect),
            _ if dialect == Dialect::OpenMetrics && rest != b"}" => return Err(expected("`,` or `}`", rest)),
            _ => {}
        }
    }
    Ok(())
}

/// Splits `"contents"rest` into the contents, still escaped, and the rest.
pub(super) fn split_string(text: &[u8]) -> Result<(&[u8], &[u8]), String> {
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

/// Resolves `\\`, `\"` and `\n`. Any other backslash stays.
fn unescape(mut text: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len());
    loop {
        let (byte, rest) = match text {
            [] => return out,
            [b'\\', b'n', rest @ ..] => (b'\n', rest),
            [b'\\', byte @ (b'\\' | b'"'), rest @ ..] | [byte, rest @ ..] => (*byte, rest),
        };
        out.push(byte);
        text = rest;
    }
}

fn name_length(text: &[u8], allows_colon: bool) -> usize {
    if text.first().is_some_and(u8::is_ascii_digit) {
        return 0;
    }
    text.iter().take_while(|&&b| b.is_ascii_alphanumeric() || b == b'_' || allows_colon && b == b':').count()
}

fn skip_blanks(text: &[u8], dialect: Dialect) -> &[u8] {
    if dialect == Dialect::Prometheus { text.trim_ascii_start() } else { text }
}

fn is_blank(byte: &u8) -> bool {
    matches!(byte, b' ' | b'\t')
}

fn words(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split(is_blank).filter(|word| !word.is_empty())
}

pub(super) fn expected(what: &str, found: &[u8]) -> String {
    format!("expected {what}, found {}", if found.is_empty() { "the end of the line".into() } else { excerpt(found) })
}
