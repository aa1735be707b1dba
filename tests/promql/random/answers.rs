//! Compares the results of two evaluators.
//!
//! *Invariants:* floats must be bit-identical, with all NaNs equal. Native histograms may differ by rounding, because
//! the order of bucket additions is unspecified. Errors must match in kind and text, annotations in text.

use metrolith::error::HasKind;
use metrolith::model::Histogram;
use metrolith::promql::annotations::Severity;
use metrolith::promql::exec::column::Sample;
use metrolith::promql::exec::error::Error;
use metrolith::promql::exec::result::{InstantSample, QueryResult, QueryValue};
use metrolith::promql::histogram::compacted;

pub(crate) type EvalResult = Result<QueryResult, Error>;

/// Describes the difference, if any. With `ordered`, the order of an instant vector is significant.
pub(crate) fn difference(query: &str, ordered: bool, want: &EvalResult, got: &EvalResult) -> Option<String> {
    match (want, got) {
        (Err(want), Err(got)) => {
            let (a, b) = (error_text(want), error_text(got));
            (a != b || want.kind() != got.kind()).then(|| format!("errors: reference {a:?}, engine {b:?}"))
        }
        (Err(want), Ok(got)) => Some(format!("reference fails: {want}; engine returns {:?}", got.value)),
        (Ok(want), Err(got)) => Some(format!("engine fails: {got}; reference returns {:?}", want.value)),
        (Ok(want), Ok(got)) => {
            if !same_value(&want.value, &got.value, ordered) {
                return Some(format!("values:\n  reference {:?}\n  engine    {:?}", want.value, got.value));
            }
            let render_annotations = |r: &QueryResult, s| r.annotations.render(s, query, 0);
            [Severity::Warning, Severity::Info].into_iter().find_map(|severity| {
                let (a, b) = (render_annotations(want, severity), render_annotations(got, severity));
                (a != b).then(|| format!("annotations:\n  reference {a:?}\n  engine    {b:?}"))
            })
        }
    }
}

/// Returns an error's text without the details that depend on which duplicate was found first.
fn error_text(e: &Error) -> String {
    let text = e.to_string();
    if text.starts_with("found duplicate series") { "found duplicate series".to_owned() } else { text }
}

fn same_value(want: &QueryValue, got: &QueryValue, ordered: bool) -> bool {
    match (want, got) {
        (QueryValue::Scalar(t, a), QueryValue::Scalar(u, b)) => t == u && same_float(*a, *b),
        (QueryValue::String(t, a), QueryValue::String(u, b)) => t == u && a == b,
        (QueryValue::Vector(a), QueryValue::Vector(b)) => {
            // Check the order by values only, because the order of series with equal values is unspecified.
            let in_order = a.len() == b.len() && a.iter().zip(b).all(|(a, b)| same_sample(&a.sample, &b.sample));
            let (mut a, mut b) = (a.clone(), b.clone());
            a.sort_by(|x, y| x.labels.cmp(&y.labels));
            b.sort_by(|x, y| x.labels.cmp(&y.labels));
            let same = |(x, y): (&_, &_)| same_element(x, y);
            (in_order || !ordered) && a.len() == b.len() && a.iter().zip(&b).all(same)
        }
        (QueryValue::Matrix(a), QueryValue::Matrix(b)) => {
            let floats = |a: &[(i64, f64)], b: &[(i64, f64)]| {
                a.len() == b.len() && a.iter().zip(b).all(|(a, b)| a.0 == b.0 && same_float(a.1, b.1))
            };
            a.len() == b.len()
                && a.iter().zip(b).all(|(a, b)| {
                    a.labels == b.labels
                        && floats(&a.floats, &b.floats)
                        && a.histograms.len() == b.histograms.len()
                        && a.histograms.iter().zip(&b.histograms).all(|(a, b)| a.0 == b.0 && same_histogram(&a.1, &b.1))
                })
        }
        _ => false,
    }
}

fn same_element(a: &InstantSample, b: &InstantSample) -> bool {
    a.labels == b.labels && a.t == b.t && same_sample(&a.sample, &b.sample)
}

fn same_sample(a: &Sample, b: &Sample) -> bool {
    match (a, b) {
        (Sample::Float(a), Sample::Float(b)) => same_float(*a, *b),
        (Sample::Histogram(a), Sample::Histogram(b)) => same_histogram(a, b),
        _ => false,
    }
}

fn same_float(a: f64, b: f64) -> bool {
    (a.is_nan() && b.is_nan()) || a.to_bits() == b.to_bits()
}

fn nearly_equal(a: f64, b: f64) -> bool {
    (a.is_nan() && b.is_nan()) || a == b || (a - b).abs() <= 1e-12 * (a.abs() + b.abs())
}

fn same_histogram(a: &Histogram, b: &Histogram) -> bool {
    let (a, b) = (compacted(a.clone()), compacted(b.clone()));
    let same_counts = |a: &[f64], b: &[f64]| a.len() == b.len() && a.iter().zip(b).all(|(a, b)| nearly_equal(*a, *b));
    a.schema == b.schema
        && a.zero_threshold == b.zero_threshold
        && a.custom_values == b.custom_values
        && nearly_equal(a.count, b.count)
        && nearly_equal(a.sum, b.sum)
        && nearly_equal(a.zero_count, b.zero_count)
        && a.positive_spans == b.positive_spans
        && a.negative_spans == b.negative_spans
        && same_counts(&a.positive, &b.positive)
        && same_counts(&a.negative, &b.negative)
}
