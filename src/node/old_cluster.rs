//! Opens a stopped cluster of a release before the previous one.
//!
//! *Terms:* a member is *old* while meta lists it below [`protocol::OLDEST`].
//!
//! *Flow:* in a cluster below that level,
//! 1. a node pings the old members, and exits if one of them still runs its old release;
//! 2. otherwise it announces that the cluster has reached the level (`announce`), so a missing member holds nothing back;
//! 3. its roles start once meta has committed that (`startup`).
//!
//! *Invariants:* until then, the node stores nothing that the old release could not read.
//!
//! *Not here:* keeping out an old member that was only cut off (`raft::peers::old_members`), keeping a new node
//! out of an old cluster (`joining`).

use std::collections::BTreeSet;

use futures::future::join_all;

use metrolith_catalog::meta::{Node, State, protocol};
use metrolith_model::NodeId;
use metrolith_raft::peers::Peers;

/// A node that has just joined replays meta from its beginning. The states before its own entry are outdated.
fn old_members(state: &State, me: NodeId) -> impl Iterator<Item = &Node> {
    let others = state.nodes.values().filter(move |node| state.has_node(me) && node.id != me);
    others.filter(|node| protocol::level_of(&node.version) < protocol::OLDEST)
}

pub(super) fn keep_out(peers: &Peers, state: &State, me: NodeId) {
    peers.set_old_members(BTreeSet::from_iter(old_members(state, me).map(|node| node.id)));
}

/// The level that this node announces as reached, after [`check_stopped`].
pub(super) fn level_to_reach(state: &State, me: NodeId) -> u32 {
    let level = state.protocol_level();
    if state.has_node(me) { level.max(protocol::OLDEST) } else { level }
}

pub(super) fn describe_wait(state: &State, me: NodeId) -> String {
    let names = Vec::from_iter(old_members(state, me).map(|node| node.name.as_str())).join(", ");
    format!("waiting for a majority of upgraded nodes: start the others ({names}) with this release")
}

/// Fails if the cluster still runs an old release.
pub(super) async fn check_stopped(peers: &Peers, state: &State, me: NodeId) -> Result<(), String> {
    if state.protocol_level() >= protocol::OLDEST {
        return Ok(());
    }
    let members = Vec::from_iter(old_members(state, me));
    let mut pings = Vec::new();
    for node in &members {
        let address = peers.address(node.id).unwrap_or_else(|| node.grpc.clone());
        pings.push(async move { peers.version_of(node.id, &address).await });
    }
    let mut running = Vec::new();
    for (node, version) in members.iter().zip(join_all(pings).await) {
        if version.is_some_and(|version| protocol::level_of(&version) < protocol::OLDEST) {
            running.push(node.name.as_str());
        }
    }
    if running.is_empty() {
        return Ok(());
    }
    Err(format!(
        "this release cannot work with the old one that still runs on {}. Stop all nodes, and then start them with \
         this release. To avoid that outage, start this node with its old release again, and upgrade the cluster \
         through each release (docs/upgrading.md#from-an-older-release)",
        running.join(", ")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_member_judges_its_cluster() {
        let mut state = State::default();
        for (id, version) in (1..).zip(["0.1.0", "0.2.0+level.13", "0.3.0+level.14"]) {
            state.nodes.insert(
                NodeId(id),
                Node { id: NodeId(id), grpc: "a:1".into(), version: version.into(), ..Node::default() },
            );
        }
        let verdict = |me| {
            let old = Vec::from_iter(old_members(&state, NodeId(me)).map(|node| node.id.0));
            (old, level_to_reach(&state, NodeId(me)))
        };
        assert_eq!([1, 3, 4].map(verdict), [(vec![2], 14), (vec![1, 2], 14), (vec![], 0)]);
    }
}
