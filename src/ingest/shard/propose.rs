//! Proposes an entry to a shard that any node may lead.
//!
//! *Invariants:* the entry may be applied several times, also after a failure, so it must be repeatable.
//!
//! *Not here:* appending rows (`ingest::forward::distributor`), retries (the callers).

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;

use super::registry::Shards;
use metrolith_catalog::meta;
use metrolith_formats::proto::v1::ProposeRequest;
use metrolith_model::NodeId;
use metrolith_raft::{GroupId, RaftError};

/// Tries each possible leader in turn, a remote one for at most `attempt_timeout`. Returns the state machine's reply,
/// or `None` if no node accepted the entry.
#[metrolith_macros::boxed]
pub async fn propose_on_leader(
    (me, shards, meta): (NodeId, &Shards, &meta::Client),
    group: GroupId,
    entry: &Bytes,
    attempt_timeout: Duration,
) -> Option<Bytes> {
    let mut candidates: Vec<NodeId> = Vec::new();
    if let Some(local_replica) = shards.get(group) {
        match local_replica.group.propose(entry.clone()).await {
            Ok(applied) => return Some(applied.reply),
            Err(RaftError::NotLeader { leader, .. }) => candidates.extend(leader.map(|(_, peer)| peer.node)),
            Err(_) => {}
        }
    }
    let state = meta.views.current();
    let voters = state.groups.get(&group).map(|placement| placement.voting_nodes()).unwrap_or_default();
    candidates.extend(voters.into_iter().filter(|node| *node != me));
    let mut tried = BTreeSet::new();
    for node in candidates.into_iter().filter(|node| tried.insert(*node)) {
        let Ok(mut client) = meta.peers.client(node) else { continue };
        let proposal = client.propose(ProposeRequest { group: group.0, entry: entry.clone() });
        if let Ok(Ok(response)) = tokio::time::timeout(meta.deadline(attempt_timeout), proposal).await
            && response.get_ref().failure.is_none()
        {
            return Some(response.into_inner().reply);
        }
    }
    None
}
