//! Records notification attempts in the event logs of rule groups.
//!
//! *Invariants:* only changes cost a log entry. Resends and repeated failures of the same alert are not recorded.
//!
//! *Not here:* the log (`alerting::log`).

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;

use super::http::Unsent;
use super::{AlertKey, Notifier};
use crate::alerting::GroupKey;
use crate::alerting::command::Report;
use crate::alerting::log::Told;

/// Timeout of a proposal, which delays the next batch of alerts.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Errors are truncated to this length, because every node stores them.
const ERROR_CHARS: usize = 300;

/// When an alert began to fire, and when it was resolved.
pub(super) type News = (Option<i64>, Option<i64>);

/// Tracks the attempts already recorded for one Alertmanager.
#[derive(Default)]
pub(super) struct Reports(Mutex<Known>);

#[derive(Default)]
struct Known {
    told: HashMap<AlertKey, News>,
    /// Changes that could not be delivered.
    failed: HashMap<AlertKey, News>,
}

impl Reports {
    /// Records the outcome of a request.
    pub(super) async fn note(
        &self,
        notifier: &Notifier,
        url: &str,
        alerts: &[(AlertKey, News)],
        sent: &Result<(), Unsent>,
    ) {
        let error: Option<String> = match sent {
            Ok(()) => None,
            Err(Unsent::Refused(why) | Unsent::Failed(why)) => Some(why.chars().take(ERROR_CHARS).collect()),
        };
        let mut groups: BTreeMap<&GroupKey, u64> = BTreeMap::new();
        {
            let mut known = self.0.lock();
            for (key, news) in alerts {
                let is_new = match &error {
                    None => {
                        known.failed.remove(key);
                        known.told.insert(key.clone(), *news) != Some(*news)
                    }
                    Some(_) => known.failed.insert(key.clone(), *news) != Some(*news),
                };
                if is_new {
                    *groups.entry(&key.group).or_default() += 1;
                }
            }
        }
        let at = notifier.clock.now_ms();
        let reports = groups.into_iter().map(|(key, alerts)| {
            let told = Told { at, alertmanager: url.to_owned(), alerts, error: error.clone() };
            Report { key: key.clone(), told }
        });
        let reports: Vec<Report> = reports.collect();
        let propose = |report| tokio::time::timeout(TIMEOUT, notifier.client.propose(report));
        for answer in join_all(reports.iter().map(propose)).await {
            if !matches!(answer, Ok(Ok(Ok(())))) {
                tracing::debug!(url, ?answer, "cannot record a notification in the alert log");
            }
        }
    }

    /// Drops the alerts that this node no longer sends.
    pub(super) fn forget(&self, is_known: impl Fn(&AlertKey) -> bool) {
        let mut known = self.0.lock();
        known.told.retain(|key, _| is_known(key));
        known.failed.retain(|key, _| is_known(key));
    }
}
