//! Readiness of a new node with a shared join list: it waits until no group has a single copy.
//!
//! An installer takes "all ready" for "one may fail", but a new cluster begins with all its groups on the first node.
//!
//! *Invariants:* a node waits only if the cluster has the nodes for more copies, and never for ever.
//!
//! *Not here:* a node that replaces a lost disk (`replacement`).

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{sleep, timeout};

use crate::api::http::Readiness;
use crate::meta::placement::copies;
use crate::meta::{self, NodeStatus};
use crate::raft::Host;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const MAX_WAIT: Duration = Duration::from_secs(300);

/// Idles afterwards, until dropped.
pub(super) async fn report_ready(host: Host, meta: meta::Client, ready: Arc<Readiness>) {
    let copied = async {
        let mut last = 0;
        while let groups @ 1.. = single_copies(&host, &meta).await {
            if std::mem::replace(&mut last, groups) == 0 {
                tracing::info!(groups, "not ready: groups are still being copied to the new nodes");
            }
            sleep(CHECK_INTERVAL).await;
        }
    };
    if timeout(MAX_WAIT, copied).await.is_err() {
        tracing::warn!("some groups would not survive a failure yet: see `metrolith cluster status`");
    }
    ready.set_ready();
    tracing::info!("ready");
    std::future::pending().await
}

async fn single_copies(host: &Host, meta: &meta::Client) -> usize {
    let state = meta.views.current();
    let nodes = state.stateful_nodes().filter(|node| node.status != NodeStatus::Draining && !node.is_lost()).count();
    if nodes.min(copies::desired(state.replication)) < 3 {
        return 0;
    }
    let requests = state
        .groups
        .iter()
        .map(|(group, placement)| meta.members_of(*group, host.group(*group), placement.voting_nodes()));
    join_all(Vec::from_iter(requests))
        .await
        .iter()
        .filter(|members| members.as_ref().is_none_or(|members| members.voters.len() < 3))
        .count()
}
