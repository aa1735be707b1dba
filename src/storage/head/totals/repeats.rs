//! Repeats a total through the intervals that its senders skip, as a cumulative sender would.
//!
//! Without samples on both sides of a rare point, `rate` is empty, or doubles the point by extrapolation.
//!
//! *Flow:*
//! 1. After a rare point, entries of the leader repeat the total a few times.
//! 2. The next point fills the rest of the pause.
//!
//! *Invariants:* a steady series gets no repeats of the first kind: its points are more likely delayed than skipped.
//!
//! *Not here:* proposing the entries (`ingest::deltas::upkeep`).

use super::{Addition, MAX_DELTA_AGE_MS, MAX_ZERO_LEAD_MS, Target, Total, TotalKey, Totals};
use crate::head::append::Verdict;
use crate::head::core::Head;
use crate::head::window::window_of;
use metrolith_model::SeriesId;

/// A total is repeated at the interval of its point, within these bounds.
const MIN_REPEAT_MS: i64 = 5_000;
const MAX_REPEAT_MS: i64 = 60_000;
/// That holds for so many intervals at both ends of a pause. The longest serves for the rest.
const DENSE_REPEATS: i64 = 8;
/// A series is steady after this many points without a pause.
const STEADY_POINTS: u8 = 4;
/// How long a repeat waits for a point. It is given up if it is as much overdue, as after an outage.
const GRACE_MS: i64 = 5_000;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Repeats {
    pub interval_ms: u16,
    pub left: u8,
    pub points_since_pause: u8,
}

impl Total {
    pub(super) fn next_repeat(&self) -> Option<i64> {
        (self.repeats.left > 0).then(|| self.last_t + i64::from(self.repeats.interval_ms))
    }

    /// Call it after a point was added.
    pub(super) fn plan_repeats(&mut self, addition: &Addition) {
        let Some(now_ms) = addition.now_ms else { return };
        let (interval, points) =
            (addition.length().min(MAX_REPEAT_MS), self.repeats.points_since_pause.saturating_add(1));
        let is_due = points < STEADY_POINTS && now_ms < self.last_t + interval + GRACE_MS;
        self.repeats = Repeats {
            interval_ms: interval as u16,
            left: if is_due { DENSE_REPEATS as u8 } else { 0 },
            points_since_pause: points,
        };
    }
}

impl Addition {
    /// A point may lack its start, or stand for a single event.
    fn length(&self) -> i64 {
        let (start, end) = self.times();
        let length = end - start;
        if length > MAX_ZERO_LEAD_MS { MAX_REPEAT_MS / 2 } else { length.max(MIN_REPEAT_MS) }
    }
}

impl Totals {
    /// Whether [`Head::repeat_totals`] may append anything.
    #[inline]
    pub fn has_due_repeats(&self, now_ms: i64) -> bool {
        self.repeats.first().is_some_and(|(t, _)| t + GRACE_MS <= now_ms)
    }
}

impl Head {
    /// The series that [`Self::repeat_totals`] may change.
    pub fn series_with_due_repeats(&self, now_ms: i64) -> impl Iterator<Item = SeriesId> {
        let due = self.totals.repeats.iter().take_while(move |(t, _)| t + GRACE_MS <= now_ms);
        due.filter_map(|(_, key)| self.series_of_total(*key, self.totals.by_series.get(key)?))
    }

    #[inline]
    fn series_of_total(&self, (tenant, hash): TotalKey, total: &Total) -> Option<SeriesId> {
        self.lookup(&self.tenants[tenant as usize].id, hash, total.labels.canonical())
    }

    pub fn repeat_totals(&mut self, now_ms: i64) {
        let mut totals = std::mem::take(&mut self.totals);
        while totals.has_due_repeats(now_ms)
            && let Some((t, key)) = totals.repeats.pop_first()
        {
            let Some(total) = totals.by_series.get_mut(&key).filter(|total| total.next_repeat() == Some(t)) else {
                continue;
            };
            let is_repeated = now_ms <= t + 2 * GRACE_MS && self.repeat_at(t, key, total).is_some();
            total.repeats = Repeats {
                left: if is_repeated { total.repeats.left - 1 } else { 0 },
                points_since_pause: 0,
                ..total.repeats
            };
            totals.repeats.extend(total.next_repeat().map(|t| (t, key)));
        }
        self.totals = totals;
    }

    /// Does not bring back a series that a flush has retired.
    fn repeat_at(&mut self, t: i64, key: TotalKey, total: &mut Total) -> Option<()> {
        let id = self.series_of_total(key, total)?;
        let series_last_t = Some(self.series_by_id(id.0)?.floats.last_t()).filter(|last_t| *last_t < t)?;
        let target = Target { id, tenant: key.0 as usize, series_last_t, ooo_limit_ms: MAX_DELTA_AGE_MS };
        self.append_total(total, &target, t, total.value.clone()).ok()
    }

    pub(super) fn repeat_through_pause(&mut self, total: &mut Total, addition: &Addition) -> Result<(), Verdict> {
        let ((_, end), last_t) = (addition.times(), total.last_t.max(addition.target.series_last_t));
        let length = addition.length();
        let (start, interval) = (end - length, length.min(MAX_REPEAT_MS));
        let admitted = self.tenants[addition.target.tenant]
            .newest
            .max(end)
            .saturating_sub(addition.target.ooo_limit_ms.min(MAX_DELTA_AGE_MS));
        let earliest = admitted.max(last_t + interval / 2);
        if addition.now_ms.is_none() || start < earliest {
            return Ok(());
        }
        total.repeats.points_since_pause = 0;
        let dense_ms = DENSE_REPEATS * interval;
        let is_dense = |t: i64| start - t < dense_ms || t - last_t < dense_ms + MAX_REPEAT_MS;
        let backwards =
            std::iter::successors(Some(start), |t| Some(t - if is_dense(*t) { interval } else { MAX_REPEAT_MS }));
        // Repeats are not worth another block of a window that is flushed.
        let is_open = |t: i64| {
            window_of(t) == window_of(start) || window_of(t).is_some_and(|window| self.windows.is_open(window))
        };
        let times = Vec::from_iter(backwards.take_while(|t| *t >= earliest && is_open(*t)));
        times.into_iter().rev().try_for_each(|t| self.append_total(total, &addition.target, t, total.value.clone()))
    }
}
