//! Metrics of posted alerts, silences and configurations, named after upstream's.
//!
//! *Invariants:* a tenant's series go soon after its state.
//!
//! *Not here:* metrics of notifications (`dispatch`).

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};

use crate::alertmanager::state::TenantState;
use metrolith_model::TenantId;
use metrolith_rules::alertmanager::alert::Alert;
use metrolith_rules::alertmanager::silence::SilenceState;

type LabelSet = Vec<(&'static str, String)>;

#[derive(Debug, Clone, Default)]
pub struct Metrics {
    received: Family<LabelSet, Counter>,
    invalid: Family<LabelSet, Counter>,
    limited: Family<LabelSet, Counter>,
    alerts: Family<LabelSet, Gauge>,
    silences: Family<LabelSet, Gauge>,
    has_config: Family<LabelSet, Gauge>,
    pub(super) held: Gauge,
    reload_successful: Gauge,
    reloaded_at: Gauge,
    pub(super) config_hash: Gauge,
    /// The label sets in use, which a family cannot list.
    label_sets: Arc<Mutex<BTreeSet<(TenantId, LabelSet)>>>,
}

impl Metrics {
    pub fn register(registry: &mut Registry) -> Self {
        let (m, r) = (Self::default(), registry.sub_registry_with_prefix("alertmanager"));
        r.register("alerts_received", "Valid alerts posted to this node", m.received.clone());
        r.register("alerts_invalid", "Invalid alerts posted to this node", m.invalid.clone());
        r.register("alerts_limited", "Posted alerts that were over a limit", m.limited.clone());
        r.register("alerts_held", "Alerts that this node has accepted and not yet committed", m.held.clone());
        r.register("alerts", "Stored alerts", m.alerts.clone());
        r.register("silences", "Stored silences", m.silences.clone());
        r.register("config_hash", "A hash of this node's file", m.config_hash.clone());
        r.register("config_usable", "Whether a valid configuration serves the tenant", m.has_config.clone());
        // A first load that is still under way has not failed.
        m.reload_successful.set(1);
        r.register("config_last_reload_successful", "Whether this node's file was loaded", m.reload_successful.clone());
        let help = "When this node's file was last loaded";
        r.register_with_unit("config_last_reload_success_timestamp", help, Unit::Seconds, m.reloaded_at.clone());
        m
    }

    fn labels(&self, tenant: &TenantId, other: Option<(&'static str, &str)>) -> LabelSet {
        let pairs = [("tenant", tenant.as_str())].into_iter().chain(other);
        let labels: LabelSet = pairs.map(|(name, value)| (name, value.to_owned())).collect();
        self.label_sets.lock().insert((tenant.clone(), labels.clone()));
        labels
    }

    pub(super) fn record_received(&self, tenant: &TenantId, alerts: &[Alert], invalid: usize) {
        let resolved = alerts.iter().filter(|alert| alert.is_resolved_by_sender()).count();
        for (status, count) in [("firing", alerts.len() - resolved), ("resolved", resolved)] {
            self.received.get_or_create(&self.labels(tenant, Some(("status", status)))).inc_by(count as u64);
        }
        self.invalid.get_or_create(&self.labels(tenant, None)).inc_by(invalid as u64);
    }

    pub(super) fn record_limited(&self, tenant: &TenantId, alerts: u64) {
        self.limited.get_or_create(&self.labels(tenant, None)).inc_by(alerts);
    }

    pub(super) fn record_config(&self, tenant: &TenantId, is_usable: bool) {
        self.has_config.get_or_create(&self.labels(tenant, None)).set(is_usable.into());
    }

    /// Takes the time of a successful load, or `None` for an invalid file.
    pub(super) fn record_reload(&self, loaded_ms: Option<i64>) {
        self.reload_successful.set(loaded_ms.is_some().into());
        if let Some(loaded_ms) = loaded_ms {
            self.reloaded_at.set(loaded_ms / 1000);
        }
    }

    pub(super) fn record_state(&self, tenant: &TenantId, state: &TenantState, now: i64) {
        let resolved = state.alerts.values().filter(|alert| alert.is_resolved(now)).count();
        for (name, count) in [("firing", state.alerts.len() - resolved), ("resolved", resolved)] {
            self.alerts.get_or_create(&self.labels(tenant, Some(("state", name)))).set(count as i64);
        }
        for wanted in [SilenceState::Pending, SilenceState::Active, SilenceState::Expired] {
            let count = state.silences.values().filter(|silence| silence.state(now) == wanted).count();
            self.silences.get_or_create(&self.labels(tenant, Some(("state", wanted.as_str())))).set(count as i64);
        }
    }

    /// Removes the series of all but `tenants`, which are sorted.
    pub(super) fn retain(&self, tenants: &[TenantId]) {
        for (_, labels) in self.label_sets.lock().extract_if(.., |(tenant, _)| tenants.binary_search(tenant).is_err()) {
            for counters in [&self.received, &self.invalid, &self.limited] {
                counters.remove(&labels);
            }
            for gauges in [&self.alerts, &self.silences, &self.has_config] {
                gauges.remove(&labels);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reload_counts_as_failed_only_once_it_has() {
        let metrics = Metrics::register(&mut Registry::default());
        let last_reload = || (metrics.reload_successful.get(), metrics.reloaded_at.get());
        assert_eq!(last_reload(), (1, 0));
        metrics.record_reload(None);
        assert_eq!(last_reload(), (0, 0));
        metrics.record_reload(Some(2000));
        assert_eq!(last_reload(), (1, 2));
    }
}
