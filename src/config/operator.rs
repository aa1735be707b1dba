//! The settings for the Prometheus Operator's objects.
//!
//! *Invariants:* settings name Secrets, and never hold their values.
//!
//! *Not here:* watching and translating them (`operator`).

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::lists::{Item, List};
use crate::section::section;
use crate::value::SettingValue;
use crate::{StringList, syntax};

section! {
    /// The Prometheus Operator's objects.
    pub struct Operator {
        /// Whether nodes with the role `rule` follow ServiceMonitors, PodMonitors, Probes, ScrapeConfigs and
        /// PrometheusRules.
        enabled: bool = false;
        /// The way to the API server. Empty means the pod's service account.
        kubeconfig_file: String = String::new();
        /// A label selector for the objects, as `kubectl -l` takes it. Empty means all.
        selector: String = String::new();
        /// The namespaces of the objects. Empty means all.
        namespaces: StringList = StringList::default();
        /// A label selector for those namespaces. Empty means all.
        namespace_selector: String = String::new();
        /// Whether an object belongs to the tenant named like its namespace, and discovers only there. Otherwise
        /// jobs belong to `scrape_tenant`, and rules and routes to the tenant of `rule_files`.
        tenant_per_namespace: bool = false;
        /// Objects in these namespaces may use the node's files, sockets and credentials, and discover everywhere.
        /// Their receivers may reach any address. Their authors can read every Secret that the node may read.
        trusted_namespaces: StringList = StringList::default();
        /// Whether ServiceMonitors read EndpointSlices instead of Endpoints, unless they choose.
        endpoint_slices: bool = false;
        /// The kinds of objects to read, each with selectors that apply as well, as in `[{kind: PodMonitor, selector:
        /// team=a, namespace_selector: env=prod}]`. Empty means all kinds.
        kinds: List<KindSelection> = List::default();
        /// The `scrapeClasses` of a `Prometheus` object. The files that they name serve monitors of every namespace.
        scrape_classes: List<ScrapeClass> = List::default();
        /// The `NAMESPACE/NAME` of the operator's Service for kubelets. ServiceMonitors that select it then find the
        /// kubelets through the Nodes, whether or not it exists.
        kubelet_service: ObjectName = ObjectName::default();
        /// Whether AlertmanagerConfigs are followed too, if the built-in Alertmanager is on. `false` removes the routes
        /// of all objects.
        alertmanager_configs: bool = true;
        /// AlertmanagerConfigs in these namespaces route and inhibit all alerts of their tenant, not only those whose
        /// label `namespace` is their own. `*` means all namespaces.
        cluster_wide_routing: StringList = StringList::default();
        /// An AlertmanagerConfig that takes the place of `alertmanager.config_file` for its tenant, as in
        /// `{namespace: monitoring, name: main}`. It may have the `global` and `templates` of the operator's
        /// `alertmanagerConfiguration`.
        alertmanager_configuration: RootSetting = RootSetting::default();
    }
}

pub const KINDS: [&str; 6] =
    ["ServiceMonitor", "PodMonitor", "Probe", "ScrapeConfig", "PrometheusRule", "AlertmanagerConfig"];

impl Operator {
    pub fn trusts(&self, namespace: &str) -> bool {
        self.trusted_namespaces.0.iter().any(|trusted| trusted == namespace)
    }

    /// The selectors of a kind's objects and of their namespaces; `None` if the kind is not read.
    pub fn selectors_of(&self, plural: &str) -> Option<[String; 2]> {
        let (all, kind) = (KindSelection::default(), plural.trim_end_matches('s'));
        let listed = self.kinds.iter().find(|listed| listed.kind.eq_ignore_ascii_case(kind));
        let own = listed.or(self.kinds.is_empty().then_some(&all))?;
        let both = |general: &str, own: &str| format!("{general},{own}").trim_matches(',').to_owned();
        Some([both(&self.selector, &own.selector), both(&self.namespace_selector, &own.namespace_selector)])
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct KindSelection {
    kind: String,
    selector: String,
    namespace_selector: String,
}

impl Item for KindSelection {
    fn prepare(&mut self) -> Result<(), String> {
        match KINDS.contains(&self.kind.as_str()) {
            true => Ok(()),
            false => Err(format!("kind: expected one of {}, got {:?}", KINDS.join(", "), self.kind)),
        }
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct ScrapeClass {
    pub name: String,
    #[serde(rename = "default")]
    pub is_default: bool,
    pub fallback_scrape_protocol: Value,
    pub tls_config: Map<String, Value>,
    pub authorization: Value,
    pub relabelings: Vec<Value>,
    pub metric_relabelings: Vec<Value>,
    pub attach_metadata: Value,
}

impl Item for ScrapeClass {
    fn prepare(&mut self) -> Result<(), String> {
        if self.name.is_empty() { Err("a class needs a name".into()) } else { Ok(()) }
    }
}

/// The AlertmanagerConfig that is a whole configuration, with the parts that its `spec` cannot hold.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct RootObject {
    pub namespace: String,
    pub name: String,
    #[serde(default)]
    pub global: Map<String, Value>,
    #[serde(default)]
    pub templates: Vec<Value>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct RootSetting(pub Option<RootObject>);

impl SettingValue for RootSetting {
    fn set(&mut self, text: &str) -> Result<(), String> {
        let parsed = (!text.is_empty()).then(|| syntax::parse(text)).transpose();
        self.0 = parsed.map_err(|reason| reason.trim_start_matches("line 1: ").to_owned())?;
        Ok(())
    }

    fn show(&self) -> String {
        self.0.as_ref().map(|root| json!(root).to_string()).unwrap_or_default()
    }

    fn kind(&self) -> &'static str {
        "mapping"
    }
}

/// A namespace and a name, or nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObjectName(pub Option<(String, String)>);

impl SettingValue for ObjectName {
    fn set(&mut self, text: &str) -> Result<(), String> {
        self.0 = match text.split_once('/') {
            None if text.is_empty() => None,
            None | Some(("", _) | (_, "")) => return Err(format!("expected NAMESPACE/NAME, got {text:?}")),
            Some((namespace, name)) => Some((namespace.into(), name.into())),
        };
        Ok(())
    }

    fn show(&self) -> String {
        self.0.as_ref().map(|(namespace, name)| format!("{namespace}/{name}")).unwrap_or_default()
    }

    fn kind(&self) -> &'static str {
        "text"
    }
}
