//! Checks a new node before it is proposed to meta.
//!
//! *Invariants:* a member that still responds is never replaced, and an unreachable node is never admitted. A single
//! node gets no partner while its data directory holds the bucket. A node retries after `Unavailable`, and gives up
//! after `Invalid`.
//!
//! *Not here:* names and buckets, which `state` checks when it applies the join.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::bucket_location;
use super::client::Client;
use super::cluster::Node;
use super::command::Command;
use super::protocol;
use super::roles::roles_of;
use super::state::State;
use metrolith_formats::proto::v1::{JoinRequest, PingRequest};
use metrolith_model::NodeId;
use metrolith_model::error::{Error, Kind};
use metrolith_raft::ReplicaId;
use metrolith_raft::peers;

/// Timeout for checking that a node is reachable.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Part of the error of [`check_level`]. Joining nodes look for it, also in the replies of the previous release.
pub const LEVEL_REACHED: &str = "but the cluster has reached";

/// Checks that a new node and the cluster can reach and understand each other, because the cluster relies on it once it
/// is admitted.
#[metrolith_macros::boxed]
pub async fn check_new_node(meta: &Client, request: &JoinRequest) -> Result<(), Error> {
    check_level(&meta.views.current(), &request.version)?;
    if roles_of(&request.version).is_stateless() {
        check_stateless(&meta.views.current(), &request.name)?;
    }
    remove_predecessors(meta, request).await?;
    let (address, meta_replica) = (&request.grpc_address, ReplicaId(request.meta_replica));
    if let Some(node) = live_node_at_address(meta, address, meta_replica).await {
        return Err(Error::new(
            Kind::Invalid,
            format!("node {node} runs at {address}: two nodes were given one address"),
        ));
    }
    check_addresses(&meta.views.current(), address)?;
    peers::check_listening(address, PROBE_TIMEOUT).await.map_err(|e| {
        let text = format!("cannot connect to the node's advertised address {address} (setting grpc_advertise): {e}");
        Error::new(Kind::Unavailable, text)
    })?;
    // A larger cluster must be able to replace its nodes wherever its bucket is.
    if meta.views.current().stateful_nodes().count() == 1 && !roles_of(&request.version).is_stateless() {
        bucket_location::keep_apart(meta, Some(address)).await?;
    }
    Ok(())
}

/// An older node would fail at the first entry or snapshot that it does not know, and hold back the cluster's level.
pub fn check_level(state: &State, version: &str) -> Result<(), Error> {
    let (node, cluster) = (protocol::level_of(version), state.protocol_level());
    if node >= cluster {
        return Ok(());
    }
    let text = format!("this node has protocol level {node}, {LEVEL_REACHED} {cluster}: upgrade this node");
    Err(Error::new(Kind::Invalid, text))
}

fn check_stateless(state: &State, name: &str) -> Result<(), Error> {
    // It would count as that node's replacement, but could not take its replicas.
    if state.stateful_nodes().any(|node| node.name == name) {
        let text =
            format!("the cluster has a node {name:?} with the role ingest: choose another node_name, or remove it");
        return Err(Error::new(Kind::Invalid, text));
    }
    Ok(())
}

/// Removes the dead stateless nodes that have the new node's name or address.
async fn remove_predecessors(meta: &Client, request: &JoinRequest) -> Result<(), Error> {
    let state = meta.views.current();
    for node in state.nodes.values() {
        if is_predecessor(node, request) && !responds(meta, node.id).await {
            meta.propose(Command::RemoveNode { node: node.id, force: false }).await?;
            meta.barrier().await.map_err(|e| Error::new(Kind::Unavailable, e.to_string()))?;
        }
    }
    Ok(())
}

fn is_predecessor(node: &Node, request: &JoinRequest) -> bool {
    let is_retry = node.meta_replica == Some(ReplicaId(request.meta_replica));
    node.is_stateless() && !is_retry && (node.name == request.name || node.grpc == request.grpc_address)
}

fn check_addresses(state: &State, address: &str) -> Result<(), Error> {
    if let Some(node) = state.nodes.values().find(|node| host(&node.grpc).is_some_and(|host| host.is_unspecified())) {
        let text = format!("node {:?} advertises no reachable address: start it with grpc_advertise", node.name);
        return Err(Error::new(Kind::Unavailable, text));
    }
    let is_local = |address: &str| host(address).is_some_and(|host| host.is_loopback());
    // `state.nodes` is empty if the node that runs this check is itself still joining.
    if is_local(address) && !state.nodes.is_empty() && !state.nodes.values().any(|node| is_local(&node.grpc)) {
        let text = format!("the other nodes cannot reach {address}: set grpc_advertise to a reachable address");
        return Err(Error::new(Kind::Invalid, text));
    }
    Ok(())
}

/// Returns the host of an address if it is an IP literal.
fn host(address: &str) -> Option<IpAddr> {
    address.parse().ok().map(|address: SocketAddr| address.ip())
}

/// Returns the member registered at the new node's address, if that member still responds. A response shows that the
/// member has not lost its disk.
async fn live_node_at_address(meta: &Client, address: &str, meta_replica: ReplicaId) -> Option<NodeId> {
    let state = meta.views.current();
    // A member with the same meta replica id is the new node itself, which is retrying its join.
    let existing = state.nodes.values().find(|node| node.grpc == address && node.meta_replica != Some(meta_replica))?;
    responds(meta, existing.id).await.then_some(existing.id)
}

async fn responds(meta: &Client, node: NodeId) -> bool {
    let Ok(mut client) = meta.peers.client(node) else { return false };
    let limit = meta.peers.timing().reply_deadline(node, PROBE_TIMEOUT);
    let response = tokio::time::timeout(limit, client.ping(PingRequest {})).await;
    // A fresh node at the same address rejects requests addressed to the old one.
    matches!(response, Ok(Ok(_)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_node_needs_the_level_of_the_oldest_member() {
        let refusal = |members: &[&str], joining| {
            let mut state = State::default();
            for (id, version) in (1..).zip(members) {
                let node = Node { grpc: "a.example:1".into(), version: (*version).into(), ..Node::default() };
                state.nodes.insert(NodeId(id), node);
            }
            check_level(&state, joining).err().map(|e| (e.kind, e.message))
        };
        let (first, older, newer) = ("0.1.0", "0.1.0+level.9", "0.1.0+level.10");
        for (members, joining) in [(&[][..], first), (&[older], newer), (&[newer], newer), (&[older, newer], older)] {
            assert_eq!(refusal(members, joining), None, "{members:?} {joining}");
        }
        let text = "this node has protocol level 9, but the cluster has reached 10: upgrade this node";
        assert_eq!(refusal(&[newer], older), Some((Kind::Invalid, text.into())));
        assert!(refusal(&[older, newer], first).is_some());
        let after_a_downgrade = [older, "0.1.0+level.10.reached.10"];
        assert_eq!(refusal(&after_a_downgrade, older), Some((Kind::Invalid, text.into())));
    }

    #[test]
    fn a_stateless_node_replaces_no_stateful_node() {
        let refusal = |name: &str| {
            let member = Node { name: "a".into(), ..Node::default() };
            assert!(!is_predecessor(&member, &JoinRequest { name: name.into(), ..JoinRequest::default() }));
            let state = State { nodes: [(NodeId(1), member)].into(), ..State::default() };
            check_stateless(&state, name).err().map(|e| e.kind)
        };
        assert_eq!(refusal("a"), Some(Kind::Invalid));
        assert_eq!(refusal("b"), None);
    }

    #[test]
    fn a_node_joins_only_with_addresses_that_both_sides_can_reach() {
        for (member, joining, refusal) in [
            (None, "127.0.0.1:2", None),
            (Some("127.0.0.1:1"), "127.0.0.1:2", None),
            (Some("a.example:1"), "b.example:1", None),
            (Some("a.example:1"), "[::1]:2", Some(Kind::Invalid)),
            (Some("0.0.0.0:1"), "b.example:1", Some(Kind::Unavailable)),
        ] {
            let mut state = State::default();
            let node = member.map(|grpc| Node { grpc: grpc.to_owned(), ..Default::default() });
            state.nodes.extend(node.map(|node| (NodeId(1), node)));
            assert_eq!(check_addresses(&state, joining).err().map(|e| e.kind), refusal, "{member:?} {joining}");
        }
    }
}
