//! Joins the copies that several replicas have of one series.
//!
//! *Terms:* the *base* is the copy with the most samples. It has a *gap* where another copy has two samples between
//! two of its own, because a different scrape phase explains only one.
//!
//! *Invariants:*
//! - The result leaves the base only within its gaps, and keeps the spacing of the samples there.
//! - A change of copy never resets a counter of floats, nor makes it jump. Copies that count the same events keep their
//!   values. If they disagree, as each server's own counters do, the result goes on by the increments of the other.
//!
//! *Not here:* finding the copies (`select`, `stored`), aggregations (`census`).

#[cfg(test)]
mod tests;

use std::ops::Range;
use std::sync::Arc;

use metrolith_model::error::Error;
use metrolith_model::hours::{self, Summary};
use metrolith_model::{Columns, Histogram, ResetHint, is_stale};
use metrolith_promql::source::{SampleCursor, SelectedSeries};

const COUNTER_SUFFIXES: [&str; 4] = ["_total", "_count", "_sum", "_bucket"];

/// Replicas are compared from this long before a query's range. Within it, a gap that is ending passes for scrape phase.
pub(super) const MARGIN_MS: i64 = 60_000;

/// One series for all `copies` with equal labels, of which the earlier ones are preferred. Sorted by labels. The samples
/// before `start` serve only to compare them.
pub(super) fn stitched(mut copies: Vec<SelectedSeries>, start: Option<i64>) -> Vec<SelectedSeries> {
    copies.sort_by(|a, b| a.labels.cmp(&b.labels));
    let (mut copies, mut all) = (copies.into_iter().peekable(), Vec::new());
    while let Some(SelectedSeries { labels, mut cursor, .. }) = copies.next() {
        if start.is_some() || copies.peek().is_some_and(|next| next.labels == labels) {
            let twins = std::iter::from_fn(|| copies.next_if(|next| next.labels == labels).map(|next| next.cursor));
            let is_counter = COUNTER_SUFFIXES.iter().any(|suffix| labels.metric().ends_with(suffix));
            cursor =
                Box::new(StitchedCursor { copies: std::iter::once(cursor).chain(twins).collect(), is_counter, start });
        }
        all.push(SelectedSeries { labels, place: 0, batch: 0, cursor });
    }
    all
}

/// Yields all samples at once, because the base is known only at the end.
struct StitchedCursor {
    copies: Vec<Box<dyn SampleCursor>>,
    is_counter: bool,
    start: Option<i64>,
}

impl SampleCursor for StitchedCursor {
    fn next(&mut self, out: &mut Columns) -> Result<bool, Error> {
        let mut copies = Vec::new();
        for mut cursor in self.copies.drain(..) {
            let mut samples = Columns::default();
            cursor.read_into(&mut samples, out)?;
            copies.push(samples);
        }
        *out = stitch(copies, self.is_counter);
        if let Some(start) = self.start {
            let all = std::mem::take(out);
            out.append_where(&all, |t| t >= start);
        }
        Ok(!out.is_empty())
    }

    fn read_hours(&mut self, out: &mut Vec<Summary>) -> Result<bool, Error> {
        let mut has_hours = false;
        for cursor in &mut self.copies {
            let (earlier, mut added) = (std::mem::take(out), Vec::new());
            has_hours |= cursor.read_hours(&mut added)?;
            hours::merge(&earlier, &added, out);
        }
        Ok(has_hours)
    }

    fn fork(&self) -> Box<dyn SampleCursor> {
        Box::new(Self { copies: self.copies.iter().map(|cursor| cursor.fork()).collect(), ..*self })
    }
}

fn stitch(mut copies: Vec<Columns>, is_counter: bool) -> Columns {
    let Some(most) = copies.iter().map(Columns::len).max() else { return Columns::default() };
    // One sample more is scrape phase. To follow it would make a rule alternate between replicas that disagree.
    let base = copies.remove(copies.iter().position(|copy| copy.len() + 1 >= most).unwrap_or(0));
    copies.iter().fold(base, |base, twin| {
        let runs = runs(&Scrapes::of(&base), &Scrapes::of(twin));
        if let [Run { is_twin: false, rows }] = &runs[..]
            && rows.len() == base.len()
        {
            return base;
        }
        joined([&base, twin], &runs, is_counter || (only_rises(&base) && only_rises(twin)))
    })
}

fn only_rises(samples: &Columns) -> bool {
    let values = || samples.values.iter().filter(|value| !is_stale(**value));
    values().is_sorted() && values().next() < values().next_back()
}

struct Scrapes<'a> {
    times: &'a [i64],
    /// The rows that are no stale markers.
    live: Vec<usize>,
}

impl<'a> Scrapes<'a> {
    fn of(samples: &'a Columns) -> Self {
        Self {
            times: &samples.timestamps,
            live: (0..samples.len()).filter(|row| !is_stale(samples.values[*row])).collect(),
        }
    }

    /// The rows strictly between two times, of which `None` is an open end.
    fn between(&self, (after, before): (Option<i64>, Option<i64>)) -> Range<usize> {
        let start = after.map_or(0, |after| self.times.partition_point(|t| *t <= after));
        start..before.map_or(self.times.len(), |before| self.times.partition_point(|t| *t < before)).max(start)
    }

    fn live_among(&self, rows: &Range<usize>) -> &[usize] {
        &self.live[self.live.partition_point(|row| *row < rows.start)..self.live.partition_point(|row| *row < rows.end)]
    }

    /// The rows that stand in for what the base has between two of its samples. `None` if that is no gap.
    fn filling(&self, ends @ (after, before): (Option<i64>, Option<i64>), has_marker: bool) -> Option<Range<usize>> {
        let rows = self.between(ends);
        let live = self.live_among(&rows);
        let has_same_phase = [after, before].iter().flatten().any(|t| self.times.binary_search(t).is_ok());
        match *live {
            _ if has_same_phase || ends == (None, None) => {
                Some(rows).filter(|rows| !live.is_empty() || !(has_marker || rows.is_empty()))
            }
            [first, second, ..] => {
                let half = (self.times[second] - self.times[first]) / 2;
                Some(self.between((after.map(|t| t + (half - 1).max(0)), before.map(|t| t - half))))
            }
            // The base has lost the target, and this copy's next scrape will show whether it has too.
            [_] if has_marker && before.is_none() && rows.len() == 1 => Some(0..0),
            _ => None,
        }
    }
}

/// Consecutive samples of one copy.
struct Run {
    is_twin: bool,
    rows: Range<usize>,
}

fn runs(base: &Scrapes<'_>, twin: &Scrapes<'_>) -> Vec<Run> {
    let (mut runs, mut start, mut last) = (Vec::new(), 0, None::<usize>);
    for next in base.live.iter().copied().map(Some).chain([None]) {
        let markers = last.map_or(0, |row| row + 1)..next.unwrap_or(base.times.len());
        let ends = (last.map(|row| base.times[row]), next.map(|row| base.times[row]));
        if let Some(rows) = twin.filling(ends, !markers.is_empty()) {
            runs.push(Run { is_twin: false, rows: start..markers.start });
            runs.push(Run { is_twin: true, rows });
            start = markers.end;
        }
        last = next;
    }
    runs.push(Run { is_twin: false, rows: start..base.times.len() });
    runs.retain(|run| !run.rows.is_empty());
    runs
}

/// A row of the base (0) or of the twin (1).
#[derive(Clone, Copy)]
struct Place {
    copy: usize,
    row: usize,
}

fn joined(copies: [&Columns; 2], runs: &[Run], is_counter: bool) -> Columns {
    let (mut out, mut last) = (Columns::default(), None::<Place>);
    // What is added to the values of each copy, until it resets.
    let mut offsets = [0.0; 2];
    for (copy, row) in runs.iter().flat_map(|run| run.rows.clone().map(|row| (usize::from(run.is_twin), row))) {
        let (samples, here) = (copies[copy], Place { copy, row });
        let (t, value) = (samples.timestamps[row], samples.values[row]);
        let seam = last.filter(|last| last.copy != copy);
        match samples.histogram(row) {
            _ if is_stale(value) => out.push_float(t, value),
            Some(_) if seam.is_some_and(|last| is_behind(copies, last, here)) => continue,
            Some(histogram) if seam.is_some() && histogram.reset_hint == ResetHint::NotReset => {
                out.push_histogram(t, Arc::new(Histogram { reset_hint: ResetHint::Unknown, ..(**histogram).clone() }));
            }
            Some(histogram) => out.push_histogram(t, Arc::clone(histogram)),
            None => {
                if let Some(last) = last.filter(|_| is_counter) {
                    offsets = offsets_at(copies, (last, here), offsets);
                }
                out.push_float(t, if offsets[copy] == 0.0 { value } else { value + offsets[copy] });
            }
        }
        out.set_last_start(samples.start(row));
        last = if is_stale(value) { last } else { Some(here) };
    }
    out
}

/// The offsets with which a counter goes on from `last` to `here`.
fn offsets_at(copies: [&Columns; 2], (last, here): (Place, Place), mut offsets: [f64; 2]) -> [f64; 2] {
    let (before, value) = (copies[last.copy].values[last.row], copies[here.copy].values[here.row]);
    let lead = (last.copy != here.copy).then(|| lead(copies, last, here)).flatten();
    let shown = before + offsets[last.copy];
    match lead {
        None if value < before => offsets = [0.0; 2],
        None => offsets[here.copy] = offsets[last.copy],
        // The base returns with its own values, if it can.
        Some(_) if here.copy == 0 && offsets[last.copy] != 0.0 && value + offsets[0] >= shown => {}
        Some(Lead { agrees: true, .. }) if value >= before => offsets[here.copy] = offsets[last.copy],
        Some(Lead { amount, .. }) => offsets[here.copy] = offsets[last.copy] + amount.max(before - value),
    }
    offsets
}

/// Whether a histogram has counted less than the last one, although neither copy has seen a reset.
fn is_behind(copies: [&Columns; 2], last: Place, here: Place) -> bool {
    let counted = |place: Place| copies[place.copy].histogram(place.row).filter(|it| it.reset_hint != ResetHint::Gauge);
    let is_less = counted(here).zip(counted(last)).is_some_and(|(here, last)| here.count < last.count);
    is_less && lead(copies, last, here).is_some()
}

/// How far the counter of one copy is ahead of the other's.
struct Lead {
    amount: f64,
    /// Whether the times of their scrapes explain that.
    agrees: bool,
}

/// The lead of the copy that is left. `None` if the two do not overlap there, or if a reset is near.
fn lead(copies: [&Columns; 2], last: Place, here: Place) -> Option<Lead> {
    let (old, new) = (copies[last.copy], copies[here.copy]);
    let at_return = || lead_at(new, here.row, old).map(|lead| Lead { amount: -lead.amount, ..lead });
    // At the start of a query's range, the copies first overlap after the gap. Agreement there says nothing of a reset here.
    let after_gap = || (last.row + 1 < old.len()).then(|| lead_at(old, last.row + 1, new))?.filter(|lead| !lead.agrees);
    lead_at(old, last.row, new).or_else(at_return).or_else(after_gap)
}

/// Compares one sample with the samples of `other` around its time.
fn lead_at(own: &Columns, row: usize, other: &Columns) -> Option<Lead> {
    let count = |samples: &Columns, row: usize| samples.histogram(row).map_or(samples.values[row], |it| it.count);
    let t = own.timestamps[row];
    let next = other.timestamps.partition_point(|other| *other <= t);
    let previous = next.checked_sub(1)?;
    let (from, to) = (other.timestamps[previous], *other.timestamps.get(next)?);
    let neighbours = [row.wrapping_sub(1), row + 1].map(|row| own.timestamps.get(row).map(|it| it.abs_diff(t)));
    let interval = neighbours.into_iter().flatten().min().unwrap_or(u64::MAX);
    let around = (previous.saturating_sub(1)..other.len().min(next + 2)).map(|row| count(other, row));
    let around = Vec::from_iter(around.filter(|value| !is_stale(*value)));
    if to.abs_diff(from) / 2 > interval || !around.is_sorted() {
        return None;
    }
    let (low, high, value) = (count(other, previous), count(other, next), count(own, row));
    let amount = value - (low + (high - low) * (t - from) as f64 / (to - from) as f64);
    amount.is_finite().then(|| Lead { amount, agrees: around.first() <= Some(&value) && Some(&value) <= around.last() })
}
