//! Makes new nodes wait until no group has a single copy. A new cluster begins with all its groups on the first node.
//!
//! *Invariants:*
//! - While the cluster is founding (`meta::founding`), no node serves a client, scrapes or evaluates a rule, also after
//!   a restart. That wait has no limit: the cluster has no data yet.
//! - A new node of an older cluster with a shared join list delays only its readiness, because an installer takes "all
//!   ready" for "one may fail". It waits only if the cluster has the nodes for more copies, and never for ever.
//!
//! *Not here:* a node that replaces a lost disk (`replacement`).

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::components::Components;
use metrolith_api::http::{Readiness, StartupRouter};
use metrolith_catalog::meta::amendment::Amendment;
use metrolith_catalog::meta::founding::SAFE_COPIES;
use metrolith_catalog::meta::placement::copies;
use metrolith_catalog::meta::{self, NodeStatus, State};
use metrolith_raft::{GroupId, Host};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const MAX_WAIT: Duration = Duration::from_secs(300);

impl Components {
    /// Returns once the cluster is not founding. Whichever node sees all copies first ends that.
    pub(super) async fn await_founding(&self, router: &StartupRouter) {
        let mut reported = String::new();
        while let Some(founders) = self.meta.views.current().founders() {
            if let Some(lack) = self.founding_lacks(founders).await {
                let progress = format!("the new cluster takes no writes until it has three copies: {lack}");
                if progress != reported {
                    tracing::info!("{progress}");
                    router.set_progress(Some(progress.clone()));
                    reported = progress;
                }
            } else if let Err(error) = Amendment::SetFounders(0).propose(&self.meta).await {
                tracing::warn!(%error, "cannot record that the new cluster has its copies, trying again");
            }
            sleep(CHECK_INTERVAL).await;
        }
        router.set_progress(None);
    }

    async fn founding_lacks(&self, founders: usize) -> Option<String> {
        let state = self.meta.views.current();
        if !can_have_copies(&state) {
            // If all have joined, the list names too few nodes with the role `ingest`.
            let joined = state.nodes.values().filter(|node| !node.is_lost()).count();
            return (joined < founders).then(|| format!("{joined} of the {founders} nodes in join have joined"));
        }
        let is_alerting_missing = !state.groups.contains_key(&GroupId::ALERTING);
        let single = single_copies(&self.host, &self.meta, &state).await;
        // Until its change of voters has ended, a group still needs the first node.
        let changing = self.host.groups().iter().filter(|group| group.members().is_joint()).count();
        let groups = single.max(changing) + usize::from(is_alerting_missing);
        (groups > 0).then(|| format!("{groups} groups are still to be copied, which needs all nodes in join"))
    }
}

/// Idles afterwards, until dropped.
pub(super) async fn report_ready(host: Host, meta: meta::Client, ready: Arc<Readiness>) {
    let copied = async {
        let mut last = 0;
        loop {
            let state = meta.views.current();
            let groups = if can_have_copies(&state) { single_copies(&host, &meta, &state).await } else { 0 };
            if groups == 0 {
                return;
            }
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

fn can_have_copies(state: &State) -> bool {
    let nodes = state.stateful_nodes().filter(|node| node.status != NodeStatus::Draining && !node.is_lost()).count();
    nodes.min(copies::desired(state.replication)) >= SAFE_COPIES
}

/// How many groups would not survive the loss of a node, or do not answer.
async fn single_copies(host: &Host, meta: &meta::Client, state: &State) -> usize {
    let requests = state
        .groups
        .iter()
        .map(|(group, placement)| meta.members_of(*group, host.group(*group), placement.voting_nodes()));
    join_all(Vec::from_iter(requests))
        .await
        .iter()
        .filter(|members| members.as_ref().is_none_or(|members| members.voters.len() < SAFE_COPIES))
        .count()
}
