//! The settings for the Prometheus Operator's objects.
//!
//! *Not here:* watching and translating them (`operator`).

use super::StringList;
use super::section::section;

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
        /// jobs belong to `scrape_tenant`, and rules to `rule_files_tenant`.
        tenant_per_namespace: bool = false;
        /// Objects in these namespaces may use the node's files, sockets and credentials, and discover everywhere.
        /// Their authors can read every Secret that the node may read.
        trusted_namespaces: StringList = StringList::default();
        /// Whether ServiceMonitors read EndpointSlices instead of Endpoints, unless they choose.
        endpoint_slices: bool = false;
    }
}
