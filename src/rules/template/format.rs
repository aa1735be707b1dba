//! Formats values like Go's `fmt`.
//!
//! *Invariants:* an invalid verb is reported in the output, as in `%!d(float64=0.5)`, and is not an error.
//!
//! *Not here:* shortest float formatting (`model::number`), times (`time`).

use std::borrow::Cow;

use super::time::{display_time, format_duration};
use super::value::{MAX_TEXT_BYTES, TemplateValue};
use metrolith_model::labels::Quoted;
use metrolith_model::number::{format_g, format_g_precision};

/// Maximum width or precision, in characters.
const MAX_WIDTH: usize = 10_000;

/// Appends the result of an action (`{{ … }}`). Go dereferences such a result before printing it, so a sample has no
/// leading `&`.
pub(super) fn print_result(out: &mut String, value: &TemplateValue) {
    let start = out.len();
    print(out, value);
    if let TemplateValue::Sample(_) = value {
        out.remove(start);
    }
}

/// Appends a value as `%v` writes it.
pub(crate) fn print(out: &mut String, value: &TemplateValue) {
    match value {
        TemplateValue::Missing => out.push_str("<no value>"),
        TemplateValue::Nil => out.push_str("<nil>"),
        TemplateValue::Text(text) | TemplateValue::Histogram(text) => out.push_str(text),
        TemplateValue::Float(v) => out.push_str(&format_g(*v)),
        TemplateValue::Time(ns) => out.push_str(&display_time(*ns)),
        TemplateValue::Duration(ns) => out.push_str(&format_duration(*ns)),
        TemplateValue::Strings(map) => {
            let entries = map.iter().map(|(name, value)| (name, TemplateValue::text(&**value)));
            list(out, ("map[", "]"), entries.map(|(name, value)| (Some(name.as_str()), value)));
        }
        TemplateValue::Arguments(map) => {
            list(out, ("map[", "]"), map.iter().map(|(name, value)| (Some(name.as_str()), value.clone())));
        }
        TemplateValue::List(values) => list(out, ("[", "]"), values.iter().map(|value| (None, value.clone()))),
        TemplateValue::Samples(samples) => {
            list(out, ("[", "]"), samples.iter().map(|sample| (None, TemplateValue::Sample(sample.clone()))));
        }
        TemplateValue::Sample(sample) => {
            let fields = [TemplateValue::Strings(sample.labels.clone()), sample.value.clone()];
            list(out, ("&{", "}"), fields.into_iter().map(|value| (None, value)));
        }
        TemplateValue::Data(data) => {
            let labels = [&data.labels, &data.external_labels].map(|labels| TemplateValue::Strings(labels.clone()));
            let fields = labels.into_iter().chain([TemplateValue::Text(data.external_url.clone()), data.value.clone()]);
            list(out, ("{", "}"), fields.map(|value| (None, value)));
        }
        TemplateValue::Object(object) => object.print(out),
        TemplateValue::Bool(b) => out.push_str(&b.to_string()),
        TemplateValue::Int(n) => out.push_str(&n.to_string()),
        TemplateValue::Uint(n) => out.push_str(&n.to_string()),
    }
}

fn list<'a>(
    out: &mut String,
    (open, close): (&str, &str),
    values: impl Iterator<Item = (Option<&'a str>, TemplateValue)>,
) {
    out.push_str(open);
    for (i, (name, value)) in values.enumerate() {
        if i > 0 {
            out.push(' ');
        }
        if let Some(name) = name {
            out.push_str(name);
            out.push(':');
        }
        print(out, &value);
    }
    out.push_str(close);
}

/// Go's `Sprint`: adds a space between two values if neither is a string.
pub(super) fn sprint(values: &[TemplateValue]) -> String {
    let mut out = String::new();
    let mut after_text = true;
    for value in values {
        let is_text = matches!(*value.plain(), TemplateValue::Text(_));
        if !is_text && !after_text {
            out.push(' ');
        }
        print(&mut out, value);
        after_text = is_text;
    }
    out
}

/// Go's `Sprintln`: separates values with spaces and appends a newline.
pub(super) fn sprintln(values: &[TemplateValue]) -> String {
    let mut out = String::new();
    for (i, value) in values.iter().enumerate() {
        if i > 0 {
            out.push(' ');
        }
        print(&mut out, value);
    }
    out.push('\n');
    out
}

/// The flags, width and precision of a verb.
#[derive(Debug, Clone, Copy, Default)]
struct FormatFlags {
    plus: bool,
    minus: bool,
    sharp: bool,
    space: bool,
    zero: bool,
    width: Option<usize>,
    precision: Option<usize>,
}

/// Go's `Sprintf`. Stops formatting beyond [`MAX_TEXT_BYTES`]; the executor rejects such a result.
pub(super) fn sprintf(format: &str, values: &[TemplateValue]) -> String {
    let (mut out, mut next, mut has_argument_index) = (String::new(), 0, false);
    let mut rest = format;
    while let Some(percent) = rest.find('%').filter(|_| out.len() <= MAX_TEXT_BYTES) {
        out.push_str(&rest[..percent]);
        rest = &rest[percent + 1..];
        let mut flags = FormatFlags::default();
        while let Some(flag) = rest.chars().next().filter(|c| "+-# 0".contains(*c)) {
            match flag {
                '+' => flags.plus = true,
                '-' => (flags.minus, flags.zero) = (true, false),
                '#' => flags.sharp = true,
                ' ' => flags.space = true,
                _ => flags.zero = !flags.minus,
            }
            rest = &rest[1..];
        }
        let mut width_or_precision = |rest: &mut &str, next: &mut usize| {
            has_argument_index |= parse_argument_index(rest, next, values.len());
            match rest.strip_prefix('*') {
                Some(after) => {
                    *rest = after;
                    *next += 1;
                    match values.get(*next - 1) {
                        Some(TemplateValue::Int(n)) => usize::try_from(*n).ok().map(|n| n.min(MAX_WIDTH)),
                        _ => None,
                    }
                }
                None => digits(rest),
            }
        };
        flags.width = width_or_precision(&mut rest, &mut next);
        if let Some(after) = rest.strip_prefix('.') {
            rest = after;
            flags.precision = Some(width_or_precision(&mut rest, &mut next).unwrap_or(0));
        }
        has_argument_index |= parse_argument_index(&mut rest, &mut next, values.len());
        let Some(verb) = rest.chars().next() else {
            out.push_str("%!(NOVERB)");
            break;
        };
        rest = &rest[verb.len_utf8()..];
        if verb == '%' {
            out.push('%');
            continue;
        }
        match values.get(next) {
            Some(value) => format_value(&mut out, flags, verb, value),
            None => out.push_str(&format!("%!{verb}(MISSING)")),
        }
        next += 1;
    }
    out.push_str(rest);
    if !has_argument_index && next < values.len() {
        let extra = values[next..].iter().map(|value| match value {
            TemplateValue::Nil | TemplateValue::Missing => "<nil>".to_owned(),
            value => format!("{}={}", value.type_name(), sprint(std::slice::from_ref(value))),
        });
        out.push_str(&format!("%!(EXTRA {})", extra.collect::<Vec<_>>().join(", ")));
    }
    out
}

/// Consumes an explicit argument index, `[n]`, and points `next` at that value. Returns whether there was a valid one.
fn parse_argument_index(rest: &mut &str, next: &mut usize, value_count: usize) -> bool {
    let Some(inner) = rest.strip_prefix('[') else { return false };
    let (index, after) = inner.split_at(inner.bytes().take_while(u8::is_ascii_digit).count());
    let Some(after) = after.strip_prefix(']') else { return false };
    let Some(index) = index.parse::<usize>().ok().filter(|index| (1..=value_count).contains(index)) else {
        return false;
    };
    (*rest, *next) = (after, index - 1);
    true
}

fn digits(rest: &mut &str) -> Option<usize> {
    let len = rest.len() - rest.trim_start_matches(|c: char| c.is_ascii_digit()).len();
    let (number, after) = rest.split_at(len);
    *rest = after;
    number.parse().ok().map(|n: usize| n.min(MAX_WIDTH))
}

/// Appends one value.
fn format_value(out: &mut String, flags: FormatFlags, verb: char, value: &TemplateValue) {
    let text = match (verb, value) {
        ('T', value) => Some(value.type_name().to_owned()),
        (_, TemplateValue::Nil | TemplateValue::Missing) if verb == 'v' => Some("<nil>".into()),
        (_, TemplateValue::Float(v)) => return float(out, flags, verb, *v),
        (_, TemplateValue::Int(n)) => return integer(out, flags, verb, i128::from(*n), value),
        (_, TemplateValue::Uint(n)) => return integer(out, flags, verb, i128::from(*n), value),
        ('t', TemplateValue::Bool(b)) => Some(b.to_string()),
        ('q', TemplateValue::Text(text)) => Some(Quoted(text).to_string()),
        ('x', TemplateValue::Text(text)) => Some(text.bytes().map(|b| format!("{b:02x}")).collect()),
        ('X', TemplateValue::Text(text)) => Some(text.bytes().map(|b| format!("{b:02X}")).collect()),
        ('v', _)
        | (
            's',
            TemplateValue::Text(_) | TemplateValue::Histogram(_) | TemplateValue::Time(_) | TemplateValue::Duration(_),
        ) => Some(sprint(std::slice::from_ref(value))),
        ('s', TemplateValue::Strings(_) | TemplateValue::Object(_)) => Some(sprint(std::slice::from_ref(value))),
        _ if let Some(items) = value.as_list() => return format_items(out, flags, verb, items),
        ('q', TemplateValue::Object(_)) => Some(Quoted(&sprint(std::slice::from_ref(value))).to_string()),
        _ if let Cow::Owned(scalar) = value.plain() => return format_value(out, flags, verb, &scalar),
        _ => None,
    };
    match text {
        Some(text) => {
            let max_chars = flags.precision.filter(|_| matches!(verb, 's' | 'v')).unwrap_or(usize::MAX);
            pad(out, flags, &text.chars().take(max_chars).collect::<String>());
        }
        None => report_bad_verb(out, flags, verb, value),
    }
}

/// Applies a verb to each item of a list.
fn format_items(out: &mut String, flags: FormatFlags, verb: char, items: &[TemplateValue]) {
    out.push('[');
    for (i, item) in items.iter().enumerate() {
        if out.len() > MAX_TEXT_BYTES {
            break;
        }
        out.push_str(if i > 0 { " " } else { "" });
        format_value(out, flags, verb, item);
    }
    out.push(']');
}

fn report_bad_verb(out: &mut String, flags: FormatFlags, verb: char, value: &TemplateValue) {
    if let TemplateValue::Nil | TemplateValue::Missing = value {
        return out.push_str(&format!("%!{verb}(<nil>)"));
    }
    out.push_str(&format!("%!{verb}({}=", value.type_name()));
    format_value(out, flags, 'v', value);
    out.push(')');
}

/// Appends text padded to the requested width.
fn pad(out: &mut String, flags: FormatFlags, text: &str) {
    let padding = flags.width.unwrap_or(0).saturating_sub(text.chars().count());
    let fill = if flags.zero { "0" } else { " " }.repeat(padding);
    if flags.minus { out.extend([text, &fill]) } else { out.extend([fill.as_str(), text]) }
}

/// Appends a padded number. The sign precedes any zero padding.
fn pad_number(out: &mut String, flags: FormatFlags, is_negative: bool, unsigned: &str) {
    let sign = match (is_negative, flags.plus, flags.space) {
        (true, ..) => "-",
        (_, true, _) => "+",
        (_, _, true) => " ",
        _ => "",
    };
    if flags.zero {
        let padding = flags.width.unwrap_or(0).saturating_sub(sign.len() + unsigned.len());
        return out.extend([sign, &"0".repeat(padding), unsigned]);
    }
    pad(out, flags, &format!("{sign}{unsigned}"));
}

fn float(out: &mut String, flags: FormatFlags, verb: char, v: f64) {
    if !matches!(verb, 'v' | 'g' | 'G' | 'e' | 'E' | 'f' | 'F' | 'x' | 'X') {
        return report_bad_verb(out, flags, verb, &TemplateValue::Float(v));
    }
    if !v.is_finite() {
        let text = match (v.is_nan(), v > 0.0, flags.plus) {
            (true, _, true) => "+NaN",
            (true, ..) => "NaN",
            (_, true, _) => "+Inf",
            _ => "-Inf",
        };
        return pad(out, FormatFlags { zero: false, ..flags }, text);
    }
    let magnitude = v.abs();
    let text = match verb {
        'f' | 'F' => format!("{magnitude:.*}", flags.precision.unwrap_or(6)),
        'e' | 'E' => scientific(magnitude, flags.precision.unwrap_or(6)),
        'x' | 'X' => hexadecimal(magnitude, flags.precision),
        _ => flags.precision.map_or_else(|| format_g(magnitude), |digits| format_g_precision(magnitude, digits)),
    };
    let text = if verb.is_ascii_uppercase() { text.to_ascii_uppercase() } else { text };
    pad_number(out, flags, v.is_sign_negative(), &text);
}

/// Scientific notation with an exponent of at least two digits.
fn scientific(v: f64, decimals: usize) -> String {
    let text = format!("{v:.decimals$e}");
    let (mantissa, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    let (sign, digits) = exponent.strip_prefix('-').map_or(('+', exponent), |digits| ('-', digits));
    format!("{mantissa}e{sign}{digits:0>2}")
}

/// Hexadecimal notation with a binary exponent of at least two digits.
fn hexadecimal(v: f64, precision: Option<usize>) -> String {
    const DIGITS: usize = 13;
    let (bits, mut exponent) = (v.to_bits(), (v.to_bits() >> 52) as i64 - 1023);
    let mut mantissa = bits & ((1 << 52) - 1) | 1 << 52;
    if exponent == -1023 {
        // Zero or a subnormal number.
        let fraction = bits & ((1 << 52) - 1);
        let shift = fraction.leading_zeros().min(63) - 11;
        (mantissa, exponent) = (fraction << shift, if fraction == 0 { 0 } else { -1022 - i64::from(shift) });
    }
    if let Some(dropped) = precision.filter(|digits| *digits < DIGITS).map(|digits| (DIGITS - digits) * 4) {
        let (kept, rest, half) = (mantissa >> dropped, mantissa & ((1 << dropped) - 1), 1 << (dropped - 1));
        let rounds_up = rest > half || rest == half && kept % 2 == 1;
        mantissa = (kept + u64::from(rounds_up)) << dropped;
        if mantissa >> 53 == 1 {
            (mantissa, exponent) = (mantissa >> 1, exponent + 1);
        }
    }
    let fraction = format!("{:013x}", mantissa & ((1 << 52) - 1));
    let fraction = match precision {
        Some(digits) => format!("{fraction:0<digits$.digits$}"),
        None => fraction.trim_end_matches('0').to_owned(),
    };
    let (point, sign) = (if fraction.is_empty() { "" } else { "." }, if exponent < 0 { '-' } else { '+' });
    format!("0x{}{point}{fraction}p{sign}{:02}", mantissa >> 52, exponent.abs())
}

fn integer(out: &mut String, flags: FormatFlags, verb: char, n: i128, value: &TemplateValue) {
    let magnitude = n.unsigned_abs();
    let digits = match verb {
        'v' | 'd' => magnitude.to_string(),
        'b' => format!("{magnitude:b}"),
        'o' => format!("{magnitude:o}"),
        'O' => format!("0o{magnitude:o}"),
        'x' if flags.sharp => format!("0x{magnitude:x}"),
        'X' if flags.sharp => format!("0X{magnitude:X}"),
        'x' => format!("{magnitude:x}"),
        'X' => format!("{magnitude:X}"),
        'c' | 'q' | 'U' => {
            let c = u32::try_from(n).ok().and_then(char::from_u32).unwrap_or(char::REPLACEMENT_CHARACTER);
            let text = match verb {
                'c' => c.to_string(),
                'q' => format!("'{c}'"),
                _ => format!("U+{magnitude:04X}"),
            };
            return pad(out, flags, &text);
        }
        _ => return report_bad_verb(out, flags, verb, value),
    };
    // The precision is the minimum number of digits.
    let digits = format!("{digits:0>width$}", width = flags.precision.unwrap_or(0));
    pad_number(out, flags, n < 0, &digits);
}
