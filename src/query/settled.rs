//! Determines the time up to which a tenant's samples are final.
//!
//! *Invariants:* a read that starts after [`Querier::settled`] has returned sees the final set of samples up to the
//! returned time. This holds as long as the tenant's `HistoryVersion` is the same, whichever out-of-order windows the
//! nodes have or had.
//!
//! *Not here:* caching (`query::results_cache`), rejecting late samples (`head::append`).

use std::hash::BuildHasher;

use xxhash_rust::xxh3::Xxh3Builder;

use crate::jobs::budget::QueryBudget;
use crate::querier::Querier;
use crate::remote::wire::HeadQuery;
use crate::storage::heads::{HeadRead, LocalShards};
use metrolith_ingest::backfill::{leader_max_lateness_ms, oldest_in_heads};
use metrolith_model::error::{Error, Kind};
use metrolith_model::{Matcher, TenantId};
use metrolith_storage::head::{HeadPartKind, HeadReader};

/// Changes whenever a tenant's settled samples may have changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct HistoryVersion {
    /// The newest epoch. A new epoch has empty heads, which accept a tenant's first sample however old it is.
    pub epoch: u64,
    /// Number of shards whose head has not seen the tenant and would accept a sample of any age. Heads never forget a
    /// tenant, so such a write lowers this number for good.
    pub shards_without_tenant: usize,
    /// The last table version that changed the tenant's past samples.
    pub table: Option<u64>,
    /// The sum, over all heads, of the version of the last delete that each has applied. Heads apply a delete some time
    /// after the table has it, so `table` alone would miss that change.
    pub head_deletes: u64,
    /// A hash of the log positions at which the heads' watermarks began. A head begins a new one when a raised
    /// out-of-order window admits a sample before the old one.
    pub watermarks: u64,
}

/// The time up to which a tenant's samples are final.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Settled {
    /// Samples up to this time are final, milliseconds.
    pub until: i64,
    /// `until` is valid only while this is unchanged.
    pub history: HistoryVersion,
}

impl Settled {
    /// What is settled in both of two tenants. Its version changes whenever one of theirs does.
    fn and(self, other: Self) -> Self {
        let watermarks = Xxh3Builder::new().hash_one((self.history, other.history));
        Self { until: self.until.min(other.until), history: HistoryVersion { watermarks, ..self.history } }
    }
}

impl Querier {
    /// Returns how far a tenant's samples are settled at `now`, in milliseconds.
    pub async fn settled(&self, tenant: &TenantId, budget: &QueryBudget, now: i64) -> Result<Settled, Error> {
        // Wait until this node has applied all acknowledged writes, so that `shards_without_tenant` reflects them.
        let local = self.barrier().await;
        let mut all = Vec::new();
        for member in tenant.members() {
            all.push(self.settled_in(&local, &member, budget, now).await?);
        }
        all.into_iter().reduce(Settled::and).ok_or_else(|| Error::new(Kind::Internal, "BUG: a union has no tenant"))
    }

    async fn settled_in(
        &self,
        local: &LocalShards,
        tenant: &TenantId,
        budget: &QueryBudget,
        now: i64,
    ) -> Result<Settled, Error> {
        let query = HeadQuery::all(tenant, HeadPartKind::Tenant);
        let newest = |head: &mut HeadReader<'_>, _: &[Matcher]| {
            Some((head.head().tenant_stats(tenant)?.newest_t, head.head().watermark(tenant)))
        };
        let heads = self.read_heads(local, query, budget, newest).await?;
        let table = self.history_version(tenant, &heads).await?;
        let newest_per_head = || heads.iter().filter_map(|head| head.found);
        let max_lateness_ms = leader_max_lateness_ms(&self.config.limits_of(tenant));
        // A head accepts samples at most `max_lateness_ms` older than the tenant's newest sample there, or than `now`
        // if that sample lies in the future (`Shard::adjusted_out_of_order_ms`).
        let newest = newest_per_head().map(|(newest, _)| newest.min(now)).min();
        let until = newest.map_or(i64::MIN, |newest| newest.saturating_sub(max_lateness_ms).saturating_sub(1));
        // Other nodes may have a larger window. A head without a watermark guarantees nothing.
        let marks = || newest_per_head().map(|(_, watermark)| watermark);
        let until = marks().map(|mark| mark.map_or(i64::MIN, |mark| mark.t.saturating_sub(1))).fold(until, i64::min);
        let watermarks = Xxh3Builder::new().hash_one(marks().map(|mark| Some(mark?.since)).collect::<Vec<_>>());
        // Samples before `oldest_in_heads` are history, which changes the table's history version or a watermark.
        let until = until.max(oldest_in_heads(now) - 1);
        let epoch = heads.iter().map(HeadRead::epoch).max().unwrap_or_default();
        let shards_without_tenant = heads.len() - newest_per_head().count();
        let head_deletes = heads.iter().map(|head| head.last_delete).sum();
        Ok(Settled { until, history: HistoryVersion { epoch, shards_without_tenant, table, head_deletes, watermarks } })
    }
}
