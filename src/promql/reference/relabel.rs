//! `label_replace`, `label_join` and the sort functions.
//!
//! *Invariants:* writing a label merges series that became equal, or fails if they have samples at the same time.
//!
//! *Not here:* labels of info metrics (`info`).

use std::cmp::Ordering;

use super::evaluator::Evaluator;
use super::ranking::best_first;
use super::value::{self, Sample, StepSeries};
use crate::ast::{Call, ExprId};
use crate::exec::error::Error;
use crate::position::Span;
use crate::signature::FunctionName;
use metrolith_model::regexp::Replacer;
use metrolith_model::{Labels, METRIC_NAME, StepGrid};

impl Evaluator<'_> {
    /// Evaluates a string argument. If `is_name`, it must not be empty. `context` is the prefix of the error message.
    fn label_text(&mut self, id: ExprId, context: &str, is_name: bool) -> Result<String, Error> {
        let bytes = self.text(id, StepGrid::instant(0))?;
        match std::str::from_utf8(&bytes) {
            Ok(text) if !(is_name && text.is_empty()) => Ok(text.to_owned()),
            _ => Err(Error::query(format!("{context}: {}", String::from_utf8_lossy(&bytes)))),
        }
    }

    pub(super) fn label_replace(&mut self, call: &Call, grid: StepGrid) -> Result<Vec<StepSeries>, Error> {
        let args = &call.args;
        let pattern = self.label_text(args[4], "invalid regular expression in label_replace()", false)?;
        let pattern = Replacer::new(&pattern)
            .map_err(|_| Error::query(format!("invalid regular expression in label_replace(): {pattern}")))?;
        let target = self.label_text(args[1], "invalid destination label name in label_replace()", true)?;
        let replacement = self.label_text(args[2], "invalid replacement in label_replace()", false)?;
        let source = self.label_text(args[3], "invalid source label name in label_replace()", false)?;
        let template = pattern.template(&replacement);
        let value_of = |labels: &Labels| pattern.replace(labels.get(&source), &template);
        let input = self.vector(args[0], grid)?;
        write_label(input, &target, value_of)
    }

    pub(super) fn label_join(&mut self, call: &Call, grid: StepGrid) -> Result<Vec<StepSeries>, Error> {
        let mut sources = Vec::new();
        for id in &call.args[3..] {
            sources.push(self.label_text(*id, "invalid source label name in label_join()", true)?);
        }
        let target = self.label_text(call.args[1], "invalid destination label name in label_join()", true)?;
        let separator = self.label_text(call.args[2], "invalid separator in label_join()", false)?;
        let value_of = |labels: &Labels| {
            let values: Vec<&str> = sources.iter().map(|name| labels.get(name)).collect();
            Some(values.join(&separator))
        };
        let input = self.vector(call.args[0], grid)?;
        write_label(input, &target, value_of)
    }

    pub(super) fn sort(&mut self, call: &Call, span: Span, grid: StepGrid) -> Result<Vec<StepSeries>, Error> {
        let mut names = Vec::new();
        for id in &call.args[1..] {
            names.push(self.label_text(*id, "invalid label name in sort_by_label()", false)?);
        }
        let mut series = self.vector(call.args[0], grid)?;
        self.warn_if_range_query(span, grid);
        let descending = matches!(call.function.id, FunctionName::SortDesc | FunctionName::SortByLabelDesc);
        if matches!(call.function.id, FunctionName::SortByLabel | FunctionName::SortByLabelDesc) {
            series.sort_by(|a, b| {
                let order = cmp_by_labels(&a.labels, &b.labels, &names);
                if descending { order.reverse() } else { order }
            });
            return Ok(series);
        }
        for s in &mut series {
            s.samples.retain(|_, sample| matches!(sample, Sample::Float(_)));
        }
        series.retain(|s| !s.samples.is_empty());
        if grid.start == grid.end {
            series.sort_by(|a, b| best_first(instant_value(a), instant_value(b), descending));
        }
        Ok(series)
    }
}

/// Sets `target` on every series for which `value_of` returns a value. Setting the name cancels its pending removal.
fn write_label(
    mut series: Vec<StepSeries>,
    target: &str,
    value_of: impl Fn(&Labels) -> Option<String>,
) -> Result<Vec<StepSeries>, Error> {
    for s in &mut series {
        if let Some(text) = value_of(&s.labels) {
            s.labels = s.labels.to_builder().set(target, &text).build();
            s.is_name_dropped &= target != METRIC_NAME;
        }
    }
    value::merge(series)
}

/// Returns the single float of a series in an instant query, or NaN.
fn instant_value(series: &StepSeries) -> f64 {
    match series.samples.values().next() {
        Some(Sample::Float(v)) => *v,
        _ => f64::NAN,
    }
}

/// Orders by the values of the named labels, then by all labels.
fn cmp_by_labels(a: &Labels, b: &Labels, names: &[String]) -> Ordering {
    let differing = names.iter().map(|name| (a.get(name), b.get(name))).find(|(x, y)| x != y);
    match differing {
        Some((x, y)) => natural_cmp(x, y),
        None => a.cmp(b),
    }
}

/// Compares two different strings in natural order: runs of digits compare as numbers.
fn natural_cmp(a: &str, b: &str) -> Ordering {
    let (mut x, mut y) = (runs(a).into_iter(), runs(b).into_iter());
    loop {
        let (x, y) = match (x.next(), y.next()) {
            (None, _) => return Ordering::Less,
            (_, None) => return Ordering::Greater,
            (Some(x), Some(y)) => (x, y),
        };
        let order = match (x.parse::<u64>().ok(), y.parse::<u64>().ok()) {
            (Some(n), Some(m)) => n.cmp(&m).then(x.len().cmp(&y.len())),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (None, None) => x.cmp(y),
        };
        if order != Ordering::Equal {
            return order;
        }
    }
}

/// Splits text into runs of digits and non-digits.
fn runs(text: &str) -> Vec<&str> {
    let mut out = Vec::new();
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let digits = first.is_ascii_digit();
        let end = rest.find(|c: char| c.is_ascii_digit() != digits).unwrap_or(rest.len());
        let (run, after) = rest.split_at(end);
        out.push(run);
        rest = after;
    }
    out
}
