//! Counts each tenant's series on this node: *held* in the heads, or *reserved* by appends in flight.
//!
//! *Invariants:*
//! - The held count covers the series that this node's replicas have applied, regardless of the leader that proposed
//!   them. It decreases when a flush removes series from a head, or when a replica is removed.
//! - A reserved series counts once, however many requests contain it, and changes from reserved to held atomically.
//! - A further series is reserved only while held plus reserved is below the limit that the caller passes.
//!
//! *Not here:* identifying new series (the shard's head), the value of the limit (`config`).

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard, RwLock};

use super::quota_queue::QuotaQueue;
use super::series_quota::QuotaGrant;
use metrolith_model::TenantId;

/// The series counts of one tenant.
#[derive(Debug, Default)]
pub struct SeriesBudget {
    counts: Mutex<BudgetCounts>,
    /// Held during a quota request, so that the next request sees its reservations.
    quota_lock: tokio::sync::Mutex<()>,
    pub(crate) queue: QuotaQueue,
}

#[derive(Debug, Default)]
struct BudgetCounts {
    /// Series in the heads of this node's replicas.
    held: u64,
    /// Series that are granted but not applied yet: hash → number of requests that contain it. On a hash collision,
    /// which is rarer than a disk failure, two series count as one until they are applied.
    reserved: HashMap<u64, u32>,
    /// Sequence number of the last quota grant that these counts include.
    last_grant_sequence: u64,
    /// Incremented whenever reserved series are applied.
    apply_count: u64,
}

/// Maximum attempts to get a consistent count while series are being applied.
const MAX_COUNT_ATTEMPTS: usize = 16;

impl SeriesBudget {
    /// Number of held and reserved series. Despite the name, this includes series that receive no samples any more.
    pub fn active(&self) -> u64 {
        let counts = self.counts.lock();
        counts.held + counts.reserved.len() as u64
    }

    /// Whether replicas of this node hold any series of the tenant.
    pub fn holds_series(&self) -> bool {
        self.counts.lock().held > 0
    }

    /// Locks the budget to reserve new series up to the tenant's `limit`; 0 means unlimited.
    pub fn reserve(self: &Arc<Self>, limit: u64) -> ReserveGuard<'_> {
        let limit = if limit == 0 { u64::MAX } else { limit };
        ReserveGuard { budget: self, counts: self.counts.lock(), limit, hashes: Vec::new() }
    }

    /// Reserves series that no limit may refuse.
    pub(crate) fn reserve_all(self: &Arc<Self>, hashes: &[u64]) -> SeriesReservation {
        let mut guard = self.reserve(0);
        hashes.iter().for_each(|hash| _ = guard.try_reserve(*hash));
        guard.finish()
    }

    /// Waits until no other quota request of the tenant is in flight.
    pub async fn quota_lock(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.quota_lock.lock().await
    }

    /// Shares the reservations that other requests hold for any of `hashes`. These series need no further quota,
    /// whether the other requests are applied or fail.
    pub fn share_reserved(self: &Arc<Self>, hashes: impl Iterator<Item = u64>) -> SeriesReservation {
        let mut counts = self.counts.lock();
        let mut shared = Vec::new();
        for hash in hashes {
            if let Some(requests) = counts.reserved.get_mut(&hash) {
                *requests += 1;
                shared.push(hash);
            }
        }
        SeriesReservation { budget: Arc::clone(self), hashes: shared }
    }

    /// Returns the number of reserved series plus `in_heads()`, and the sequence number of the last quota grant that
    /// this count includes. A series that is applied between the two reads would count twice, so the count is then
    /// repeated. The last attempt may still count some twice, but misses none.
    pub fn count(&self, in_heads: impl Fn() -> u64) -> (u64, u64) {
        let read_reserved = || {
            let counts = self.counts.lock();
            (counts.apply_count, counts.reserved.len() as u64, counts.last_grant_sequence)
        };
        let (mut apply_count, mut reserved, mut last_grant_sequence) = read_reserved();
        for _ in 1..MAX_COUNT_ATTEMPTS {
            let held = in_heads();
            let latest = read_reserved();
            if latest.0 == apply_count {
                return (reserved + held, last_grant_sequence);
            }
            (apply_count, reserved, last_grant_sequence) = latest;
        }
        (reserved + in_heads(), last_grant_sequence)
    }

    /// Locks the budget to reserve the series that the quota coordinator granted.
    pub fn reserve_granted(self: &Arc<Self>, grant: QuotaGrant) -> ReserveGuard<'_> {
        let mut counts = self.counts.lock();
        counts.last_grant_sequence = counts.last_grant_sequence.max(grant.sequence);
        let limit = (counts.held + counts.reserved.len() as u64).saturating_add(grant.series);
        ReserveGuard { budget: self, counts, limit, hashes: Vec::new() }
    }

    /// Records that a replica created `created` series, and releases the reservations of `hashes`, which now exist.
    pub fn record_applied(&self, created: u64, hashes: impl Iterator<Item = u64>) {
        let mut counts = self.counts.lock();
        counts.held += created;
        // A follower has nothing reserved and reads no hashes.
        let reserved = counts.reserved.len();
        if reserved > 0 {
            hashes.for_each(|hash| {
                counts.reserved.remove(&hash);
            });
            counts.apply_count += u64::from(counts.reserved.len() < reserved);
        }
    }

    /// Adds series restored from a snapshot.
    pub fn add(&self, n: u64) {
        self.counts.lock().held += n;
    }

    /// Subtracts series that a replica no longer holds.
    pub fn record_retired(&self, n: u64) {
        let mut counts = self.counts.lock();
        let held = counts.held;
        if n > held {
            tracing::error!(n, held, "BUG: more series retired than were counted");
        }
        counts.held = held.saturating_sub(n);
    }
}

/// Reserves series one at a time while holding the budget's lock.
pub struct ReserveGuard<'a> {
    budget: &'a Arc<SeriesBudget>,
    counts: MutexGuard<'a, BudgetCounts>,
    limit: u64,
    hashes: Vec<u64>,
}

impl ReserveGuard<'_> {
    /// Reserves the series with this hash. Returns `false` if that would exceed the limit.
    pub fn try_reserve(&mut self, hash: u64) -> bool {
        let BudgetCounts { held, reserved, .. } = &mut *self.counts;
        let active = *held + reserved.len() as u64;
        match reserved.entry(hash) {
            Entry::Occupied(mut requests) => *requests.get_mut() += 1,
            Entry::Vacant(_) if active >= self.limit => return false,
            Entry::Vacant(entry) => {
                entry.insert(1);
            }
        }
        self.hashes.push(hash);
        true
    }

    /// Returns what is reserved so far. It must outlive the guard, because dropping it locks the budget.
    pub(super) fn split_off(&mut self) -> SeriesReservation {
        SeriesReservation { budget: Arc::clone(self.budget), hashes: std::mem::take(&mut self.hashes) }
    }

    /// Unlocks the budget and returns the reservation.
    pub fn finish(mut self) -> SeriesReservation {
        self.split_off()
    }
}

/// Reserved series, released on drop unless [`Self::record_applied`] is called.
#[derive(Debug)]
#[must_use = "a dropped reservation releases its series"]
pub struct SeriesReservation {
    budget: Arc<SeriesBudget>,
    hashes: Vec<u64>,
}

impl SeriesReservation {
    pub fn hashes(&self) -> &[u64] {
        &self.hashes
    }

    /// Takes over another reservation of the same budget.
    pub fn merge(mut self, mut other: Self) -> Self {
        self.hashes.append(&mut other.hashes);
        self
    }

    /// Consumes the reservation without releasing its series: `SeriesBudget::record_applied` has counted them as held.
    pub fn record_applied(mut self) {
        self.hashes.clear();
    }
}

impl Drop for SeriesReservation {
    fn drop(&mut self) {
        if self.hashes.is_empty() {
            return;
        }
        let mut counts = self.budget.counts.lock();
        for hash in &self.hashes {
            // The entry is missing if another request with the same series was applied.
            if let Entry::Occupied(mut requests) = counts.reserved.entry(*hash) {
                *requests.get_mut() -= 1;
                if *requests.get() == 0 {
                    requests.remove();
                }
            }
        }
    }
}

/// The budgets of all tenants; clones share them.
#[derive(Debug, Clone, Default)]
pub struct SeriesBudgets {
    tenants: Arc<RwLock<HashMap<TenantId, Arc<SeriesBudget>>>>,
}

/// From this many tenants on, unused budgets are evicted whenever the map would have to grow.
const EVICTION_THRESHOLD: usize = 1000;

impl SeriesBudgets {
    /// The budget of `tenant`. Call it once per request.
    pub fn of(&self, tenant: &TenantId) -> Arc<SeriesBudget> {
        if let Some(budget) = self.tenants.read().get(tenant) {
            return Arc::clone(budget);
        }
        let mut tenants = self.tenants.write();
        // Requests can name arbitrary tenants without storing anything.
        if tenants.len() >= EVICTION_THRESHOLD && tenants.len() == tenants.capacity() {
            tenants.retain(|_, budget| Arc::strong_count(budget) > 1 || budget.active() > 0);
        }
        Arc::clone(tenants.entry(tenant.clone()).or_default())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    /// Reserves `hashes` and returns how many were granted.
    fn reserve(
        budget: &Arc<SeriesBudget>,
        hashes: impl IntoIterator<Item = u64>,
        limit: u64,
    ) -> (SeriesReservation, usize) {
        let mut guard = budget.reserve(limit);
        let granted = hashes.into_iter().filter(|hash| guard.try_reserve(*hash)).count();
        (guard.finish(), granted)
    }

    #[test]
    fn grants_up_to_the_limit_and_releases_unused_reservations() {
        let budget = SeriesBudgets::default().of(&TenantId::anonymous());
        let (first, granted) = reserve(&budget, 0..7, 10);
        let (second, granted_second) = reserve(&budget, 10..17, 10);
        assert_eq!((granted, granted_second, reserve(&budget, [20], 10).1), (7, 3, 0));
        budget.record_applied(5, 0..7);
        first.record_applied();
        assert_eq!(budget.active(), 8, "two of the seven existed");
        drop(second);
        assert_eq!(budget.active(), 5);
        budget.record_retired(5);
        assert_eq!(reserve(&budget, 0..3, 0).1, 3);
        assert_eq!(budget.active(), 0);
    }

    #[test]
    fn a_series_reserved_by_several_requests_counts_once() {
        let budget = Arc::new(SeriesBudget::default());
        let (first, _) = reserve(&budget, [1, 2], 2);
        let (second, granted) = reserve(&budget, [2, 3, 1], 2);
        assert_eq!((granted, budget.active()), (2, 2), "a third series would exceed the limit");
        drop(first);
        assert_eq!(budget.active(), 2, "the second still reserves both");
        budget.record_applied(2, [2, 1].into_iter());
        assert_eq!(budget.active(), 2, "held and no longer reserved");
        drop(second);
        assert_eq!(budget.active(), 2);
    }

    #[test]
    fn a_series_that_is_applied_while_it_is_counted_counts_once() {
        let (budget, calls) = (Arc::new(SeriesBudget::default()), AtomicU64::new(0));
        let mut guard = budget.reserve_granted(QuotaGrant { series: 2, sequence: 7 });
        assert!(guard.try_reserve(1) && guard.try_reserve(2));
        let _reservation = guard.finish();
        let in_heads = || {
            if calls.fetch_add(1, Ordering::Relaxed) == 0 {
                budget.record_applied(1, [1].into_iter());
            }
            1
        };
        assert_eq!(budget.count(in_heads), (2, 7));
        assert_eq!(calls.into_inner(), 2);
    }

    #[test]
    fn series_from_another_leader_count_and_clear_local_reservations() {
        let budget = Arc::new(SeriesBudget::default());
        let (stale_reservation, _) = reserve(&budget, [1], 3);
        budget.record_applied(2, [1, 2].into_iter());
        assert_eq!(budget.active(), 2);
        drop(stale_reservation);
        assert_eq!((budget.active(), reserve(&budget, [3, 4], 3).1), (2, 1));
    }

    #[test]
    fn a_limit_below_the_held_count_grants_no_series() {
        let budget = Arc::new(SeriesBudget::default());
        budget.add(100);
        assert_eq!(reserve(&budget, [1], 10).1, 0);
        assert_eq!(budget.active(), 100);
    }

    #[test]
    fn racing_appends_never_exceed_the_limit() {
        let budget = Arc::new(SeriesBudget::default());
        std::thread::scope(|scope| {
            for thread in 0..4 {
                let budget = &budget;
                scope.spawn(move || {
                    for n in (0..1000).map(|n| thread * 10_000 + n * 3) {
                        let (reservation, granted) = reserve(budget, n..n + 3, 500);
                        assert!(budget.active() <= 500);
                        if granted > 0 {
                            budget.record_applied(1, n..n + granted as u64);
                            reservation.record_applied();
                        }
                    }
                });
            }
        });
        assert_eq!(budget.active(), 500, "each of 4,000 attempts created one series, up to the limit");
    }

    #[test]
    fn budgets_are_per_tenant() {
        let budgets = SeriesBudgets::default();
        let (a, b) = (TenantId::new("a").unwrap(), TenantId::new("b").unwrap());
        budgets.clone().of(&a).add(4);
        assert_eq!((budgets.of(&a).active(), budgets.of(&b).active()), (4, 0));
    }

    #[test]
    fn unused_budgets_are_evicted() {
        let budgets = SeriesBudgets::default();
        let budget_of = |name: String| budgets.of(&TenantId::new(&name).unwrap());
        budget_of("stored".into()).add(3);
        let used = budget_of("in-use".into());
        for n in 0..50 * EVICTION_THRESHOLD {
            budget_of(format!("made-up-{n}"));
        }
        assert!(budgets.tenants.read().len() < 4 * EVICTION_THRESHOLD, "{}", budgets.tenants.read().len());
        assert_eq!(budget_of("stored".into()).active(), 3);
        assert!(Arc::ptr_eq(&used, &budget_of("in-use".into())));
    }

    #[test]
    fn a_shared_reservation_outlives_the_request_that_made_it() {
        let budget = Arc::new(SeriesBudget::default());
        let (first, _) = reserve(&budget, [1, 2], 2);
        let shared = budget.share_reserved([2, 3].into_iter());
        drop(first);
        assert_eq!((shared.hashes(), budget.active()), (&[2][..], 1));
        drop(shared);
        assert_eq!(budget.active(), 0);
    }
}
