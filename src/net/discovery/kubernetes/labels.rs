//! The labels that several roles take from objects, pods and containers.
//!
//! *Invariants:* names are given without their prefix `__meta_kubernetes_`. An empty value sets no label.
//!
//! *Not here:* which targets an object has (`roles`, `endpoints`).

use std::collections::BTreeMap;

use super::object::{Container, Kind, NODE_ZONE_LABEL, Object, Port};
use super::view::View;
use crate::discovery::target::{ADDRESS_LABEL, ZONE_LABEL, host_and_port, meta_label};
use metrolith_model::{Labels, LabelsBuilder};

#[derive(Clone, Default)]
pub(super) struct MetaLabels(pub LabelsBuilder);

impl MetaLabels {
    pub(super) fn set(&mut self, name: &str, value: &str) -> &mut Self {
        self.0.set(&meta_label("__meta_kubernetes_", name), value);
        self
    }

    pub(super) fn set_some(&mut self, name: &str, value: Option<impl ToString>) -> &mut Self {
        self.set(name, &value.map(|value| value.to_string()).unwrap_or_default())
    }

    /// Sets two labels for each entry. The second shows an entry whose value is empty.
    pub(super) fn map(&mut self, prefix: &str, present: &str, map: &BTreeMap<String, String>) -> &mut Self {
        for (name, value) in map {
            self.set(&format!("{prefix}_{name}"), value).set(&format!("{prefix}{present}_{name}"), "true");
        }
        self
    }

    pub(super) fn object(&mut self, role: &str, object: &Object) -> &mut Self {
        self.set(&format!("{role}_name"), &object.metadata.name).labels_and_annotations(role, object)
    }

    fn labels_and_annotations(&mut self, role: &str, object: &Object) -> &mut Self {
        self.map(&format!("{role}_label"), "present", &object.metadata.labels);
        self.map(&format!("{role}_annotation"), "present", &object.metadata.annotations)
    }

    pub(super) fn namespace(&mut self, name: &str, view: &mut View<'_>) -> &mut Self {
        if let Some(namespace) = view.get(Kind::Namespace, "", name) {
            self.labels_and_annotations("namespace", namespace);
        }
        self.set("namespace", name)
    }

    pub(super) fn zone_of_node(&mut self, name: &str, view: &mut View<'_>) -> &mut Self {
        if let Some(zone) =
            view.get(Kind::ZonedNode, "", name).and_then(|node| node.metadata.labels.get(NODE_ZONE_LABEL))
        {
            self.0.set(ZONE_LABEL, zone);
        }
        self
    }

    pub(super) fn pod(&mut self, pod: &Object, view: &mut View<'_>) -> &mut Self {
        let ready = pod.status.conditions.iter().find(|condition| condition.r#type == "Ready");
        self.object("pod", pod)
            .set("pod_ip", &pod.status.pod_ip)
            .set("pod_ready", &ready.map_or("unknown", |ready| &ready.status).to_lowercase())
            .set("pod_phase", &pod.status.phase)
            .set("pod_node_name", &pod.spec.node_name)
            .set("pod_host_ip", &pod.status.host_ip)
            .set("pod_uid", &pod.metadata.uid)
            .zone_of_node(&pod.spec.node_name, view);
        let Some(controller) = pod.controller() else { return self };
        self.set("pod_controller_kind", &controller.kind).set("pod_controller_name", &controller.name);
        let (kind, owner_kind, label) = match controller.kind.as_str() {
            "ReplicaSet" => (Kind::ReplicaSet, "Deployment", "pod_deployment_name"),
            "Job" => (Kind::Job, "CronJob", "pod_cronjob_name"),
            _ => return self,
        };
        if kind == Kind::Job && view.config.attach_metadata.job {
            self.set("pod_job_name", &controller.name);
        }
        let owner = view.get(kind, &pod.metadata.namespace, &controller.name).and_then(Object::controller);
        self.set_some(label, owner.filter(|owner| owner.kind == owner_kind).map(|owner| &owner.name))
    }

    pub(super) fn container(&mut self, container: &Container, is_init: bool, port: &Port) -> &mut Self {
        self.set("pod_container_name", &container.name)
            .set("pod_container_image", &container.image)
            .set("pod_container_init", &is_init.to_string())
            .set_some("pod_container_port_number", port.number)
            .port("pod_container", port)
    }

    pub(super) fn port(&mut self, owner: &str, port: &Port) -> &mut Self {
        self.set(&format!("{owner}_port_name"), &port.name).set(&format!("{owner}_port_protocol"), &port.protocol)
    }

    pub(super) fn target(&mut self, host: &str, port: Option<i32>) -> Labels {
        self.0.set(ADDRESS_LABEL, &port.map_or_else(|| host.to_owned(), |port| host_and_port(host, port))).build()
    }
}
