//! Metrics on how far the catalogs in the bucket lag behind meta.
//!
//! *Invariants:* only the copier sets the gauges.
//!
//! *Not here:* bucket request metrics (`store::metrics`).

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};

use metrolith_model::TenantId;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct TableLabels {
    tenant: String,
}

#[derive(Debug, Clone, Default)]
pub struct Metrics {
    /// Table versions committed but not known to be in the bucket.
    pub backlog_versions: Gauge,
    /// Total size of the versions in the backlog.
    pub backlog_bytes: Gauge,
    /// Seconds since the backlog was last empty.
    pub backlog_age: Gauge<f64, std::sync::atomic::AtomicU64>,
    /// Table versions copied to the bucket.
    pub copied: Counter,
    /// Failed copy attempts, which will be retried.
    pub copy_failures: Counter,
    /// Versions whose key in the bucket holds different content; these need an operator.
    pub conflicts: Counter,
    /// Versions blocked by a conflict, per table.
    pub blocked: Family<TableLabels, Gauge>,
}

impl Metrics {
    pub fn register(registry: &mut Registry) -> Self {
        let m = Self::default();
        registry.register(
            "catalog_backlog_versions",
            "Table versions committed but not yet in the bucket",
            m.backlog_versions.clone(),
        );
        registry.register_with_unit(
            "catalog_backlog",
            "Bytes of table versions not yet in the bucket",
            Unit::Bytes,
            m.backlog_bytes.clone(),
        );
        registry.register_with_unit(
            "catalog_backlog_age",
            "Time since the bucket last held all committed versions, 0 without a backlog",
            Unit::Seconds,
            m.backlog_age.clone(),
        );
        registry.register("catalog_versions_copied", "Table versions copied to the bucket", m.copied.clone());
        registry.register(
            "catalog_copy_failures",
            "Copies of table versions that failed and will be retried",
            m.copy_failures.clone(),
        );
        registry.register(
            "catalog_conflicts",
            "Table versions whose key in the bucket holds different content",
            m.conflicts.clone(),
        );
        registry.register(
            "catalog_blocked_versions",
            "Versions of a table that are blocked because another tool wrote into its log",
            m.blocked.clone(),
        );
        m
    }

    /// Sets the number of versions of `tenant`'s table that are blocked by a conflict; 0 removes the series.
    pub fn set_blocked(&self, tenant: &TenantId, versions: usize) {
        let labels = TableLabels { tenant: tenant.to_string() };
        match versions {
            0 => {
                self.blocked.remove(&labels);
            }
            versions => {
                self.blocked.get_or_create(&labels).set(versions as i64);
            }
        }
    }
}
