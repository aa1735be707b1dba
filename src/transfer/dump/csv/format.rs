//! The column descriptions of VictoriaMetrics' `/api/v1/import/csv`, extended by `N:skip` and `decimal:…`.

use crate::Error;
use crate::dump::layout::Layout;
use crate::dump::lines::{excerpt, fraction_ms, parse_ms, parse_whole_time};
use metrolith_model::cold::ColdSort;

/// The meaning of each column of a CSV file.
#[derive(Debug, Clone)]
pub struct CsvFormat {
    /// Sorted by position, which counts from 1.
    pub(super) columns: Vec<(usize, Column)>,
    pub(super) has_decimal_comma: bool,
    pub(super) has_decimal_point: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Column {
    Time(TimeFormat),
    Label(String),
    Metric(String),
    Skip,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum TimeFormat {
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
        let marks = ["decimal:comma", "decimal:point"];
        for entry in spec.split(',').filter(|entry| !marks.contains(&entry.trim())) {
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
        columns.cold_sort_by_key(|(position, _)| *position);
        let [has_decimal_comma, has_decimal_point] =
            marks.map(|mark| spec.split(',').any(|entry| entry.trim() == mark));
        Ok(Self { columns, has_decimal_comma, has_decimal_point })
    }

    /// The position of the last described column.
    pub(super) fn width(&self) -> usize {
        self.columns.last().map_or(0, |(position, _)| *position)
    }
}

fn parse_entry(entry: &str) -> Result<(usize, Column), String> {
    let (position, kind, argument) = match entry.splitn(3, ':').collect::<Vec<_>>()[..] {
        [position, "skip"] => (position, "skip", ""),
        [position, kind, argument] => (position, kind, argument),
        _ => return Err("expected column:type:argument, such as 2:metric:temperature".into()),
    };
    let position = position.parse().ok().filter(|n| *n > 0).ok_or("the column must be a number, counted from 1")?;
    let column = match (kind, argument) {
        ("label" | "metric", "") => return Err(format!("the {kind} has no name; add one after the colon")),
        ("skip", _) => Column::Skip,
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
        _ => return Err("unknown column type; use time, label, metric or skip".into()),
    };
    Ok((position, column))
}

impl TimeFormat {
    /// Returns milliseconds.
    pub(super) fn parse(&self, text: &[u8]) -> Result<i64, String> {
        match self {
            Self::Seconds => parse_seconds(text),
            Self::Milliseconds => parse_ms(text),
            Self::Nanoseconds => Ok(parse_whole_time(text, "nanoseconds")? / 1_000_000),
            Self::Calendar(layout) => layout.parse(text),
        }
    }
}

/// Parses seconds with an optional fraction into milliseconds. A float would turn 1.001 into 1000, and accept the
/// `1.7E+09` to which spreadsheets round.
fn parse_seconds(text: &[u8]) -> Result<i64, String> {
    let mut parts = text.splitn(2, |byte| matches!(byte, b'.' | b','));
    let (whole, fraction) = (parts.next().unwrap_or_default(), parts.next().unwrap_or(b"0"));
    let has_valid_fraction = !fraction.is_empty() && fraction.iter().all(u8::is_ascii_digit);
    let (Ok(seconds), true) = (parse_whole_time(whole, "seconds"), has_valid_fraction) else {
        return Err(format!("expected a timestamp in seconds, such as 1700000000.5, found {}", excerpt(text)));
    };
    let ms = if whole.starts_with(b"-") { -fraction_ms(fraction) } else { fraction_ms(fraction) };
    let ms = seconds.checked_mul(1000).and_then(|whole_ms| whole_ms.checked_add(ms));
    ms.ok_or_else(|| format!("the timestamp {} is too large for unix_s; try unix_ns", excerpt(text)))
}
