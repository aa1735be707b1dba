//! Splits the shards led here that are full of a tenant's series.
//!
//! *Flow:* the leader puts the split into the shard's log, and then gives meta what the log has made of it. In between,
//! the tenant's new series for the targets wait.
//!
//! *Invariants:* a shard splits again only once meta has its last split. Any later leader finishes what one has begun.
//! Nothing here needs the bucket.
//!
//! *Not here:* what a split is (`meta::split`), applying it (`ingest::shard::split`).

use std::time::Duration;

use super::SpreadPlanner;
use crate::shard::ingester::Shard;
use crate::shard::split::split_entry;
use metrolith_catalog::meta::TenantMap;
use metrolith_catalog::meta::amendment::Amendment;
use metrolith_catalog::meta::split::Split;
use metrolith_env::{LongLock, long_work};
use metrolith_model::TenantId;
use metrolith_model::error::{Error, HasKind, Kind};

const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(10);

impl SpreadPlanner {
    /// Splits a shard for each tenant that has filled it.
    pub(super) async fn split_if_full(&self, shard: &Shard) -> Result<(), Error> {
        let state = self.meta.views.current();
        let mut sizes = self.sizes_in(&state, shard);
        sizes.retain(|_, size| *size > self.series_per_shard() && shard.epoch == state.shard_map.epoch);
        for (tenant, size) in sizes {
            let map = state.tenant_map(state.shard_map, &tenant);
            let Some(split) = self.plan_split(shard, (&tenant, &map), size) else { continue };
            // Without meta, the tenant's new series would wait until it is back.
            self.meta.barrier().await.map_err(|e| Error::new(e.kind(), e.to_string()))?;
            let proposal = tokio::time::timeout(PROPOSAL_TIMEOUT, shard.group.propose(split_entry(&tenant, &split)));
            let applied = proposal.await.map_err(|_| Error::new(Kind::Unavailable, "the shard has no majority"))?;
            applied.map_err(|e| Error::new(e.kind(), e.to_string()))?;
            self.publish_splits(shard).await?;
        }
        Ok(())
    }

    fn plan_split(&self, shard: &Shard, (tenant, map): (&TenantId, &TenantMap), size: u64) -> Option<Split> {
        let limit = self.series_per_shard();
        let own_keys = map.own_keys(shard.id).filter(|_| map.plan_split(shard.id, 2).is_some())?;
        let (keys, recent_keys) = long_work::run(|| {
            let head = &shard.state.lock_read().head;
            (head.series_keys(tenant), head.retired_keys(tenant))
        });
        // A split cannot relieve the shard of the series that earlier ones have kept.
        let sample = if keys.len() < recent_keys.len() { &recent_keys } else { &keys };
        let in_range = sample.iter().filter(|key| own_keys.contains(key)).count() as u64;
        let size = size.saturating_mul(in_range) / sample.len().max(1) as u64;
        // The new shards would be at most half full if the series moved, so the tenant can double.
        let mut split = map.plan_split(shard.id, size.saturating_mul(2).div_ceil(limit)).filter(|_| size > limit)?;
        // Replicas do not agree on what is recently retired, so the entry says it.
        split.keep(keys.into_iter().chain(recent_keys));
        Some(split)
    }

    /// Gives meta the splits that only the shard's log has.
    pub(super) async fn publish_splits(&self, shard: &Shard) -> Result<(), Error> {
        let splits = shard.state.lock_read().ledger.splits.clone();
        for (tenant, splits) in splits {
            let known = self.meta.views.current().splits_of(shard.epoch, &tenant);
            for split in splits.iter().filter(|split| !known.has(split)).cloned() {
                let targets = split.targets().count();
                Amendment::Split { epoch: shard.epoch, tenant: tenant.clone(), split }.propose(&self.meta).await?;
                tracing::info!(%tenant, shard = %shard.id, targets, "split a shard to give a tenant more shards");
            }
        }
        Ok(())
    }
}
