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

use super::Refused;
use super::identity::Identity;
use crate::model::NodeId;
use crate::peers::Peers;
use crate::proto::v1::failure::Kind;
use crate::proto::v1::{JoinReply, JoinRequest};
use crate::raft::ReplicaId;

/// Initial and maximum delay between rounds over the addresses. The delay doubles each round.
const WAITS: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(5));

/// Timeout of one request. The cluster may be electing a leader.
const ANSWER: Duration = Duration::from_secs(10);

/// The result of a successful join.
pub struct Joined {
    pub identity: Identity,
    /// The gRPC addresses of the cluster's nodes.
    pub nodes: Vec<(NodeId, String)>,
}

/// Tries the addresses in turn until one accepts or rejects the request.
pub async fn join(peers: &Peers, addresses: &[String], request: &JoinRequest) -> anyhow::Result<Joined> {
    let mut wait = WAITS.0;
    loop {
        for address in addresses {
            match ask(peers, address, request).await? {
                Said::Yes(reply) => return joined(reply),
                Said::No(refusal) => return Err(Refused(format!("join {address}: {}", refusal.why)).into()),
                Said::NotYet(reason) => tracing::info!(address, reason, "cannot join yet"),
            }
        }
        tokio::time::sleep(wait).await;
        wait = (wait * 2).min(WAITS.1);
    }
}

/// Announces a member's address to all `addresses` concurrently. Returns `Some(Err)` if its cluster rejects it or only
/// other clusters respond, and `None` if there is no definite response.
pub async fn tell(
    peers: &Peers,
    addresses: impl Iterator<Item = String>,
    request: &JoinRequest,
) -> Option<Result<(), Refusal>> {
    let asked = addresses.map(|address| async move { (ask(peers, &address, request).await, address) });
    let mut answers: FuturesUnordered<_> = asked.collect();
    let mut by_another = None;
    while let Some((answer, address)) = answers.next().await {
        match answer {
            Ok(Said::Yes(_)) => return Some(Ok(())),
            Ok(Said::No(refusal)) if refusal.cluster == request.cluster => return Some(Err(refusal)),
            Ok(Said::No(refusal)) => by_another = Some(Err(refusal)),
            Ok(Said::NotYet(reason)) => tracing::debug!(address, reason, "cannot announce this node's address"),
            Err(e) => tracing::warn!(address, error = %e, "cannot announce this node's address"),
        }
    }
    by_another
}

/// A permanent rejection.
#[derive(Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The responder's cluster id. Earlier releases leave it empty.
    pub cluster: String,
    pub why: String,
}

/// The outcome of one join request.
enum Said {
    Yes(JoinReply),
    No(Refusal),
    /// A transient failure, with its reason.
    NotYet(String),
}

/// Sends one request. An error means that no request to this address can ever succeed.
async fn ask(peers: &Peers, address: &str, request: &JoinRequest) -> anyhow::Result<Said> {
    let mut client = peers.at(address).map_err(|e| anyhow!("setting join: {e}"))?;
    let answer = match tokio::time::timeout(ANSWER, client.join(request.clone())).await {
        Err(_) => return Ok(Said::NotYet("request timed out".to_owned())),
        Ok(Err(status)) if status.code() == Code::Unimplemented => bail!("join {address}: {}", status.message()),
        // gRPC reports an HTTP/1.1 response with this message.
        Ok(Err(status)) if status.message().contains("invalid compression flag") => {
            return Ok(Said::NotYet("it speaks HTTP, not gRPC: name the other node's `grpc` address".to_owned()));
        }
        Ok(Err(status)) => return Ok(Said::NotYet(status.message().to_owned())),
        Ok(Ok(reply)) => reply.into_inner(),
    };
    Ok(match answer.failure {
        Some(failure) if failure.kind() == Kind::Invalid => {
            Said::No(Refusal { cluster: answer.cluster, why: failure.message })
        }
        Some(failure) => Said::NotYet(failure.message),
        None => Said::Yes(answer),
    })
}

fn joined(reply: JoinReply) -> anyhow::Result<Joined> {
    if reply.node == 0 || reply.cluster.is_empty() || reply.meta_replica == 0 {
        bail!("the join response has no node id: does the cluster run a different release?");
    }
    let (node, replica) = (NodeId(reply.node), ReplicaId(reply.meta_replica));
    let nodes = reply.nodes.into_iter().map(|at| (NodeId(at.node), at.grpc)).collect();
    Ok(Joined { identity: Identity::new(reply.cluster, node, replica, reply.bucket), nodes })
}
