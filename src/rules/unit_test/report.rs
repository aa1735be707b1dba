//! Formats expected and actual results like promtool.

use crate::result::RuleSample;
use metrolith_model::labels::Quoted;
use metrolith_model::{Labels, histogram};
use metrolith_promql::exec::column::Sample;

/// Labels and annotations of an alert.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ReportedAlert(pub Labels, pub Labels);

/// Formats labels in braces, including the metric name.
fn format_labels(labels: &Labels) -> String {
    let pairs: Vec<String> = labels.iter().map(|(name, value)| format!("{name}={}", Quoted(value))).collect();
    format!("{{{}}}", pairs.join(", "))
}

/// Formats alerts as a numbered list.
pub(super) fn format_alerts(alerts: &[ReportedAlert]) -> String {
    if alerts.is_empty() {
        return "[]".into();
    }
    const INDENT: &str = "            ";
    let format_alert = |(number, ReportedAlert(labels, annotations)): (usize, &ReportedAlert)| {
        format!(
            "\n{INDENT}{number}:\n{INDENT}  Labels:{}\n{INDENT}  Annotations:{}",
            format_labels(labels),
            format_labels(annotations)
        )
    };
    let all: Vec<String> = alerts.iter().enumerate().map(format_alert).collect();
    format!("[{}\n{INDENT}]", all.join(","))
}

/// Formats samples on one line.
pub(super) fn format_samples(samples: &[RuleSample]) -> String {
    if samples.is_empty() {
        return "nil".into();
    }
    let format_sample = |RuleSample { labels, value }: &RuleSample| match value {
        Sample::Float(v) => format!("{} {}", format_labels(labels), scientific(*v)),
        Sample::Histogram(h) => format!("{} {}", format_labels(labels), histogram::text(h)),
    };
    samples.iter().map(format_sample).collect::<Vec<_>>().join(", ")
}

/// The shortest scientific notation, with an exponent of at least two digits.
fn scientific(v: f64) -> String {
    if !v.is_finite() {
        return metrolith_model::number::format_g(v);
    }
    let text = format!("{v:E}");
    let (mantissa, exponent) = text.split_once('E').unwrap_or((&text, "0"));
    let (sign, digits) = exponent.strip_prefix('-').map_or(('+', exponent), |digits| ('-', digits));
    format!("{mantissa}E{sign}{digits:0>2}")
}
