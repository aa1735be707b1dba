//! Removes and merges samples while keeping the counter reset hints of native histograms correct.
//!
//! The hint "no reset" compares a histogram with its predecessor in the chunk. It becomes "unknown" whenever another
//! sample, or none, comes before it in the result.

use std::sync::Arc;

use super::ranges::RangeSet;
use metrolith_model::{Columns, Histogram, ResetHint, TimeRange};

/// Keeps the samples that are in `range` and not `deleted`, and only the first of each timestamp.
pub(super) fn trim(samples: &mut Columns, range: TimeRange, deleted: &RangeSet) {
    let (Some(&first), Some(&last)) = (samples.timestamps.first(), samples.timestamps.last()) else { return };
    let is_whole = range.contains(first) && range.contains(last) && !deleted.overlaps(TimeRange::new(first, last));
    if is_whole && samples.timestamps.is_sorted_by(|a, b| a < b) {
        return;
    }
    let (mut kept, mut previous) = (Columns::default(), None);
    for (i, &t) in samples.timestamps.iter().enumerate() {
        if range.contains(t) && !deleted.overlaps(TimeRange::new(t, t)) && kept.timestamps.last() != Some(&t) {
            copy(samples, i, previous.replace(i), &mut kept);
        }
    }
    *samples = kept;
}

/// Adds the samples of `other` to `into`. Where both have a timestamp, `into` wins.
pub fn merge(into: &mut Columns, other: &Columns) {
    let Some(first) = other.timestamps.first() else { return };
    if into.timestamps.last().is_none_or(|last| last < first) {
        return into.append(other);
    }
    let own = std::mem::take(into);
    let (sides, mut next, mut previous) = ([&own, other], [0, 0], None);
    loop {
        let side = match (own.timestamps.get(next[0]), other.timestamps.get(next[1])) {
            (None, None) => return,
            (Some(a), Some(b)) => usize::from(b < a),
            (a, _) => usize::from(a.is_none()),
        };
        let i = next[side];
        next[side] += 1;
        if into.timestamps.last() != Some(&sides[side].timestamps[i]) {
            let on_this_side = previous.replace((side, i)).filter(|(s, _)| *s == side).map(|(_, i)| i);
            copy(sides[side], i, on_this_side, into);
        }
    }
}

/// Appends sample `i` of `from` to `to`. If the last sample of `to` also came from `from`, `previous` is its index
/// there; otherwise `previous` is `None`.
fn copy(from: &Columns, i: usize, previous: Option<usize>, to: &mut Columns) {
    let (t, follows_predecessor) = (from.timestamps[i], previous.is_some_and(|previous| previous + 1 == i));
    match from.histogram(i) {
        None => to.push_float(t, from.values[i]),
        Some(h) if h.reset_hint == ResetHint::NotReset && !follows_predecessor => {
            to.push_histogram(t, Arc::new(Histogram { reset_hint: ResetHint::Unknown, ..Histogram::clone(h) }));
        }
        Some(h) => to.push_histogram(t, Arc::clone(h)),
    }
    to.set_last_start(from.start(i));
}
