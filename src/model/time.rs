//! Time ranges, step grids, and durations in Prometheus syntax.
//!
//! *Invariants:* all times are milliseconds; a [`TimeRange`] is closed on both sides.
//!
//! *Not here:* reading the clock (`env::clock`), calendars (`promql::functions::time`).

use std::fmt::Write;

use jiff::civil::Date;
use jiff::tz::TimeZone;

pub const HOUR_MS: i64 = 3_600_000;
pub const DAY_MS: i64 = 24 * HOUR_MS;

/// Milliseconds in a flush window (2 h).
pub const WINDOW_MS: i64 = 2 * HOUR_MS;

/// PromQL's default lookback: for how long a sample keeps its series current.
pub const LOOKBACK_MS: i64 = 5 * 60_000;

/// Start of the window that holds `t`.
#[inline]
pub fn window_start(t: i64) -> i64 {
    t.div_euclid(WINDOW_MS) * WINDOW_MS
}

/// A closed range of timestamps in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct TimeRange {
    pub start: i64,
    pub end: i64,
}

impl TimeRange {
    /// Both `start` and `end` are inclusive.
    pub fn new(start: i64, end: i64) -> Self {
        Self { start, end }
    }

    /// The range of all possible timestamps.
    pub fn all() -> Self {
        Self { start: i64::MIN, end: i64::MAX }
    }

    #[inline]
    pub fn contains(&self, t: i64) -> bool {
        self.start <= t && t <= self.end
    }

    /// Whether the two ranges share a timestamp.
    #[inline]
    pub fn overlaps(&self, other: &TimeRange) -> bool {
        self.start <= other.end && other.start <= self.end
    }

    pub fn is_empty(&self) -> bool {
        self.start > self.end
    }

    /// The timestamps that are in both ranges, if any.
    #[inline]
    pub fn intersection(&self, other: TimeRange) -> Option<TimeRange> {
        Some(Self::new(self.start.max(other.start), self.end.min(other.end))).filter(|both| !both.is_empty())
    }
}

/// The timestamps of a range query: `start, start + step, …` up to and including `end`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct StepGrid {
    /// Timestamp of the first step, in milliseconds.
    pub start: i64,
    /// Inclusive upper bound, which need not fall on a step.
    pub end: i64,
    /// Interval between steps in milliseconds, at least 1. Irrelevant for an instant query, which has one step.
    pub step: i64,
}

impl StepGrid {
    /// The grid of an instant query.
    pub fn instant(t: i64) -> Self {
        Self { start: t, end: t, step: 1 }
    }

    #[inline]
    pub fn len(&self) -> usize {
        let span = self.end.saturating_sub(self.start);
        if span < 0 { 0 } else { (span / self.step.max(1)) as usize + 1 }
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The timestamp of step `i`.
    #[inline]
    pub fn at(&self, i: usize) -> i64 {
        self.start + i as i64 * self.step
    }

    /// All steps in order.
    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = i64> + use<> {
        let grid = *self;
        (0..grid.len()).map(move |i| grid.at(i))
    }

    /// Milliseconds from the first to the last step.
    #[inline]
    pub fn span_ms(&self) -> i64 {
        self.len().checked_sub(1).map_or(0, |last| self.at(last).saturating_sub(self.start))
    }
}

const UNITS: [(&str, i64); 7] = [
    ("y", 365 * 86_400_000),
    ("w", 7 * 86_400_000),
    ("d", 86_400_000),
    ("h", 3_600_000),
    ("m", 60_000),
    ("s", 1000),
    ("ms", 1),
];

/// Parses a duration in Go's format, which unlike Prometheus' has fractions and no days.
pub fn parse_go_duration(text: &str) -> Option<std::time::Duration> {
    const UNITS: [(&str, f64); 7] =
        [("ns", 1e-9), ("us", 1e-6), ("µs", 1e-6), ("ms", 1e-3), ("s", 1.0), ("m", 60.0), ("h", 3600.0)];
    let (mut rest, mut seconds) = (if text == "0" { "" } else { text }, 0.0);
    while !rest.is_empty() {
        let (number, after) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit() && c != '.')?);
        let (unit, scale) = UNITS.iter().find(|(unit, _)| after.starts_with(unit))?;
        seconds += number.parse::<f64>().ok()? * scale;
        rest = &after[unit.len()..];
    }
    std::time::Duration::try_from_secs_f64(seconds).ok()
}

/// Parses a Prometheus duration (`1h30m`, `0`, `15s`): integers with units in descending order, each at most once.
pub fn parse_duration_ms(text: &str) -> Result<i64, String> {
    let invalid = || format!("not a valid duration string: {text:?}");
    if text == "0" {
        return Ok(0);
    }
    let (mut rest, mut total, mut next_unit) = (text, 0i64, 0usize);
    if text.is_empty() {
        return Err("empty duration string".into());
    }
    while !rest.is_empty() {
        let digits = rest.len() - rest.trim_start_matches(|c: char| c.is_ascii_digit()).len();
        let number: i64 = rest[..digits].parse().map_err(|_| invalid())?;
        rest = &rest[digits..];
        let unit_len = rest.find(|c: char| c.is_ascii_digit()).unwrap_or(rest.len());
        if unit_len == 0 {
            return Err(invalid());
        }
        let unknown = || format!("unknown unit {:?} in duration {text:?}", &rest[..unit_len]);
        let at = UNITS.iter().position(|(u, _)| *u == &rest[..unit_len]).ok_or_else(unknown)?;
        if at < next_unit {
            return Err(invalid());
        }
        next_unit = at + 1;
        rest = &rest[unit_len..];
        total = number
            .checked_mul(UNITS[at].1)
            .and_then(|ms| total.checked_add(ms))
            .ok_or_else(|| "duration out of range".to_owned())?;
    }
    Ok(total)
}

/// Formats a duration in Prometheus syntax, largest unit first. Zero is `0s`.
pub fn format_duration_ms(ms: i64) -> String {
    if ms == 0 {
        return "0s".into();
    }
    let mut out = String::new();
    let mut rest = ms.unsigned_abs();
    if ms < 0 {
        out.push('-');
    }
    for (unit, size) in UNITS {
        let size = size as u64;
        // As in Prometheus, years and weeks are used only if they divide the duration: `90d`, not `12w6d`.
        let exact_only = matches!(unit, "y" | "w");
        if exact_only && !rest.is_multiple_of(size) {
            continue;
        }
        if rest >= size {
            let _ = write!(out, "{}{unit}", rest / size);
            rest %= size;
        }
    }
    out
}

/// RFC 3339, for messages.
#[cold]
pub fn format_time(t: i64) -> String {
    jiff::Timestamp::from_millisecond(t).map_or_else(|_| format!("{t} ms"), |t| t.to_string())
}

/// RFC 3339 with milliseconds.
pub fn format_timestamp(ms: i64) -> String {
    jiff::Timestamp::from_millisecond(ms).map_or_else(|_| "0001-01-01T00:00:00Z".to_owned(), |t| format!("{t:.3}"))
}

/// Formats a timestamp as a UTC date, `YYYY-MM-DD`. Dates are clamped to the years -9999 to 9999.
pub fn date_of(ms: i64) -> String {
    let date = match jiff::Timestamp::from_millisecond(ms) {
        Ok(time) => time.to_zoned_datetime(TimeZone::UTC).date(),
        Err(_) if ms < 0 => Date::MIN,
        Err(_) => Date::MAX,
    };
    date.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_and_writes_durations() {
        for (text, ms) in
            [("0", 0), ("1h30m", 5_400_000), ("15s", 15_000), ("1d", 86_400_000), ("1y1ms", 31_536_000_001)]
        {
            assert_eq!(parse_duration_ms(text), Ok(ms), "{text}");
        }
        for bad in ["", "1", "h", "1m1h", "1m1m", "-1s", "1.5h", "99999999999999y", "1 h"] {
            assert!(parse_duration_ms(bad).is_err(), "{bad}");
        }
        for (ms, text) in [(0, "0s"), (5_400_000, "1h30m"), (86_400_000, "1d"), (90_000_000, "1d1h"), (1, "1ms")] {
            assert_eq!(format_duration_ms(ms), text);
        }
    }

    #[test]
    fn grid_includes_its_end_only_if_it_falls_on_a_step() {
        assert_eq!(StepGrid { start: 0, end: 10, step: 4 }.iter().collect::<Vec<_>>(), [0, 4, 8]);
        assert_eq!(StepGrid::instant(7).iter().collect::<Vec<_>>(), [7]);
    }
}
