//! Announces this node's external labels, and publishes those under which the cluster sends.
//!
//! *Invariants:* a node that starts publishes nothing until its replica has caught up, so it never sends under labels
//! of the past. A node that sends nothing under external labels has no say in them.
//!
//! *Not here:* which labels win (`alerting::replicated::external_labels`).

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::queue::Context;
use metrolith_alerting::messages::AnnounceLabels;
use metrolith_model::{Labels, NodeId};

const INTERVAL: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn run(context: Arc<Context>, published: watch::Sender<Option<Labels>>) {
    loop {
        let is_starting = published.borrow().is_none();
        let limit = context.meta.deadline(TIMEOUT);
        match timeout(limit, agree(&context, is_starting)).await.unwrap_or_else(|_| Err("timed out".into())) {
            Ok(labels) => _ = published.send_if_modified(|old| old.replace(labels.clone()) != Some(labels)),
            Err(error) => tracing::debug!(error, "cannot agree on the external labels, trying again"),
        }
        sleep(INTERVAL).await;
    }
}

async fn agree(context: &Context, is_starting: bool) -> Result<Labels, String> {
    let (alerting, labels) = (&context.alerting, context.config.reloaded().config.external_labels.clone());
    if is_starting {
        context.meta.barrier().await.map_err(|e| e.to_string())?;
    }
    let meta = context.meta.views.current();
    let recorded = alerting.state.read().external_labels.clone();
    let has_left = |node: &u64| *node < meta.next_node && !meta.has_node(NodeId(*node));
    let departed = Vec::from_iter(recorded.by_node.keys().copied().filter(has_left));
    let is_recorded = recorded.by_node.get(&context.me.0).is_some_and(|own| own.labels == labels);
    if is_starting || !is_recorded || !departed.is_empty() {
        let reply = alerting.propose(&AnnounceLabels { node: context.me.0, labels, departed }).await;
        reply.map_err(|e| e.to_string())?.map_err(|e| e.to_string())?;
        alerting.barrier().await.map_err(|e| e.to_string())?;
    }
    Ok(Labels::from_pairs(&alerting.state.read().external_labels.in_force))
}
