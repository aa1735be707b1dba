//! Lists the shard keys of what a head has of a tenant, for a split of its shard.
//!
//! *Not here:* the split (`meta::split`).

use super::core::{Head, HeadTenant};
use metrolith_model::labels::series_hash;
use metrolith_model::{ShardKey, TenantId};

impl Head {
    /// One for each series.
    pub fn series_keys(&self, tenant: &TenantId) -> Vec<ShardKey> {
        let ids = self.tenant_by_id(tenant).into_iter().flat_map(|tenant| &tenant.index.all);
        ids.filter_map(|id| Some(self.series_by_id(id)?.key)).collect()
    }

    /// Those of series, totals and metadata. All replicas have the same.
    pub fn held_keys(&self, tenant: &TenantId) -> Vec<ShardKey> {
        let metrics = self.tenant_by_id(tenant).into_iter().flat_map(|tenant| tenant.metadata.metrics());
        let mut keys = self.series_keys(tenant);
        keys.extend(metrics.map(|metric| ShardKey::of_hash(series_hash(tenant.as_str(), metric))));
        keys.extend(self.tenant(tenant).into_iter().flat_map(|tenant| self.totals.keys_of(tenant.0)));
        keys
    }

    /// Those of the series that a flush has retired while they were being written.
    pub fn retired_keys(&self, tenant: &TenantId) -> Vec<ShardKey> {
        self.tenant_by_id(tenant).into_iter().flat_map(|tenant| tenant.activity.retired.keys()).collect()
    }

    fn tenant_by_id(&self, tenant: &TenantId) -> Option<&HeadTenant> {
        self.tenants.get(self.tenant(tenant)?.0 as usize)
    }
}
