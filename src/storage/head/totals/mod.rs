//! Adds up delta points (`model::delta`), and stores each new total as an ordinary sample.
//!
//! *Terms:* a *total* is the sum of a series' points, with a memory of them. It is kept apart from the
//! series, because a flush retires that.
//!
//! *Flow:*
//! 1. Answer a remembered point as a duplicate. Refuse one that may have been forgotten.
//! 2. Append a zero if the point starts a total, so that `rate` sees the reset and the first point. After a pause,
//!    repeat the total (`repeats`).
//! 3. Append the total at the point's end, or 1 ms after the series' newest sample if that is later. A point that ends
//!    in the future counts at the time of its entry.
//!
//! Entries of protocol level 11 have no time. Until a total meets a newer one, it remembers sixteen points and is never
//! repeated, because replicas of earlier releases must compute the same.
//!
//! *Invariants:*
//! - While a total exists, it counts no point twice: each forgotten point is older than all remembered ones.
//! - A refused point is neither counted nor remembered.
//! - Every change of a total raises its `last_t`, so of two copies the one with the later `last_t` is current.
//!
//! *Not here:* arithmetic (`sum`), bytes (`codec`), when totals expire or move (`ingest::deltas`).

mod codec;
mod counted;
mod repeats;
mod sum;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use super::append::Verdict;
use super::core::Head;
use super::ooo::OooValue;
use metrolith_model::delta::DeltaInterval;
use metrolith_model::time::DAY_MS;
use metrolith_model::{HistogramRow, Labels, SampleRow, SeriesId, ShardKey, TenantId, TimeRange};

pub use codec::{DecodedTotals, EncodedTotal};
use counted::CountedPoints;
use repeats::Repeats;

/// How many points a total of protocol level 11 remembers. All these constants are part of the log's format.
const REMEMBERED_POINTS: usize = 16;

/// No out-of-order window admits an older point: heads hold no such samples.
pub const MAX_DELTA_AGE_MS: i64 = DAY_MS;

/// A total outlives the admission of its points by the idle time of an expiry, less this.
const IDLE_CREDIT_MS: i64 = 3_600_000;

/// The zero that starts a total is at most this long before its first point ends.
const MAX_ZERO_LEAD_MS: i64 = 3_600_000;

/// The bits of a [`Point`] that its length leaves free.
const CHECKSUM_BITS: u32 = u64::BITS - DeltaInterval::LENGTH_BITS;

/// A tenant's index and a series hash.
pub(crate) type TotalKey = (u32, u64);

/// A point that has been counted. A checksum of its value tells a retry from another sender's point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Point {
    end_ns: u64,
    length_and_checksum: u64,
}

impl Point {
    fn new(interval: DeltaInterval, value: &OooValue) -> Self {
        let checksum = sum::checksum(value) >> DeltaInterval::LENGTH_BITS;
        Self { end_ns: interval.end_ns, length_and_checksum: (interval.length_ns << CHECKSUM_BITS) | checksum }
    }

    fn interval(&self) -> DeltaInterval {
        DeltaInterval { end_ns: self.end_ns, length_ns: self.length_and_checksum >> CHECKSUM_BITS }
    }
}

#[derive(Debug)]
struct Total {
    labels: Labels,
    /// The last series that was seen to have `labels`. It only saves comparing them again.
    series: Option<SeriesId>,
    value: OooValue,
    /// The time of the sample that holds `value`, milliseconds.
    last_t: i64,
    /// Ascending by interval. Once `counted` is set, they get no more.
    points: Vec<Point>,
    counted: Option<CountedPoints>,
    repeats: Repeats,
}

impl Total {
    /// Where a point belongs among the remembered ones, or why it is not added.
    fn position_of(&self, point: Point) -> Result<usize, Verdict> {
        if let Some(counted) = &self.counted {
            // Nodes of level 12 move the end of a point within its millisecond.
            let key = |point: &Point| (point.interval().end_ms(), point.length_and_checksum);
            return if self.points.iter().any(|known| key(known) == key(&point)) {
                Err(Verdict::Duplicate)
            } else {
                counted.position_of(point)
            };
        }
        match self.points.binary_search_by_key(&point.interval(), Point::interval) {
            Ok(at) if self.points[at] == point => Err(Verdict::Duplicate),
            Ok(_) => Err(Verdict::Conflict),
            Err(0) if self.points.len() == REMEMBERED_POINTS => Err(Verdict::TooOld),
            Err(at) => Ok(at),
        }
    }

    /// The time that an expiry compares.
    fn idle_since(&self) -> i64 {
        self.counted.as_ref().map_or(self.last_t, |counted| self.last_t.max(counted.needed_until - IDLE_CREDIT_MS))
    }

    fn remember(&mut self, at: usize, point: Point, window_ms: i64) {
        if let Some(counted) = &mut self.counted {
            counted.remember(at, point, window_ms);
        } else if self.points.len() < REMEMBERED_POINTS {
            self.points.insert(at, point);
        } else {
            self.points.copy_within(1..at, 0);
            self.points[at - 1] = point;
        }
    }

    fn heap_bytes(&self) -> usize {
        let histogram = if let OooValue::Histogram(h) = &self.value { h.heap_bytes() } else { 0 };
        // The nodes of a B-tree are about two thirds full.
        let entry = size_of::<(TotalKey, Self)>() * 3 / 2;
        let counted = self.counted.as_ref().map_or(0, |counted| counted.fingerprints.capacity() * size_of::<u64>());
        entry + self.labels.heap_bytes() + counted + self.points.capacity() * size_of::<Point>() + histogram
    }
}

/// The totals of all tenants of a head.
#[derive(Debug, Default)]
pub struct Totals {
    by_series: BTreeMap<TotalKey, Total>,
    bytes: usize,
    /// No total is idle since an earlier time. Replicas may differ in it.
    oldest_t: Option<i64>,
    /// The next repeat of each total, and outdated ones. Replicas may differ in the latter.
    repeats: BTreeSet<(i64, TotalKey)>,
}

impl Totals {
    pub(super) fn keys_of(&self, tenant: u32) -> impl Iterator<Item = ShardKey> {
        let totals = self.by_series.range((tenant, 0)..=(tenant, u64::MAX));
        totals.map(|((_, hash), total)| ShardKey::of(*hash, total.labels.canonical()))
    }

    pub fn is_empty(&self) -> bool {
        self.by_series.is_empty()
    }

    pub fn heap_bytes(&self) -> usize {
        self.bytes
    }

    /// Whether [`Head::expire_totals`] may remove anything. O(1).
    pub fn may_be_idle_since(&self, t: i64) -> bool {
        !self.is_empty() && self.oldest_t.is_some_and(|oldest| oldest < t)
    }

    fn insert(&mut self, key: TotalKey, total: Total) {
        self.oldest_t = Some(total.last_t.min(self.oldest_t.unwrap_or(i64::MAX)));
        self.bytes += total.heap_bytes();
        self.repeats.extend(total.next_repeat().map(|t| (t, key)));
        self.bytes -= self.by_series.insert(key, total).map_or(0, |replaced| replaced.heap_bytes());
    }

    pub(super) fn recount_bytes(&self) -> usize {
        self.by_series.values().map(Total::heap_bytes).sum()
    }
}

/// The series that gets the samples of a total.
struct Target {
    id: SeriesId,
    tenant: usize,
    /// The time of the series' newest sample, which need not come from a total.
    series_last_t: i64,
    ooo_limit_ms: i64,
}

/// A delta point on its way into a series.
struct Addition {
    target: Target,
    interval: DeltaInterval,
    delta: OooValue,
    now_ms: Option<i64>,
}

impl Addition {
    /// The start and end of the point, moved back if it ends in the future.
    fn times(&self) -> (i64, i64) {
        let Some(now_ms) = self.now_ms else { return (self.interval.start_ms(), self.interval.end_ms()) };
        let end = self.interval.end_ms().min(now_ms.max(0));
        (end - self.interval.length_ns.div_ceil(1_000_000) as i64, end)
    }
}

/// What a section of the log says about its delta rows.
#[derive(Debug, Clone, Copy)]
pub struct DeltaSection {
    /// See [`Head::append_float`].
    pub ooo_limit_ms: i64,
    /// The leader's time, from protocol level 12 on.
    pub now_ms: Option<i64>,
}

impl Head {
    pub fn totals(&self) -> &Totals {
        &self.totals
    }

    /// Adds a delta row to the total of its series.
    #[inline]
    pub fn add_float_delta(&mut self, id: SeriesId, row: &SampleRow, section: DeltaSection) -> Verdict {
        self.add_delta(id, (row.t, row.start), OooValue::Float(row.v), section)
    }

    /// Like [`Head::add_float_delta`], for a native histogram.
    pub fn add_histogram_delta(&mut self, id: SeriesId, row: HistogramRow, section: DeltaSection) -> Verdict {
        self.add_delta(id, (row.t, row.start), OooValue::Histogram(sum::finest_if_empty(row.h)), section)
    }

    fn add_delta(&mut self, id: SeriesId, (t, start): (i64, i64), delta: OooValue, section: DeltaSection) -> Verdict {
        let Some(series) = self.series_by_id(id.0) else { return Verdict::UnknownSeries };
        let Some(interval) = DeltaInterval::of_row(t, start) else { return Verdict::TooOld };
        let (key, series_last_t) = ((series.tenant, series.hash), series.floats.last_t());
        let DeltaSection { ooo_limit_ms, now_ms } = section;
        let target = Target { id, tenant: key.0 as usize, series_last_t, ooo_limit_ms };
        let addition = Addition { target, interval, delta, now_ms };
        // Appending borrows the whole head.
        let mut totals = std::mem::take(&mut self.totals);
        let result = if let Some(total) = totals.by_series.get_mut(&key) {
            let before = total.heap_bytes();
            total.next_repeat().inspect(|t| _ = totals.repeats.remove(&(*t, key)));
            let result = self.add_to(total, &addition);
            totals.bytes = totals.bytes + total.heap_bytes() - before;
            totals.repeats.extend(total.next_repeat().map(|t| (t, key)));
            result
        } else {
            let (labels, value) = (self.labels(id).unwrap_or_default(), OooValue::Float(0.0));
            let mut total = Total {
                labels,
                series: Some(id),
                value,
                last_t: i64::MIN,
                points: Vec::new(),
                counted: None,
                repeats: Repeats::default(),
            };
            self.add_to(&mut total, &addition).map(|()| totals.insert(key, total))
        };
        self.totals = totals;
        result.err().unwrap_or(Verdict::Accepted)
    }

    fn add_to(&mut self, total: &mut Total, addition: &Addition) -> Result<(), Verdict> {
        // Two label sets may have the same hash.
        if total.series != Some(addition.target.id) && self.labels(addition.target.id).as_ref() != Some(&total.labels) {
            return Err(Verdict::Conflict);
        }
        total.series = Some(addition.target.id);
        let point = Point::new(addition.interval, &addition.delta);
        let ((_, end), window_ms) = (addition.times(), addition.target.ooo_limit_ms.clamp(0, MAX_DELTA_AGE_MS));
        if addition.now_ms.is_some() {
            total
                .counted
                .get_or_insert_with(|| CountedPoints::new(&total.points, end - window_ms, window_ms))
                .forget_before(end - window_ms);
        }
        // Most buckets of a histogram have such points, whose retries do no harm.
        let is_empty = total.counted.is_some() && matches!(addition.delta, OooValue::Float(0.0));
        if is_empty && end <= total.last_t {
            return Err(Verdict::Duplicate);
        }
        let position = total.position_of(point)?;
        let continued = if total.last_t == i64::MIN { None } else { sum::continued(&total.value, &addition.delta) };
        let value = match continued {
            Some(value) => {
                self.repeat_through_pause(total, addition)?;
                value
            }
            None => {
                let zero = sum::zero_like(&addition.delta);
                let first = sum::sum(&zero, &addition.delta).ok_or(Verdict::Conflict)?;
                self.append_total(total, &addition.target, self.time_of_zero(addition), zero)?;
                first
            }
        };
        self.append_total(total, &addition.target, end, value)?;
        total.plan_repeats(addition);
        if !is_empty {
            total.remember(position, point, window_ms);
        }
        Ok(())
    }

    /// The start of the point, or 1 ms before its end if the start is missing or too old.
    fn time_of_zero(&self, addition: &Addition) -> i64 {
        let (start, end) = addition.times();
        let oldest = self.tenants[addition.target.tenant].newest.saturating_sub(addition.target.ooo_limit_ms);
        if (oldest.max(end - MAX_ZERO_LEAD_MS)..end).contains(&start) { start } else { end - 1 }
    }

    /// Appends `value` at `t`, or as soon after it as is in order, and makes it the value of the total.
    fn append_total(&mut self, total: &mut Total, target: &Target, t: i64, value: OooValue) -> Result<(), Verdict> {
        let t = t.max(total.last_t.max(target.series_last_t).saturating_add(1));
        let verdict = match value.clone() {
            OooValue::Float(v) => self.append_float(target.id, t, v, 0, target.ooo_limit_ms),
            OooValue::Histogram(h) => self.append_histogram(target.id, t, h, 0, target.ooo_limit_ms),
        };
        if verdict != Verdict::Accepted {
            return Err(verdict);
        }
        // `check_watermark` has seen only the time of the row.
        self.tenants[target.tenant].watermark.take_if(|mark| t < mark.t);
        self.outbox.note_total(&self.tenants[target.tenant].id, target.id, t, &value);
        (total.value, total.last_t) = (value, t);
        Ok(())
    }

    /// Removes the totals that are idle since before `t`. O(totals).
    pub fn expire_totals(&mut self, t: i64) {
        let totals = &mut self.totals;
        totals.by_series.retain(|_, total| total.idle_since() >= t);
        totals.bytes = totals.recount_bytes();
        totals.oldest_t = totals.by_series.values().map(Total::idle_since).min();
    }

    /// Hash and labels of the tenant's totals whose last sample is in `range`.
    pub fn totals_ending_in(&self, tenant: &TenantId, range: TimeRange) -> Vec<(u64, Labels)> {
        let Some(tenant) = self.tenant(tenant) else { return Vec::new() };
        let all = self.totals.by_series.range((tenant.0, 0)..=(tenant.0, u64::MAX));
        let in_range = all.filter(|(_, total)| range.contains(total.last_t));
        in_range.map(|((_, hash), total)| (*hash, total.labels.clone())).collect()
    }

    /// Removes those of the tenant's totals with these hashes whose last sample is in `range`.
    pub fn delete_totals(&mut self, tenant: &TenantId, hashes: &[u64], range: TimeRange) {
        let Some(tenant) = self.tenant(tenant) else { return };
        for hash in hashes {
            if let Entry::Occupied(total) = self.totals.by_series.entry((tenant.0, *hash))
                && range.contains(total.get().last_t)
            {
                self.totals.bytes -= total.remove().heap_bytes();
            }
        }
    }

    /// Takes over totals from a snapshot or another shard. Copies may arrive repeatedly and in any order.
    pub fn adopt_totals(&mut self, totals: DecodedTotals) {
        for (tenant, hash, total) in totals.0 {
            let key = (self.tenant_or_create(&tenant).0, hash);
            if self.totals.by_series.get(&key).is_none_or(|own| own.last_t < total.last_t) {
                self.totals.insert(key, total);
            }
        }
    }
}

#[cfg(test)]
mod tests;
