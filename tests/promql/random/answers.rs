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

/// Equal labels, duplicates on the "one" side of a join, and on its other side.
pub(crate) const DUPLICATE_ERRORS: [&str; 3] = ["the same labelset", "found duplicate series", "multiple matches"];

/// How a divided query may differ from the undivided one. By default in nothing, not even in order or rounding.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Leeway {
    /// It may report another of several errors, and miss unmatched duplicates on the "one" side of a join.
    pub is_large: bool,
    /// If it is large, it may also miss the duplicates, annotations and counts of the series that a join has ruled out.
    pub has_unread_series: bool,
}

impl Leeway {
    pub(crate) fn difference(self, query: &str, want: &EvalResult, got: &EvalResult) -> Option<String> {
        let may_miss = self.is_large && self.has_unread_series;
        let is_any = |e: &Error, texts: &[&str]| texts.iter().any(|text| e.to_string().contains(text));
        let is_allowed = match (want, got) {
            (Ok(_), Err(_)) => false,
            (Err(want), Ok(_)) if may_miss => is_any(want, &DUPLICATE_ERRORS),
            (Err(want), Ok(_)) => self.is_large && is_any(want, &DUPLICATE_ERRORS[1..2]),
            (Err(want), Err(got)) => {
                let may_differ = self.is_large && !is_any(got, &["BUG"]);
                want.kind() == got.kind() && (may_differ || error_text(want) == error_text(got))
            }
            (Ok(want), Ok(got)) => {
                let [all_notes, notes] = [want, got].map(|result| {
                    [Severity::Warning, Severity::Info].map(|s| result.annotations.render(s, query, 0)).concat()
                });
                let [all_counts, counts] = [want, got].map(|result| {
                    result.stats.counts.as_ref().map_or_else(Vec::new, |c| [&c.queryable[..], &c.read[..]].concat())
                });
                // An annotation has the position of the last expression that raises it.
                let text = |note: &str| note.rsplit_once(" (").map_or(note, |(text, _)| text).to_owned();
                let is_subset = notes.iter().all(|note| all_notes.iter().any(|known| text(known) == text(note)))
                    && counts.len() == all_counts.len()
                    && counts.iter().zip(&all_counts).all(|(count, all)| count <= all);
                format!("{:?}", want.value) == format!("{:?}", got.value)
                    && if may_miss { is_subset } else { notes == all_notes && counts == all_counts }
            }
        };
        (!is_allowed).then(|| format!("\n    undivided {want:?}\n    divided   {got:?}"))
    }
}

/// Returns an error's text without the details that depend on which duplicate was found first.
pub(crate) fn error_text(e: &Error) -> String {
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
