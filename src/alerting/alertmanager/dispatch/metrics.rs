//! The dispatcher's metrics. They have upstream's names where it has the same, so its dashboards and alerts work.
//!
//! *Invariants:* no label names a tenant or a receiver.
//!
//! *Not here:* metrics of alerts and silences (`service`).

use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use metrolith_rules::alertmanager::receivers::Kind;

type ByIntegration<M> = Family<[(&'static str, &'static str); 1], M>;

pub struct Metrics {
    pub(super) groups: Gauge,
    pub(super) ungrouped: Gauge,
    pub(super) flushes: Gauge,
    pub(super) owners: Gauge,
    pub(super) rate_limited: Counter,
    /// All, and the failed ones.
    notifications: [ByIntegration<Counter>; 2],
    requests: [ByIntegration<Counter>; 2],
    latency: ByIntegration<Histogram>,
}

impl Metrics {
    /// `registry` has no prefix.
    pub fn register(registry: &mut Registry) -> Self {
        let m = Self {
            groups: Gauge::default(),
            ungrouped: Gauge::default(),
            flushes: Gauge::default(),
            owners: Gauge::default(),
            rate_limited: Counter::default(),
            notifications: Default::default(),
            requests: Default::default(),
            latency: Family::new_with_constructor(|| Histogram::new([0.1, 1.0, 5.0, 10.0, 15.0, 20.0])),
        };
        // `rate` misses the first failure of a counter that begins at 1.
        for kind in Kind::ALL {
            m.notifications.iter().chain(&m.requests).for_each(|family| drop(family.get_or_create(&label(kind))));
        }
        let r = registry.sub_registry_with_prefix("alertmanager");
        r.register("notifications", "Notifications that were delivered or given up", m.notifications[0].clone());
        r.register(
            "notifications_failed",
            "Notifications that were given up until the next flush",
            m.notifications[1].clone(),
        );
        r.register("notification_requests", "Requests to receivers, retries included", m.requests[0].clone());
        r.register("notification_requests_failed", "Failed requests to receivers", m.requests[1].clone());
        r.register("notification_latency_seconds", "Duration of requests to receivers", m.latency.clone());
        r.register("notification_rate_limited", "Notifications that a rate limit put off", m.rate_limited.clone());
        r.register("dispatcher_aggregation_groups", "Groups of alerts in the cluster", m.groups.clone());
        r.register("dispatcher_ungrouped_alerts", "Alerts that the limit on groups leaves out", m.ungrouped.clone());
        r.register("dispatcher_flushes", "Flushes under way on this node", m.flushes.clone());
        r.register("cluster_members", "Nodes that share the groups; 0 without a majority", m.owners.clone());
        m
    }

    pub(super) fn notified(&self, kind: Kind, is_delivered: bool) {
        count(&self.notifications, kind, is_delivered);
    }

    pub(super) fn requested(&self, kind: Kind, is_delivered: bool, took: Duration) {
        count(&self.requests, kind, is_delivered);
        self.latency.get_or_create(&label(kind)).observe(took.as_secs_f64());
    }
}

fn label(kind: Kind) -> [(&'static str, &'static str); 1] {
    [("integration", kind.name())]
}

fn count([all, failed]: &[ByIntegration<Counter>; 2], kind: Kind, is_delivered: bool) {
    all.get_or_create(&label(kind)).inc();
    failed.get_or_create(&label(kind)).inc_by(u64::from(!is_delivered));
}

/// One tenant's part of a gauge, until it is dropped.
pub(super) struct Share<'a> {
    gauge: &'a Gauge,
    value: usize,
}

impl<'a> Share<'a> {
    pub(super) fn of(gauge: &'a Gauge) -> Self {
        Self { gauge, value: 0 }
    }

    /// Returns the previous value.
    pub(super) fn set(&mut self, value: usize) -> usize {
        self.gauge.inc_by(value as i64 - self.value as i64);
        std::mem::replace(&mut self.value, value)
    }
}

impl Drop for Share<'_> {
    fn drop(&mut self) {
        self.set(0);
    }
}
