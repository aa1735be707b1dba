//! Gauges of each tenant's series and rates, and of their limits.
//!
//! *Invariants:* a node exports its own share, so the sum over all nodes is the cluster's figure. It exports the limits
//! of the tenants in which it has a share.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use prometheus_client::registry::Registry;

use super::metrics::GaugeSet;
use metrolith_formats::proto::v1::{TenantLoadReply, TenantLoadRequest};
use metrolith_ingest::Ingest;
use metrolith_model::TenantId;
use metrolith_model::cold::CollectTree;

const UPDATE_INTERVAL: Duration = Duration::from_secs(10);

pub struct TenantGauges {
    series: GaugeSet,
    samples: GaugeSet,
    requests: GaugeSet,
    limits: GaugeSet,
}

impl TenantGauges {
    pub fn register(registry: &mut Registry) -> Self {
        let mut gauge = |name, help| GaugeSet::register(registry, name, help);
        Self {
            series: gauge("tenant_active_series", "Active series of a tenant in the shards that this node leads"),
            samples: gauge("tenant_samples_per_second", "Samples that a tenant sends to this node, admitted or not"),
            requests: gauge("tenant_requests_per_second", "Writes that a tenant sends to this node, admitted or not"),
            limits: gauge("tenant_limit", "A tenant's limit for the whole cluster; absent or 0 if there is none"),
        }
    }

    /// Runs until dropped.
    #[metrolith_macros::boxed]
    pub async fn run(mut self, ingest: Arc<Ingest>) {
        loop {
            match ingest.tenant_load(TenantLoadRequest::default()).await {
                Ok(load) => self.update(&ingest, load),
                Err(e) => {
                    tracing::warn!(error = %e, "cannot count the series of tenants, so their gauges are outdated")
                }
            }
            tokio::time::sleep(UPDATE_INTERVAL).await;
        }
    }

    fn update(&mut self, ingest: &Ingest, mut load: TenantLoadReply) {
        // Clients can name any tenant in a request that stores nothing.
        load.rates.retain(|rate| TenantId::new(&rate.tenant).is_ok_and(|tenant| ingest.outcomes.has_stored(&tenant)));
        let labels = |tenant: &str| vec![("tenant", tenant.to_owned())];
        self.series.replace(load.active_series.iter().map(|(tenant, series)| (labels(tenant), *series as f64)));
        self.samples.replace(load.rates.iter().map(|rate| (labels(&rate.tenant), rate.samples)));
        self.requests.replace(load.rates.iter().map(|rate| (labels(&rate.tenant), rate.requests)));
        let names = load.active_series.keys().chain(load.rates.iter().map(|rate| &rate.tenant));
        let tenants: BTreeSet<TenantId> = names.filter_map(|name| TenantId::new(name).ok()).collect_tree();
        self.limits.replace(tenants.iter().flat_map(|tenant| {
            let limits = ingest.config.limits_of(tenant);
            let values = [
                ("max_global_series_per_user", limits.max_global_series_per_user as f64),
                ("ingestion_rate", limits.ingestion_rate),
                ("request_rate", limits.request_rate),
            ];
            let set = values.into_iter().filter(|(_, value)| *value > 0.0);
            set.map(|(name, value)| (vec![("tenant", tenant.to_string()), ("limit", name.to_owned())], value))
        }));
    }
}
