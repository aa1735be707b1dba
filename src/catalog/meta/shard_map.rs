//! The shard map: which shard owns a series.
//!
//! *Terms:* the series of a *spread* tenant are distributed over all shards by their hashes. Any other tenant has all
//! its series in one shard, its *home*, or in a few. The number of its shards is its *width*.
//!
//! *Invariants:* an epoch's number of shards and its widths never change; a change starts a new epoch. At any width,
//! a higher hash never has a lower shard.
//!
//! *Not here:* which nodes hold a shard's replicas, which tenants should be spread (`ingest::spread`).

use std::collections::{BTreeMap, BTreeSet};

use crate::model::labels::series_hash;
use crate::model::{Epoch, ShardId, TenantId};

/// The widths of an epoch's tenants. An unlisted tenant is at home, and `None` spreads all tenants.
#[doc(hidden)]
pub type Widths = Option<BTreeMap<TenantId, u32>>;

/// The shards of one epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ShardMap {
    pub epoch: Epoch,
    /// Number of shards; shard ids are below it.
    pub shards: u32,
}

impl ShardMap {
    /// The shard of a series, by [`series_hash`]: the hash space is cut into equal
    /// ranges in order, so that a block's hash range identifies its shard (Lemire's fastrange).
    pub fn shard_of(&self, hash: u64) -> ShardId {
        ShardId(((u128::from(hash) * u128::from(self.shards)) >> 64) as u32)
    }

    pub fn ids(&self) -> impl Iterator<Item = ShardId> + use<> {
        (0..self.shards).map(ShardId)
    }

    /// The map as it applies to one tenant. Without a list of `spread` tenants, all are spread.
    pub fn for_tenant(self, tenant: &TenantId, spread: Option<&BTreeSet<TenantId>>) -> TenantMap {
        let is_at_home = spread.is_some_and(|spread| !spread.contains(tenant));
        self.with_width(tenant, if is_at_home { 1 } else { u32::MAX })
    }

    /// The map of a tenant that uses at most `width` shards.
    #[doc(hidden)]
    pub fn with_width(self, tenant: &TenantId, width: u32) -> TenantMap {
        let home = || self.shard_of(series_hash(tenant.as_str(), ""));
        let subset = (2..self.shards).contains(&width).then(|| Subset { width, offset: home().0 });
        TenantMap { map: self, home: (width <= 1).then(home), subset }
    }
}

/// The shards of one tenant in one epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TenantMap {
    pub map: ShardMap,
    /// The tenant's shard, if it has only one.
    pub home: Option<ShardId>,
    /// Set if it has several shards, but not all.
    #[doc(hidden)]
    pub subset: Option<Subset>,
}

/// One shard from each of `width` equal ranges of shards.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Subset {
    pub width: u32,
    /// Below the number of shards. It chooses the shard within each range, so that tenants use different ones.
    pub offset: u32,
}

impl Subset {
    fn shard(self, range: u32, shards: u32) -> ShardId {
        ShardId((range * shards + self.offset) / self.width)
    }
}

impl TenantMap {
    /// The shard of one of the tenant's series.
    pub fn shard_of(&self, hash: u64) -> ShardId {
        match (self.home, self.subset) {
            (Some(home), _) => home,
            (None, None) => self.map.shard_of(hash),
            (None, Some(subset)) => {
                let ranges = ShardMap { shards: subset.width, ..self.map };
                subset.shard(ranges.shard_of(hash).0, self.map.shards)
            }
        }
    }

    /// Whether a shard may hold series of the tenant.
    pub fn uses(&self, shard: ShardId) -> bool {
        let Some(subset) = self.subset else { return self.home.is_none_or(|home| home == shard) };
        let range = (shard.0 * subset.width).saturating_sub(subset.offset).div_ceil(self.map.shards);
        subset.shard(range, self.map.shards) == shard
    }

    /// The number of the tenant's shards.
    #[doc(hidden)]
    pub fn width(&self) -> u32 {
        self.subset.map_or(if self.home.is_some() { 1 } else { self.map.shards }, |subset| subset.width)
    }

    /// Whether the tenant has every shard's whole range of hashes.
    #[doc(hidden)]
    pub fn is_spread(&self) -> bool {
        self.home.is_none() && self.subset.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cuts_the_hash_space_into_equal_ranges_in_order() {
        let map = ShardMap { epoch: Epoch(1), shards: 12 };
        assert_eq!(map.shard_of(0), ShardId(0));
        assert_eq!(map.shard_of(u64::MAX), ShardId(11));
        for n in 0..12u64 {
            let first = (((u128::from(n)) << 64).div_ceil(12)) as u64;
            assert_eq!(map.shard_of(first), ShardId(n as u32));
            assert_eq!(map.shard_of(first.wrapping_sub(1)), ShardId((n as u32 + 11) % 12));
        }
        assert_eq!(map.ids().count(), 12);
    }

    /// Nodes of all releases must agree on a tenant's home.
    #[test]
    fn only_listed_tenants_are_spread() {
        let map = ShardMap { epoch: Epoch(1), shards: 12 };
        let [large, small] = ["large", "small"].map(|name| TenantId::new(name).unwrap());
        let spread = BTreeSet::from([large.clone()]);
        let ends = |tenant, spread| [0, u64::MAX].map(|hash| map.for_tenant(tenant, spread).shard_of(hash).0);
        assert_eq!(ends(&small, None), [0, 11]);
        assert_eq!(ends(&large, Some(&spread)), [0, 11]);
        assert_eq!(ends(&small, Some(&spread)), [11, 11]);
    }

    #[test]
    fn a_tenant_uses_exactly_its_width_in_the_order_of_its_hashes() {
        for (shards, name) in [1, 2, 12, 13, 204].into_iter().flat_map(|n| ["a", "b", "small"].map(|name| (n, name))) {
            for width in 1..=shards + 1 {
                let map = ShardMap { epoch: Epoch(1), shards }.with_width(&TenantId::new(name).unwrap(), width);
                let mut reached = Vec::from_iter((0..=1000).map(|n| map.shard_of(u64::MAX / 1000 * n)));
                reached.dedup();
                assert_eq!(reached, Vec::from_iter(map.map.ids().filter(|shard| map.uses(*shard))));
                assert_eq!([reached.len() as u32, map.width()], [width.min(shards); 2]);
            }
        }
        let map = ShardMap { epoch: Epoch(1), shards: 12 }.with_width(&TenantId::new("small").unwrap(), 3);
        assert_eq!([0, 1 << 63, u64::MAX].map(|hash| map.shard_of(hash).0), [3, 7, 11], "all releases must agree");
    }
}
