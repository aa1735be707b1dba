//! Alertmanager discovery, and a send queue for each Alertmanager.
//!
//! *Invariants:* a request has at most [`MAX_BATCH_SIZE`] alerts. After a retryable failure its alerts are queued
//! again, without duplicates.
//!
//! *Not here:* selecting alerts and building payloads (`notify`), requests (`notify::http`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::http::{DeliveryError, PostAlerts, TransportFactory};
use super::reports::DeliveryRecorder;
use super::{AlertKey, Notifier};
use crate::config::alerting::Alertmanagers;
use crate::discovery::{ADDRESS_LABEL, Discovery, TargetGroup};
use crate::env::work::SpawnBoxed;
use crate::relabel::Relabeller;

/// Maximum number of alerts per request.
const MAX_BATCH_SIZE: usize = 256;
/// Initial and maximum delay after a failure.
const RETRY_BACKOFF: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(30)];
/// How often to check for a recently committed pulse. Without one, this node sends no alerts.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The settings and transport shared by the Alertmanagers of one configuration entry.
pub(super) struct AlertmanagerSet {
    config: Alertmanagers,
    post: PostAlerts,
    relabel: Relabeller,
    /// Relabelling of the alerts sent to this set.
    pub(super) alert_relabel: Relabeller,
}

struct AlertmanagerTarget {
    url: String,
    set: Arc<AlertmanagerSet>,
    queue: Mutex<BTreeSet<AlertKey>>,
    wake: Notify,
    /// Whether a request is in flight.
    is_sending: AtomicBool,
    /// Records the outcome of deliveries to this Alertmanager.
    reports: DeliveryRecorder,
}

pub(super) struct AlertmanagerTargets {
    sets: Vec<Arc<AlertmanagerSet>>,
    active: Mutex<BTreeMap<String, Arc<AlertmanagerTarget>>>,
    dropped: Mutex<BTreeSet<String>>,
}

impl AlertmanagerTargets {
    pub(super) fn new(configs: &[Alertmanagers], connect: TransportFactory<'_>) -> Result<Self, String> {
        let set = |config: &Alertmanagers| {
            Ok(Arc::new(AlertmanagerSet {
                post: connect(config)?,
                relabel: Relabeller::new(&config.relabel_configs)?,
                alert_relabel: Relabeller::new(&config.alert_relabel_configs)?,
                config: config.clone(),
            }))
        };
        let sets = configs.iter().map(set).collect::<Result<_, String>>()?;
        Ok(Self { sets, active: Mutex::default(), dropped: Mutex::default() })
    }

    /// The URLs of the active Alertmanagers, and of those that relabelling dropped.
    pub(super) fn addresses(&self) -> [Vec<String>; 2] {
        [self.active.lock().keys().cloned().collect(), self.dropped.lock().iter().cloned().collect()]
    }

    pub(super) fn is_configured(&self) -> bool {
        self.sets.iter().any(|set| set.config.has_targets())
    }

    /// Whether no alert is queued or in flight.
    pub(super) fn is_empty(&self) -> bool {
        self.active
            .lock()
            .values()
            .all(|target| target.queue.lock().is_empty() && !target.is_sending.load(Ordering::Acquire))
    }

    pub(super) fn queue(&self, alerts: &[AlertKey]) {
        if alerts.is_empty() {
            return;
        }
        for target in self.active.lock().values() {
            target.queue.lock().extend(alerts.iter().cloned());
            target.wake.notify_one();
        }
    }

    /// Runs discovery and the send tasks until dropped.
    pub(super) async fn run(&self, notifier: &Arc<Notifier>) {
        let mut senders = JoinSet::new();
        let mut send_tasks = BTreeMap::new();
        let mut discoveries: Vec<_> = self
            .sets
            .iter()
            .map(|set| Discovery::new(&set.config.static_configs, &set.config.dns_sd_configs))
            .collect();
        let Some(refresh_interval) = discoveries.iter().map(Discovery::refresh_interval).min() else { return };
        loop {
            let groups = join_all(discoveries.iter_mut().map(Discovery::refresh)).await;
            self.dropped.lock().clear();
            let found: Vec<_> = self.sets.iter().zip(&groups).map(|(set, groups)| self.urls(set, groups)).collect();
            let found: BTreeMap<String, Arc<AlertmanagerSet>> = found.into_iter().flatten().collect();
            {
                let mut active = self.active.lock();
                active.retain(|url, _| found.contains_key(url));
                for (url, set) in found {
                    let (queue, wake, is_sending) = (Mutex::default(), Notify::new(), AtomicBool::new(false));
                    let reports = DeliveryRecorder::default();
                    let target = || AlertmanagerTarget { url: url.clone(), set, queue, wake, is_sending, reports };
                    active.entry(url.clone()).or_insert_with(|| Arc::new(target()));
                }
                send_tasks.retain(|url: &String, task: &mut tokio::task::AbortHandle| {
                    let is_active = active.contains_key(url);
                    if !is_active {
                        task.abort();
                    }
                    is_active
                });
                for (url, target) in &*active {
                    let (target, notifier) = (Arc::clone(target), Arc::clone(notifier));
                    send_tasks.entry(url.clone()).or_insert_with(|| senders.spawn_boxed(target.run(notifier)));
                }
                active.values().for_each(|target| target.reports.retain(|key| notifier.is_tracked(key)));
                notifier.metrics.discovered.set(active.len() as i64);
            }
            while senders.try_join_next().is_some() {}
            tokio::time::sleep(refresh_interval).await;
        }
    }

    /// The URLs of a set's targets after relabelling.
    fn urls(&self, set: &Arc<AlertmanagerSet>, groups: &[TargetGroup]) -> Vec<(String, Arc<AlertmanagerSet>)> {
        let mut urls = Vec::new();
        for mut labels in groups.iter().flat_map(TargetGroup::targets) {
            let (scheme, prefix) = (&set.config.scheme, set.config.path_prefix.trim_end_matches('/'));
            let path = format!(
                "{}{prefix}/api/v2/alerts",
                if prefix.starts_with('/') || prefix.is_empty() { "" } else { "/" }
            );
            let original_url = format!("{scheme}://{}{path}", labels.get(ADDRESS_LABEL));
            labels.set("__scheme__", scheme).set("__alerts_path__", &path);
            if !set.relabel.apply(&mut labels) {
                self.dropped.lock().insert(original_url);
                continue;
            }
            let label = |name: &str| labels.get(name);
            urls.push((
                format!("{}://{}{}", label("__scheme__"), label("__address__"), label("__alerts_path__")),
                Arc::clone(set),
            ));
        }
        urls
    }
}

impl AlertmanagerTarget {
    async fn run(self: Arc<Self>, notifier: Arc<Notifier>) {
        let mut backoff = RETRY_BACKOFF[0];
        loop {
            while !self.queue.lock().is_empty() && !notifier.liveness.has_recent_pulse() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            let keys = self.next_batch();
            let Some(tenant) = keys.first().map(|key| key.group.tenant.clone()) else {
                self.wake.notified().await;
                continue;
            };
            self.is_sending.store(true, Ordering::Release);
            notifier.metrics.queued(&self.url, self.queue.lock().len() + keys.len());
            let payloads = join_all(keys.iter().map(|key| notifier.describe(key, &self.set))).await;
            let payloads = keys.iter().cloned().zip(payloads).filter_map(|(key, payload)| Some((key, payload?)));
            let (transitions, alerts): (Vec<_>, Vec<_>) =
                payloads.map(|(key, (transitions, alert))| ((key, transitions), alert)).unzip();
            if !notifier.liveness.has_recent_pulse() {
                // Building the payloads took long, or the process was paused. Another node may own these alerts by now.
                self.queue.lock().extend(keys);
                self.is_sending.store(false, Ordering::Release);
                continue;
            }
            let count = alerts.len();
            let outcome =
                if alerts.is_empty() { Ok(()) } else { (self.set.post)(self.url.clone(), tenant, alerts).await };
            notifier.metrics.sent(&self.url, count, &outcome);
            self.reports.record(&notifier, &self.url, &transitions, &outcome).await;
            backoff = match outcome {
                Ok(()) => RETRY_BACKOFF[0],
                // No retry: the request would be refused again. After a 400, Alertmanager has stored the valid alerts.
                Err(DeliveryError::Refused(reason)) => {
                    tracing::warn!(alertmanager = self.url, alerts = count, error = reason, "alerts were rejected");
                    RETRY_BACKOFF[0]
                }
                Err(DeliveryError::Failed(reason)) => {
                    tracing::warn!(
                        alertmanager = self.url,
                        alerts = count,
                        error = reason,
                        "sending alerts failed, trying again"
                    );
                    self.queue.lock().extend(keys);
                    tokio::time::sleep(backoff).await;
                    (backoff * 2).min(RETRY_BACKOFF[1])
                }
            };
            self.is_sending.store(false, Ordering::Release);
            notifier.metrics.queued(&self.url, self.queue.lock().len());
        }
    }

    /// Dequeues the next batch of alerts, all from one tenant.
    fn next_batch(&self) -> Vec<AlertKey> {
        let mut queue = self.queue.lock();
        let tenant = queue.first().map(|key| key.group.tenant.clone());
        let mut keys = Vec::new();
        while keys.len() < MAX_BATCH_SIZE && queue.first().map(|key| &key.group.tenant) == tenant.as_ref() {
            match queue.pop_first() {
                Some(key) => keys.push(key),
                None => break,
            }
        }
        keys
    }
}
