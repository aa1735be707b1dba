//! Admits a node to the cluster, or records a member's new address.
//!
//! *Invariants:* a node receives its id only after meta has committed it. A retry gets the same id, because it repeats
//! `meta_replica`: the id of the node's replica in the meta group. A node that still responds is never replaced. A new
//! node is admitted only if it is reachable.
//!
//! *Not here:* admission rules (`meta::admission`, `meta::state`), the client side (`node::joining`).

use metrolith_catalog::meta::admission::{check_level, check_new_node};
use metrolith_catalog::meta::{self, ClusterId, Command, JoinDetails, MetaReply, State, protocol};
use metrolith_formats::proto::v1::failure::Kind as FailureKind;
use metrolith_formats::proto::v1::{Address, Failure, JoinReply, JoinRequest};
use metrolith_model::NodeId;
use metrolith_raft::ReplicaId;
use metrolith_raft::peers::tls::Tls;

/// Checks a join request and proposes it to meta.
pub(super) async fn join(meta: &meta::Client, request: JoinRequest) -> JoinReply {
    let cluster = match request.cluster.as_str() {
        "" => None,
        id => match uuid::Uuid::parse_str(id) {
            Ok(id) => Some(ClusterId(id)),
            Err(_) => return refuse(FailureKind::Invalid, format!("cluster id {id:?} is not a valid UUID")),
        },
    };
    let refuse = |kind, message| with_cluster_id(&meta.views.current(), refuse(kind, message));
    // A member of the previous release sees for itself that it is too old. Older ones get no entry that would show it.
    if protocol::level_of(&request.version) < protocol::OLDEST
        && let Err(e) = check_level(&meta.views.current(), &request.version)
    {
        return refuse(FailureKind::Invalid, e.message);
    }
    adopt_address(meta, &request);
    // A new node has no id yet and sends 0.
    if let Some(reason) = way_around_logins(&meta.peers.tls(), &request).filter(|_| request.node == 0) {
        return refuse(FailureKind::Invalid, reason.to_owned());
    }
    if request.node == 0
        && let Err(e) = check_new_node(meta, &request).await
    {
        return refuse(e.kind.into(), e.message);
    }
    let node = NodeId(request.node);
    let join = JoinDetails {
        node,
        cluster,
        name: request.name,
        zone: request.zone,
        grpc: request.grpc_address,
        http: request.http_address,
        version: request.version,
        meta_replica: (request.meta_replica != 0).then_some(ReplicaId(request.meta_replica)),
        bucket: meta::bucket_location::as_meant(&meta.views.current(), request.bucket),
    };
    match meta.propose(Command::Join(join)).await {
        Ok(MetaReply::Joined { node, meta_replica }) => {
            // The leader has applied the join, but this node's replica may not have yet.
            let state = match meta.barrier().await {
                Ok(_) => meta.views.current(),
                Err(e) => return refuse(FailureKind::Unavailable, e.to_string()),
            };
            JoinReply { allows_plain: meta.peers.tls().allows_plain(), ..admission_reply(&state, node, meta_replica) }
        }
        Ok(MetaReply::Refused(refusal)) => {
            let kind = if meta.is_permanent_refusal(&refusal, node).await {
                FailureKind::Invalid
            } else {
                FailureKind::Unavailable
            };
            refuse(kind, refusal.to_string())
        }
        Ok(_) => refuse(FailureKind::Internal, "unexpected reply from meta".to_owned()),
        Err(e) => refuse(FailureKind::Unavailable, e.to_string()),
    }
}

/// How a new node would let clients past this node's logins.
fn way_around_logins(tls: &Tls, request: &JoinRequest) -> Option<&'static str> {
    if !tls.authenticates_clients() {
        None
    } else if !tls.has_credentials() {
        Some("this cluster requires logins, so it admits no node until its nodes have a cluster_secret_file")
    } else {
        request.is_open.then_some("this cluster requires logins: give the new node the same web_config_file")
    }
}

/// Adopts the address a member reports without waiting for meta: if all nodes have moved, no leader can be elected to
/// commit the new addresses. An address that meta already lists is adopted too, because the node may have used another
/// one in between.
fn adopt_address(meta: &meta::Client, request: &JoinRequest) {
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

fn admission_reply(state: &State, node: NodeId, meta_replica: ReplicaId) -> JoinReply {
    let others = state.nodes.values().filter(|other| other.id != node && !other.grpc.is_empty());
    JoinReply {
        cluster: state.cluster.map(|id| id.to_string()).unwrap_or_default(),
        node: node.0,
        meta_replica: meta_replica.0,
        bucket: state.bucket.clone(),
        nodes: others.map(|other| Address { node: other.id.0, grpc: other.grpc.clone() }).collect(),
        ..JoinReply::default()
    }
}

pub(super) fn refuse(kind: FailureKind, message: String) -> JoinReply {
    JoinReply { failure: Some(Failure::new(kind, message)), ..JoinReply::default() }
}
