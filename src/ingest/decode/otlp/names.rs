//! Prometheus' names for OpenTelemetry's metrics, units and attributes.
//!
//! *Invariants:* the results equal those of Prometheus, oddities included, so that dashboards work with both.
//!
//! *Not here:* label sets (`labels`).
//!
//! Source: <https://github.com/prometheus/otlptranslator>, 1.0.0.

use std::borrow::Cow;

use metrolith_config::otlp::{Otlp, TranslationStrategy};

/// What the last suffix of a metric's name depends on.
#[derive(Debug, Clone, Copy)]
pub(super) enum Instrument {
    Gauge,
    Counter,
    Other,
}

/// Returns `None` if escaping leaves no name.
pub(super) fn metric_name(
    name: &str,
    unit: &str,
    instrument: Instrument,
    strategy: TranslationStrategy,
) -> Option<String> {
    let suffix = match instrument {
        Instrument::Counter => "total",
        Instrument::Gauge if unit == "1" => "ratio",
        _ => "",
    };
    let mut escaped = match strategy {
        TranslationStrategy::NoTranslation => return Some(name.to_owned()),
        TranslationStrategy::NoUTF8EscapingWithSuffixes => return Some(with_suffixes(name, unit, suffix)),
        TranslationStrategy::UnderscoreEscapingWithSuffixes => escaped_with_suffixes(name, unit, suffix),
        TranslationStrategy::UnderscoreEscapingWithoutSuffixes => join(name.split(|c| !is_word_char(c) && c != '_')),
    };
    if escaped.starts_with(|c: char| c.is_ascii_digit()) {
        escaped.insert(0, '_');
    }
    (!escaped.is_empty() && (escaped == name || !is_only_underscores(&escaped))).then_some(escaped)
}

fn escaped_with_suffixes(name: &str, unit: &str, suffix: &str) -> String {
    let (main, per) = unit_words(unit);
    let (main, per) = (escape_unit(main), escape_unit(&per));
    let words = || name.split(|c| !is_word_char(c));
    let per = if per == "per_" { "" } else { per.trim_end_matches('_') };
    let main = match (main.is_empty() || words().any(|word| word == main), per) {
        (true, _) => "",
        (false, "") => &main,
        (false, _) => main.trim_end_matches('_'),
    };
    join(words().chain([main, per]).filter(|word| *word != suffix).chain([suffix]))
}

fn with_suffixes(name: &str, unit: &str, suffix: &str) -> String {
    let (main, per) = unit_words(unit);
    let stem = without_suffix(without_suffix(name, suffix), &per);
    join([stem, if stem.ends_with(main) { "" } else { main }, &per, suffix].into_iter())
}

/// Removes a suffix and the character before it, unless nothing would remain.
fn without_suffix<'a>(name: &'a str, suffix: &str) -> &'a str {
    let stem = name.strip_suffix(suffix).and_then(|rest| rest.strip_suffix(|_: char| true));
    stem.filter(|stem| !stem.is_empty() && !suffix.is_empty()).unwrap_or(name)
}

/// Joins the words that are not empty with underscores.
fn join<'a>(words: impl Iterator<Item = &'a str>) -> String {
    let mut joined = String::with_capacity(64);
    for word in words.filter(|word| !word.is_empty()) {
        if !joined.is_empty() {
            joined.push('_');
        }
        joined.push_str(word);
    }
    joined
}

/// The unit in a metric's metadata.
pub(super) fn unit_name(unit: &str) -> String {
    if unit.is_empty() {
        return String::new();
    }
    let (main, per) = unit_words(unit);
    let mut name = join([&*escape_unit(main), &*escape_unit(&per)].into_iter());
    name.truncate(name.trim_end_matches('_').len());
    name
}

/// Spells out both parts of a unit such as `By/s`. An annotation in braces is no unit.
fn unit_words(unit: &str) -> (&str, String) {
    let (main, per) = unit.split_once('/').unwrap_or((unit, ""));
    let [main, per] = [main, per].map(|part| if part.contains(['{', '}']) { "" } else { part.trim() });
    let main = match main {
        "1" => "",
        "d" => "days",
        "h" => "hours",
        "min" => "minutes",
        "s" => "seconds",
        "ms" => "milliseconds",
        "us" => "microseconds",
        "ns" => "nanoseconds",
        "By" => "bytes",
        "KiBy" => "kibibytes",
        "MiBy" => "mebibytes",
        "GiBy" => "gibibytes",
        // Misspelt in Prometheus.
        "TiBy" => "tibibytes",
        "KBy" => "kilobytes",
        "MBy" => "megabytes",
        "GBy" => "gigabytes",
        "TBy" => "terabytes",
        "m" => "meters",
        "V" => "volts",
        "A" => "amperes",
        "J" => "joules",
        "W" => "watts",
        "g" => "grams",
        "Cel" => "celsius",
        "Hz" => "hertz",
        "%" => "percent",
        other => other,
    };
    let per = match per {
        "" => return (main, String::new()),
        "s" => "second",
        "m" => "minute",
        "h" => "hour",
        "d" => "day",
        "w" => "week",
        "mo" => "month",
        "y" => "year",
        other => other,
    };
    (main, format!("per_{per}"))
}

fn escape_unit(unit: &str) -> Cow<'_, str> {
    if unit.chars().all(is_word_char) {
        return unit.into();
    }
    let words = join(unit.split(|c| !is_word_char(c)));
    (if words.is_empty() || unit.ends_with(is_word_char) { words } else { words + "_" }).into()
}

/// Appends the label name for an attribute's key, and returns whether it is valid.
pub(super) fn push_label_name(out: &mut String, key: &str, settings: &Otlp) -> bool {
    if !settings.translation_strategy.escapes() {
        out.push_str(key);
        return !is_only_underscores(key);
    }
    let start = out.len();
    let reserved = key.strip_prefix("__").and_then(|rest| rest.strip_suffix("__"));
    let (affix, stem) = reserved.map_or(("", key), |stem| ("__", stem));
    out.push_str(affix);
    let mut follows_underscore = false;
    for c in stem.chars() {
        if c.is_ascii_alphanumeric() {
            out.push(c);
        } else if settings.label_name_preserve_multiple_underscores || !follows_underscore {
            out.push('_');
        }
        follows_underscore = !c.is_ascii_alphanumeric();
    }
    out.push_str(affix);
    match out.as_bytes()[start..] {
        [b'0'..=b'9', ..] => out.insert_str(start, "key_"),
        [b'_', b'_', ..] => {}
        [b'_', ..] if settings.label_name_underscore_sanitization => out.insert_str(start, "key"),
        _ => {}
    }
    !is_only_underscores(&out[start..])
}

fn is_word_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == ':'
}

fn is_only_underscores(name: &str) -> bool {
    name.bytes().all(|byte| byte == b'_')
}
