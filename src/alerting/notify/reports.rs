//! Records notification attempts in the event logs of rule groups.
//!
//! *Invariants:* for each state of an alert, this node records only the first delivery, the first of consecutive
//! failures, and the delivery that ends them. Other resends and repeated failures are not recorded.
//!
//! *Not here:* the log (`alerting::replicated::log`).

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use futures::future::join_all;

use super::notification::{AlertKey, Notification};
use crate::replicated::client::Client;
use crate::replicated::command::RecordDelivery;
use crate::replicated::definition::GroupKey;
use crate::replicated::log::{Delivery, fingerprint};

/// Timeout of a proposal. It is short because the next batch of alerts waits for the proposal. On slow disks
/// the entry still commits afterwards.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Errors are truncated to this length, because every node stores them.
const MAX_ERROR_CHARS: usize = 300;

/// When an alert began to fire, and when it was resolved.
type AlertTransitions = (i64, Option<i64>);

/// The attempts of one queue that are already recorded.
#[derive(Default)]
pub(super) struct DeliveryRecorder {
    delivered: HashMap<AlertKey, AlertTransitions>,
    /// Alerts whose last attempt failed.
    failed: HashMap<AlertKey, AlertTransitions>,
    last_error: Option<String>,
}

impl DeliveryRecorder {
    /// Notes the outcome of a request, and returns the events to propose.
    pub(super) fn record(
        &mut self,
        url: &str,
        alerts: &[Notification],
        error: Option<&str>,
        at: i64,
    ) -> Vec<RecordDelivery> {
        let error: Option<String> = error.map(|error| error.chars().take(MAX_ERROR_CHARS).collect());
        self.last_error = error.clone().or(self.last_error.take());
        let mut groups: BTreeMap<&GroupKey, Vec<u64>> = BTreeMap::new();
        for alert in alerts {
            let AlertKey::Rule { group, labels, .. } = &alert.key else { continue };
            let has_recovered = error.is_none() && self.failed.remove(&alert.key).is_some();
            let recorded = if error.is_none() { &mut self.delivered } else { &mut self.failed };
            let transitions = (alert.starts_at, alert.resolved_at);
            if recorded.insert(alert.key.clone(), transitions) != Some(transitions) || has_recovered {
                groups.entry(&**group).or_default().push(fingerprint(labels));
            }
        }
        let reports = groups.into_iter().map(|(key, fingerprints)| {
            let (alerts, fingerprints) = (fingerprints.len() as u64, fingerprints.into());
            let delivery = Delivery { at, alertmanager: url.to_owned(), alerts, fingerprints, error: error.clone() };
            RecordDelivery { key: key.clone(), delivery }
        });
        reports.collect()
    }

    /// The last error, as long as the alert of some rule is undelivered.
    pub(super) fn failure(&self) -> Option<String> {
        self.last_error.clone().filter(|_| !self.failed.is_empty())
    }

    /// Drops an alert that needs no sending any more.
    pub(super) fn forget_failure(&mut self, key: &AlertKey) {
        self.failed.remove(key);
    }

    /// Drops the alerts that this node no longer sends.
    pub(super) fn retain(&mut self, is_tracked: impl Fn(&AlertKey) -> bool) {
        self.delivered.retain(|key, _| is_tracked(key));
        self.failed.retain(|key, _| is_tracked(key));
    }
}

pub(super) async fn propose(client: &Client, reports: Vec<RecordDelivery>) {
    for response in join_all(reports.iter().map(|report| tokio::time::timeout(TIMEOUT, client.propose(report)))).await {
        // From the outside in: the timeout, the proposal, and the state machine's reply.
        if !matches!(response, Ok(Ok(Ok(())))) {
            tracing::debug!(?response, "cannot record a notification in the alert log");
        }
    }
}
