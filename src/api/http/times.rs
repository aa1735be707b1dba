//! Parses times and durations in requests like Prometheus' API.
//!
//! *Invariants:* the accepted inputs and their meaning match Prometheus, except where Prometheus overflows: non-finite
//! numbers are rejected, and distant times do not wrap around.
//!
//! *Not here:* durations written in PromQL or in settings (`promql::literal`, `model::time`).

use jiff::civil::{Date, DateTime, Time};

use metrolith_model::labels::Quoted;
use metrolith_model::number::parse_float;
use metrolith_model::time::parse_duration_ms;

/// The times that clients send for "unbounded" (Prometheus' `MinTime` and `MaxTime`).
const MIN_TIME: &str = "-292273086-05-16T16:47:06Z";
pub(super) const MAX_TIME: &str = "292277025-08-18T07:12:54.999999999Z";
/// The timestamps that `MIN_TIME` and `MAX_TIME` map to, in milliseconds.
const TIME_BOUNDS_MS: (i64, i64) = (i64::MIN / 4, i64::MAX / 4);

/// Parses Unix seconds or RFC 3339 into milliseconds, clamped so that adding a step or lookback never overflows.
pub(super) fn parse_time(text: &str) -> Result<i64, String> {
    if let Some(seconds) = parse_float(text) {
        // Round the fraction separately: scaling it together with the seconds would lose its last digits.
        let (whole, fraction) = (seconds.trunc(), (seconds.fract() * 1000.0).round());
        let ms = (whole as i128).saturating_mul(1000).saturating_add(fraction as i128);
        let ms = ms.clamp(TIME_BOUNDS_MS.0.into(), TIME_BOUNDS_MS.1.into());
        return Ok(ms as i64);
    }
    match text {
        MIN_TIME => Ok(TIME_BOUNDS_MS.0),
        MAX_TIME => Ok(TIME_BOUNDS_MS.1),
        _ => {
            parse_rfc3339(text.as_bytes()).ok_or_else(|| format!("cannot parse {} to a valid timestamp", Quoted(text)))
        }
    }
}

/// Parses a time like Go's `time.RFC3339Nano`: the hour may have one digit, and the fraction may have any length and
/// follow a dot or a comma.
pub(super) fn parse_rfc3339(text: &[u8]) -> Option<i64> {
    let mut rest = text;
    let year = take_digits(&mut rest, 4)?;
    let month = take_digits(expect_byte(&mut rest, b'-')?, 2)?;
    let day = take_digits(expect_byte(&mut rest, b'-')?, 2)?;
    expect_byte(&mut rest, b'T')?;
    let hour_digits = if rest.get(1) == Some(&b':') { 1 } else { 2 };
    let hour = take_digits(&mut rest, hour_digits)?;
    let minute = take_digits(expect_byte(&mut rest, b':')?, 2)?;
    let second = take_digits(expect_byte(&mut rest, b':')?, 2)?;
    let (mut ms, mut has_sub_millis) = (0, false);
    if let [b'.' | b',', fraction @ ..] = rest {
        let end = fraction.iter().position(|b| !b.is_ascii_digit()).unwrap_or(fraction.len());
        ms = (0..3).fold(0, |ms, at| ms * 10 + fraction[..end].get(at).map_or(0, |b| i64::from(b - b'0')));
        // Go keeps nine digits.
        has_sub_millis = fraction[..end].iter().take(9).skip(3).any(|b| *b != b'0');
        rest = (end > 0).then(|| &fraction[end..])?;
    }
    let offset = match rest {
        b"Z" => 0,
        [sign @ (b'+' | b'-'), zone @ ..] => {
            let mut zone = zone;
            let (hours, minutes) = (take_digits(&mut zone, 2)?, take_digits(expect_byte(&mut zone, b':')?, 2)?);
            let minutes = (zone.is_empty() && hours <= 24 && minutes < 60).then_some(hours * 60 + minutes)?;
            if *sign == b'-' { -minutes } else { minutes }
        }
        _ => return None,
    };
    let date = Date::new(year as i16, month as i8, day as i8).ok()?;
    let time = Time::new(hour as i8, minute as i8, second as i8, 0).ok()?;
    // Avoid `jiff::Timestamp`, which cannot represent the last day of the year 9999.
    let epoch = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);
    let seconds = date.to_datetime(time).duration_since(epoch).as_secs() - offset * 60;
    // Fractions of a millisecond are truncated towards 1970.
    Some(seconds * 1000 + ms + i64::from(has_sub_millis && seconds < 0))
}

/// Consumes a number of exactly `count` digits.
fn take_digits(rest: &mut &[u8], count: usize) -> Option<i64> {
    let (number, tail) = rest.split_at_checked(count)?;
    *rest = tail;
    let add = |n: i64, b: &u8| b.is_ascii_digit().then(|| n * 10 + i64::from(b - b'0'));
    number.iter().try_fold(0, add)
}

/// Consumes one byte, which must be `expected`.
fn expect_byte<'a, 'b>(rest: &'a mut &'b [u8], expected: u8) -> Option<&'a mut &'b [u8]> {
    let (first, tail) = rest.split_first()?;
    *rest = tail;
    (*first == expected).then_some(rest)
}

/// Parses seconds or a Prometheus duration into nanoseconds.
pub(super) fn parse_duration(text: &str) -> Result<i64, String> {
    let invalid = || format!("cannot parse {} to a valid duration", Quoted(text));
    if let Some(seconds) = parse_float(text) {
        let ns = seconds * 1e9;
        // Strictly less, because `i64::MAX as f64` rounds up to 2^63.
        let fits = ns.abs() < i64::MAX as f64;
        return if fits { Ok(ns as i64) } else { Err(format!("{}. It overflows int64", invalid())) };
    }
    if ["inf", "infinity"].contains(&text.trim_start_matches(['+', '-']).to_ascii_lowercase().as_str()) {
        return Err(format!("{}. It overflows int64", invalid()));
    }
    parse_duration_ms(text).ok().and_then(|ms| ms.checked_mul(1_000_000)).ok_or_else(invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_seconds_or_rfc3339() {
        for (text, ms) in [
            ("1.2346", 1235),
            ("-0.001", -1),
            ("-1.5", -1500),
            ("0x1p4", 16_000),
            ("1_735_691_400", 1_735_691_400_000),
            // At this magnitude the nearest float is just below half a millisecond.
            ("1735691400.0005", 1_735_691_400_000),
            ("2026-06-01T00:00:00Z", 1_780_272_000_000),
            ("2026-06-01T02:00:00.5+02:00", 1_780_272_000_500),
            ("2026-06-01T0:00:00,1239999999999Z", 1_780_272_000_123),
            ("1e300", TIME_BOUNDS_MS.1),
            ("-1e300", TIME_BOUNDS_MS.0),
            ("0001-01-01T00:00:00Z", -62_135_596_800_000),
            ("9999-12-31T23:59:59.999999Z", 253_402_300_799_999),
            ("9999-12-31T23:59:59-23:59", 253_402_387_139_000),
            ("1970-01-02T00:00:00+24:00", 0),
            ("1969-12-31T23:59:59.9995Z", 0),
            ("1969-12-31T23:59:59.999Z", -1),
        ] {
            assert_eq!(parse_time(text), Ok(ms), "{text}");
        }
        assert_eq!(parse_time("NaN").unwrap_err(), "cannot parse \"NaN\" to a valid timestamp");
        for invalid in [
            "",
            "Inf",
            "1e400",
            "2026-06-01",
            "2026-06-01t00:00:00z",
            "2026-06-01 00:00:00Z",
            "2026-06-01T00:00Z",
            "2026-06-01T00:00:60Z",
            "2026-06-01T24:00:00Z",
            "2026-02-29T00:00:00Z",
            "2026-06-01T00:00:00",
            "2026-06-01T00:00:00.Z",
            "2026-06-01T00:00:00+02",
            "2026-06-01T00:00:00+0200",
            "2026-06-01T00:00:00+02:60",
            "2026-06-01T00:00:00Zx",
        ] {
            assert!(parse_time(invalid).is_err(), "{invalid}");
        }
        assert!(parse_time(MAX_TIME).unwrap() > parse_time("9999-12-31T23:59:59Z").unwrap());
    }

    #[test]
    fn durations_are_seconds_or_prometheus_form() {
        assert_eq!(parse_duration("1.5"), Ok(1_500_000_000));
        assert_eq!(parse_duration("0.0001"), Ok(100_000));
        assert_eq!(parse_duration("1_0"), Ok(10_000_000_000));
        assert_eq!(parse_duration("1h30m"), Ok(5_400_000_000_000));
        for invalid in ["x", "NaN", "1e400", "293y"] {
            assert_eq!(parse_duration(invalid).unwrap_err(), format!("cannot parse \"{invalid}\" to a valid duration"));
        }
        for invalid in ["Inf", "-infinity", "1e300", "9223372037", "-9223372037", "9223372036.854775807"] {
            assert!(parse_duration(invalid).unwrap_err().ends_with("It overflows int64"), "{invalid}");
        }
    }
}
