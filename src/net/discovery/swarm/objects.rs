//! The fields of Docker's nodes, services and tasks that become labels.
//!
//! *Invariants:* a field that is missing or null has its default.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::IgnoredAny;

use metrolith_config::de::or_default;

macro_rules! objects {
    ($($name:ident { $($field:ident $(as $key:literal)?: $ty:ty),* })*) => {$(
        #[derive(Default, Deserialize)]
        #[serde(default, rename_all = "PascalCase")]
        pub(super) struct $name {
            $(#[serde($(rename = $key,)? deserialize_with = "or_default")] pub $field: $ty,)*
        }
    )*};
}

type UserLabels = BTreeMap<String, String>;

objects! {
    Node { id as "ID": String, spec: NodeSpec, description: Description, status: Status, manager_status: Option<Manager> }
    NodeSpec { role: String, availability: String, labels: UserLabels }
    Description { hostname: String, platform: Platform, engine: Engine }
    Platform { architecture: String, os as "OS": String }
    Engine { engine_version: String }
    Status { state: String, addr: String }
    Manager { leader: bool, reachability: String, addr: String }

    Service { id as "ID": String, spec: ServiceSpec, endpoint: Endpoint, update_status: Status }
    ServiceSpec { name: String, labels: UserLabels, mode: Mode, task_template: TaskSpec }
    Mode { global: Option<IgnoredAny>, replicated: Option<IgnoredAny> }
    Endpoint { ports: Vec<Port>, virtual_ips as "VirtualIPs": Vec<VirtualIp> }
    Port { name: String, protocol: String, published_port: u16, publish_mode: String }
    VirtualIp { network_id as "NetworkID": String, addr: String }

    Task {
        id as "ID": String,
        service_id as "ServiceID": String,
        node_id as "NodeID": String,
        slot: u64,
        desired_state: String,
        spec: TaskSpec,
        status: TaskStatus,
        networks_attachments: Vec<Attachment>
    }
    TaskSpec { container_spec: ContainerSpec }
    ContainerSpec { image: String, hostname: String, labels: UserLabels }
    TaskStatus { state: String, container_status: ContainerStatus, port_status: Endpoint }
    ContainerStatus { container_id as "ContainerID": String }
    Attachment { network: NetworkId, addresses: Vec<String> }
    NetworkId { id as "ID": String }
}

impl Mode {
    /// Empty for a job.
    pub(super) fn name(&self) -> &'static str {
        self.global.map(|_| "global").or(self.replicated.map(|_| "replicated")).unwrap_or_default()
    }
}

impl Port {
    pub(super) fn is_tcp(&self) -> bool {
        self.protocol == "tcp"
    }
}
