//! Sends join requests, either to join a cluster or to announce this node's current address.
//!
//! *Invariants:* requests are idempotent: a node that has an id keeps it. A rejection is final; unreachable nodes are
//! retried.
//!
//! *Not here:* serving join requests (`api::grpc::join`), applying them (`meta::state`).

use std::time::Duration;

use anyhow::{anyhow, bail};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tonic::Code;

use super::PermanentFailure;
use super::identity::NodeIdentity;
use metrolith_catalog::meta::{admission, protocol};
use metrolith_env::Backoff;
use metrolith_formats::proto::v1::failure::Kind;
use metrolith_formats::proto::v1::{JoinReply, JoinRequest};
use metrolith_model::NodeId;
use metrolith_raft::ReplicaId;
use metrolith_raft::peers::{self, Peers};

/// Between rounds over the addresses.
const RETRY_BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(250), Duration::from_secs(5));

/// Timeout of one request. The cluster may be electing a leader.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of a successful join.
pub(super) struct JoinedCluster {
    pub identity: NodeIdentity,
    /// The gRPC addresses of the cluster's nodes.
    pub nodes: Vec<(NodeId, String)>,
    /// Some of them do not authenticate.
    pub allows_plain: bool,
}

/// Tries the addresses in turn until one accepts or rejects the request.
pub(super) async fn join(peers: &Peers, addresses: &[String], request: &JoinRequest) -> anyhow::Result<JoinedCluster> {
    let mut backoff = RETRY_BACKOFF;
    loop {
        for address in addresses {
            match join_unless_old(peers, address, request).await? {
                JoinOutcome::Accepted(reply) => return parse_join_reply(reply),
                JoinOutcome::Rejected(refusal) => {
                    return Err(PermanentFailure(format!("join {address}: {}", refusal.reason)).into());
                }
                JoinOutcome::Deferred(JoinRejection { reason, .. }) | JoinOutcome::Retry(reason) => {
                    tracing::info!(address, reason, "cannot join yet")
                }
            }
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// An old cluster would admit this node, and then lack its vote (`old_cluster`). No reply tells a cluster's level, so this
/// first asks as a node that is too old, and that no cluster admits, because it has no address.
async fn join_unless_old(peers: &Peers, address: &str, request: &JoinRequest) -> anyhow::Result<JoinOutcome> {
    let version = protocol::version_of_level(protocol::OLDEST - 1);
    let probe = JoinRequest { version, grpc_address: String::new(), ..request.clone() };
    match send_request(peers, address, &probe).await? {
        JoinOutcome::Rejected(refusal) | JoinOutcome::Deferred(refusal)
            if !refusal.cluster.is_empty() && !refusal.reason.contains(admission::LEVEL_REACHED) =>
        {
            let reason = "its cluster is older than release 0.3.0: upgrade it first (docs/upgrading.md)";
            Ok(JoinOutcome::Retry(reason.to_owned()))
        }
        JoinOutcome::Retry(reason) => Ok(JoinOutcome::Retry(reason)),
        _ => send_request(peers, address, request).await,
    }
}

/// Announces a member's address to all `addresses` concurrently. Returns `Some(Err)` if its cluster rejects it or only
/// other clusters respond, and `None` if there is no definite response.
pub(super) async fn announce(
    peers: &Peers,
    addresses: impl Iterator<Item = String>,
    request: &JoinRequest,
) -> Option<Result<(), JoinRejection>> {
    let requests = addresses.map(|address| async move { (send_request(peers, &address, request).await, address) });
    let mut responses: FuturesUnordered<_> = requests.collect();
    let mut foreign_rejection = None;
    while let Some((response, address)) = responses.next().await {
        match response {
            Ok(JoinOutcome::Accepted(_)) => return Some(Ok(())),
            Ok(JoinOutcome::Rejected(refusal)) if refusal.cluster == request.cluster => return Some(Err(refusal)),
            Ok(JoinOutcome::Rejected(refusal)) => foreign_rejection = Some(Err(refusal)),
            Ok(JoinOutcome::Deferred(JoinRejection { reason, .. }) | JoinOutcome::Retry(reason)) => {
                tracing::debug!(address, reason, "cannot announce this node's address")
            }
            Err(e) => tracing::warn!(address, error = %e, "cannot announce this node's address"),
        }
    }
    foreign_rejection
}

/// Why a node has not accepted a request.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct JoinRejection {
    /// The responder's cluster id, if it has one yet.
    pub cluster: String,
    pub reason: String,
}

/// The outcome of one join request.
enum JoinOutcome {
    Accepted(JoinReply),
    Rejected(JoinRejection),
    /// The node has answered, and may accept the request later.
    Deferred(JoinRejection),
    /// No answer, with the reason.
    Retry(String),
}

/// Sends one request. An error means that no request to this address can ever succeed.
async fn send_request(peers: &Peers, address: &str, request: &JoinRequest) -> anyhow::Result<JoinOutcome> {
    let mut client = peers.at(address).map_err(|e| anyhow!("setting join: {e}"))?;
    let response = match tokio::time::timeout(peers.timing().deadline(REQUEST_TIMEOUT), client.join(request.clone()))
        .await
    {
        Err(_) => return Ok(JoinOutcome::Retry("request timed out".to_owned())),
        Ok(Err(status)) if status.code() == Code::Unimplemented => {
            bail!("join {address}: {}; name the other node's `grpc` address, not `http`", status.message().trim())
        }
        // gRPC reports an HTTP/1.1 response with this message.
        Ok(Err(status)) if status.message().contains("invalid compression flag") => {
            return Ok(JoinOutcome::Retry("it speaks HTTP, not gRPC: name the other node's `grpc` address".to_owned()));
        }
        Ok(Err(status)) if hangs_up_on_strangers(peers, address, &status).await => {
            let reason = "it closes the connection. If that node has logins, a secret or grpc_tls, give both nodes the same \
                          cluster_secret_file, or grpc_tls (docs/security.md#between-nodes)";
            return Ok(JoinOutcome::Retry(reason.to_owned()));
        }
        Ok(Err(status)) => return Ok(JoinOutcome::Retry(status.message().to_owned())),
        Ok(Ok(reply)) => reply.into_inner(),
    };
    Ok(match response.failure {
        Some(failure) if failure.kind() == Kind::Invalid => {
            JoinOutcome::Rejected(JoinRejection { cluster: response.cluster, reason: failure.message })
        }
        Some(failure) => JoinOutcome::Deferred(JoinRejection { cluster: response.cluster, reason: failure.message }),
        None => JoinOutcome::Accepted(response),
    })
}

/// Whether a request without credentials has failed in the transport, although the port is open.
async fn hangs_up_on_strangers(peers: &Peers, address: &str, status: &tonic::Status) -> bool {
    !peers.tls().has_credentials()
        && std::error::Error::source(status).is_some()
        && peers::check_listening(address, REQUEST_TIMEOUT).await.is_ok()
}

fn parse_join_reply(reply: JoinReply) -> anyhow::Result<JoinedCluster> {
    if reply.node == 0 || reply.cluster.is_empty() || reply.meta_replica == 0 {
        bail!("the join response has no node id: does the cluster run a different release?");
    }
    let (node, replica) = (NodeId(reply.node), ReplicaId(reply.meta_replica));
    let nodes = reply.nodes.into_iter().map(|address| (NodeId(address.node), address.grpc)).collect();
    let identity = NodeIdentity::new(reply.cluster, node, replica, reply.bucket);
    Ok(JoinedCluster { identity, nodes, allows_plain: reply.allows_plain })
}
