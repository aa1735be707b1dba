//! This node's share of what tenants use of their write limits.
//!
//! *Invariants:* only a shard's leader counts its series, so the shares of all nodes add up to the cluster's total.
//!
//! *Not here:* enforcing the limits (`series_quota`, `rates`).

use crate::head::Head;
use crate::ingest::Ingest;
use crate::model::TenantId;
use crate::proto::v1::{TenantLoadReply, TenantLoadRequest};

impl Ingest {
    /// Reports the requested tenants that have series in a shard that this node leads, or a measured rate.
    pub fn tenant_load(&self, request: &TenantLoadRequest) -> TenantLoadReply {
        let is_requested = |tenant: &str| request.tenant.is_empty() || request.tenant == tenant;
        let (shards, mut rates) = (self.quotas.led_replicas(), self.rates.demands());
        rates.retain(|rate| is_requested(&rate.tenant));
        let mut reply = TenantLoadReply { led_shards: shards.len() as u32, rates, ..TenantLoadReply::default() };
        for shard in shards {
            let state = shard.state.read();
            let tenants = state.head.tenants().map(|(_, tenant)| tenant);
            for tenant in tenants.filter(|tenant| is_requested(tenant.as_str()) && has_series(&state.head, tenant)) {
                *reply.active_series.entry(tenant.as_str().to_owned()).or_default() += state.head.active_series(tenant);
            }
        }
        reply
    }
}

/// A head remembers a tenant after its series are gone.
fn has_series(head: &Head, tenant: &TenantId) -> bool {
    head.active_series(tenant) > 0 || head.tenant_stats(tenant).is_some_and(|stats| stats.series > 0)
}
