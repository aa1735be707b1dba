//! Decides when an epoch begins, and how many shards each tenant has in it: its *width*.
//!
//! *Invariants:*
//! - A tenant's new shards are at most half full, so it can double before one splits.
//! - An epoch moves the series of all tenants. So a large cluster begins one only to save many files.
//! - A tenant without any series keeps its width: it may be a large tenant whose senders are down.
//!
//! *Not here:* measuring the tenants (`spread`), gaining shards (`splitter`).

use std::collections::BTreeMap;
use std::time::Duration;

use metrolith_catalog::meta::shard_map::Widths;
use metrolith_model::TenantId;

/// Files that a flush writes for one tenant in one shard.
const FILES_PER_BLOCK: u64 = 4;
/// Saving this many files in every flush window is worth an epoch in any cluster.
const MANY_FILES: u64 = 1000;
/// Minimum age of an epoch before tenants lose shards.
pub(super) const DAY: Duration = Duration::from_secs(24 * 3600);
/// Minimum age of an epoch before a setting replaces it, so that nodes which disagree do not take turns quickly.
const HOUR: Duration = Duration::from_secs(3600);

/// The estimated number of series of each tenant that has any.
pub(super) type Sizes = BTreeMap<TenantId, u64>;

pub(super) struct Cluster {
    pub shards: u32,
    pub widths: Widths,
    /// 0 spreads all tenants.
    pub series_per_shard: u64,
    /// Whether the epoch goes by hashes, and so puts the series of a histogram into several shards.
    pub divides_histograms: bool,
    pub live_epochs: usize,
    /// How long ago the newest epoch began, or `Duration::MAX` if that was before this node started.
    pub epoch_age: Duration,
}

impl Cluster {
    /// The widths of the epoch that is due, if one is.
    pub(super) fn next_epoch(&self, peaks: &Sizes) -> Option<Widths> {
        let widths = (self.series_per_shard > 0).then(|| self.fitting_widths(peaks));
        let is_due = match widths {
            None => self.widths.is_some() && self.epoch_age >= HOUR,
            Some(_) => self.epoch_age >= DAY && self.narrowing_pays(&widths, peaks),
        };
        (self.live_epochs == 1 && (is_due || self.divides_histograms)).then_some(widths)
    }

    fn fitting_widths(&self, peaks: &Sizes) -> BTreeMap<TenantId, u32> {
        let mut widths = self.widths.clone().unwrap_or_default();
        widths.extend(peaks.iter().map(|(tenant, size)| (tenant.clone(), self.width_for(*size))));
        widths.retain(|_, width| *width > 1);
        widths
    }

    /// Whether `widths` save many files, or half of them in a small cluster.
    fn narrowing_pays(&self, widths: &Widths, peaks: &Sizes) -> bool {
        let is_small = peaks.values().sum::<u64>() <= self.series_per_shard.saturating_mul(self.shards.into()) / 4;
        let [before, after] = [&self.widths, widths].map(|widths| self.blocks(widths, peaks));
        after < before && ((is_small && 2 * after <= before) || (before - after) * FILES_PER_BLOCK >= MANY_FILES)
    }

    fn width_in(&self, widths: &Widths, tenant: &TenantId) -> u32 {
        widths.as_ref().map_or(self.shards, |widths| widths.get(tenant).map_or(1, |width| self.shards.min(*width)))
    }

    /// More than half of the shards would save little, and leave the nodes unevenly loaded.
    fn width_for(&self, size: u64) -> u32 {
        match size.saturating_mul(2).div_ceil(self.series_per_shard) {
            0 | 1 => 1,
            width if width <= u64::from(self.shards / 2) => width as u32,
            _ => self.shards,
        }
    }

    /// The blocks that the flushes of one window write.
    fn blocks(&self, widths: &Widths, sizes: &Sizes) -> u64 {
        sizes.iter().map(|(tenant, size)| u64::from(self.width_in(widths, tenant)).min(*size)).sum()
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
        Cluster {
            shards: 12,
            widths,
            series_per_shard: 50_000,
            divides_histograms: false,
            live_epochs: 1,
            epoch_age: DAY,
        }
    }

    /// The tenant `a`, and so many with 20 series.
    fn sizes(a: u64, small: usize) -> Sizes {
        (0..small).map(|n| (tenant(&format!("t{n}")), 20)).chain([(tenant("a"), a)]).collect()
    }

    fn narrowed(cluster: &Cluster, sizes: &Sizes) -> Option<Widths> {
        cluster.next_epoch(sizes)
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
    fn growth_begins_no_epoch() {
        for size in (51_000..4_000_000).step_by(1000) {
            let width = cluster(None).width_for(size);
            assert_eq!(narrowed(&cluster(listed(&[])), &sizes(size, 3)), None, "{size}");
            assert_eq!(narrowed(&cluster(listed(&[("a", width)])), &sizes(size, 0)), None, "{size}");
        }
    }

    #[test]
    fn no_size_near_a_threshold_flaps() {
        for size in (51_000..=150_000).step_by(1000) {
            let settled = cluster(listed(&[("a", cluster(None).width_for(size))]));
            assert_eq!(narrowed(&settled, &sizes(size * 2 / 3, 0)), None, "{size}");
        }
    }

    #[test]
    fn an_epoch_that_divides_histograms_is_replaced_by_one_that_fits_the_tenants() {
        let earlier = |live_epochs| Cluster { divides_histograms: true, live_epochs, ..cluster(None) };
        let next = [1, 2].map(|epochs| narrowed(&earlier(epochs), &sizes(3_000_000, 1)));
        assert_eq!(next, [Some(listed(&[("a", 12)])), None]);
    }
}
