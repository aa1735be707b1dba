//! Keeps joins working on estimates. A summary knows no gap inside its hour, so series that took turns seem to overlap.
//!
//! *Invariants:* only samples on which a join would fail are removed, and only at estimated steps.
//!
//! *Not here:* the join (`operators::join`).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::ast::{Cardinality, Matching};
use crate::exec::column::Series;
use crate::exec::control::Budget;
use crate::exec::error::Error;
use crate::exec::labels::is_reserved;
use crate::exec::operators::binary::changes_meaning;
use crate::exec::operators::join::Join;
use crate::exec::operators::set::signature_labels;
use crate::functions::window::{ABSENT, is_absent};
use metrolith_model::Labels;

pub(crate) const WARNING: &str = "several series match where only rollups are left, so the newest was taken; \
     if they did not take turns, this join fails on raw samples and its result is wrong";

/// Takes both operands, each with the number of its estimated steps. Returns whether any series overlapped.
pub(crate) fn separate(
    join: &Join<'_>,
    [lhs, rhs]: [(&mut [Series], usize); 2],
    budget: &Budget,
) -> Result<bool, Error> {
    let (matching, keys) = (join.matching, signature_labels(join.matching));
    let (many, one) = if matching.cardinality == Cardinality::OneToMany { (rhs, lhs) } else { (lhs, rhs) };
    let is_kept = |name: &str| {
        let is_replaced = matching.include.iter().any(|included| **included == *name);
        !(matching.cardinality == Cardinality::OneToOne
            || is_replaced
            || changes_meaning(join.elements.op) && is_reserved(name))
    };
    let of_result = |labels: &Labels| Labels::from_sorted(labels.iter().filter(|(name, _)| is_kept(name)));
    Ok(separate_one(matching, one, budget)?
        | keep_newest(many, &|labels| [keys.of(labels), of_result(labels)], budget)?)
}

/// Like [`separate`], for the "one" side alone.
pub(crate) fn separate_one(matching: &Matching, one: (&mut [Series], usize), budget: &Budget) -> Result<bool, Error> {
    let keys = signature_labels(matching);
    keep_newest(one, &|labels| [keys.of(labels), Labels::empty()], budget)
}

/// Of the series with one key, each step keeps that which appeared last: the other one had a gap, or was ending.
fn keep_newest(
    (series, steps): (&mut [Series], usize),
    key: &dyn Fn(&Labels) -> [Labels; 2],
    budget: &Budget,
) -> Result<bool, Error> {
    let (mut groups, mut has_overlap) = (BTreeMap::<_, Vec<&mut Series>>::new(), false);
    for series in series.iter_mut().take_while(|_| steps > 0) {
        groups.entry(key(&series.labels)).or_default().push(series);
    }
    for mut group in groups.into_values().filter(|group| group.len() > 1) {
        // The first and last step of each series' current run.
        let mut runs = vec![None; group.len()];
        for step in 0..steps {
            budget.check()?;
            for (run, Series { column, .. }) in runs.iter_mut().zip(group.iter().map(|series| &**series)) {
                let end = || (step..column.values.len()).take_while(|step| column.has(*step)).last();
                *run = column.has(step).then(|| run.unwrap_or_else(|| (step, Reverse(end()))));
            }
            let newest = (0..group.len()).max_by_key(|at| runs[*at]);
            for (_, series) in group.iter_mut().enumerate().filter(|(at, _)| runs[*at].is_some() && newest != Some(*at))
            {
                series.column.values[step] = ABSENT;
                series.column.histograms.retain(|(at, _)| *at as usize != step);
                has_overlap = true;
            }
        }
    }
    Ok(has_overlap)
}

/// `info` takes the series with the newest sample, and fails on a tie. Made-up samples may tie.
pub(crate) fn break_ties(timestamps: &mut [Series], steps: usize) {
    for (series, rank) in timestamps.iter_mut().zip(0..) {
        series.column.values[..steps].iter_mut().filter(|t| !is_absent(**t)).for_each(|t| *t += f64::from(rank) * 1e-6);
    }
}
