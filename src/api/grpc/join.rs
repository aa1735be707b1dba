//! Admits a node to the cluster, or records a member's new address.
//!
//! *Invariants:* a node receives its id only after meta has committed it, and retries with the same id get the same
//! response. A node that still responds is never replaced, and an unreachable node is never admitted.
//!
//! *Not here:* admission rules (`meta::state`), the client side (`node::joining`).

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use crate::meta::{self, ClusterId, Command, Join, MetaReply, State};
use crate::model::NodeId;
use crate::peers;
use crate::proto::v1::failure::Kind as Wire;
use crate::proto::v1::{Address, Failure, JoinReply, JoinRequest, PingRequest};
use crate::raft::ReplicaId;

/// Timeout for checking that a node is reachable.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Proposes the node to meta.
pub async fn join(meta: &meta::Client, request: JoinRequest) -> JoinReply {
    let cluster = match request.cluster.as_str() {
        "" => None,
        id => match uuid::Uuid::parse_str(id) {
            Ok(id) => Some(ClusterId(id)),
            Err(_) => return refuse(Wire::Invalid, format!("cluster id {id:?} is not a valid UUID")),
        },
    };
    record_address(meta, &request);
    let refuse = |kind, text| with_cluster_id(&meta.views.current(), refuse(kind, text));
    if request.node == 0
        && let Err((kind, text)) = check_new_node(meta, &request).await
    {
        return refuse(kind, text);
    }
    let node = NodeId(request.node);
    let join = Join {
        node,
        cluster,
        name: request.name,
        zone: request.zone,
        grpc: request.grpc_address,
        http: request.http_address,
        version: request.version,
        meta_replica: (request.meta_replica != 0).then_some(ReplicaId(request.meta_replica)),
        bucket: request.bucket,
    };
    match meta.propose(Command::Join(join)).await {
        Ok(MetaReply::Joined { node, meta_replica }) => {
            // The leader has applied the join, but this node's replica may not have yet.
            let state = match meta.barrier().await {
                Ok(_) => meta.views.current(),
                Err(e) => return refuse(Wire::Unavailable, e.to_string()),
            };
            admitted(&state, node, meta_replica)
        }
        Ok(MetaReply::Refused(refusal)) => {
            let kind = if meta.is_final(&refusal, node).await { Wire::Invalid } else { Wire::Unavailable };
            refuse(kind, refusal.to_string())
        }
        Ok(_) => refuse(Wire::Internal, "unexpected reply from meta".to_owned()),
        Err(e) => refuse(Wire::Unavailable, e.to_string()),
    }
}

/// Adopts the address a member reports without waiting for meta: if all nodes have moved, no leader can be elected to
/// commit the new addresses. This also covers a node that moves back to its recorded address.
fn record_address(meta: &meta::Client, request: &JoinRequest) {
    let state = meta.views.current();
    let Some(node) = state.nodes.get(&NodeId(request.node)) else { return };
    let is_same_node = state.cluster.is_some_and(|id| id.to_string() == request.cluster)
        && node.meta_replica == Some(ReplicaId(request.meta_replica));
    if is_same_node && !request.grpc_address.is_empty() {
        meta.peers.set_address(node.id, Some(request.grpc_address.clone()));
    }
}

fn with_cluster_id(state: &State, reply: JoinReply) -> JoinReply {
    JoinReply { cluster: state.cluster.map(|id| id.to_string()).unwrap_or_default(), ..reply }
}

/// Checks that a new node and the cluster can reach each other, because the cluster relies on it once it is admitted.
async fn check_new_node(meta: &meta::Client, request: &JoinRequest) -> Result<(), (Wire, String)> {
    let (at, state) = (&request.grpc_address, meta.views.current());
    if let Some(node) = live_node_at_address(meta, request).await {
        return Err((Wire::Invalid, format!("node {node} runs at {at}: two nodes were given one address")));
    }
    if let Some(node) = state.nodes.values().find(|node| host(&node.grpc).is_some_and(|host| host.is_unspecified())) {
        let text = format!("node {:?} advertises no reachable address: start it with grpc_advertise", node.name);
        return Err((Wire::Unavailable, text));
    }
    let is_local = |address: &str| host(address).is_some_and(|host| host.is_loopback());
    // A node that is itself still joining has an empty member list.
    if is_local(at) && !state.nodes.is_empty() && !state.nodes.values().any(|node| is_local(&node.grpc)) {
        let text = format!("the other nodes cannot reach {at}: set grpc_advertise to a reachable address");
        return Err((Wire::Invalid, text));
    }
    peers::listens(at, PROBE_TIMEOUT).await.map_err(|e| {
        let text = format!("cannot connect to the node's advertised address {at} (setting grpc_advertise): {e}");
        (Wire::Unavailable, text)
    })
}

/// Returns the host of an address if it is an IP literal.
fn host(address: &str) -> Option<IpAddr> {
    address.parse().ok().map(|address: SocketAddr| address.ip())
}

/// Returns the member registered at the new node's address if it still responds, which shows that it has not lost its
/// disk.
async fn live_node_at_address(meta: &meta::Client, request: &JoinRequest) -> Option<NodeId> {
    let state = meta.views.current();
    let replica = Some(ReplicaId(request.meta_replica));
    let same = state.nodes.values().find(|node| node.grpc == request.grpc_address && node.meta_replica != replica)?;
    let mut client = meta.peers.client(same.id).ok()?;
    let response = tokio::time::timeout(PROBE_TIMEOUT, client.ping(PingRequest {})).await;
    // A fresh node at that address rejects requests addressed to the old one.
    matches!(response, Ok(Ok(_))).then_some(same.id)
}

fn admitted(state: &State, node: NodeId, meta_replica: ReplicaId) -> JoinReply {
    let others = state.nodes.values().filter(|other| other.id != node && !other.grpc.is_empty());
    JoinReply {
        cluster: state.cluster.map(|id| id.to_string()).unwrap_or_default(),
        node: node.0,
        meta_replica: meta_replica.0,
        bucket: state.bucket.clone(),
        nodes: others.map(|other| Address { node: other.id.0, grpc: other.grpc.clone() }).collect(),
        failure: None,
    }
}

pub(super) fn refuse(kind: Wire, message: String) -> JoinReply {
    JoinReply { failure: Some(Failure::new(kind, message)), ..JoinReply::default() }
}
