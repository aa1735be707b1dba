//! The targets of a node, pod, service or ingress.
//!
//! *Invariants:* other objects are read only through the `View`.
//!
//! *Not here:* the targets of Endpoints and EndpointSlices (`endpoints`).

use super::endpoints;
use super::labels::MetaLabels;
use super::object::{Kind, Object, Port};
use super::view::View;
use crate::discovery::target::TargetGroup;
use metrolith_config::discovery::KubernetesRole;
use metrolith_model::Labels;

/// In the order of preference.
const NODE_ADDRESS_TYPES: [&str; 6] =
    ["InternalIP", "InternalDNS", "ExternalIP", "ExternalDNS", "LegacyHostIP", "Hostname"];

pub(super) fn group(role: KubernetesRole, object: &Object, view: &mut View<'_>) -> TargetGroup {
    let mut common = MetaLabels::default();
    common.namespace(&object.metadata.namespace, view);
    let targets = match role {
        KubernetesRole::Node => of_node(object, &mut common),
        KubernetesRole::Pod => of_pod(object, &mut common, view),
        KubernetesRole::Service => of_service(object, &mut common),
        KubernetesRole::Endpoints => endpoints::of_endpoints(object, &mut common, view),
        KubernetesRole::EndpointSlice => endpoints::of_slice(object, &mut common, view),
        KubernetesRole::Ingress => of_ingress(object, &mut common),
    };
    if targets.is_empty() {
        return TargetGroup::default();
    }
    TargetGroup { common_labels: common.0.build(), targets: targets.into() }
}

fn of_node(node: &Object, common: &mut MetaLabels) -> Vec<Labels> {
    common.object("node", node).set("node_provider_id", &node.spec.provider_id);
    common.0.set("instance", &node.metadata.name);
    for condition in &node.status.conditions {
        common.set(&format!("node_condition_{}", condition.r#type.to_lowercase()), &condition.status.to_lowercase());
    }
    let addresses = &node.status.addresses;
    // The first of each type counts.
    for address in addresses.iter().rev() {
        common.set(&format!("node_address_{}", address.r#type), &address.address);
    }
    let best = NODE_ADDRESS_TYPES.iter().find_map(|kind| addresses.iter().find(|address| address.r#type == *kind));
    let port = node.status.daemon_endpoints.get("kubeletEndpoint").and_then(|port| port.number);
    best.map(|best| MetaLabels::default().target(&best.address, port)).into_iter().collect()
}

fn of_pod(pod: &Object, common: &mut MetaLabels, view: &mut View<'_>) -> Vec<Labels> {
    let (config, status) = (view.config, &pod.status);
    let selects_nodes =
        config.attach_metadata.node && config.selectors.iter().any(|selector| selector.role == KubernetesRole::Node);
    let node = view.get(Kind::Node, "", &pod.spec.node_name);
    if status.pod_ip.is_empty() || (selects_nodes && node.is_none()) {
        return Vec::new();
    }
    common.pod(pod, view);
    if let Some(node) = node {
        common.object("node", node);
    }
    let (mut targets, no_port) = (Vec::new(), Port::default());
    for (container, is_init) in pod.containers() {
        let statuses = if is_init { &status.init_container_statuses } else { &status.container_statuses };
        let id = statuses.iter().find(|status| status.name == container.name).map_or("", |status| &status.id);
        for port in container.ports.iter().chain(container.ports.is_empty().then_some(&no_port)) {
            let mut labels = MetaLabels::default();
            labels.container(container, is_init, port).set("pod_container_id", id);
            targets.push(labels.target(&status.pod_ip, port.number));
        }
    }
    targets
}

fn of_service(service: &Object, common: &mut MetaLabels) -> Vec<Labels> {
    let Object { metadata, spec, .. } = service;
    common.object("service", service).set("service_type", &spec.r#type);
    match spec.r#type.as_str() {
        "ExternalName" => common.set("service_external_name", &spec.external_name),
        _ => common.set("service_cluster_ip", &spec.cluster_ip),
    };
    if spec.r#type == "LoadBalancer" {
        common.set("service_loadbalancer_ip", &spec.load_balancer_ip);
    }
    let host = format!("{}.{}.svc", metadata.name, metadata.namespace);
    let target = |port: &Port| {
        MetaLabels::default()
            .port("service", port)
            .set_some("service_port_number", port.number)
            .target(&host, port.number)
    };
    spec.ports.iter().map(target).collect()
}

fn of_ingress(ingress: &Object, common: &mut MetaLabels) -> Vec<Labels> {
    common.object("ingress", ingress).set("ingress_class_name", &ingress.spec.ingress_class_name);
    let mut targets = Vec::new();
    for rule in &ingress.spec.rules {
        let has_tls = ingress.spec.tls.iter().flat_map(|tls| &tls.hosts).any(|pattern| covers(pattern, &rule.host));
        let mut labels = MetaLabels::default();
        labels.set("ingress_scheme", if has_tls { "https" } else { "http" }).set("ingress_host", &rule.host);
        let paths = rule.http.paths.iter().map(|path| if path.path.is_empty() { "/" } else { &path.path });
        for path in paths.chain(rule.http.paths.is_empty().then_some("/")) {
            targets.push(labels.set("ingress_path", path).target(&rule.host, None));
        }
    }
    targets
}

/// A wildcard stands for exactly one element of the name.
fn covers(pattern: &str, host: &str) -> bool {
    pattern == host || host.split_once('.').is_some_and(|(_, domain)| pattern.strip_prefix("*.") == Some(domain))
}
