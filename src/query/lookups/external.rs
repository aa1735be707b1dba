//! Adds the external labels to series that leave the cluster: by remote write, remote read and federation.
//!
//! *Invariants:* a series keeps a label that it has. Series that become equal are returned as one.
//!
//! *Not here:* which labels apply (`sending::labels`, `api`), alerts (`alerting::notify`).

use crate::storage::merge::{SampleRun, merge};
use metrolith_model::labels::{LabelIter, push_canonical};
use metrolith_model::{Labels, MatchOp, Matcher, TimeRange};
use metrolith_promql::source::SelectedSeries;

/// `stored` and the result are in canonical form. `out` is a buffer for the result.
pub fn with_external<'a>(stored: &'a str, external: &Labels, out: &'a mut String) -> &'a str {
    if external.is_empty() {
        return stored;
    }
    out.clear();
    let mut own = LabelIter::over(stored);
    for (name, value) in external.iter() {
        let (before, mut ahead) = (own.rest(), own.clone());
        while ahead.next().is_some_and(|(next, _)| next < name) {
            own = ahead.clone();
        }
        out.push_str(&before[..before.len() - own.rest().len()]);
        if own.clone().next().is_none_or(|(next, _)| next != name) {
            push_canonical(out, name, value);
        }
    }
    out.push_str(own.rest());
    out
}

pub(crate) fn outgoing(stored: Labels, external: &Labels) -> Labels {
    if external.is_empty() {
        return stored;
    }
    let mut buffer = String::new();
    Labels::from_sorted(LabelIter::over(with_external(stored.canonical(), external, &mut buffer)))
}

/// Lets a matcher that equals an external label also select the series that will get this label. Prometheus selects
/// only those, but a store also has series that came with the label.
pub(super) fn for_stored_series(matcher: Matcher, external: &Labels) -> Matcher {
    let value = external.get(&matcher.name);
    if matcher.op == MatchOp::Equal && !value.is_empty() && value == &*matcher.value {
        return Matcher::one_of(&matcher.name, ["", value]);
    }
    matcher
}

/// Adds the labels to series that have samples in `range`, and keeps the series sorted.
pub(super) fn all_outgoing(mut all: Vec<SelectedSeries>, external: &Labels, range: TimeRange) -> Vec<SelectedSeries> {
    if external.is_empty() {
        return all;
    }
    for series in &mut all {
        series.labels = outgoing(series.labels.clone(), external);
    }
    all.sort_by(|a, b| a.labels.cmp(&b.labels));
    let mut distinct: Vec<SelectedSeries> = Vec::with_capacity(all.len());
    for mut series in all {
        // For example, history that was imported with the label, and its continuation by scrapes.
        if let Some(equal) = distinct.pop_if(|last| last.labels == series.labels) {
            let first = SampleRun { rank: (0, 0), range, cursor: equal.cursor };
            let second = SampleRun { rank: (0, 1), range, cursor: series.cursor };
            series.cursor = merge(vec![first, second]);
        }
        distinct.push(series);
    }
    distinct
}
