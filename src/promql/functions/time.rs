//! Calendar functions of a Unix time in seconds, UTC.
//!
//! *Invariants:* defined for every float, with the same results as Go on amd64. A value that does not fit an `i64`
//! becomes `i64::MIN`, and dates follow the proleptic Gregorian calendar from [`FIRST_SECOND`] on.
//!
//! *Not here:* `time()` and `timestamp()` (`exec`).

use crate::signature::FunctionName;

/// Returns the implementation of `name` if it is a calendar function.
pub fn calendar(name: FunctionName) -> Option<fn(f64) -> f64> {
    use FunctionName as F;
    Some(match name {
        F::DaysInMonth => |t| days_in_month(CivilTime::at(t)),
        F::DayOfMonth => |t| CivilTime::at(t).day as f64,
        // 1970-01-01 was a Thursday, which is day 4.
        F::DayOfWeek => |t| (day_and_second(t).0 + 4).rem_euclid(7) as f64,
        F::DayOfYear => |t| day_of_year(CivilTime::at(t)),
        F::Hour => |t| (day_and_second(t).1 / 3600) as f64,
        F::Minute => |t| (day_and_second(t).1 % 3600 / 60) as f64,
        F::Month => |t| CivilTime::at(t).month as f64,
        F::Year => |t| CivilTime::at(t).year as f64,
        _ => return None,
    })
}

const DAY: i64 = 86_400;

/// The start of Go's calendar: March 1 of the year -292277022400 (`absoluteYears` in its `time.go`).
const FIRST_SECOND: i64 = -9_223_372_028_741_760_000;

/// Days since 1970-01-01, and the second of that day.
fn day_and_second(t: f64) -> (i64, i64) {
    // As floats, the bounds of i64 are exactly -2^63 and 2^63.
    const BOUND: f64 = (1u64 << 63) as f64;
    let seconds = if (-BOUND..BOUND).contains(&t) { t as i64 } else { i64::MIN };
    if seconds >= FIRST_SECOND {
        return (seconds.div_euclid(DAY), seconds.rem_euclid(DAY));
    }
    // Go counts from `FIRST_SECOND` in a `uint64`, so earlier times wrap around by 2^64 seconds.
    let (wrapped_seconds, day) = (i128::from(seconds) + (1 << 64), i128::from(DAY));
    ((wrapped_seconds / day) as i64, (wrapped_seconds % day) as i64)
}

struct CivilTime {
    year: i64,
    month: i64,
    day: i64,
}

impl CivilTime {
    fn at(t: f64) -> Self {
        Self::of_day(day_and_second(t).0)
    }

    /// Year, month and day of a number of days since 1970-01-01 (Howard Hinnant's `civil_from_days`).
    fn of_day(days: i64) -> Self {
        // An era is 400 years, and a year starts in March. `doe`, `yoe` and `doy` are the day of the era, the year of
        // the era and the day of the year; `mp` is the month, counted from March.
        let z = days + 719_468;
        let era = z.div_euclid(146_097);
        let doe = z.rem_euclid(146_097);
        let yoe = (doe - doe / 1460 + doe / 36_524 - doe / 146_096) / 365;
        let doy = doe - (365 * yoe + yoe / 4 - yoe / 100);
        let mp = (5 * doy + 2) / 153;
        let month = if mp < 10 { mp + 3 } else { mp - 9 };
        Self { year: yoe + era * 400 + i64::from(month <= 2), month, day: doy - (153 * mp + 2) / 5 + 1 }
    }
}

fn is_leap(year: i64) -> bool {
    year % 4 == 0 && (year % 100 != 0 || year % 400 == 0)
}

fn days_in_month(c: CivilTime) -> f64 {
    match c.month {
        2 => 28.0 + f64::from(is_leap(c.year)),
        4 | 6 | 9 | 11 => 30.0,
        _ => 31.0,
    }
}

fn day_of_year(c: CivilTime) -> f64 {
    const DAYS_BEFORE_MONTH: [i64; 12] = [0, 31, 59, 90, 120, 151, 181, 212, 243, 273, 304, 334];
    let leap_day = i64::from(c.month > 2 && is_leap(c.year));
    (DAYS_BEFORE_MONTH[(c.month - 1) as usize] + leap_day + c.day) as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn calendar_fields(t: f64) -> Vec<f64> {
        use FunctionName as F;
        [F::Year, F::Month, F::DayOfMonth, F::DayOfWeek, F::DayOfYear, F::Hour, F::Minute, F::DaysInMonth]
            .map(|name| calendar(name).unwrap()(t))
            .to_vec()
    }

    #[test]
    fn converts_times_before_and_after_the_epoch() {
        assert_eq!(calendar_fields(0.0), [1970., 1., 1., 4., 1., 0., 0., 31.]);
        assert_eq!(calendar_fields(1_456_790_399.0), [2016., 2., 29., 1., 60., 23., 59., 29.]);
        assert_eq!(calendar_fields(-1.0), [1969., 12., 31., 3., 365., 23., 59., 31.]);
        assert_eq!(calendar_fields(1_230_768_000.0), [2009., 1., 1., 4., 1., 0., 0., 31.]);
    }

    /// Go on amd64 converts each `t` below to `i64::MIN` (`CVTTSD2SQ`), which Go's calendar wraps to second 2^63:
    /// Sunday, December 4 of the year 292277026596, 15:30:08.
    #[test]
    fn out_of_range_times_yield_the_same_date_as_go() {
        for t in [f64::NAN, f64::INFINITY, f64::NEG_INFINITY, 1e300, i64::MAX as f64, i64::MIN as f64] {
            assert_eq!(calendar_fields(t), [292_277_026_596., 12., 4., 0., 339., 15., 30., 31.], "{t}");
        }
        // The smallest and largest floats within the calendar's range.
        assert_eq!(calendar_fields(FIRST_SECOND as f64)[..3], [-292_277_022_400., 3., 1.]);
        assert_eq!(calendar_fields(9_223_372_036_854_774_784.)[..3], [292_277_026_596., 12., 4.]);
    }
}
