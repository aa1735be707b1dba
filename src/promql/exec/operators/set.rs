//! The set operators `and`, `or` and `unless`.
//!
//! *Invariants:* series are matched separately at each step.
//!
//! *Not here:* arithmetic and comparisons (`operators::join`).

use crate::ast::Matching;
use crate::exec::column::{Column, Series};
use crate::exec::control::Budget;
use crate::exec::error::Error;
use crate::exec::labels::{KeyIndex, KeyLabels, merge_steps};
use crate::functions::window::ABSENT;
use crate::operator::BinaryOp;

/// The labels that series are matched on. A series' values for these labels are its signature.
pub fn signature_labels(matching: &Matching) -> KeyLabels {
    if matching.on { KeyLabels::only(&matching.labels) } else { KeyLabels::all_but(&matching.labels) }
}

/// Evaluates a set operator.
pub fn set_operation(
    op: BinaryOp,
    lhs: Vec<Series>,
    rhs: Vec<Series>,
    matching: &Matching,
    steps: usize,
    budget: &mut Budget,
) -> Result<Vec<Series>, Error> {
    let keys = signature_labels(matching);
    let mut index = KeyIndex::default();
    let (left, right) =
        (signature_ids(&keys, &mut index, &lhs, budget)?, signature_ids(&keys, &mut index, &rhs, budget)?);
    let signatures = index.count();
    match op {
        BinaryOp::Or => {
            let present = presence(&lhs, &left, signatures, steps, budget)?;
            let mut out = lhs;
            out.extend(filter(rhs, &right, &present, false, budget)?);
            merge_steps(out, budget)
        }
        _ => {
            let present = presence(&rhs, &right, signatures, steps, budget)?;
            filter(lhs, &left, &present, op == BinaryOp::And, budget)
        }
    }
}

/// Returns the id that `index` assigns to each series' signature.
pub fn signature_ids(
    keys: &KeyLabels,
    index: &mut KeyIndex,
    series: &[Series],
    budget: &mut Budget,
) -> Result<Vec<usize>, Error> {
    budget.hold(0, series.len() * size_of::<usize>())?;
    let mut buf = String::new();
    let number = |s: &Series| {
        budget.check()?;
        keys.write(&mut buf, &s.labels, false);
        Ok(index.number(&buf, budget)?.0)
    };
    series.iter().map(number).collect()
}

/// Returns, for each signature, a mask of the steps that have a sample. A signature without series has an empty mask.
fn presence(
    series: &[Series],
    ids: &[usize],
    signatures: usize,
    steps: usize,
    budget: &mut Budget,
) -> Result<Vec<Vec<bool>>, Error> {
    budget.hold(0, signatures * size_of::<Vec<bool>>())?;
    let mut out = vec![Vec::new(); signatures];
    for (s, n) in series.iter().zip(ids) {
        budget.check()?;
        let mask: &mut Vec<bool> = &mut out[*n];
        if mask.is_empty() {
            budget.hold(0, steps)?;
            mask.resize(steps, false);
        }
        mask.iter_mut().enumerate().for_each(|(step, m)| *m |= s.column.has(step));
    }
    Ok(out)
}

/// Keeps the samples whose signature is present at their step if `keep_present`, otherwise the other samples.
fn filter(
    series: Vec<Series>,
    ids: &[usize],
    present: &[Vec<bool>],
    keep_present: bool,
    budget: &Budget,
) -> Result<Vec<Series>, Error> {
    let mut out = Vec::with_capacity(series.len());
    for (mut s, n) in series.into_iter().zip(ids) {
        budget.check()?;
        if present[*n].is_empty() {
            if !keep_present {
                out.push(s);
            }
            continue;
        }
        retain_steps(&mut s.column, |step| present[*n][step] == keep_present);
        if !s.column.is_empty() {
            out.push(s);
        }
    }
    Ok(out)
}

pub(crate) fn retain_steps(Column { values, histograms }: &mut Column, keep: impl Fn(usize) -> bool) {
    values.iter_mut().enumerate().filter(|(step, _)| !keep(*step)).for_each(|(_, v)| *v = ABSENT);
    histograms.retain(|(step, _)| keep(*step as usize));
}
