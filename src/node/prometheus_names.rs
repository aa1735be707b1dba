//! Exports metrics under the names that Prometheus' dashboards and alerts read.
//!
//! *Not here:* the metrics that have no other name (their modules), the list of all (`telemetry::upstream`).

use std::sync::{Arc, Weak};

use prometheus_client::encoding::{EncodeMetric, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use super::components::Components;
use super::roles::RunningRoles;
use metrolith_query::Queries;

impl Components {
    /// `registry` has no prefix.
    pub(super) fn register_prometheus_names(
        &self,
        RunningRoles { ingest, queries, .. }: &RunningRoles,
        registry: &mut Registry,
    ) {
        self.metrics.alerting.register_prometheus_names(registry);
        self.metrics.discovery.register_prometheus_names(registry);
        let (r, compact) = (registry.sub_registry_with_prefix("prometheus"), &self.metrics.compact);
        r.register("tsdb_head_series", "Series in this node's replicas", ingest.metrics.head_series.clone());
        r.register("tsdb_head_samples_appended", "Samples stored through this node", ingest.outcomes.appended.clone());
        r.register("tsdb_compactions", "Compactions committed", compact.compactions.clone());
        r.register("tsdb_compactions_failed", "Compactions that failed", compact.failures.clone());
        r.register("engine_queries", "Queries that run or wait, without those of rules", Load(Arc::downgrade(queries)));
        r.register(
            "engine_queries_concurrent_max",
            "query.max_concurrency",
            ConstGauge::new(queries.options().concurrency as i64),
        );
    }
}

#[derive(Debug)]
struct Load(Weak<Queries>);

impl EncodeMetric for Load {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> std::fmt::Result {
        encoder.encode_gauge(&self.0.upgrade().map_or(0, |queries| queries.load() as i64))
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Gauge
    }
}
