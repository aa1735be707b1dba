//! Vector matching: pairs the elements of two vectors and derives the result labels.
//!
//! *Invariants:* steps are independent. The "many" side is the left vector, except with `group_right`.
//!
//! *Not here:* applying the operator to a pair of samples (`elements`).

use std::collections::{BTreeMap, HashMap, HashSet};

use super::elements::{PairResult, changes_metric};
use super::evaluator::Evaluator;
use super::value::{self, Element, Sample, StepSeries, is_metadata};
use crate::ast::{Binary, BinaryOp, Cardinality, Matching};
use crate::exec::error::Error;
use crate::position::Span;
use metrolith_model::labels::{Quoted, is_legacy_label_name};
use metrolith_model::{Labels, METRIC_NAME, StepGrid};

/// Returns the labels on which the two sides are matched.
fn signature(matching: &Matching, labels: &Labels) -> Labels {
    let is_listed = |name: &str| matching.labels.iter().any(|l| **l == *name);
    let keep = |name: &str| if matching.on { is_listed(name) } else { !is_listed(name) && name != METRIC_NAME };
    labels.to_builder().retain(keep).build()
}

/// The result label sets produced so far at one step, by signature.
type Matched = HashMap<Labels, HashSet<Labels>>;

impl Evaluator<'_> {
    /// Applies an operator to two vectors, step by step.
    pub(super) fn vector_and_vector(
        &mut self,
        binary: &Binary,
        span: Span,
        lhs: &[StepSeries],
        rhs: &[StepSeries],
        grid: StepGrid,
    ) -> Result<Vec<StepSeries>, Error> {
        let matching = binary.matching.clone().unwrap_or_default();
        let mut steps = Vec::new();
        for t in grid.iter() {
            let (l, r) = (value::at(lhs, t), value::at(rhs, t));
            let out = match binary.op {
                BinaryOp::And => filter_by_counterpart(&matching, l, &r, true),
                BinaryOp::Unless => filter_by_counterpart(&matching, l, &r, false),
                BinaryOp::Or => {
                    let mut others = filter_by_counterpart(&matching, r, &l, false);
                    // `from` is the index of the input series and orders the result: the right side comes last.
                    others.iter_mut().for_each(|e| e.from += lhs.len());
                    l.into_iter().chain(others).collect()
                }
                _ => self.join(binary, &matching, span, l, r)?,
            };
            steps.push((t, out));
        }
        self.collect(steps)
    }

    /// Joins the vectors of one step: pairs each "many" element with the "one" element of the same signature.
    fn join(
        &mut self,
        binary: &Binary,
        matching: &Matching,
        span: Span,
        lhs: Vec<Element>,
        rhs: Vec<Element>,
    ) -> Result<Vec<Element>, Error> {
        let has_fill = matching.fill_left.is_some() || matching.fill_right.is_some();
        if (lhs.is_empty() && rhs.is_empty()) || (!has_fill && (lhs.is_empty() || rhs.is_empty())) {
            return Ok(Vec::new());
        }
        let swapped = matching.cardinality == Cardinality::OneToMany;
        let (many, one) = if swapped { (rhs, lhs) } else { (lhs, rhs) };
        let one_side = by_signature(matching, &one)?;
        let many_signatures: HashSet<Labels> = many.iter().map(|e| signature(matching, &e.labels)).collect();
        let fill_element = |counterpart: &Element, fill: f64| Element {
            labels: signature(matching, &counterpart.labels),
            is_name_dropped: false,
            sample: Sample::Float(fill),
            // Sorts after all series of the "many" side.
            from: counterpart.from + usize::MAX / 2,
        };
        let (mut out, mut matched) = (Vec::new(), Matched::new());
        let mut emit = |this: &mut Self, many: &Element, one: &Element| -> Result<(), Error> {
            out.extend(this.join_pair(binary, matching, span, (many, one), &mut matched)?);
            Ok(())
        };
        for element in &many {
            match one_side.get(&signature(matching, &element.labels)) {
                Some(one) => emit(self, element, one)?,
                // `group_right` swaps the vectors but not the fill values: `fill_right` always fills the "one" side.
                None => {
                    if let Some(fill) = matching.fill_right {
                        emit(self, element, &fill_element(element, fill))?;
                    }
                }
            }
        }
        if let Some(fill) = matching.fill_left {
            for element in one.iter().filter(|e| !many_signatures.contains(&signature(matching, &e.labels))) {
                emit(self, &fill_element(element, fill), element)?;
            }
        }
        Ok(out)
    }

    /// Combines one pair. Returns `None` if it yields no sample.
    fn join_pair(
        &mut self,
        binary: &Binary,
        matching: &Matching,
        span: Span,
        (many, one): (&Element, &Element),
        matched: &mut Matched,
    ) -> Result<Option<Element>, Error> {
        let swapped = matching.cardinality == Cardinality::OneToMany;
        let (l, r) = if swapped { (one, many) } else { (many, one) };
        let outcome = self.pair(binary.op, span, &l.sample, &r.sample);
        if matches!(outcome, PairResult::Unsupported) {
            return Ok(None);
        }
        let mut is_name_dropped = many.is_name_dropped;
        let mut labels = result_labels(binary.op, matching, &many.labels, &one.labels);
        if binary.return_bool {
            labels = self.drop_name(labels, &mut is_name_dropped);
        }
        let seen_labels = matched.entry(signature(matching, &many.labels)).or_default();
        let text = match matching.cardinality {
            Cardinality::OneToOne => "many-to-one matching must be explicit (group_left/group_right)",
            _ => "grouping labels must ensure unique matches",
        };
        let is_duplicate = if matching.cardinality == Cardinality::OneToOne {
            !seen_labels.is_empty()
        } else {
            seen_labels.contains(&labels)
        };
        if is_duplicate {
            return Err(Error::query(format!("multiple matches for labels: {text}")));
        }
        seen_labels.insert(labels.clone());
        Ok(outcome.sample(binary.return_bool).map(|sample| Element {
            labels,
            is_name_dropped,
            sample,
            from: many.from,
        }))
    }
}

/// Keeps the elements whose signature occurs in `others`. If `keep_matched` is false, keeps the remaining ones instead.
fn filter_by_counterpart(
    matching: &Matching,
    elements: Vec<Element>,
    others: &[Element],
    keep_matched: bool,
) -> Vec<Element> {
    let present: HashSet<Labels> = others.iter().map(|e| signature(matching, &e.labels)).collect();
    elements.into_iter().filter(|e| present.contains(&signature(matching, &e.labels)) == keep_matched).collect()
}

/// The "one" side by signature; two elements of one signature are an error.
fn by_signature<'a>(matching: &Matching, one: &'a [Element]) -> Result<BTreeMap<Labels, &'a Element>, Error> {
    let mut out: BTreeMap<Labels, &Element> = BTreeMap::new();
    for element in one {
        let group = signature(matching, &element.labels);
        let Some(first) = out.insert(group.clone(), element) else { continue };
        let side = if matching.cardinality == Cardinality::OneToMany { "left" } else { "right" };
        let mut pair = [format_labels(&first.labels), format_labels(&element.labels)];
        pair.sort();
        return Err(Error::query(format!(
            "found duplicate series for the match group {} on the {side} hand-side of the operation: [{}, {}]\
             ;many-to-many matching not allowed: matching labels must be unique on one side",
            format_labels(&group),
            pair[0],
            pair[1]
        )));
    }
    Ok(out)
}

/// Derives the result labels of a pair from those of the "many" side.
fn result_labels(op: BinaryOp, matching: &Matching, many: &Labels, one: &Labels) -> Labels {
    let mut builder = many.to_builder();
    if changes_metric(op) {
        builder.retain(|name| !is_metadata(name));
    }
    if matching.cardinality == Cardinality::OneToOne {
        let is_listed = |name: &str| matching.labels.iter().any(|l| **l == *name);
        builder.retain(|name| is_listed(name) == matching.on);
    }
    for name in &matching.include {
        builder.set(name, one.get(name));
    }
    builder.build()
}

/// Formats a label set with `__name__` as an ordinary label.
fn format_labels(labels: &Labels) -> String {
    let pair = |(name, value): (&str, &str)| match is_legacy_label_name(name) {
        true => format!("{name}={}", Quoted(value)),
        false => format!("{}={}", Quoted(name), Quoted(value)),
    };
    format!("{{{}}}", labels.iter().map(pair).collect::<Vec<_>>().join(", "))
}
