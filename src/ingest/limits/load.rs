//! This node's share of what tenants use of their write limits.
//!
//! *Invariants:* only a shard's leader counts its series, so the shares of all nodes add up to the cluster's total.
//!
//! *Not here:* enforcing the limits (`series_quota`, `rates`).

use std::sync::Arc;

use tokio::task::JoinError;

use crate::Ingest;
use metrolith_env::LongLock;
use metrolith_env::work::run_blocking;
use metrolith_formats::proto::v1::{TenantLoadReply, TenantLoadRequest};
use metrolith_model::TenantId;
use metrolith_storage::head::Head;

impl Ingest {
    /// Reports the requested tenants that have series in a shard that this node leads, or a measured rate.
    pub async fn tenant_load(self: &Arc<Self>, request: TenantLoadRequest) -> Result<TenantLoadReply, JoinError> {
        // A scan of many tenants would hold up the Raft messages that share a task with other nodes' requests.
        let ingest = Arc::clone(self);
        run_blocking(move || ingest.measure_load(&request.tenant)).await
    }

    /// An empty name stands for all tenants.
    fn measure_load(&self, name: &str) -> TenantLoadReply {
        let (shards, mut rates) = (self.quotas.led_replicas(), self.rates.all_demands());
        rates.retain(|rate| name.is_empty() || rate.tenant == name);
        let newest = self.quotas.views.current().shard_map.epoch;
        let led_shards = shards.iter().filter(|shard| shard.epoch == newest).count() as u32;
        let mut reply = TenantLoadReply { led_shards, rates, ..TenantLoadReply::default() };
        for shard in shards {
            let counts = active_series(&shard.state.lock_read().head, name);
            for (tenant, series) in counts {
                *reply.active_series.entry(tenant.as_str().to_owned()).or_default() += series;
            }
        }
        reply
    }
}

fn active_series(head: &Head, name: &str) -> Vec<(TenantId, u64)> {
    let count = |tenant: &TenantId| {
        let active = head.active_series(tenant);
        // A head remembers a tenant after its series are gone.
        let has_series = active > 0 || head.tenant_stats(tenant).is_some_and(|stats| stats.series > 0);
        has_series.then(|| (tenant.clone(), active))
    };
    match name {
        "" => head.tenants().filter_map(|(_, tenant)| count(tenant)).collect(),
        name => TenantId::new(name).iter().filter_map(count).collect(),
    }
}
