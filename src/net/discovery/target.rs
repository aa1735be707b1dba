//! Targets, as every source of discovery yields them.

use std::collections::BTreeMap;
use std::sync::Arc;

use metrolith_model::{Labels, LabelsBuilder};

/// The label with a target's `host:port`.
pub const ADDRESS_LABEL: &str = "__address__";

/// The zone of a target, where no label of Prometheus tells it.
pub const ZONE_LABEL: &str = "__meta_metrolith_zone";

/// The first of these that a target has is its zone.
const ZONE_LABELS: [&str; 5] = [
    ZONE_LABEL,
    "__meta_kubernetes_endpointslice_endpoint_zone",
    "__meta_kubernetes_node_label_topology_kubernetes_io_zone",
    "__meta_kubernetes_pod_label_topology_kubernetes_io_zone",
    "__meta_ec2_availability_zone",
];

/// The groups of one source, by keys that are the same on every node that runs it.
pub(crate) type Groups = BTreeMap<Arc<str>, TargetGroup>;

/// The targets of one list, DNS name, Kubernetes object or Consul service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct TargetGroup {
    pub common_labels: Labels,
    pub targets: Arc<[Labels]>,
}

impl TargetGroup {
    /// The labels of each target. Its own take precedence over those of the group.
    pub fn targets(&self) -> impl Iterator<Item = LabelsBuilder> {
        self.targets.iter().map(|target| {
            let mut labels = self.common_labels.to_builder();
            for (name, value) in target.iter() {
                labels.set(name, value);
            }
            labels
        })
    }
}

/// Returns the zone of a discovered target. Removes [`ZONE_LABEL`], so that a `labelmap` rule makes the same series as
/// in Prometheus.
pub fn take_zone(labels: &mut LabelsBuilder) -> Option<Arc<str>> {
    let zone = ZONE_LABELS.iter().map(|name| labels.get(name)).find(|zone| !zone.is_empty()).map(Arc::from);
    labels.remove(ZONE_LABEL);
    zone
}

pub(super) fn host_and_port(host: &str, port: impl std::fmt::Display) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Appends a name from another system to a prefix, with `_` for each character that a classic label name cannot have.
pub(super) fn meta_label(prefix: &str, name: &str) -> String {
    prefix.chars().chain(name.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '_' })).collect()
}
