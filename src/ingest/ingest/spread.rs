//! Decides which tenants are spread over all shards, and starts a new epoch to change the list of spread tenants.
//!
//! A flush writes one block for each tenant in each shard, so keeping each small tenant in a single shard (its *home*)
//! saves many files.
//!
//! *Flow:* every node that leads a shard estimates the tenants' sizes from its own replicas. It starts an epoch if
//! enough files would be saved, or if a tenant has outgrown its home. If several nodes propose an epoch at once, meta
//! accepts only one.
//!
//! *Invariants:*
//! - A cluster with few tenants keeps all of them spread.
//! - A spread tenant without any series is not removed from the list: it may be a large tenant whose senders are down.
//!
//! *Not here:* the map (`meta::shard_map`), placing the new shards (`meta::admin`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::shard::registry::Shards;
use crate::config::LiveConfig;
use crate::env::{LongLock, Rng};
use crate::meta::admin::ClusterAdmin;
use crate::meta::{self, State, protocol};
use crate::model::TenantId;
use crate::model::cold::CollectTree;

/// Files that a flush writes for one tenant in one shard.
const FILES_PER_BLOCK: u64 = 4;
/// Small tenants are moved to their homes once that saves this many files in every flush window.
const MIN_FILES_SAVED: u64 = 1000;
/// A tenant is spread again once it exceeds `small_tenant_series` by this factor, so that it does not move often.
const GROWTH_FACTOR: u64 = 5;
/// Minimum age of an epoch before it is replaced to save files.
const MIN_AGE_TO_SAVE: Duration = Duration::from_secs(24 * 3600);
/// Minimum age of an epoch before it is replaced to spread a tenant that has grown.
const MIN_AGE_TO_SPREAD: Duration = Duration::from_secs(3600);
/// The interval between checks of the tenants, as a multiple of `flush.check_interval`.
const CHECK_INTERVAL_FACTOR: u32 = 4;

/// The inputs of a decision.
struct TenantSizes<'a> {
    /// The estimated number of series of each tenant that has any.
    series: BTreeMap<TenantId, u64>,
    /// The current list of spread tenants; `None` if all tenants are spread.
    spread: Option<&'a BTreeSet<TenantId>>,
    shards: u64,
    /// How long ago the epoch began, or `Duration::MAX` if that was before this node started.
    epoch_age: Duration,
}

impl TenantSizes<'_> {
    /// Returns the spread tenants of the next epoch, if one should begin. A tenant below `small` series is small.
    fn next_spread(&self, small: u64) -> Option<BTreeSet<TenantId>> {
        let is_spread = |tenant| self.spread.is_none_or(|spread| spread.contains(tenant));
        let movable = self.series.iter().filter(|(tenant, series)| is_spread(*tenant) && **series < small);
        let files_saved: u64 = movable.map(|(_, series)| (self.shards.min(*series) - 1) * FILES_PER_BLOCK).sum();
        let has_grown =
            self.series.iter().any(|(tenant, n)| !is_spread(tenant) && *n > small.saturating_mul(GROWTH_FACTOR));
        let is_due = (files_saved >= MIN_FILES_SAVED && self.epoch_age >= MIN_AGE_TO_SAVE)
            || (has_grown && self.shards > 1 && self.epoch_age >= MIN_AGE_TO_SPREAD);
        let large = self.series.iter().filter(|(_, series)| **series >= small).map(|(tenant, _)| tenant);
        let idle = self.spread.into_iter().flatten().filter(|tenant| !self.series.contains_key(*tenant));
        is_due.then(|| large.chain(idle).cloned().collect_tree())
    }
}

/// Keeps the list of spread tenants up to date.
pub struct SpreadPlanner {
    pub meta: meta::Client,
    /// The replicas of this node.
    pub shards: Shards,
    pub config: LiveConfig,
}

impl SpreadPlanner {
    /// Checks the tenants periodically, until dropped. `rng` generates the ids of new replicas.
    pub async fn run(self, rng: impl Rng) {
        let (mut epoch, mut began) = (self.meta.views.current().shard_map.epoch, None);
        loop {
            tokio::time::sleep(self.config.flush.check_interval * CHECK_INTERVAL_FACTOR).await;
            let (state, now) = (self.meta.views.current(), self.meta.clock.monotonic());
            if state.shard_map.epoch != epoch {
                (epoch, began) = (state.shard_map.epoch, Some(now));
            }
            let epoch_age = began.map_or(Duration::MAX, |began| now.saturating_sub(began));
            let Some(spread) = self.plan(&state, epoch_age) else { continue };
            let (tenants, admin) = (
                spread.as_ref().map(BTreeSet::len),
                ClusterAdmin { meta: &self.meta, local_replica: Box::new(|_| None), rng: &rng },
            );
            match admin.set_spread(&state, spread).await {
                Ok(()) => tracing::info!(spread_tenants = tenants, "began an epoch to move tenants between shards"),
                Err(e) => tracing::info!(error = %e, "cannot move tenants between shards yet"),
            }
        }
    }

    /// Returns the spread tenants of a new epoch, if one should begin. The inner `None` spreads all tenants.
    fn plan(&self, state: &State, epoch_age: Duration) -> Option<Option<BTreeSet<TenantId>>> {
        // Wait while the shards of an earlier epoch still exist.
        let ([map], replicas) = (&state.epochs[..], self.shards.all()) else { return None };
        // A learner may not have caught up.
        let replicas: Vec<_> =
            replicas.iter().filter(|shard| shard.epoch == map.epoch && shard.group.is_voter()).collect();
        if state.protocol_level() < protocol::HOME_SHARDS || !replicas.iter().any(|shard| shard.group.is_leader()) {
            return None;
        }
        let (spread, small) = (state.spread.get(&map.epoch).map(|spread| &**spread), self.config.small_tenant_series);
        if small == 0 {
            return (spread.is_some() && epoch_age >= MIN_AGE_TO_SPREAD).then_some(None);
        }
        let mut series = BTreeMap::<TenantId, u64>::new();
        for shard in &replicas {
            let head = &shard.state.lock_read().head;
            for (_, tenant) in head.tenants() {
                // Take the larger count, because a flush may have removed active series from the head.
                let held =
                    head.tenant_stats(tenant).map_or(0, |stats| stats.series as u64).max(head.active_series(tenant));
                if held > 0 {
                    *series.entry(tenant.clone()).or_default() += held;
                }
            }
        }
        let shards = u64::from(map.shards);
        // This node sees only its own replicas' share of a spread tenant, so extrapolate to all shards.
        for (_, series) in series.iter_mut().filter(|(tenant, _)| map.for_tenant(tenant, spread).home.is_none()) {
            *series = (*series * shards).div_ceil(replicas.len() as u64);
        }
        TenantSizes { series, spread, shards, epoch_age }.next_spread(small).map(Some)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_epoch_begins_only_when_it_pays() {
        let tenant = |name: &str| TenantId::new(name).unwrap();
        let names = |list: &[&str]| list.iter().map(|name| tenant(name)).collect::<BTreeSet<_>>();
        let decide = |small_tenants: usize, (name, size): (&str, u64), spread: Option<&[&str]>, hours: u64| {
            let series =
                (0..small_tenants).map(|n| (tenant(&format!("t{n}")), 20)).chain([(tenant(name), size)]).collect();
            let (spread, epoch_age) = (spread.map(names), Duration::from_secs(hours * 3600));
            TenantSizes { series, spread: spread.as_ref(), shards: 12, epoch_age }.next_spread(10_000)
        };
        // Each small tenant saves 44 files.
        assert_eq!(decide(22, ("large", 10_000), None, 24), None);
        assert_eq!(decide(23, ("large", 10_000), None, 24), Some(names(&["large"])));
        assert_eq!(decide(23, ("large", 10_000), None, 23), None);
        assert_eq!(decide(999, ("large", 10_000), Some(&["large"]), 99), None, "they are at home already");
        assert_eq!(decide(1, ("grown", 50_000), Some(&[]), 99), None);
        assert_eq!(decide(1, ("grown", 50_001), Some(&[]), 0), None);
        assert_eq!(decide(1, ("grown", 50_001), Some(&["idle", "t0"]), 1), Some(names(&["grown", "idle"])));
    }
}
