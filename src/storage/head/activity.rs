//! Counts the series that receive samples, once a minute. *Active* series (sampled within the tenant's idle timeout)
//! count towards series limits. Series *being written* (sampled within `WRITTEN_MINUTES`) are left out when estimating
//! how much memory a flush would free.
//!
//! *Invariants:* this state is not replicated, and it never affects whether the head accepts a sample. A series that a
//! flush *retires* (removes from the head) while it is still being written is remembered for some minutes, so it keeps
//! its share of the tenant's limit until its next sample, also across a restart.
//!
//! *Not here:* limits (`ingest::limits::series_quota`), early flushes (`ingest::flush::flusher`).

use super::core::Head;
use super::retired::RetiredSeries;
use metrolith_model::labels::{LabelIter, Labels};
use metrolith_model::{SeriesHashes, TenantId};
use roaring::RoaringBitmap;

/// A series counts as being written for this many minutes after its last sample.
const WRITTEN_MINUTES: u16 = 5;
/// The shorter period for a series with a single sample, which often never gets a second one.
const SINGLE_SAMPLE_WRITTEN_MINUTES: u16 = 1;
/// The age that is given to a series which must not count.
const IDLE_FOR_WEEKS: u16 = u16::MAX / 2;

#[derive(Debug, Default)]
pub(super) struct ActiveSeriesCounts {
    /// Series that were active at the last count, plus those created since.
    active: u64,
    /// The idle timeout of the last count, in minutes. `None` before the first count.
    idle_timeout: Option<u16>,
    /// Series that were being written at the last count, plus those created since.
    written: u64,
    /// The ids of the series that were not active at the last count.
    idle: RoaringBitmap,
    /// Series that were retired while they were being written.
    pub(super) retired: RetiredSeries,
}

impl ActiveSeriesCounts {
    /// Counts a new series. If it was recently retired, it no longer counts as retired.
    pub(super) fn add(&mut self, hash: u64) {
        self.retired.remove(hash);
        self.active += 1;
        self.written += 1;
    }

    /// Counts a new series as idle for weeks, and returns the minute of its last sample.
    pub(super) fn add_idle(&mut self, id: u32, minute: u16) -> u16 {
        self.idle.insert(id);
        minute.wrapping_sub(IDLE_FOR_WEEKS)
    }

    /// Takes a series out of the counts.
    fn remove(&mut self, idle_minutes: u16) {
        // The last count has already left out series that were idle for longer.
        if idle_minutes <= self.idle_timeout.unwrap_or(IDLE_FOR_WEEKS - 1) {
            self.active = self.active.saturating_sub(1);
        }
        if idle_minutes <= WRITTEN_MINUTES {
            self.written = self.written.saturating_sub(1);
        }
    }

    /// Records that a series is retired `idle_minutes` after its last sample. Call [`Self::finish_retiring`] after the
    /// last series.
    pub(super) fn retire(&mut self, series: SeriesHashes, last_sample_minute: u16, idle_minutes: u16) {
        self.remove(idle_minutes);
        if idle_minutes <= WRITTEN_MINUTES {
            self.retired.add(series, last_sample_minute);
        }
    }

    /// Completes a run of [`ActiveSeriesCounts::retire`] calls.
    pub(super) fn finish_retiring(&mut self) {
        self.retired.sort();
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.retired.heap_bytes()
    }
}

impl Head {
    /// Advances the head's minute counter, so call it once a minute. Recounts the series that are active (not idle for
    /// longer than their tenant's timeout) and those being written. O(series).
    pub fn count_active(&mut self, idle_minutes: impl Fn(&TenantId) -> u16) {
        self.minute = self.minute.wrapping_add(1);
        let minute = self.minute;
        let idle_timeouts: Vec<u16> = self.tenants.iter().map(|tenant| idle_minutes(&tenant.id)).collect();
        for (tenant, idle_timeout) in self.tenants.iter_mut().zip(&idle_timeouts) {
            let activity = &mut tenant.activity;
            activity.idle_timeout = Some(*idle_timeout);
            activity.retired.retain(|last_sample_minute| minute.wrapping_sub(last_sample_minute) <= WRITTEN_MINUTES);
            (activity.active, activity.written) = (0, 0);
            activity.idle.clear();
        }
        for (_, series) in self.slab.iter() {
            let (tenant, age_minutes) = (series.tenant as usize, minute.wrapping_sub(series.last_sample_minute));
            let activity = &mut self.tenants[tenant].activity;
            if age_minutes <= idle_timeouts[tenant] {
                activity.active += 1;
            } else {
                activity.idle.insert(series.id);
            }
            let written_minutes =
                if series.has_at_most_one_sample() { SINGLE_SAMPLE_WRITTEN_MINUTES } else { WRITTEN_MINUTES };
            activity.written += u64::from(age_minutes <= written_minutes);
        }
    }

    /// Active series of a tenant, including recently retired ones and any that became idle since the last count.
    pub fn active_series(&self, tenant: &TenantId) -> u64 {
        let activity = self.tenant(tenant).map(|n| &self.tenants[n.0 as usize].activity);
        activity.map_or(0, |activity| activity.active + activity.retired.len())
    }

    /// The active series that have all of some labels, which are in canonical form.
    fn active_ids(&self, tenant: &TenantId, labels: &str) -> Option<RoaringBitmap> {
        let tenant = &self.tenants[self.tenant(tenant)?.0 as usize];
        let mut ids = None;
        for (name, value) in LabelIter::over(labels) {
            let postings = &tenant.index.find(name, value)?.postings;
            ids = Some(ids.map_or_else(|| postings.to_bitmap(), |ids| postings.intersection(&ids)));
        }
        Some(ids.unwrap_or_else(|| tenant.index.all.clone()) - &tenant.activity.idle)
    }

    /// Counts the active series that have the labels `with`, and not those of any of `without`.
    pub fn active_with(&self, tenant: &TenantId, with: &str, without: &[&str]) -> u64 {
        if with.is_empty() && without.is_empty() {
            return self.active_series(tenant);
        }
        let excluded = without.iter().filter_map(|labels| self.active_ids(tenant, labels));
        excluded.fold(self.active_ids(tenant, with).unwrap_or_default(), |ids, excluded| ids - excluded).len()
    }

    /// Like [`Self::active_series`], without the retired ones.
    #[inline]
    pub fn active_in_head(&self, tenant: &TenantId) -> u64 {
        self.tenant(tenant).map_or(0, |n| self.tenants[n.0 as usize].activity.active)
    }

    /// Every `step`th of the active series that have some labels, oldest first.
    pub fn sample_active(&self, tenant: &TenantId, labels: &str, step: u64) -> Vec<Labels> {
        let ids = self.active_ids(tenant, labels).unwrap_or_default();
        ids.iter().step_by(step as usize).filter_map(|id| Some(self.labels_of(self.series_by_id(id)?))).collect()
    }

    /// Whether a flush retired the series while it was being written.
    pub fn is_recently_retired(&self, tenant: &TenantId, hash: u64) -> bool {
        self.tenant(tenant).is_some_and(|n| self.tenants[n.0 as usize].activity.retired.contains(hash))
    }

    /// Whether the head has a series with this hash, or has recently retired one, even if that is released.
    pub fn knows_hash(&self, tenant: &TenantId, hash: u64) -> bool {
        let has_hash = |id| self.series_by_id(id).is_some_and(|series| series.hash == hash);
        self.by_labels.find_exact(hash, has_hash).is_some()
            || self.tenant(tenant).is_some_and(|n| self.tenants[n.0 as usize].activity.retired.remembers(hash))
    }

    /// Stops counting series whose samples go to another head from now on.
    pub fn release(&mut self, tenant: &TenantId, hashes: &[u64]) {
        hashes.iter().for_each(|hash| self.release_one(tenant, *hash));
    }

    fn release_one(&mut self, tenant: &TenantId, hash: u64) {
        let has_hash = |id| self.series_by_id(id).is_some_and(|series| series.hash == hash);
        let slot = self.by_labels.find_exact(hash, has_hash).and_then(|id| self.ids.get(id));
        let Some(tenant) = self.tenant(tenant) else { return };
        let activity = &mut self.tenants[tenant.0 as usize].activity;
        let Some(series) = slot.and_then(|slot| self.slab.get_mut(slot)) else { return activity.retired.remove(hash) };
        activity.remove(self.minute.wrapping_sub(series.last_sample_minute));
        series.last_sample_minute = activity.add_idle(series.id, self.minute);
    }

    /// Number of series being written, over all tenants. A flush does not free them: their next sample
    /// recreates them.
    #[inline]
    pub fn written_series(&self) -> u64 {
        self.tenants.iter().map(|tenant| tenant.activity.written).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retiring_an_inactive_series_does_not_lower_the_count() {
        let mut counts = ActiveSeriesCounts { active: 2, idle_timeout: Some(20), ..ActiveSeriesCounts::default() };
        counts.retire(SeriesHashes::of_hash(1), 0, 21);
        assert_eq!(counts.active, 2);
        counts.retire(SeriesHashes::of_hash(2), 0, 20);
        assert_eq!(counts.active, 1);
    }
}
