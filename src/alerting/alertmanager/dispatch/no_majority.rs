//! Raises `MetrolithNoMajority` while this node is alone. No rule can, because rules need a majority.
//!
//! *Invariants:* the alert takes the way of any other that is posted meanwhile, so the cluster learns of it afterwards
//! and sends its resolution.
//!
//! *Not here:* when a node is alone (`standing`), the ruler's built-in alerts (`alerting::notify`).

use std::time::Duration;

use super::context::Context;
use super::standing::{ALONE_AFTER, Mode};
use crate::alertmanager::alert::{Annotations, PostedAlert};
use crate::model::Labels;
use crate::rules::alert::ALERT_NAME;

const RESEND_INTERVAL: Duration = Duration::from_secs(60);
const VALIDITY_MS: i64 = 4 * RESEND_INTERVAL.as_millis() as i64;

const ANNOTATIONS: [(&str, &str); 2] = [
    ("summary", "A node reaches no majority of its cluster."),
    ("description", "Unless the other nodes have a majority, no rule is evaluated. Check them and the network."),
];

/// Runs until dropped.
pub(super) async fn run(context: &Context) {
    let mut standing = context.standing.subscribe();
    while standing.wait_for(|standing| standing.mode == Mode::Alone).await.is_ok() {
        tracing::warn!("no majority: this node notifies by itself, so receivers may get duplicates");
        let starts_at = context.clock.now_ms() - ALONE_AFTER.as_millis() as i64;
        loop {
            raise(context, starts_at, VALIDITY_MS);
            let is_back = standing.wait_for(|standing| matches!(standing.mode, Mode::Waiting | Mode::Majority));
            if tokio::time::timeout(RESEND_INTERVAL, is_back).await.is_ok() {
                break;
            }
        }
        tracing::info!("this node has a majority again");
        raise(context, starts_at, 0);
    }
}

fn raise(context: &Context, starts_at: i64, valid_ms: i64) {
    let Some(tenant) = context.notifier.operator() else { return };
    let labels = [(ALERT_NAME, "MetrolithNoMajority"), ("node", &context.config.node_name), ("severity", "critical")];
    let Some(labels) = context.notifier.built_in_labels(&tenant, &Labels::from_pairs(labels)) else { return };
    let now = context.clock.now_ms();
    let alert = PostedAlert {
        labels,
        annotations: Annotations::from_pairs(ANNOTATIONS),
        generator_url: format!("{}/", context.node_url).into(),
        starts_at: Some(starts_at.min(now)),
        ends_at: Some(now + valid_ms),
    };
    match alert.into_alert(now, 0) {
        Ok(alert) => context.service.hold_alerts(&tenant, &[alert]),
        Err(error) => tracing::error!(error, "cannot raise MetrolithNoMajority: check alerting.alert_relabel_configs"),
    }
}
