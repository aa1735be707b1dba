//! The fields of Kubernetes objects that become labels.
//!
//! One type serves all kinds, so that watches and parsers are compiled once. The fields of other kinds stay empty.
//!
//! *Invariants:* unknown fields are skipped, and missing ones are empty.
//!
//! *Not here:* the labels (`labels`, `roles`, `endpoints`).

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::discovery::source::PARTIAL_EXPANSION;
use metrolith_config::de::or_default;
use metrolith_config::discovery::KubernetesRole;

pub(super) const NODE_ZONE_LABEL: &str = "topology.kubernetes.io/zone";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Node,
    Pod,
    Service,
    Endpoints,
    EndpointSlice,
    Ingress,
    Namespace,
    ReplicaSet,
    Job,
    /// The Nodes that have a zone. A source reads nothing else of them, and works without the right to list them.
    ZonedNode,
}

impl From<KubernetesRole> for Kind {
    fn from(role: KubernetesRole) -> Self {
        match role {
            KubernetesRole::Node => Self::Node,
            KubernetesRole::Pod => Self::Pod,
            KubernetesRole::Service => Self::Service,
            KubernetesRole::Endpoints => Self::Endpoints,
            KubernetesRole::EndpointSlice => Self::EndpointSlice,
            KubernetesRole::Ingress => Self::Ingress,
        }
    }
}

impl Kind {
    /// The path of the collection. The empty namespace stands for all.
    pub(super) fn path(self, namespace: &str) -> String {
        let (api, plural) = match self {
            Self::Node | Self::ZonedNode => return "/api/v1/nodes".into(),
            Self::Namespace => return "/api/v1/namespaces".into(),
            Self::Pod => ("/api/v1", "pods"),
            Self::Service => ("/api/v1", "services"),
            Self::Endpoints => ("/api/v1", "endpoints"),
            Self::EndpointSlice => ("/apis/discovery.k8s.io/v1", "endpointslices"),
            Self::Ingress => ("/apis/networking.k8s.io/v1", "ingresses"),
            Self::ReplicaSet => ("/apis/apps/v1", "replicasets"),
            Self::Job => ("/apis/batch/v1", "jobs"),
        };
        collection_path(api, namespace, plural)
    }
}

/// The empty namespace stands for all.
pub(super) fn collection_path(api: &str, namespace: &str, plural: &str) -> String {
    let namespace: String = url::form_urlencoded::byte_serialize(namespace.as_bytes()).collect();
    if namespace.is_empty() { format!("{api}/{plural}") } else { format!("{api}/namespaces/{namespace}/{plural}") }
}

/// Identifies an object among those of its kind.
pub(super) fn key(namespace: &str, name: &str) -> Arc<str> {
    format!("{namespace}/{name}").into()
}

/// What a watch can keep.
pub(super) trait Watched: DeserializeOwned + PartialEq + Send + Sync + 'static {
    /// How many times the size of its JSON an object takes at most.
    const EXPANSION: usize;

    fn metadata(&mut self) -> &mut Metadata;

    /// Without their versions, two states of an object are equal if their fields in use are.
    fn take_version(&mut self) -> String {
        std::mem::take(&mut self.metadata().resource_version)
    }
}

impl Watched for Object {
    const EXPANSION: usize = PARTIAL_EXPANSION;

    fn metadata(&mut self) -> &mut Metadata {
        &mut self.metadata
    }
}

impl Metadata {
    pub(super) fn key(&self) -> Arc<str> {
        key(&self.namespace, &self.name)
    }
}

impl Object {
    pub(super) fn controller(&self) -> Option<&Reference> {
        self.metadata.owner_references.iter().find(|owner| owner.controller)
    }

    /// A pod's containers, each with whether it is an init container.
    pub(super) fn containers(&self) -> impl Iterator<Item = (&Container, bool)> {
        let init = self.spec.init_containers.iter().map(|container| (container, true));
        self.spec.containers.iter().map(|container| (container, false)).chain(init)
    }
}

macro_rules! api_types {
    ($($type:item)*) => {$(
        #[derive(Default, PartialEq, Deserialize)]
        #[serde(default, rename_all = "camelCase")]
        $type
    )*};
}

// The server writes `null` for those empty lists that have `or_default`.
api_types! {
    pub(super) struct Object {
        pub metadata: Metadata,
        pub spec: Spec,
        pub status: Status,
        // Endpoints
        pub subsets: Box<[Subset]>,
        // EndpointSlice
        pub address_type: String,
        #[serde(deserialize_with = "or_default")]
        pub endpoints: Box<[Endpoint]>,
        #[serde(deserialize_with = "or_default")]
        pub ports: Box<[Port]>,
    }

    pub struct Metadata {
        pub name: String,
        pub namespace: String,
        pub uid: String,
        pub labels: BTreeMap<String, String>,
        pub annotations: BTreeMap<String, String>,
        owner_references: Box<[Reference]>,
        resource_version: String,
    }

    pub(super) struct Reference {
        pub kind: String,
        pub namespace: String,
        pub name: String,
        controller: bool,
    }

    pub(super) struct Spec {
        // Node
        #[serde(rename = "providerID")]
        pub provider_id: String,
        // Pod
        pub node_name: String,
        #[serde(deserialize_with = "or_default")]
        containers: Box<[Container]>,
        init_containers: Box<[Container]>,
        // Service
        pub r#type: String,
        pub ports: Box<[Port]>,
        #[serde(rename = "clusterIP")]
        pub cluster_ip: String,
        #[serde(rename = "loadBalancerIP")]
        pub load_balancer_ip: String,
        pub external_name: String,
        pub ip_families: Box<[String]>,
        // Ingress
        pub ingress_class_name: String,
        pub tls: Box<[IngressTls]>,
        pub rules: Box<[IngressRule]>,
    }

    pub(super) struct Status {
        pub conditions: Box<[Condition]>,
        // Node
        pub addresses: Box<[NodeAddress]>,
        pub daemon_endpoints: BTreeMap<String, Port>,
        // Pod
        pub phase: String,
        #[serde(rename = "podIP")]
        pub pod_ip: String,
        #[serde(rename = "hostIP")]
        pub host_ip: String,
        pub container_statuses: Box<[ContainerStatus]>,
        pub init_container_statuses: Box<[ContainerStatus]>,
    }

    pub(super) struct Condition {
        pub r#type: String,
        pub status: String,
    }

    pub(super) struct NodeAddress {
        pub r#type: String,
        pub address: String,
    }

    pub(super) struct Container {
        pub name: String,
        pub image: String,
        pub ports: Box<[Port]>,
    }

    pub(super) struct ContainerStatus {
        pub name: String,
        #[serde(rename = "containerID")]
        pub id: String,
    }

    pub(super) struct Port {
        pub name: String,
        /// Only a port of an EndpointSlice can lack it.
        #[serde(rename = "port", alias = "containerPort", alias = "Port")]
        pub number: Option<i32>,
        pub protocol: String,
        pub app_protocol: String,
    }

    pub(super) struct Subset {
        pub addresses: Box<[Endpoint]>,
        pub not_ready_addresses: Box<[Endpoint]>,
        pub ports: Box<[Port]>,
    }

    pub(super) struct Endpoint {
        pub hostname: String,
        pub node_name: String,
        pub target_ref: Reference,
        // Endpoints
        pub ip: String,
        // EndpointSlice
        #[serde(deserialize_with = "or_default")]
        pub addresses: Box<[String]>,
        pub conditions: EndpointConditions,
        pub zone: String,
        pub deprecated_topology: BTreeMap<String, String>,
    }

    pub(super) struct EndpointConditions {
        pub ready: Option<bool>,
        pub serving: Option<bool>,
        pub terminating: Option<bool>,
    }

    pub(super) struct IngressTls {
        pub hosts: Box<[String]>,
    }

    pub(super) struct IngressRule {
        pub host: String,
        pub http: IngressPaths,
    }

    pub(super) struct IngressPaths {
        #[serde(deserialize_with = "or_default")]
        pub paths: Box<[IngressPath]>,
    }

    pub(super) struct IngressPath {
        pub path: String,
    }
}
