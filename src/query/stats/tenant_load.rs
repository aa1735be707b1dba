//! What the queries of each tenant have cost this process, and the metrics that say so.
//!
//! *Invariants:*
//! - All work is counted once in the cluster, so the sum over the nodes is the tenant's figure. A node counts the CPU
//!   time and the waits of its own threads. The node that was asked counts the query, and all that it has read.
//! - Clients can invent tenants, so only those with data get a meter, and only [`MAX_EXPORTED`] their own series. The
//!   rest is added up under [`OTHER_TENANTS`].
//!
//! *Not here:* the cluster's totals by day (`daily_load`), sharing the node (`jobs::accounts`).

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use serde::{Deserialize, Serialize};

use metrolith_model::TenantId;

/// No tenant can have this name.
pub const OTHER_TENANTS: &str = "__other";
const MAX_EXPORTED: usize = 1000;
/// Queries across tenants can name very many combinations.
const MAX_METERS: usize = 10_000;

/// The name, the help text and the value of a metric.
type Metric = (&'static str, &'static str, fn(&Load) -> f64);

const METRICS: [Metric; 6] = [
    ("tenant_queries", "Queries and look-ups of a tenant, with those of its rules", |load| load.queries as f64),
    ("tenant_query_failures", "A tenant's queries that failed, or that the client gave up", |load| {
        load.failures as f64
    }),
    ("tenant_query_cpu_seconds", "CPU time that this node spent on a tenant's queries", Load::cpu_seconds),
    ("tenant_query_wait_seconds", "Time that a tenant's queries waited for a slot or a core", |load| {
        load.wait_ns as f64 / 1e9
    }),
    ("tenant_query_samples", "Samples that a tenant's queries read", |load| load.samples as f64),
    ("tenant_query_fetched_bytes", "Bytes that a tenant's queries fetched from the bucket", |load| {
        load.bucket_bytes as f64
    }),
];

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Load {
    pub queries: u64,
    pub failures: u64,
    pub cpu_ns: u64,
    pub wait_ns: u64,
    pub samples: u64,
    pub bucket_bytes: u64,
}

impl Load {
    pub fn cpu_seconds(&self) -> f64 {
        self.cpu_ns as f64 / 1e9
    }

    pub fn add(&mut self, other: Self) {
        *self = self.combine(other, u64::saturating_add);
    }

    /// Applies `operation` to each figure.
    pub(super) fn combine(self, other: Self, operation: fn(u64, u64) -> u64) -> Self {
        Self {
            queries: operation(self.queries, other.queries),
            failures: operation(self.failures, other.failures),
            cpu_ns: operation(self.cpu_ns, other.cpu_ns),
            wait_ns: operation(self.wait_ns, other.wait_ns),
            samples: operation(self.samples, other.samples),
            bucket_bytes: operation(self.bucket_bytes, other.bucket_bytes),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct TenantMeter {
    load: Mutex<Load>,
    is_exported: bool,
}

impl TenantMeter {
    pub(crate) fn add(&self, load: Load) {
        self.load.lock().add(load);
    }

    pub(crate) fn add_cpu(&self, cpu: Duration) {
        self.add(Load { cpu_ns: cpu.as_nanos() as u64, ..Load::default() });
    }

    pub(crate) fn add_wait(&self, wait: Duration) {
        self.add(Load { wait_ns: wait.as_nanos() as u64, ..Load::default() });
    }
}

#[derive(Debug, Default)]
pub(crate) struct TenantMeters {
    named: RwLock<BTreeMap<TenantId, Arc<TenantMeter>>>,
    other: Arc<TenantMeter>,
}

impl TenantMeters {
    /// `has_data` is asked only for a tenant that has no meter yet.
    pub(crate) fn of(&self, tenant: &TenantId, has_data: impl FnOnce() -> bool) -> Arc<TenantMeter> {
        if let Some(meter) = self.named.read().get(tenant) {
            return Arc::clone(meter);
        }
        if !has_data() {
            return Arc::clone(&self.other);
        }
        let mut named = self.named.write();
        let count = named.len();
        if count >= MAX_METERS {
            return Arc::clone(&self.other);
        }
        let new = || Arc::new(TenantMeter { is_exported: count < MAX_EXPORTED, ..TenantMeter::default() });
        Arc::clone(named.entry(tenant.clone()).or_insert_with(new))
    }

    /// The load of every tenant since the process began.
    pub(super) fn totals(&self) -> BTreeMap<String, Load> {
        self.totals_of(|_| true)
    }

    fn totals_of(&self, is_named: fn(&TenantMeter) -> bool) -> BTreeMap<String, Load> {
        let mut totals = BTreeMap::from([(OTHER_TENANTS.to_owned(), *self.other.load.lock())]);
        for (tenant, meter) in self.named.read().iter() {
            let name = if is_named(meter) { tenant.as_str() } else { OTHER_TENANTS };
            totals.entry(name.to_owned()).or_default().add(*meter.load.lock());
        }
        totals
    }
}

#[derive(Debug)]
pub(crate) struct TenantMetrics(pub Arc<TenantMeters>);

impl Collector for TenantMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let totals = self.0.totals_of(|meter| meter.is_exported);
        for (name, help, value) in METRICS {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            for (tenant, load) in &totals {
                ConstCounter::new(value(load)).encode(family.encode_family(&[("tenant", tenant.as_str())])?)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::registry::Registry;

    use super::*;

    #[test]
    fn the_series_are_bounded_and_add_up() {
        let meters = Arc::new(TenantMeters::default());
        let query = |name: String, has_data| {
            meters.of(&TenantId::new(&name).unwrap(), || has_data).add(Load { queries: 1, ..Load::default() });
        };
        (0..2 * MAX_EXPORTED).for_each(|n| query(format!("invented{n}"), false));
        (0..MAX_METERS + 7).for_each(|n| query(format!("real{n}"), true));
        query("real0".to_owned(), false);

        let (mut registry, mut text) = (Registry::default(), String::new());
        registry.register_collector(Box::new(TenantMetrics(Arc::clone(&meters))));
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        let lines = Vec::from_iter(text.lines().filter(|line| line.starts_with("tenant_queries_total{")));
        assert_eq!(lines.len(), MAX_EXPORTED + 1);
        assert_eq!(
            lines[..2],
            [r#"tenant_queries_total{tenant="__other"} 11007.0"#, r#"tenant_queries_total{tenant="real0"} 2.0"#]
        );
        assert_eq!(meters.totals().len(), MAX_METERS + 1);
    }
}
