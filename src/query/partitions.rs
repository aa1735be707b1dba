//! Assigns series to partitions: the sets of series, one per shard, that the engine aggregates separately.
//!
//! *Terms:* an epoch is *live* while its shards' heads may hold samples. A `TenantMap` is an epoch's shard map (its
//! field `map`) and the tenant's home shard, if it has one.
//!
//! *Invariants:* within a tenant, labels alone determine a series' partition. While two epochs are live, all series
//! are in partition 0, because a series may then be in a shard of each epoch.

use crate::meta::{self, TenantMap, shard_group};
use crate::model::labels::{series_hash_seeded, tenant_seed};
use crate::model::{Epoch, Labels, ShardId, TenantId};
use crate::raft::GroupId;

/// A subset of an epoch's shards, for reading one tenant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ShardSubset {
    pub(super) map: TenantMap,
    /// Indexed by shard id.
    is_selected: Box<[bool]>,
}

impl ShardSubset {
    /// Selects the shards of `map` for which `is_selected` returns true.
    pub(super) fn of(map: TenantMap, is_selected: impl Fn(ShardId) -> bool) -> Self {
        Self { map, is_selected: map.map.ids().map(is_selected).collect() }
    }

    pub(super) fn epoch(&self) -> Epoch {
        self.map.map.epoch
    }

    /// The selected shards, ascending.
    pub(super) fn shards(&self) -> impl Iterator<Item = ShardId> {
        self.map.map.ids().zip(&self.is_selected).filter(|(_, is_selected)| **is_selected).map(|(shard, _)| shard)
    }

    /// The group of one of the map's shards.
    pub(super) fn group(&self, shard: ShardId) -> GroupId {
        shard_group(self.epoch(), shard)
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.is_selected.contains(&true)
    }

    pub(super) fn has(&self, shard: ShardId) -> bool {
        self.is_selected.get(shard.0 as usize) == Some(&true)
    }

    /// Whether a series hash belongs to a selected shard.
    pub(super) fn has_hash(&self, hash: u64) -> bool {
        self.has(self.map.shard_of(hash))
    }
}

/// Returns a tenant's shard map if exactly one epoch is live. A union of tenants may use any shard.
pub(super) fn sole_shard_map(state: &meta::State, tenant: &TenantId) -> Option<TenantMap> {
    let [map] = state.epochs[..] else { return None };
    Some(if tenant.is_union() { TenantMap { map, home: None } } else { state.tenant_map(map, tenant) })
}

/// Maps a tenant's series to partitions. Without a shard map, all are in partition 0.
#[derive(Clone, Copy)]
pub(super) struct Partitioner {
    map: Option<TenantMap>,
    seed: u64,
}

impl Partitioner {
    pub(super) fn new(map: Option<TenantMap>, tenant: &TenantId) -> Self {
        Self { map, seed: tenant_seed(tenant.as_str()) }
    }

    /// Returns the partition of a series.
    pub(super) fn of(&self, labels: &Labels) -> u32 {
        self.of_hash(self.hash_of(labels))
    }

    /// Returns the series hash.
    pub(super) fn hash_of(&self, labels: &Labels) -> u64 {
        series_hash_seeded(self.seed, labels.canonical())
    }

    /// Returns the partition of the series with this series hash.
    pub(super) fn of_hash(&self, hash: u64) -> u32 {
        self.map.map_or(0, |map| map.shard_of(hash).0)
    }
}
