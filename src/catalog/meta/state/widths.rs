//! Which shards each tenant uses in the live epochs.
//!
//! *Invariants:* a tenant is listed as spread, or with a width, or not at all. The first suffices for tenants in all
//! shards, so a cluster without the second keeps the formats of earlier releases.
//!
//! *Not here:* the shards of a width (`shard_map`), choosing widths (`ingest::spread`).

use std::collections::BTreeMap;
use std::sync::Arc;

use super::State;
use crate::meta::cluster::Placement;
use crate::meta::command::Init;
use crate::meta::protocol;
use crate::meta::reply::{MetaReply, Refusal};
use crate::meta::shard_map::{ShardMap, TenantMap, Widths};
use crate::meta::split::{Split, Splits};
use crate::store::Tables;
use metrolith_model::cold::CollectTree;
use metrolith_model::{Epoch, TenantId};

/// Up to so many tables, each gets the attention of a large one.
const HANDFUL: usize = 22;
/// So many tables can be kept in memory.
const FEW_TABLES: usize = 100;

impl State {
    /// Returns how a tenant's series are assigned to the shards of `map`, which must belong to a live epoch.
    pub fn tenant_map(&self, map: ShardMap, tenant: &TenantId) -> TenantMap {
        let initial = match self.widths.get(&map.epoch).and_then(|widths| widths.get(tenant)) {
            Some(width) => map.with_width(tenant, *width),
            None => map.for_tenant(tenant, self.spread.get(&map.epoch).map(|spread| &**spread)),
        };
        TenantMap { is_by_key: self.is_by_key(map.epoch), splits: self.splits_of(map.epoch, tenant), ..initial }
    }

    pub fn is_by_key(&self, epoch: Epoch) -> bool {
        self.first_epoch_by_key.is_some_and(|first| first <= epoch)
    }

    pub fn splits_of(&self, epoch: Epoch, tenant: &TenantId) -> Splits {
        self.splits.get(&epoch).and_then(|splits| splits.get(tenant)).cloned().unwrap_or_default()
    }

    /// The widths of the newest epoch. That of a spread tenant is `u32::MAX`, so it stays spread over more shards.
    pub fn newest_widths(&self) -> Widths {
        let epoch = &self.shard_map.epoch;
        let spread = self.spread.get(epoch)?.iter().map(|tenant| (tenant.clone(), u32::MAX));
        let others = self.widths.get(epoch).into_iter().flat_map(|widths| BTreeMap::clone(widths));
        let grown = self.splits.get(epoch).into_iter().flat_map(BTreeMap::keys).map(|tenant| {
            let width = self.tenant_map(self.shard_map, tenant).width();
            (tenant.clone(), if width < self.shard_map.shards { width } else { u32::MAX })
        });
        let mut widths: BTreeMap<TenantId, u32> = spread.chain(others).collect_tree();
        widths.extend(grown);
        Some(widths)
    }

    /// Whether a tenant fits one shard, and is one of many.
    pub fn is_minor(&self, tenant: &TenantId) -> bool {
        self.tables.len() > HANDFUL && self.tenant_map(self.shard_map, tenant).width() == 1
    }

    /// The tables that are worth reading after each commit, with their versions: those of all but the minor tenants.
    /// If these are too many to keep in memory, only the `loaded` ones.
    pub fn followed_tables(&self, loaded: &Tables) -> Vec<(&TenantId, u64)> {
        let mut tables = Vec::from_iter(self.tables.iter().filter(|(tenant, _)| !self.is_minor(tenant)));
        if tables.len() > FEW_TABLES {
            tables.retain(|(tenant, table)| loaded.is_cached(&table.dir(tenant)));
        }
        tables.into_iter().filter_map(|(tenant, table)| Some((tenant, table.version?))).collect()
    }

    /// A new epoch goes by shard keys if all nodes know them.
    pub(super) fn choose_keys_for(&mut self, epoch: Epoch) {
        if self.protocol_level() >= protocol::SPLITS {
            self.first_epoch_by_key.get_or_insert(epoch);
        }
    }

    /// The epoch may have retired meanwhile.
    pub(in crate::meta) fn add_split(&mut self, epoch: Epoch, tenant: TenantId, split: Arc<Split>) {
        if self.epochs.iter().any(|map| map.epoch == epoch) {
            Arc::make_mut(&mut self.splits).entry(epoch).or_default().entry(tenant).or_default().add(split);
        }
    }

    pub(in crate::meta) fn init_at_home(&mut self, init: Init) -> Result<MetaReply, Refusal> {
        let (is_new, epoch) = (self.cluster.is_none(), init.epoch);
        let reply = self.init(init)?;
        self.spread.extend(is_new.then(|| (epoch, Arc::default())));
        Ok(reply)
    }

    pub(in crate::meta) fn reshard_with_widths(
        &mut self,
        epoch: Epoch,
        shards: Vec<Placement>,
        mut widths: BTreeMap<TenantId, u32>,
    ) -> Result<MetaReply, Refusal> {
        self.cluster.ok_or(Refusal::NotInitialised)?;
        let count = shards.len() as u32;
        let spread = widths.iter().filter(|(_, width)| **width >= count).map(|(tenant, _)| tenant.clone());
        let reply = self.reshard(epoch, shards, Some(spread.collect_tree()))?;
        widths.retain(|_, width| (2..count).contains(width));
        self.widths.extend((!widths.is_empty()).then(|| (epoch, Arc::new(widths))));
        Ok(reply)
    }
}
