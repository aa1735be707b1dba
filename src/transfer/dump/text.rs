//! Imports OpenMetrics and the Prometheus text format, line by line.
//!
//! *Invariants:* a sample gets the labels, time and value that Prometheus' parser gives it, except that `le` and
//! `quantile` are also normalised in metrics without a type. White space around a line is ignored. Within an
//! OpenMetrics sample, white space is checked as strictly as in Prometheus. Comments and metadata are not validated,
//! and only `# TYPE` and `# EOF` have an effect.
//!
//! *Not here:* the grammar (`exposition::syntax`), line endings and encodings (`lines`). The input is split into lines
//! first, so a label value cannot hold an unescaped line feed.

use super::lines::{Lines, time_or_default};
use super::series::{Pairs, build_labels};
use super::sink::Sink;
use super::truncation::TruncationCheck;
use super::{Error, Options};
use metrolith_formats::exposition::syntax::{
    Dialect, OVERFLOWED_TIME, Point, excerpt, expected, format_bound, is_blank, name_length, parse_tail, parse_value,
    scan_series, split_string, unescape, words,
};
use metrolith_formats::known::KnownSeries;
use metrolith_model::{Labels, METRIC_NAME};

pub(super) fn decode(dialect: Dialect, mut lines: Lines, options: &Options, sink: &mut Sink) -> Result<(), Error> {
    let is_open_metrics = dialect == Dialect::OpenMetrics;
    let mut known = options.known_series(if is_open_metrics { "OpenMetrics" } else { "Prometheus" });
    let (typed_name, truncation) = Default::default();
    let mut parser = Parser { dialect, options, family: Family::Other, typed_name, truncation };
    let mut has_ended = false;
    while lines.next(sink)?.is_some() {
        let line = lines.current().trim_ascii_start();
        if has_ended {
            return Err(lines.error("there is text after `# EOF`; keep `# EOF` only as the last line"));
        } else if let Some(comment) = line.strip_prefix(b"#") {
            has_ended = is_open_metrics && comment == b" EOF";
            if lines.number() == 1 && !lines.has_line_break() && !has_ended {
                return Err(lines.error("the input is one unfinished comment; use curl --data-binary, not -d"));
            }
            parser.comment(comment);
        } else {
            match parser.sample(line, lines.has_line_break(), &mut known) {
                Ok((labels, sample)) => sink.push(labels, [sample]),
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
    family: Family,
    /// The metric name in the last `# TYPE` line; empty if that line leaves the type open.
    typed_name: Vec<u8>,
    truncation: TruncationCheck,
}

impl Parser<'_> {
    fn comment(&mut self, comment: &[u8]) {
        let mut words = words(comment);
        if comment.first().is_some_and(is_blank) && words.next() == Some(b"TYPE") {
            let (name, kind) = (words.next().unwrap_or_default(), words.last());
            self.typed_name = if matches!(kind, Some(b"untyped" | b"unknown")) { Vec::new() } else { name.to_vec() };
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

    fn sample<'k>(
        &mut self,
        line: &[u8],
        has_line_break: bool,
        known: &'k mut KnownSeries,
    ) -> Result<(&'k Labels, (i64, f64)), String> {
        let (labels, rest) = self.series(line, known)?;
        let time_text = || words(rest).nth(1).unwrap_or_default();
        if self.dialect == Dialect::Prometheus {
            self.truncation.check(time_text(), has_line_break)?;
        }
        let Point { value, timestamp } = parse_tail(rest, self.dialect)?.point;
        if timestamp == Some(OVERFLOWED_TIME) {
            return Err(expected("a timestamp in seconds", time_text()));
        }
        Ok((labels, (time_or_default(timestamp, self.options)?, value)))
    }

    /// Returns the labels, and the rest of the line.
    fn series<'k, 'l>(&self, line: &'l [u8], known: &'k mut KnownSeries) -> Result<(&'k Labels, &'l [u8]), String> {
        let (text, rest) = match known.expected_length(line).map(|length| line.split_at(length)) {
            // A bare metric name could be the start of a longer series.
            Some(parts @ ([.., b'}'], _)) => parts,
            _ => line.split_at(series_length(line)?),
        };
        let is_typed = self.is_typed(text);
        let context = (self.family as u8) << 1 | u8::from(is_typed);
        let parse = || parse_series(text, self.dialect, (self.family, is_typed), &self.options.extra_labels);
        Ok((known.labels(text, context, parse)?, rest))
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
    let mut pairs = Pairs::new();
    let length =
        scan_series(text, dialect, &mut |name, value| pairs.push((unescape(name, true), unescape(value, true))))?;
    if length < text.len() {
        return Err(expected("`{`", &text[length..]));
    }
    let Some((_, metric)) = pairs.iter().find(|(name, value)| **name == *METRIC_NAME.as_bytes() && !value.is_empty())
    else {
        return Err(format!("the metric name is missing in {}", excerpt(text)));
    };
    // Dumps and federation lose the types, but their series must continue in those that Prometheus scrapes.
    let has_buckets = matches!(family, Family::Histogram) || !is_typed && metric.ends_with(b"_bucket");
    let has_quantiles = matches!(family, Family::Summary) || !is_typed;
    for (name, value) in &mut pairs {
        if (has_buckets && **name == *b"le" || has_quantiles && **name == *b"quantile")
            && let Ok(bound) = parse_value(value)
        {
            *value = format_bound(bound).into_bytes().into();
        }
    }
    build_labels(&pairs, extra)
}
