//! CSV with the column descriptions of VictoriaMetrics' `/api/v1/import/csv`.
//!
//! *Invariants:* a row is one line. Columns after the last described one are ignored. Only the first row can be a
//! header, and only if it has no number or time where the format expects one. White space around a cell's value is
//! removed, except inside the quotes of a label.
//!
//! *Not here:* calendar times (`layout`), line endings and encodings (`lines`).

use std::borrow::Cow;

use super::layout::Layout;
use super::lines::{Lines, excerpt, parse_value, parse_whole_time, time_or_default};
use super::series::{Pairs, SeriesCache, build_labels};
use super::sink::Sink;
use super::text::{expected, split_string};
use super::{Error, Options, json};
use crate::model::{Labels, METRIC_NAME};

/// The meaning of each column of a CSV file.
#[derive(Debug, Clone)]
pub struct CsvFormat {
    /// Sorted by position, which counts from 1.
    columns: Vec<(usize, Column)>,
}

#[derive(Debug, Clone, PartialEq)]
enum Column {
    Time(TimeFormat),
    Label(String),
    Metric(String),
}

#[derive(Debug, Clone, PartialEq)]
enum TimeFormat {
    Seconds,
    Milliseconds,
    Nanoseconds,
    Calendar(Layout),
}

impl CsvFormat {
    /// Parses VictoriaMetrics' `format` argument, such as `1:time:unix_s,2:label:city,3:metric:temperature`.
    ///
    /// A column for the label `__name__` wins over the name of a metric column, so one file can hold many metrics.
    pub fn parse(spec: &str) -> Result<Self, Error> {
        let mut columns: Vec<(usize, Column)> = Vec::new();
        for entry in spec.split(',') {
            let invalid = |reason: &str| Error::invalid(format_args!("CSV format, entry {entry:?}"), reason);
            let (position, column) = parse_entry(entry.trim()).map_err(|reason| invalid(&reason))?;
            for (other_position, other) in &columns {
                if *other_position == position {
                    return Err(invalid("the column is described twice; remove one entry"));
                } else if matches!((other, &column), (Column::Time(_), Column::Time(_))) {
                    return Err(invalid("there is a time column already; remove one of them"));
                } else if matches!(column, Column::Label(_)) && *other == column {
                    return Err(invalid("another column has this label name; rename one of them"));
                }
            }
            columns.push((position, column));
        }
        if !columns.iter().any(|(_, column)| matches!(column, Column::Metric(_))) {
            let reason = "there is no metric column; add an entry such as 2:metric:temperature";
            return Err(Error::invalid(format_args!("CSV format {spec:?}"), reason));
        }
        columns.sort_by_key(|(position, _)| *position);
        Ok(Self { columns })
    }

    /// Calls `visit` with each described column of `line` that is not empty.
    fn for_each_cell<'f>(
        &'f self,
        line: &[u8],
        mut visit: impl FnMut(usize, &'f Column, &[u8]) -> Result<(), String>,
    ) -> Result<(), String> {
        let (mut rest, mut count) = (Some(line), 0);
        for (position, column) in &self.columns {
            let mut cell = Cow::default();
            while count < *position {
                let missing = || format!("column {position} is missing");
                (cell, rest) = split_cell(rest.ok_or_else(missing)?)?;
                count += 1;
            }
            let cell = if matches!(column, Column::Label(_)) { &cell } else { cell.trim_ascii() };
            if !cell.is_empty() {
                visit(*position, column, cell).map_err(|reason| format!("column {position}: {reason}"))?;
            }
        }
        Ok(())
    }

    /// Whether `line` has no time or number in any column that needs one. This is stricter than VictoriaMetrics, which
    /// silently treats a first row with any invalid value as a header.
    fn is_header(&self, line: &[u8]) -> bool {
        let mut has_data = false;
        let cells = self.for_each_cell(line, |_, column, cell| {
            has_data |= match column {
                Column::Time(format) => cell[0].is_ascii_digit() || format.parse(cell).is_ok(),
                Column::Metric(_) => cell[0].is_ascii_digit() || parse_value(cell).is_ok(),
                Column::Label(_) => false,
            };
            Ok(())
        });
        cells.is_ok() && !has_data
    }
}

fn parse_entry(entry: &str) -> Result<(usize, Column), String> {
    let [position, kind, argument] = entry.splitn(3, ':').collect::<Vec<_>>()[..] else {
        return Err("expected column:type:argument, such as 2:metric:temperature".into());
    };
    let position = position.parse().ok().filter(|n| *n > 0).ok_or("the column must be a number, counted from 1")?;
    let column = match (kind, argument) {
        ("label" | "metric", "") => return Err(format!("the {kind} has no name; add one after the colon")),
        ("label", name) => Column::Label(name.into()),
        ("metric", name) => Column::Metric(name.into()),
        ("time", "unix_s") => Column::Time(TimeFormat::Seconds),
        ("time", "unix_ms") => Column::Time(TimeFormat::Milliseconds),
        ("time", "unix_ns") => Column::Time(TimeFormat::Nanoseconds),
        ("time", "rfc3339") => Column::Time(TimeFormat::Calendar(Layout::new("2006-01-02T15:04:05Z07:00")?)),
        ("time", other) => {
            let unknown = "unknown time format; use unix_s, unix_ms, unix_ns, rfc3339 or custom:<Go layout>";
            Column::Time(TimeFormat::Calendar(Layout::new(other.strip_prefix("custom:").ok_or(unknown)?)?))
        }
        _ => return Err("unknown column type; use time, label or metric".into()),
    };
    Ok((position, column))
}

impl TimeFormat {
    /// Returns milliseconds.
    fn parse(&self, text: &[u8]) -> Result<i64, String> {
        match self {
            Self::Seconds => {
                let ms = parse_whole_time(text, "seconds")?.checked_mul(1000);
                ms.ok_or_else(|| format!("the timestamp {} is too large for unix_s; try unix_ns", excerpt(text)))
            }
            Self::Milliseconds => parse_whole_time(text, "milliseconds"),
            Self::Nanoseconds => Ok(parse_whole_time(text, "nanoseconds")? / 1_000_000),
            Self::Calendar(layout) => layout.parse(text),
        }
    }
}

/// The contents of a cell, and the text after its comma if it has one.
type Split<'a> = (Cow<'a, [u8]>, Option<&'a [u8]>);

fn split_cell(text: &[u8]) -> Result<Split<'_>, String> {
    let [quote @ (b'"' | b'\''), body @ ..] = text.trim_ascii_start() else {
        let comma = memchr::memchr(b',', text);
        return Ok((Cow::Borrowed(text[..comma.unwrap_or(text.len())].trim_ascii()), comma.map(|at| &text[at + 1..])));
    };
    split_quoted(*quote, body).or_else(|reason| split_json_string(text).ok_or(reason))
}

/// Splits off a cell that is quoted as a JSON string. VictoriaMetrics exports a quote within a label value as `\"`,
/// which is not valid CSV.
fn split_json_string(text: &[u8]) -> Option<Split<'_>> {
    let (escaped, rest) = split_string(text.trim_ascii_start()).ok()?;
    Some((json::unescape(escaped).ok()?.into(), after_comma(rest).ok()?))
}

fn after_comma(text: &[u8]) -> Result<Option<&[u8]>, String> {
    match text.trim_ascii_start() {
        [] => Ok(None),
        [b',', rest @ ..] => Ok(Some(rest)),
        other => Err(expected("a comma after the closing quote", other)),
    }
}

/// `body` starts after the opening quote.
fn split_quoted(quote: u8, body: &[u8]) -> Result<Split<'_>, String> {
    let (mut cell, mut rest) = (Cow::<[u8]>::default(), body);
    loop {
        let missing = || format!("the closing quote is missing after {}", excerpt(body));
        let at = memchr::memchr(quote, rest).ok_or_else(missing)?;
        let is_doubled = rest.get(at + 1) == Some(&quote);
        let part = &rest[..at + usize::from(is_doubled)];
        if cell.is_empty() {
            cell = Cow::Borrowed(part);
        } else {
            cell.to_mut().extend_from_slice(part);
        }
        rest = &rest[part.len() + 1..];
        if !is_doubled {
            return Ok((cell, after_comma(rest)?));
        }
    }
}

pub(super) fn decode(format: &CsvFormat, mut lines: Lines, options: &Options, sink: &mut Sink) -> Result<(), Error> {
    let mut parser = Parser::default();
    let mut is_first = true;
    while let Some(line) = lines.next(sink)? {
        if std::mem::take(&mut is_first) && format.is_header(line) {
            continue;
        }
        match parser.row(format, line, options) {
            Ok(()) => parser.samples.iter().for_each(|(labels, sample)| sink.push(labels, [*sample])),
            Err(reason) if memchr::memchr2(b';', b'\t', line).is_some() => {
                sink.skip("line", format_args!("{reason}; only commas separate columns, not semicolons or tabs"));
            }
            Err(reason) => sink.skip("line", reason),
        }
    }
    Ok(())
}

/// Buffers that are reused from row to row.
#[derive(Default)]
struct Parser<'f> {
    cache: SeriesCache,
    /// The key into `cache`: position, length and contents of each label cell, then the metric name.
    key: Vec<u8>,
    values: Vec<(&'f str, f64)>,
    samples: Vec<(Labels, (i64, f64))>,
}

impl<'f> Parser<'f> {
    /// Leaves the samples of `line` in `self.samples`.
    fn row(&mut self, format: &'f CsvFormat, line: &[u8], options: &Options) -> Result<(), String> {
        self.key.clear();
        self.values.clear();
        self.samples.clear();
        let mut time = None;
        format.for_each_cell(line, |position, column, cell| {
            match column {
                Column::Time(format) => time = Some(format.parse(cell)?),
                Column::Metric(name) => self.values.push((name, parse_value(cell)?)),
                Column::Label(_) => {
                    self.key.extend_from_slice(&position.to_le_bytes());
                    self.key.extend_from_slice(&cell.len().to_le_bytes());
                    self.key.extend_from_slice(cell);
                }
            }
            Ok(())
        })?;
        // No column has position 0, so this ends the labels.
        self.key.extend_from_slice(&0usize.to_le_bytes());
        let labels_end = self.key.len();
        for (metric, value) in &self.values {
            self.key.truncate(labels_end);
            self.key.extend_from_slice(metric.as_bytes());
            let labels = self.cache.get_or_build(&self.key, || row_labels(format, line, metric, options))?;
            self.samples.push((labels, (time_or_default(time, options)?, *value)));
        }
        Ok(())
    }
}

fn row_labels(format: &CsvFormat, line: &[u8], metric: &str, options: &Options) -> Result<Labels, String> {
    let mut pairs = Pairs::new();
    format.for_each_cell(line, |_, column, cell| {
        if let Column::Label(name) = column {
            pairs.push((name.as_bytes().into(), cell.into()));
        }
        Ok(())
    })?;
    if !pairs.iter().any(|(name, _)| name == METRIC_NAME.as_bytes()) {
        pairs.push((METRIC_NAME.into(), metric.into()));
    }
    build_labels(&pairs, &options.extra_labels)
}
