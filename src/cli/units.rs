//! Human-readable sizes, ratios and times.
//!
//! *Invariants:* an undefined value is shown as `–`, never as a number.

/// Formats a size such as `1.5 MiB`.
pub(super) fn bytes(n: u64) -> String {
    const UNITS: [&str; 5] = ["KiB", "MiB", "GiB", "TiB", "PiB"];
    if n < 1024 {
        return format!("{n} B");
    }
    let mut value = n as f64 / 1024.0;
    let mut unit = 0;
    while value >= 1023.95 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    format!("{value:.1} {}", UNITS[unit])
}

/// Formats `bytes / count` with three decimals.
pub(super) fn bytes_per(bytes: u64, count: u64) -> String {
    match count {
        0 => "–".to_owned(),
        _ => format!("{:.3}", bytes as f64 / count as f64),
    }
}

/// Formats a percentage such as `12.3 %`.
pub(super) fn percent(part: u64, total: u64) -> String {
    match total {
        0 => "–".to_owned(),
        _ => format!("{:.1} %", part as f64 * 100.0 / total as f64),
    }
}

/// Formats a UTC time as `2026-06-01 12:00:00`, or as raw milliseconds if it is out of range.
pub(super) fn time(ms: i64) -> String {
    match jiff::Timestamp::from_millisecond(ms) {
        Ok(timestamp) => timestamp.strftime("%Y-%m-%d %H:%M:%S").to_string(),
        Err(_) => format!("{ms} ms"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_have_units_and_few_digits() {
        for (n, text) in
            [(0, "0 B"), (1023, "1023 B"), (1536, "1.5 KiB"), (1_048_575, "1.0 MiB"), (u64::MAX, "16384.0 PiB")]
        {
            assert_eq!(bytes(n), text);
        }
        assert_eq!((bytes_per(1, 0), bytes_per(1, 3)), ("–".into(), "0.333".into()));
        assert_eq!((percent(1, 0), percent(1, 3)), ("–".into(), "33.3 %".into()));
        assert_eq!(
            (time(1_780_272_000_999), time(i64::MAX)),
            ("2026-06-01 00:00:00".into(), format!("{} ms", i64::MAX))
        );
    }
}
