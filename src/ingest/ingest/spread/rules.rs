//! Decides when an epoch begins, and how many shards each tenant has in it: its *width*.
//!
//! *Invariants:*
//! - A tenant's new shards are at most half full, so it can double before it moves again.
//! - An epoch moves the series of all tenants. So once a cluster is large, it spreads all of them, and no new or growing
//!   one causes another epoch. The exception is a cluster whose many small tenants would fill the bucket with files.
//! - A tenant without any series keeps its width: it may be a large tenant whose senders are down.
//!
//! *Not here:* measuring the tenants (`spread`).

use std::collections::BTreeMap;
use std::time::Duration;

use crate::meta::shard_map::Widths;
use crate::model::TenantId;

/// Files that a flush writes for one tenant in one shard.
const FILES_PER_BLOCK: u64 = 4;
/// Saving this many files in every flush window is worth an epoch in any cluster.
const MANY_FILES: u64 = 1000;
/// Minimum age of an epoch before tenants lose shards.
pub(super) const DAY: Duration = Duration::from_secs(24 * 3600);
/// Minimum age of an epoch before it is replaced for a tenant with under a tenth of all series.
const HOUR: Duration = Duration::from_secs(3600);

/// The estimated number of series of each tenant that has any.
pub(super) type Sizes = BTreeMap<TenantId, u64>;

pub(super) struct Cluster {
    pub shards: u32,
    pub widths: Widths,
    /// 0 spreads all tenants.
    pub series_per_shard: u64,
    /// Whether all nodes know widths between one and all shards.
    pub has_widths: bool,
    pub live_epochs: usize,
    /// How long ago the newest epoch began, or `Duration::MAX` if that was before this node started.
    pub epoch_age: Duration,
}

#[derive(Debug, PartialEq)]
pub(super) struct Change {
    pub widths: Widths,
    /// The tenant that needs it, if one does.
    pub grown: Option<TenantId>,
}

impl Cluster {
    /// The epoch that gives more shards to the tenants that have filled theirs. No tenant loses any.
    pub(super) fn growth(&self, sizes: &Sizes) -> Option<Change> {
        let (mut widths, total) = (self.widths.clone()?, sizes.values().sum::<u64>());
        // An epoch retires only with the bucket's help. Without it, there is one more.
        if self.series_per_shard == 0 || self.live_epochs > 2 {
            return None;
        }
        let is_full = |tenant: &TenantId, size: u64| {
            let width = self.width_in(&self.widths, tenant);
            width < self.shards && size > self.series_per_shard.saturating_mul(width.into())
        };
        let is_due = |size: u64| size >= total / 10 || self.epoch_age >= HOUR;
        let (grown, _) = sizes.iter().find(|(tenant, size)| is_full(tenant, **size) && is_due(**size))?;
        for (tenant, size) in sizes {
            // A tenant that fills its new shards before the old ones are flushed is in a burst of unknown size.
            let is_bursting = self.live_epochs > 1 && is_full(tenant, *size);
            let width = if is_bursting { self.shards } else { self.width_for(*size) };
            if width > self.width_in(&self.widths, tenant) {
                widths.insert(tenant.clone(), width);
            }
        }
        Some(Change { widths: self.unless_large(widths, sizes), grown: Some(grown.clone()) })
    }

    /// The epoch that takes shards from tenants, if it halves their number or saves many files.
    pub(super) fn narrowing(&self, peaks: &Sizes) -> Option<Change> {
        if self.series_per_shard == 0 {
            let is_due = self.widths.is_some() && self.live_epochs == 1 && self.epoch_age >= HOUR;
            return is_due.then_some(Change { widths: None, grown: None });
        }
        if !self.has_widths || self.live_epochs > 1 || self.epoch_age < DAY {
            return None;
        }
        let mut widths = self.widths.clone().unwrap_or_default();
        widths.extend(peaks.iter().map(|(tenant, size)| (tenant.clone(), self.width_for(*size))));
        widths.retain(|_, width| *width > 1);
        let widths = self.unless_large(widths, peaks);
        let [before, after] = [&self.widths, &widths].map(|widths| self.blocks(widths, peaks));
        let is_due = after < before && (2 * after <= before || (before - after) * FILES_PER_BLOCK >= MANY_FILES);
        is_due.then_some(Change { widths, grown: None })
    }

    fn width_in(&self, widths: &Widths, tenant: &TenantId) -> u32 {
        widths.as_ref().map_or(self.shards, |widths| widths.get(tenant).map_or(1, |width| self.shards.min(*width)))
    }

    /// More than half of the shards would save little, and leave the nodes unevenly loaded.
    fn width_for(&self, size: u64) -> u32 {
        match size.saturating_mul(2).div_ceil(self.series_per_shard) {
            0 | 1 => 1,
            width if self.has_widths && width <= u64::from(self.shards / 2) => width as u32,
            _ => self.shards,
        }
    }

    /// The blocks that the flushes of one window write.
    fn blocks(&self, widths: &Widths, sizes: &Sizes) -> u64 {
        sizes.iter().map(|(tenant, size)| u64::from(self.width_in(widths, tenant)).min(*size)).sum()
    }

    fn unless_large(&self, widths: BTreeMap<TenantId, u32>, sizes: &Sizes) -> Widths {
        let is_large = widths.values().any(|width| *width >= self.shards)
            || sizes.values().sum::<u64>() > self.series_per_shard.saturating_mul(self.shards.into());
        let widths = Some(widths);
        let saved_files = (self.blocks(&None, sizes) - self.blocks(&widths, sizes)) * FILES_PER_BLOCK;
        widths.filter(|_| !is_large || saved_files >= MANY_FILES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tenant(name: &str) -> TenantId {
        TenantId::new(name).unwrap()
    }

    fn listed(widths: &[(&str, u32)]) -> Widths {
        Some(widths.iter().map(|(name, width)| (tenant(name), *width)).collect())
    }

    fn cluster(widths: Widths) -> Cluster {
        Cluster { shards: 12, widths, series_per_shard: 50_000, has_widths: true, live_epochs: 1, epoch_age: DAY }
    }

    /// The tenant `a`, and so many with 20 series.
    fn sizes(a: u64, small: usize) -> Sizes {
        (0..small).map(|n| (tenant(&format!("t{n}")), 20)).chain([(tenant("a"), a)]).collect()
    }

    fn grown(cluster: &Cluster, sizes: &Sizes) -> Option<Widths> {
        cluster.growth(sizes).map(|change| change.widths)
    }

    fn narrowed(cluster: &Cluster, sizes: &Sizes) -> Option<Widths> {
        cluster.narrowing(sizes).map(|change| change.widths)
    }

    #[test]
    fn a_tenant_gains_shards_at_once_and_can_then_double() {
        let new = Cluster { epoch_age: Duration::ZERO, ..cluster(listed(&[])) };
        assert_eq!(grown(&new, &sizes(50_000, 1)), None);
        assert_eq!(grown(&new, &sizes(50_001, 1)), Some(listed(&[("a", 3)])));
        assert_eq!(grown(&cluster(listed(&[("a", 3)])), &sizes(150_000, 1)), None);
        assert_eq!(grown(&Cluster { shards: 204, ..new }, &sizes(1_000_000, 1)), Some(listed(&[("a", 40)])));
    }

    #[test]
    fn a_large_cluster_spreads_all_tenants_unless_that_takes_many_files() {
        let before = cluster(listed(&[("a", 3), ("idle", 2)]));
        assert_eq!(grown(&before, &sizes(150_001, 22)), Some(None));
        assert_eq!(grown(&before, &sizes(150_001, 23)), Some(listed(&[("a", 12), ("idle", 2)])));
        assert_eq!(grown(&cluster(None), &sizes(9_000_000, 1)), None);
    }

    #[test]
    fn a_burst_or_a_missing_bucket_takes_one_more_epoch() {
        let draining = |live_epochs| Cluster { shards: 204, live_epochs, ..cluster(listed(&[("a", 3)])) };
        assert_eq!([2, 3].map(|epochs| grown(&draining(epochs), &sizes(150_001, 0))), [Some(None), None]);
    }

    #[test]
    fn a_minor_tenant_moves_a_large_cluster_at_most_hourly() {
        let mut sizes = sizes(3_000_000, 99);
        sizes.insert(tenant("b"), 60_000);
        let after = |epoch_age| grown(&Cluster { epoch_age, ..cluster(listed(&[("a", 12)])) }, &sizes);
        assert_eq!([HOUR / 2, HOUR].map(after), [None, Some(listed(&[("a", 12), ("b", 3)]))]);
    }

    #[test]
    fn an_existing_cluster_is_narrowed_once_that_pays() {
        let spread = cluster(None);
        assert_eq!(narrowed(&spread, &sizes(20_000, 0)), Some(listed(&[])));
        assert_eq!(narrowed(&spread, &sizes(150_000, 0)), Some(listed(&[("a", 6)])));
        assert_eq!(narrowed(&spread, &sizes(3_000_000, 22)), None);
        assert_eq!(narrowed(&spread, &sizes(3_000_000, 23)), Some(listed(&[("a", 12)])));
        assert_eq!(narrowed(&spread, &Sizes::new()), None, "the senders may be down");
        assert_eq!(narrowed(&Cluster { epoch_age: DAY / 2, ..cluster(None) }, &sizes(20_000, 0)), None);
        assert_eq!(narrowed(&cluster(listed(&[("a", 4), ("idle", 5)])), &sizes(9, 0)), Some(listed(&[("idle", 5)])));
    }

    #[test]
    fn no_size_near_a_threshold_flaps() {
        for size in (1000..1_000_000).step_by(1000) {
            let widths = grown(&cluster(listed(&[])), &sizes(size, 0)).unwrap_or(listed(&[]));
            let settled = cluster(widths);
            assert_eq!(grown(&settled, &sizes(size, 0)), None, "{size}");
            assert_eq!(
                narrowed(&settled, &sizes(size * 2 / 3, 0)).filter(|_| settled.widths.is_some()),
                None,
                "{size}"
            );
            let narrow = cluster(narrowed(&cluster(None), &sizes(size, 0)).flatten());
            assert_eq!(grown(&narrow, &sizes(size * 2, 0)), None, "{size}");
        }
    }

    #[test]
    fn older_nodes_get_only_widths_that_they_know() {
        let mixed = |widths| Cluster { has_widths: false, ..cluster(widths) };
        assert_eq!(grown(&mixed(listed(&[])), &sizes(50_001, 23)), Some(listed(&[("a", 12)])));
        assert_eq!(narrowed(&mixed(None), &sizes(1, 99)), None);
    }
}
