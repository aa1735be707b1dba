//! The shard map: which shard owns a series.
//!
//! *Terms:* the series of a *spread* tenant are distributed over all shards by their hashes. Any other tenant has all
//! its series in one shard, its *home*, so that a flush writes one block for it.
//!
//! *Invariants:* an epoch's number of shards and its spread tenants never change; a change starts a new epoch.
//!
//! *Not here:* which nodes hold a shard's replicas, which tenants should be spread (`ingest::spread`).

use std::collections::BTreeSet;

use crate::model::labels::series_hash;
use crate::model::{Epoch, ShardId, TenantId};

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
        TenantMap { map: self, home: is_at_home.then(|| self.shard_of(series_hash(tenant.as_str(), ""))) }
    }
}

/// The shards of one tenant in one epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TenantMap {
    pub map: ShardMap,
    /// The tenant's only shard, unless it is spread.
    pub home: Option<ShardId>,
}

impl TenantMap {
    /// The shard of one of the tenant's series.
    pub fn shard_of(&self, hash: u64) -> ShardId {
        self.home.unwrap_or_else(|| self.map.shard_of(hash))
    }

    /// Whether a shard may hold series of the tenant.
    pub fn uses(&self, shard: ShardId) -> bool {
        self.home.is_none_or(|home| home == shard)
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
}
