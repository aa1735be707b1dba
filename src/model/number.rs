//! Float formatting and parsing, identical to Go's `strconv` and `fmt`.
//!
//! *Invariants:* the shortest forms parse back to the same float. Special values print as `NaN`, `+Inf` and `-Inf`.
//!
//! *Not here:* number literals in queries (`promql::literal`).

use std::borrow::Cow;

/// The shortest decimal without an exponent (`FormatFloat(v, 'f', -1, 64)`).
pub fn format_f(v: f64) -> String {
    special_value_name(v).map_or_else(|| plain(v), str::to_owned)
}

/// The shortest decimal, as in JSON responses. Magnitudes below 1e-6 or from 1e21 upwards use scientific notation.
pub fn format_json(v: f64) -> String {
    let magnitude = v.abs();
    if magnitude != 0. && magnitude.is_finite() && !(1e-6..1e21).contains(&magnitude) {
        return exponent_form(&scientific(v));
    }
    format_f(v)
}

/// The shortest decimal (`%v`, `%g`, `FormatFloat(v, 'g', -1, 64)`). Magnitudes below 1e-4 or from 1e6 upwards use
/// scientific notation.
pub fn format_g(v: f64) -> String {
    if let Some(text) = special_value_name(v) {
        return text.to_owned();
    }
    let scientific = scientific(v);
    let (_, exponent) = split_exponent(&scientific);
    // Go chooses the notation as if the precision were 6, regardless of the number of digits.
    if !(-4..6).contains(&exponent) { exponent_form(&scientific) } else { plain(v) }
}

/// At most `digits` significant digits without trailing zeros (`%.3g`).
pub fn format_g_precision(v: f64, digits: usize) -> String {
    if let Some(text) = special_value_name(v) {
        return text.to_owned();
    }
    let digits = digits.max(1);
    let scientific = format!("{v:.*e}", digits - 1);
    let (mantissa, exponent) = split_exponent(&scientific);
    let trim = |text: &str| match text.contains('.') {
        true => text.trim_end_matches('0').trim_end_matches('.').to_owned(),
        false => text.to_owned(),
    };
    if exponent < -4 || exponent >= digits as i32 {
        return exponent_form(&format!("{}e{exponent}", trim(mantissa)));
    }
    trim(&format!("{v:.*}", (digits as i32 - 1 - exponent).max(0) as usize))
}

/// The shortest decimal without an exponent.
fn plain(v: f64) -> String {
    let text = v.to_string();
    let decimals = text.split_once('.').map_or(0, |(_, decimals)| decimals.len());
    round_tie_to_even(v, text, |v| format!("{v:.decimals$}"))
}

/// The shortest decimal with one digit before the point, and its exponent.
fn scientific(v: f64) -> String {
    let text = format!("{v:e}");
    let decimals = split_exponent(&text).0.split_once('.').map_or(0, |(_, decimals)| decimals.len());
    round_tie_to_even(v, text, |v| format!("{v:.decimals$e}"))
}

/// Breaks a tie between two equally close shortest decimals. Rust picks the greater, but Go rounds to even, so
/// 29.8023223876953125 becomes `29.802322387695312`. `exact` formats `v` with as many decimals as `shortest` has, and
/// rounds to even.
fn round_tie_to_even(v: f64, shortest: String, exact: impl Fn(f64) -> String) -> String {
    // A tied float lies midway between two decimals of at most 17 digits, so its exact value has at most 18 digits.
    // It therefore has at most 25 fractional bits, because 2^-26 already has 19 significant digits. Decimals of up to
    // 15 digits cannot tie: they are further apart than floats.
    const TIE_SCALE: f64 = (1u64 << 25) as f64;
    if shortest.len() < 17 || (v * TIE_SCALE).fract() != 0.0 || v.fract() == 0.0 {
        return shortest;
    }
    let even = exact(v);
    if even.parse() == Ok(v) { even } else { shortest }
}

/// Parses a finite number like `strconv.ParseFloat`. Accepts hexadecimal (`0x1p4`) and underscores between digits.
pub fn parse_float(text: &str) -> Option<f64> {
    let (negative, number) = match text.split_at_checked(1) {
        Some(("-", rest)) => (true, rest),
        Some(("+", rest)) => (false, rest),
        _ => (false, text),
    };
    if number.starts_with(['+', '-']) {
        return None;
    }
    let v: f64 = match number.strip_prefix("0x").or_else(|| number.strip_prefix("0X")) {
        Some(digits) => parse_hexadecimal(&without_underscores(digits, true)?)?,
        None => without_underscores(number, false)?.parse().ok()?,
    };
    v.is_finite().then_some(if negative { -v } else { v })
}

/// Removes underscores. Returns `None` unless each is between two digits; the prefix `0x` counts as a digit.
fn without_underscores(text: &str, hexadecimal: bool) -> Option<Cow<'_, str>> {
    if !text.contains('_') {
        return Some(Cow::Borrowed(text));
    }
    let bytes = text.as_bytes();
    let is_digit = |b: &u8| b.is_ascii_digit() || hexadecimal && b.is_ascii_hexdigit();
    let follows_digit = |at: usize| if at == 0 { hexadecimal } else { is_digit(&bytes[at - 1]) };
    let is_valid_at = |at: usize| bytes[at] != b'_' || follows_digit(at) && bytes.get(at + 1).is_some_and(is_digit);
    (0..bytes.len()).all(is_valid_at).then(|| Cow::Owned(text.replace('_', "")))
}

/// Parses a hexadecimal mantissa and a mandatory binary exponent, such as `1.8p-3`.
fn parse_hexadecimal(text: &str) -> Option<f64> {
    let (mantissa, exponent) = text.split_once(['p', 'P'])?;
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    // The clamp is far outside the exponent range of `f64`.
    let mut exponent = exponent.parse::<i64>().ok()?.clamp(-100_000, 100_000) - 4 * fraction.len() as i64;
    let mut bits = 0u64;
    for digit in whole.chars().chain(fraction.chars()) {
        let digit = u64::from(digit.to_digit(16)?);
        if bits >> 60 == 0 {
            bits = bits << 4 | digit;
        } else {
            // Digits beyond 64 bits only break rounding ties (sticky bit).
            bits |= u64::from(digit != 0);
            exponent += 4;
        }
    }
    let half_power = |exponent: i64| 2f64.powi((exponent / 2) as i32);
    let digits = whole.len() + fraction.len();
    (digits > 0).then(|| bits as f64 * half_power(exponent) * half_power(exponent + exponent % 2))
}

fn special_value_name(v: f64) -> Option<&'static str> {
    match v {
        _ if v.is_nan() => Some("NaN"),
        f64::INFINITY => Some("+Inf"),
        f64::NEG_INFINITY => Some("-Inf"),
        _ => None,
    }
}

fn split_exponent(scientific: &str) -> (&str, i32) {
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((scientific, "0"));
    (mantissa, exponent.parse().unwrap_or(0))
}

/// Converts Rust's `1e9` to Go's `1e+09`.
fn exponent_form(scientific: &str) -> String {
    let (mantissa, exponent) = split_exponent(scientific);
    let sign = if exponent < 0 { '-' } else { '+' };
    format!("{mantissa}e{sign}{:02}", exponent.unsigned_abs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_floats_as_go_does() {
        // The value, then its `format_g`, `format_f`, `format_json` and two-digit `format_g_precision`.
        let rows: [(f64, &str, &str, &str, &str); 14] = [
            (0., "0", "0", "0", "0"),
            (-0., "-0", "-0", "-0", "-0"),
            (1., "1", "1", "1", "1"),
            (0.1, "0.1", "0.1", "0.1", "0.1"),
            (123456., "123456", "123456", "123456", "1.2e+05"),
            (1e6, "1e+06", "1000000", "1000000", "1e+06"),
            (123456789., "1.23456789e+08", "123456789", "123456789", "1.2e+08"),
            (0.0001, "0.0001", "0.0001", "0.0001", "0.0001"),
            (0.000012, "1.2e-05", "0.000012", "0.000012", "1.2e-05"),
            (1.5e-7, "1.5e-07", "0.00000015", "1.5e-07", "1.5e-07"),
            (1e21, "1e+21", "1000000000000000000000", "1e+21", "1e+21"),
            (99.99, "99.99", "99.99", "99.99", "1e+02"),
            (-2.5e-300, "-2.5e-300", &format!("-0.{}25", "0".repeat(299)), "-2.5e-300", "-2.5e-300"),
            (f64::INFINITY, "+Inf", "+Inf", "+Inf", "+Inf"),
        ];
        for (v, g, f, json, two_digits) in rows {
            assert_eq!(
                (&*format_g(v), &*format_f(v), &*format_json(v), &*format_g_precision(v, 2)),
                (g, f, json, two_digits)
            );
        }
        assert_eq!(format_g(f64::NAN), "NaN");
        assert_eq!(format_f(f64::NEG_INFINITY), "-Inf");
    }

    #[test]
    fn shortest_decimal_ties_round_to_even() {
        // 5^25/10^16 and half of it lie midway between two decimals that both round-trip (Go's `ryuFtoaShortest`).
        let (v, half) = (29.802_322_387_695_313, 14.901_161_193_847_656);
        assert_eq!((format_f(v), format_f(-v)), ("29.802322387695312".into(), "-29.802322387695312".into()));
        assert_eq!((format_g(v), format_json(v)), ("29.802322387695312".into(), "29.802322387695312".into()));
        assert_eq!(format_f(half), "14.901161193847656");
        // 2^-24 is printed with an exponent.
        assert_eq!(format_json(5.960_464_477_539_063e-8), "5.960464477539063e-08");
        for i in 0..100_000u32 {
            let v = f64::from(i) * 29.802_322_387_695_313 / 4096.0;
            assert_eq!(format_json(v).parse(), Ok(v));
            assert_eq!(format_f(v).parse(), Ok(v));
        }
    }

    #[test]
    fn reads_floats_as_go_does() {
        for (text, v) in [
            ("1", 1.0),
            ("+1.5e3", 1500.0),
            ("-.5", -0.5),
            ("1_000.2_5", 1000.25),
            ("0x1p4", 16.0),
            ("-0X_1.8p-1", -0.75),
            ("0x1.fffffffffffff8p0", 2.0),
            ("0x.8p-1073", 5e-324),
        ] {
            assert_eq!(parse_float(text), Some(v), "{text}");
        }
        for invalid in
            ["", "-", "--1", "+-1", "1_", "_1", "1__0", "1_.5", "0x1", "0xp1", "0x1p", "1e400", "NaN", "Inf", " 1"]
        {
            assert_eq!(parse_float(invalid), None, "{invalid}");
        }
    }
}
