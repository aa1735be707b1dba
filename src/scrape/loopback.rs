//! Targets whose address means a different one on each machine.

use std::collections::BTreeSet;

use url::{Host, Url};

use crate::context::Context;
use crate::target::Target;
use metrolith_model::NodeId;
use metrolith_model::cold::CollectTree;

pub(crate) fn is_on_loopback(target: &Target) -> bool {
    target.unix_socket.is_some() || host_of(&target.url).as_ref().is_some_and(is_loopback)
}

pub(crate) fn spans_machines(context: &Context, nodes: &[NodeId]) -> bool {
    let meta = context.client.meta.views.current();
    let hosts = nodes.iter().filter_map(|node| host_of(&format!("http://{}", meta.nodes.get(node)?.grpc)));
    hosts.filter(|host| !is_loopback(host)).collect_tree::<BTreeSet<_>>().len() > 1
}

fn host_of(url: &str) -> Option<Host> {
    Url::parse(url).ok()?.host().map(|host| host.to_owned())
}

fn is_loopback(host: &Host) -> bool {
    match host {
        Host::Domain(name) => name == "localhost",
        Host::Ipv4(address) => address.is_loopback(),
        Host::Ipv6(address) => address.is_loopback(),
    }
}
