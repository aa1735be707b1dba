//! Names the subset of a tenant's series that a piece of a query reads.
//!
//! *Terms:* an epoch is *live* while its shards' heads may hold samples. A `TenantMap` is an epoch's shard map (its
//! field `map`) and the shards that the tenant uses.
//!
//! *Invariants:* in a tenant's map, labels alone determine a series' shard, so disjoint subsets share no series.
//!
//! *Not here:* choosing the subsets (`query::pieces`).

use metrolith_catalog::meta::{self, TenantMap, shard_of_group};
use metrolith_catalog::store::catalog::Block;
use metrolith_model::{Epoch, SeriesHashes, ShardId, TenantId};
use metrolith_raft::GroupId;

/// One of `count` parts of a shard's series. It goes by the low bits of their keys, and shards go by the high ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HashPart {
    pub index: u64,
    pub count: u64,
}

impl HashPart {
    pub(crate) const ALL: Self = Self { index: 0, count: 1 };

    pub(crate) fn halves(self) -> [Self; 2] {
        [self.index, self.index + self.count].map(|index| Self { index, count: 2 * self.count })
    }
}

/// A subset of an epoch's shards, for reading one tenant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ShardSubset {
    pub(crate) map: TenantMap,
    /// Indexed by shard id.
    is_selected: Box<[bool]>,
    part: HashPart,
}

impl ShardSubset {
    pub(crate) fn of(map: TenantMap, shards: &[ShardId], part: HashPart) -> Self {
        let mut is_selected: Box<[bool]> = vec![false; map.map.shards as usize].into();
        shards.iter().for_each(|shard| is_selected[shard.0 as usize] = true);
        Self { map, is_selected, part }
    }

    pub(crate) fn epoch(&self) -> Epoch {
        self.map.map.epoch
    }

    /// Whether the head of `group` may have selected series.
    pub(crate) fn overlaps(&self, state: &meta::State, group: GroupId, tenant: &TenantId) -> bool {
        let Some((epoch, shard)) = shard_of_group(group) else { return true };
        if epoch == self.epoch() {
            return self.may_overlap(shard);
        }
        // A shard of another epoch has another range.
        let other = state.epochs.iter().find(|map| map.epoch == epoch).map(|map| state.tenant_map(*map, tenant));
        let Some(other) = other else { return true };
        if !self.map.is_by_key && !other.is_by_key && other.is_spread() && self.map.is_spread() {
            let [own, others, at] = [self.map.map.shards, other.map.shards, shard.0].map(u64::from);
            return (at * own / others..((at + 1) * own).div_ceil(others)).any(|shard| self.has(ShardId(shard as u32)));
        }
        let mut own = self.map.map.ids().filter(|own| self.has(*own)).filter_map(|own| self.map.keys_of(own));
        other.keys_of(shard).is_some_and(|keys| own.any(|own| own.start() <= keys.end() && keys.start() <= own.end()))
    }

    /// Likewise for a shard of the subset's epoch. A later split may have added a shard that the map lacks.
    pub(crate) fn may_overlap(&self, shard: ShardId) -> bool {
        self.has(shard) || !self.map.uses(shard)
    }

    /// Whether a block is the flush of another shard, and so has no selected series.
    pub(crate) fn rules_out(&self, block: &Block) -> bool {
        sole_shard_of(block, &self.map).is_some_and(|shard| !self.may_overlap(shard))
    }

    fn has(&self, shard: ShardId) -> bool {
        self.is_selected.get(shard.0 as usize) == Some(&true)
    }

    /// Whether [`Self::has_series`] holds for any series.
    pub(crate) fn has_all(&self) -> bool {
        self.part == HashPart::ALL && self.map.map.ids().all(|shard| self.has(shard) || !self.map.uses(shard))
    }

    pub(crate) fn has_series(&self, series: SeriesHashes) -> bool {
        let is_in_part = || self.part.count == 1 || u64::from(series.key.0) % self.part.count == self.part.index;
        self.has(self.map.shard_of(series)) && is_in_part()
    }
}

/// The shard of `map` that has all series of a block, if the block is its flush.
pub(crate) fn sole_shard_of(Block { tags, .. }: &Block, map: &TenantMap) -> Option<ShardId> {
    let precedes_split = |shard| map.splits.of_shard(shard).any(|split| tags.sequence <= split.flushed);
    tags.shard.filter(|shard| tags.epoch == Some(map.map.epoch) && !precedes_split(*shard))
}

/// Returns a tenant's shard map if exactly one epoch is live. A union of tenants may use any shard.
pub(crate) fn sole_shard_map(state: &meta::State, tenant: &TenantId) -> Option<TenantMap> {
    let [map] = state.epochs[..] else { return None };
    Some(if tenant.is_union() { map.for_tenant(tenant, None) } else { state.tenant_map(map, tenant) })
}
