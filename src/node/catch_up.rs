//! Makes a starting node wait until its replicas have applied what the cluster has acknowledged.
//!
//! *Invariants:* a node that reaches no majority of any group keeps waiting.
//!
//! *Not here:* comparing the result with the bucket (`rollback`).

use std::time::Duration;

use futures::future::{join_all, select_all};

use super::components::Components;
use metrolith_catalog::meta;
use metrolith_raft::Group;

/// How long a starting node waits for all its groups to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a starting node waits for current limits before it accepts writes. Meta may have no leader yet.
const LIMITS_TIMEOUT: Duration = Duration::from_secs(2);
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Components {
    /// Applies the limits that were set while this node was down. Stale ones could reject samples for good.
    pub(crate) async fn refresh_limits(&self) {
        match tokio::time::timeout(self.meta.deadline(LIMITS_TIMEOUT), wait_caught_up(&self.meta.group)).await {
            Ok(()) => meta::tenant_limits::publish(&self.meta.views, &self.config),
            Err(_) => tracing::info!("meta has no leader yet; using the tenant limits that this node last saw"),
        }
    }

    /// Waits until the local groups have applied all acknowledged entries. Skips leaderless groups after a timeout.
    pub(crate) async fn catch_up(&self) {
        let all_caught_up = async {
            // Meta goes first, because it lists the groups.
            wait_caught_up(&self.meta.group).await;
            // A stateless node has only just joined, and needs this replica for the API of rules and for HA pairs.
            while self.me.is_stateless && self.host.group(metrolith_raft::GroupId::ALERTING).is_none() {
                tokio::time::sleep(CATCH_UP_POLL_INTERVAL).await;
            }
            join_all(self.groups().iter().map(wait_caught_up)).await
        };
        if tokio::time::timeout(CATCH_UP_TIMEOUT, all_caught_up).await.is_ok() {
            return;
        }
        tracing::warn!("some groups are behind or have no leader yet");
        let groups = self.groups();
        // Wait for at least one group. If an isolated node reported ready, a rolling restart would stop the next node.
        select_all(groups.iter().map(|group| Box::pin(wait_caught_up(group)))).await;
        // Lagging replicas delay readiness for the same reason. Skip leaderless groups, which may not recover soon.
        join_all(groups.iter().map(|group| async move {
            while group.leader().is_some() && group.read_index().await.is_err() {
                tokio::time::sleep(CATCH_UP_POLL_INTERVAL).await;
            }
        }))
        .await;
    }

    /// The local groups that still exist in meta.
    fn groups(&self) -> Vec<Group> {
        let state = self.meta.views.current();
        self.host.groups().into_iter().filter(|group| state.has_group(group.id())).collect()
    }
}

/// Waits until a group has applied all previously acknowledged entries.
async fn wait_caught_up(group: &Group) {
    while let Err(e) = group.read_index().await {
        tracing::debug!(group = group.id().0, error = %e, "still catching up");
        tokio::time::sleep(CATCH_UP_POLL_INTERVAL).await;
    }
}
