//! The relabelling rules with which the operator selects and labels targets, in its order.
//!
//! *Invariants:* each function removes the fields that it has used.
//!
//! *Not here:* an object's own rules, which follow these (`jobs`).
//!
//! Source: `pkg/prometheus/promcfg.go` of <https://github.com/prometheus-operator/prometheus-operator>.

use serde_json::Value;

use super::fields::{Fields, take};
use super::selector::{Expression, Relation, Selector};
use metrolith_config::relabel::{Relabel, RelabelAction};

/// Those of the Service that the operator keeps for kubelets.
pub(super) const KUBELET_LABELS: [(&str, &str); 3] = [
    ("app.kubernetes.io/managed-by", "prometheus-operator"),
    ("app.kubernetes.io/name", "kubelet"),
    ("k8s-app", "kubelet"),
];
pub(super) const KUBELET_PORTS: [(&str, u16); 2] = [("https-metrics", 10250), ("http-metrics", 10255)];

pub(super) struct Rules {
    pub list: Vec<Relabel>,
    /// Labels without which the rules drop a target.
    pub required_labels: Vec<(String, String)>,
}

fn sanitised(name: &str) -> String {
    name.replace(|c: char| !c.is_ascii_alphanumeric(), "_")
}

fn meta(name: &str) -> String {
    format!("__meta_kubernetes_{}", sanitised(name))
}

impl Rules {
    pub(super) fn new() -> Self {
        let mut rules = Self { list: Vec::new(), required_labels: Vec::new() };
        rules.copy("job".into(), "__tmp_prometheus_job_name");
        rules
    }

    pub(super) fn service_monitor(&mut self, fields: &mut Fields, has_slices: bool) -> Result<(), String> {
        let role = if has_slices { "endpointslice" } else { "endpoint" };
        self.select("service", fields)?;
        let endpoint = self.port(&format!("{role}_port_name"), fields)?;
        for (kind, label) in [("Node", "node"), ("Pod", "pod")] {
            let sources = ["kind", "name"].map(|part| meta(&format!("{role}_address_target_{part}")));
            self.replace(sources.into(), &format!("{kind};(.*)"), label, "$1");
        }
        self.copy(meta("namespace"), "namespace");
        self.copy(meta("service_name"), "service");
        self.copy(meta("pod_name"), "pod");
        self.copy(meta("pod_container_name"), "container");
        self.filter_running(fields)?;
        self.target_labels("service", take(fields, "targetLabels")?);
        self.target_labels("pod", take(fields, "podTargetLabels")?);
        self.copy(meta("service_name"), "job");
        self.job_and_endpoint("service", fields, &endpoint)
    }

    /// Makes each Node look like an endpoint of the kubelets' Service, and drops those that the operator has written.
    pub(super) fn nodes_as_kubelets(&mut self, (namespace, service): &(String, String), (port, number): (&str, u16)) {
        let names = KUBELET_LABELS.map(|(name, _)| meta(&format!("service_label_{name}")));
        self.filter(RelabelAction::Drop, &names, KUBELET_LABELS.map(|(_, value)| value).join(";"));
        self.filter(RelabelAction::Drop, &["namespace", "service_name"].map(meta), format!("{namespace};{service}"));
        // Only Nodes lack a namespace, so that is set last.
        let mut set = |label: &str, value: &str| {
            let sources = vec![meta("namespace"), meta("node_name"), "__address__".into()];
            self.replace(sources, ";(.*);(.*):[0-9]+", label, value);
        };
        for (name, value) in KUBELET_LABELS {
            set(&meta(&format!("service_label_{name}")), value);
            set(&meta(&format!("service_labelpresent_{name}")), "true");
        }
        for role in ["endpoint", "endpointslice"] {
            set(&meta(&format!("{role}_port_name")), port);
            set(&meta(&format!("{role}_address_target_kind")), "Node");
            set(&meta(&format!("{role}_address_target_name")), "$1");
        }
        set("__address__", &format!("${{2}}:{number}"));
        set("instance", "");
        set(&meta("endpoint_node_name"), "$1");
        set(&meta("service_name"), service);
        set(&meta("namespace"), namespace);
    }

    pub(super) fn pod_monitor(&mut self, fields: &mut Fields, job: &str) -> Result<(), String> {
        self.filter_running(fields)?;
        self.select("pod", fields)?;
        let endpoint = self.port("pod_container_port_name", fields)?;
        self.copy(meta("namespace"), "namespace");
        self.copy(meta("pod_container_name"), "container");
        self.copy(meta("pod_name"), "pod");
        self.target_labels("pod", take(fields, "podTargetLabels")?);
        self.set("job", job);
        self.job_and_endpoint("pod", fields, &endpoint)
    }

    pub(super) fn static_probe(&mut self, prober: &str) {
        self.copy("__address__".into(), "__param_target");
        self.send_to(prober);
    }

    pub(super) fn ingress_probe(&mut self, fields: &mut Fields, prober: &str) -> Result<(), String> {
        self.select("ingress", fields)?;
        let parts = vec![meta("ingress_scheme"), "__address__".into(), meta("ingress_path")];
        self.replace(parts, "(.+);(.+);(.+)", "__param_target", "${1}://${2}${3}");
        self.copy(meta("namespace"), "namespace");
        self.copy(meta("ingress_name"), "ingress");
        self.copy("__address__".into(), "__tmp_ingress_address");
        self.send_to(prober);
        Ok(())
    }

    /// Does nothing for an empty value.
    pub(super) fn set(&mut self, label: &str, value: &str) {
        if !value.is_empty() {
            self.replace(Vec::new(), "(.*)", label, value);
        }
    }

    fn send_to(&mut self, prober: &str) {
        self.copy("__param_target".into(), "instance");
        self.set("__address__", prober);
    }

    fn select(&mut self, kind: &str, fields: &mut Fields) -> Result<(), String> {
        let Selector { match_labels, match_expressions } = take(fields, "selector")?;
        let sources = |key: &str| ["label", "labelpresent"].map(|part| meta(&format!("{kind}_{part}_{key}")));
        for (key, value) in match_labels {
            self.filter(RelabelAction::Keep, &sources(&key), format!("({value});true"));
            // The operator takes the value for a pattern, and some objects rely on that.
            if value.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c)) {
                self.required_labels.push((meta(&format!("{kind}_label_{key}")), value));
            }
        }
        for Expression { key, operator, values } in match_expressions {
            let (sources, listed) = (sources(&key), format!("({});true", values.join("|")));
            match operator {
                Relation::In => self.filter(RelabelAction::Keep, &sources, listed),
                Relation::NotIn => self.filter(RelabelAction::Drop, &sources, listed),
                Relation::Exists => self.filter(RelabelAction::Keep, &sources[1..], "true".into()),
                Relation::DoesNotExist => self.filter(RelabelAction::Drop, &sources[1..], "true".into()),
            }
        }
        Ok(())
    }

    /// Returns the value of the label `endpoint`.
    fn port(&mut self, name_label: &str, fields: &mut Fields) -> Result<String, String> {
        let (name, number): (String, u16) = (take(fields, "port")?, take(fields, "portNumber")?);
        let (target_label, target) = match take(fields, "targetPort")? {
            Value::String(name) => ("pod_container_port_name", name),
            number => (
                "pod_container_port_number",
                number.as_u64().filter(|n| *n > 0).map(|n| n.to_string()).unwrap_or_default(),
            ),
        };
        let number = if number > 0 { number.to_string() } else { String::new() };
        let choices = [(name_label, &name), ("pod_container_port_number", &number), (target_label, &target)];
        if let Some((label, port)) = choices.into_iter().find(|(_, port)| !port.is_empty()) {
            self.filter(RelabelAction::Keep, &[meta(label)], port.clone());
        }
        Ok(if name.is_empty() { target } else { name })
    }

    fn filter_running(&mut self, fields: &mut Fields) -> Result<(), String> {
        if take::<Option<bool>>(fields, "filterRunning")? != Some(false) {
            self.filter(RelabelAction::Drop, &[meta("pod_phase")], "(Failed|Succeeded)".into());
        }
        Ok(())
    }

    fn target_labels(&mut self, kind: &str, names: Vec<String>) {
        for name in names {
            self.replace(vec![meta(&format!("{kind}_label_{name}"))], "(.+)", &sanitised(&name), "$1");
        }
    }

    fn job_and_endpoint(&mut self, kind: &str, fields: &mut Fields, endpoint: &str) -> Result<(), String> {
        let name: String = take(fields, "jobLabel")?;
        if !name.is_empty() {
            self.replace(vec![meta(&format!("{kind}_label_{name}"))], "(.+)", "job", "$1");
        }
        self.set("endpoint", endpoint);
        Ok(())
    }

    fn copy(&mut self, source: String, label: &str) {
        self.replace(vec![source], "(.*)", label, "$1");
    }

    fn replace(&mut self, source_labels: Vec<String>, regex: &str, label: &str, replacement: &str) {
        let [regex, target_label, replacement] = [regex, label, replacement].map(str::to_owned);
        self.list.push(Relabel { source_labels, regex, target_label, replacement, ..Relabel::default() });
    }

    pub(super) fn filter(&mut self, action: RelabelAction, sources: &[String], regex: String) {
        self.list.push(Relabel { action, source_labels: sources.to_vec(), regex, ..Relabel::default() });
    }
}
