//! Bootstraps a cluster from nodes that share one `join` list. The first node in the list creates it, exactly once.
//!
//! *Invariants:* the first node bootstraps only after every other listed node has sent a join request with the same
//! list, which proves that the sender has no cluster. Requests from members of a cluster do not count, so a first node
//! that lost its disk joins like any other node. The first node waits for unreachable nodes.
//!
//! *Not here:* sending join requests (`node::joining`), a node without a `join` list (`node::startup`).

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Context, anyhow, bail};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::joining::{self, JoinedCluster};
use super::startup::GrpcSocket;
use metrolith_api::grpc::PreJoinService;
use metrolith_formats::proto::v1::JoinRequest;
use metrolith_model::cold::CollectTree;
use metrolith_raft::peers::{self, Peers};

/// The addresses in the `join` setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct JoinList {
    /// All addresses, in configured order.
    pub all: Vec<String>,
    /// All addresses except this node's.
    pub others: Vec<String>,
}

impl JoinList {
    /// Parses the setting. `me` is this node's advertised address.
    pub(super) fn parse(join: &str, me: &str) -> Self {
        let all: Vec<String> = join.split(',').map(str::trim).filter(|a| !a.is_empty()).map(str::to_owned).collect();
        let others = all.iter().filter(|address| *address != me).cloned().collect();
        Self { all, others }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// How many different addresses the list has.
    pub(super) fn node_count(&self) -> usize {
        self.all.iter().collect_tree::<BTreeSet<_>>().len()
    }

    /// Whether this node is first in the list, and so bootstraps the cluster if none exists.
    pub(super) fn is_first(&self) -> bool {
        self.all.first().is_some_and(|first| !self.others.contains(first))
    }
}

/// Tracks the listed nodes that have not sent a join request yet.
#[derive(Debug)]
struct BootstrapBarrier {
    list: Vec<String>,
    missing: Mutex<BTreeSet<String>>,
    complete: Notify,
}

impl BootstrapBarrier {
    fn new(join_list: &JoinList) -> Self {
        let missing = join_list.others.iter().cloned().collect_tree();
        Self { list: join_list.all.clone(), missing: Mutex::new(missing), complete: Notify::new() }
    }

    /// Records a join request, and returns the reason why the sender must retry.
    fn handle_join(&self, request: &JoinRequest) -> String {
        let (node, local_list) = (&request.grpc_address, self.list.join(","));
        if request.node != 0 || node.is_empty() {
            // The sender only announces its address as a member, or asks for the cluster's level (`joining`).
            return "this node has no cluster yet".to_owned();
        }
        if request.join != self.list {
            let remote_list = request.join.join(",");
            let reason = format!("join lists differ: this node has {local_list}, {node} has {remote_list}");
            tracing::warn!(
                node,
                there = remote_list,
                here = local_list,
                "setting join differs on another node: cannot create a cluster with it"
            );
            return reason;
        }
        let mut missing = self.missing.lock();
        if missing.remove(node) {
            let missing = missing.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
            match missing.is_empty() {
                true => tracing::info!(node, "all nodes are up, creating the cluster"),
                false => tracing::info!(node, "waiting for {missing} before creating the cluster"),
            }
        }
        if missing.is_empty() {
            self.complete.notify_one();
            return "the cluster is being created".to_owned();
        }
        let missing = missing.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
        format!("no cluster yet: waiting for {missing} to start or to report an existing cluster")
    }
}

/// Joins the other nodes' cluster. Returns `None` once it is certain that they have none.
pub(super) async fn join_or_await_bootstrap(
    peers: &Peers,
    socket: &GrpcSocket,
    join_list: &JoinList,
    request: &JoinRequest,
) -> anyhow::Result<Option<JoinedCluster>> {
    if join_list.others.is_empty() {
        bail!("setting join names only this node: omit it to create a single-node cluster");
    }
    if request.bucket.is_empty() {
        bail!("setting bucket: required on the first node in join, which sets the bucket for the cluster");
    }
    let barrier = Arc::new(BootstrapBarrier::new(join_list));
    let server_barrier = Arc::clone(&barrier);
    let service = PreJoinService::new(move |request: &JoinRequest| server_barrier.handle_join(request));
    let socket = socket.try_clone().context("share the gRPC socket")?;
    let server = socket.serve(peers::server().add_service(service.server()), true);
    tracing::info!(others = ?join_list.others, "joining the other nodes' cluster, or creating one if they have none");
    tokio::select! {
        biased;
        joined = joining::join(peers, &join_list.others, request) => joined.map(Some),
        () = barrier.complete.notified() => Ok(None),
        result = server => Err(anyhow!("the gRPC server ended while waiting for a cluster: {result:?}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIST: &str = "n0:9095, n1:9095,n2:9095,";

    fn join_request(from: &str, list: &str) -> JoinRequest {
        let join = JoinList::parse(list, from).all;
        JoinRequest { grpc_address: from.to_owned(), join, ..JoinRequest::default() }
    }

    fn complete(barrier: &BootstrapBarrier) -> bool {
        barrier.missing.lock().is_empty()
    }

    #[test]
    fn only_the_first_listed_node_bootstraps() {
        let first = JoinList::parse(LIST, "n0:9095");
        assert!(first.is_first() && first.others == ["n1:9095", "n2:9095"]);
        assert!(!JoinList::parse(LIST, "n1:9095").is_first());
        assert!(!JoinList::parse(LIST, "n3:9095").is_first(), "an unlisted node never bootstraps");
        assert_eq!([first.node_count(), JoinList::parse("a:1,b:1,b:1", "a:1").node_count()], [3, 2]);
        assert!(JoinList::parse(" ,", "n0:9095").is_empty() && !JoinList::parse("", "n0:9095").is_first());
    }

    #[test]
    fn bootstrap_waits_for_a_join_request_from_every_listed_node() {
        let barrier = BootstrapBarrier::new(&JoinList::parse(LIST, "n0:9095"));
        let response = barrier.handle_join(&join_request("n1:9095", LIST));
        assert!(response.contains("n2:9095") && !response.contains("n1:9095"), "{response}");
        barrier.handle_join(&join_request("n1:9095", LIST));
        barrier.handle_join(&join_request("n9:9095", LIST));
        assert!(!complete(&barrier), "duplicate and unlisted senders do not count");
        barrier.handle_join(&join_request("n2:9095", LIST));
        assert!(complete(&barrier));
    }

    #[test]
    fn a_node_with_another_list_does_not_count() {
        let barrier = BootstrapBarrier::new(&JoinList::parse("n0:9095,n1:9095", "n0:9095"));
        for list in ["n1:9095,n0:9095", "n0:9095,n1:9095,n2:9095", ""] {
            let response = barrier.handle_join(&join_request("n1:9095", list));
            assert!(response.contains("lists differ"), "{response}");
            assert!(!complete(&barrier), "{list}");
        }
        barrier.handle_join(&join_request("n1:9095", "n0:9095,n1:9095"));
        assert!(complete(&barrier));
    }
}
