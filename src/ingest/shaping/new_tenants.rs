//! Bounds the tenants that relabelling creates, by `limits.max_tenants_from_labels`.
//!
//! *Invariants:* a tenant that exists is never refused. A request counts the tenants at most once, and a full cluster is
//! counted at most once a second. Each node counts those that it has heard of, so nodes that admit new ones at the same
//! moment may exceed the limit together.
//!
//! *Not here:* moving series (`moves`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;

use crate::Ingest;
use metrolith_env::LongLock;
use metrolith_model::TenantId;

/// A tenant that has stored anything has a table long before this.
const NEW_TENANT_MEMORY: Duration = Duration::from_secs(24 * 3600);
/// For so long, a count that has reached the limit still refuses. Tenants seldom go.
const COUNT_LIFETIME: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct NewTenants(Mutex<Census>);

#[derive(Default)]
struct Census {
    /// The tenants without data to which this node has moved series, and when it first did.
    admitted: BTreeMap<TenantId, Duration>,
    /// All tenants at `counted_at`, and those admitted since.
    count: usize,
    counted_at: Duration,
}

impl NewTenants {
    pub(super) fn sweep(&self, now: Duration) {
        self.0.lock().admitted.retain(|_, since| now.saturating_sub(*since) < NEW_TENANT_MEMORY);
    }
}

impl Ingest {
    /// Fails with the number of tenants if `tenant` is new, and the cluster has `max`. `has_counted` is the request's.
    pub(super) fn admit_tenant(&self, tenant: &TenantId, max: u32, has_counted: &mut bool) -> Result<(), usize> {
        let (context, census) = (&self.distributor.context, &self.shaping.new_tenants.0);
        let (state, now) = (context.views.current(), self.clock.monotonic());
        if state.tables.contains_key(tenant) || census.lock().admitted.contains_key(tenant) {
            return Ok(());
        }
        let is_full = |census: &Census| census.count >= max as usize;
        let is_settled = |census: &Census| is_full(census) && now.saturating_sub(census.counted_at) < COUNT_LIFETIME;
        let exists = context.shards.has_data(&state, tenant);
        if !(exists || *has_counted || is_settled(&census.lock())) {
            let mut stored = BTreeSet::from_iter(state.tables.keys().cloned());
            for shard in context.shards.all().iter() {
                stored.extend(shard.state.lock_read().head.tenants().map(|(_, tenant)| tenant.clone()));
            }
            let mut census = census.lock();
            census.count = stored.len() + census.admitted.keys().filter(|new| !stored.contains(new)).count();
            (census.counted_at, *has_counted) = (now, true);
        }
        let mut census = census.lock();
        if !(exists || census.admitted.contains_key(tenant)) {
            if is_full(&census) {
                return Err(census.count);
            }
            census.count += 1;
        }
        census.admitted.entry(tenant.clone()).or_insert(now);
        Ok(())
    }
}
