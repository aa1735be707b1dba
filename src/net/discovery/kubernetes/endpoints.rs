//! The targets of Endpoints and EndpointSlices: each address with each port, and the other ports of their pods.
//!
//! *Invariants:* other objects are read only through the `View`.
//!
//! *Not here:* the other roles (`roles`).

use std::collections::BTreeMap;
use std::sync::Arc;

use super::labels::MetaLabels;
use super::object::{Endpoint, Kind, Object, Port};
use super::view::View;
use metrolith_model::Labels;

const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";

pub(super) fn of_endpoints(endpoints: &Object, common: &mut MetaLabels, view: &mut View<'_>) -> Vec<Labels> {
    common.object("endpoints", endpoints);
    if let Some(service) = view.by_key(Kind::Service, endpoints.metadata.key()) {
        common.object("service", service);
    }
    let mut targets = Targets::default();
    for subset in &endpoints.subsets {
        let unready = subset.not_ready_addresses.iter().map(|endpoint| (endpoint, "false"));
        for (endpoint, ready) in subset.addresses.iter().map(|endpoint| (endpoint, "true")).chain(unready) {
            let (mut labels, pod) = backend(endpoint, view);
            labels
                .set("endpoint_ready", ready)
                .set("endpoint_node_name", &endpoint.node_name)
                .set("endpoint_hostname", &endpoint.hostname)
                .set("endpoint_address_target_kind", &endpoint.target_ref.kind)
                .set("endpoint_address_target_name", &endpoint.target_ref.name);
            for port in &subset.ports {
                targets.add(labels.port("endpoint", port).clone(), &endpoint.ip, port, pod);
            }
        }
    }
    targets.with_other_ports(view)
}

pub(super) fn of_slice(slice: &Object, common: &mut MetaLabels, view: &mut View<'_>) -> Vec<Labels> {
    common.object("endpointslice", slice).set("endpointslice_address_type", &slice.address_type);
    let service = slice.metadata.labels.get(SERVICE_NAME_LABEL);
    if let Some(service) = service.and_then(|name| view.get(Kind::Service, &slice.metadata.namespace, name)) {
        // A dual-stack service has each pod in a slice of either family.
        if service.spec.ip_families.get(1) == Some(&slice.address_type) {
            return Vec::new();
        }
        common.object("service", service);
    }
    let mut targets = Targets::default();
    for endpoint in &slice.endpoints {
        let (mut labels, pod) = backend(endpoint, view);
        labels
            .set_some("endpointslice_endpoint_conditions_ready", endpoint.conditions.ready)
            .set_some("endpointslice_endpoint_conditions_serving", endpoint.conditions.serving)
            .set_some("endpointslice_endpoint_conditions_terminating", endpoint.conditions.terminating)
            .set("endpointslice_endpoint_zone", &endpoint.zone)
            .set("endpointslice_endpoint_hostname", &endpoint.hostname)
            .set("endpointslice_endpoint_node_name", &endpoint.node_name)
            .set("endpointslice_address_target_kind", &endpoint.target_ref.kind)
            .set("endpointslice_address_target_name", &endpoint.target_ref.name)
            .map("endpointslice_endpoint_topology", "_present", &endpoint.deprecated_topology);
        for port in &slice.ports {
            labels
                .port("endpointslice", port)
                .set_some("endpointslice_port", port.number)
                .set("endpointslice_port_app_protocol", &port.app_protocol);
            for address in &endpoint.addresses {
                targets.add(labels.clone(), address, port, pod);
            }
        }
    }
    targets.with_other_ports(view)
}

/// The labels of the node and the pod behind an endpoint, and that pod.
fn backend<'a>(endpoint: &Endpoint, view: &mut View<'a>) -> (MetaLabels, Option<&'a Object>) {
    let (mut labels, target) = (MetaLabels::default(), &endpoint.target_ref);
    let node_name = if target.kind == "Node" { &target.name } else { &endpoint.node_name };
    if let Some(node) = view.get(Kind::Node, "", node_name) {
        labels.object("node", node);
    }
    labels.zone_of_node(node_name, view);
    let pod = if target.kind == "Pod" { view.get(Kind::Pod, &target.namespace, &target.name) } else { None };
    if let Some(pod) = pod {
        labels.pod(pod, view);
    }
    (labels, pod)
}

#[derive(Default)]
struct Targets<'a> {
    targets: Vec<Labels>,
    /// Each pod, with the ports that have a target.
    pods: BTreeMap<Arc<str>, (&'a Object, Vec<i32>)>,
}

impl<'a> Targets<'a> {
    fn add(&mut self, mut labels: MetaLabels, host: &str, port: &Port, pod: Option<&'a Object>) {
        if let Some(pod) = pod {
            self.pods.entry(pod.metadata.key()).or_insert((pod, Vec::new())).1.extend(port.number);
            for (container, is_init) in pod.containers() {
                if let Some(own) = container.ports.iter().find(|own| own.number == port.number) {
                    labels.container(container, is_init, own);
                }
            }
        }
        self.targets.push(labels.target(host, port.number));
    }

    fn with_other_ports(mut self, view: &mut View<'_>) -> Vec<Labels> {
        for (pod, covered) in self.pods.values().filter(|(pod, _)| !pod.status.pod_ip.is_empty()) {
            for (container, is_init) in pod.containers() {
                for port in container.ports.iter().filter(|port| port.number.is_some_and(|n| !covered.contains(&n))) {
                    let mut labels = MetaLabels::default();
                    labels.pod(pod, view).container(container, is_init, port);
                    self.targets.push(labels.target(&pod.status.pod_ip, port.number));
                }
            }
        }
        self.targets
    }
}
