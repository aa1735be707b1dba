//! The verdict as metrics.

use std::collections::HashMap;

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use metrolith_env::problems::kinds;
use metrolith_formats::proto::v1::{HealthFinding, HealthVerdict};

/// For how many updates a series that has ended stays at 0. Self-monitoring writes no stale markers, so a series that
/// just vanished would keep its last value for the lookback period.
const ZERO_UPDATES: u32 = 60;

type LabelPairs = Vec<(&'static str, String)>;

/// A gauge whose series are replaced all at once.
pub(super) struct GaugeSet {
    family: Family<LabelPairs, Gauge<f64, std::sync::atomic::AtomicU64>>,
    /// For each series, the updates in a row that have lacked it.
    absences: HashMap<LabelPairs, u32>,
}

impl GaugeSet {
    pub(super) fn register(registry: &mut Registry, name: &str, help: &str) -> Self {
        let set = Self { family: Family::default(), absences: HashMap::new() };
        registry.register(name, help, set.family.clone());
        set
    }

    pub(super) fn replace(&mut self, series: impl IntoIterator<Item = (LabelPairs, f64)>) {
        self.absences.values_mut().for_each(|absences| *absences += 1);
        for (labels, value) in series {
            self.family.get_or_create(&labels).set(value);
            self.absences.insert(labels, 0);
        }
        self.absences.retain(|labels, absences| {
            if *absences > ZERO_UPDATES {
                self.family.remove(labels);
            } else if *absences == 1 {
                self.family.get_or_create(labels).set(0.0);
            }
            *absences <= ZERO_UPDATES
        });
    }
}

pub(super) struct Metrics {
    findings: GaugeSet,
    own_findings: GaugeSet,
    nodes: GaugeSet,
    pub drill: Gauge,
}

impl Metrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let mut metrics = Self {
            findings: GaugeSet::register(registry, "health_finding", "1 while the cluster has this finding"),
            own_findings: GaugeSet::register(registry, "health_own_finding", "1 while this node reports this finding"),
            nodes: GaugeSet::register(registry, "cluster_nodes", "Nodes of the cluster, by whether they answer"),
            drill: Gauge::default(),
        };
        registry.register("cluster_drill", "1 while the cluster is a silent drill", metrics.drill.clone());
        metrics.record(&HealthVerdict { reachable_nodes: 1, ..HealthVerdict::default() });
        metrics.record_own(&[]);
        metrics
    }

    /// The verdict cannot tell an alert the labels under which a node is scraped, but the node's own series have them.
    pub(super) fn record_own(&mut self, findings: &[HealthFinding]) {
        let value = |name: &str| f64::from(findings.iter().any(|found| found.kind == name));
        let series = kinds::ALL.iter().map(|kind| (vec![("kind", kind.name.to_owned())], value(kind.name)));
        self.own_findings.replace(series);
    }

    pub(super) fn record(&mut self, verdict: &HealthVerdict) {
        // Not `node`, which scrape jobs on Kubernetes set to the machine.
        let labels = |kind: &str, severity: &str, node: &str| {
            vec![("kind", kind.to_owned()), ("severity", severity.to_owned()), ("node_name", node.to_owned())]
        };
        let absent = kinds::ALL.iter().map(|kind| (labels(kind.name, kind.severity, ""), 0.0));
        let present = verdict.findings.iter().map(|found| (labels(&found.kind, &found.severity, &found.node), 1.0));
        // The map lets a finding replace its zero before a scrape can see that.
        self.findings.replace(absent.chain(present).collect::<HashMap<_, _>>());
        let nodes = [("reachable", verdict.reachable_nodes), ("unreachable", verdict.unreachable_nodes)];
        self.nodes.replace(nodes.map(|(state, count)| (vec![("state", state.to_owned())], f64::from(count))));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_series_that_ends_is_zero_for_a_while() {
        let (mut set, labels) = (GaugeSet::register(&mut Registry::default(), "g", ""), vec![("a", "b".to_owned())]);
        let value = |set: &GaugeSet| set.family.get(&labels).map(|gauge| gauge.get());
        set.replace([(labels.clone(), 7.0)]);
        assert_eq!(value(&set), Some(7.0));
        for _ in 0..ZERO_UPDATES {
            set.replace([]);
            assert_eq!(value(&set), Some(0.0));
        }
        set.replace([]);
        assert_eq!((value(&set), set.absences.len()), (None, 0));
    }
}
