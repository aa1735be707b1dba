//! Records notification attempts in the event logs of rule groups.
//!
//! *Invariants:* for each state of an alert, this node records only the first delivery and the first of consecutive
//! failures. Resends and repeated failures are not recorded.
//!
//! *Not here:* the log (`alerting::log`).

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;

use super::http::DeliveryError;
use super::{AlertKey, Notifier};
use crate::alerting::GroupKey;
use crate::alerting::command::RecordDelivery;
use crate::alerting::log::Delivery;

/// Timeout of a proposal. It is short because the next batch of alerts waits for the proposal.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Errors are truncated to this length, because every node stores them.
const MAX_ERROR_CHARS: usize = 300;

/// When an alert began to fire, and when it was resolved.
pub(super) type AlertTransitions = (Option<i64>, Option<i64>);

/// Tracks the attempts already recorded for one Alertmanager.
#[derive(Default)]
pub(super) struct DeliveryRecorder(Mutex<RecordedDeliveries>);

#[derive(Default)]
struct RecordedDeliveries {
    delivered: HashMap<AlertKey, AlertTransitions>,
    /// Alerts whose last attempt failed.
    failed: HashMap<AlertKey, AlertTransitions>,
}

impl DeliveryRecorder {
    /// Records the outcome of a request.
    pub(super) async fn record(
        &self,
        notifier: &Notifier,
        url: &str,
        alerts: &[(AlertKey, AlertTransitions)],
        outcome: &Result<(), DeliveryError>,
    ) {
        let error: Option<String> = match outcome {
            Ok(()) => None,
            Err(DeliveryError::Refused(reason) | DeliveryError::Failed(reason)) => {
                Some(reason.chars().take(MAX_ERROR_CHARS).collect())
            }
        };
        let mut groups: BTreeMap<&GroupKey, u64> = BTreeMap::new();
        {
            let mut recorded = self.0.lock();
            for (key, transitions) in alerts {
                let is_new = match &error {
                    None => {
                        recorded.failed.remove(key);
                        recorded.delivered.insert(key.clone(), *transitions) != Some(*transitions)
                    }
                    Some(_) => recorded.failed.insert(key.clone(), *transitions) != Some(*transitions),
                };
                if is_new {
                    *groups.entry(&key.group).or_default() += 1;
                }
            }
        }
        let at = notifier.clock.now_ms();
        let reports = groups.into_iter().map(|(key, alerts)| {
            let delivery = Delivery { at, alertmanager: url.to_owned(), alerts, error: error.clone() };
            RecordDelivery { key: key.clone(), delivery }
        });
        let reports: Vec<RecordDelivery> = reports.collect();
        let propose = |report| tokio::time::timeout(TIMEOUT, notifier.client.propose(report));
        for response in join_all(reports.iter().map(propose)).await {
            // From the outside in: the timeout, the proposal, and the state machine's reply.
            if !matches!(response, Ok(Ok(Ok(())))) {
                tracing::debug!(url, ?response, "cannot record a notification in the alert log");
            }
        }
    }

    /// Drops the alerts that this node no longer sends.
    pub(super) fn retain(&self, is_tracked: impl Fn(&AlertKey) -> bool) {
        let mut recorded = self.0.lock();
        recorded.delivered.retain(|key, _| is_tracked(key));
        recorded.failed.retain(|key, _| is_tracked(key));
    }
}
