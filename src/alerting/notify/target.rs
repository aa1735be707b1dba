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

use super::dns::addresses;
use super::http::{Connect, Post, Unsent};
use super::reports::Reports;
use super::{AlertKey, Notifier};
use crate::alerting::relabel::{LabelMap, Rule, relabel};
use crate::config::alerting::Alertmanagers;

/// Maximum number of alerts per request.
const BATCH: usize = 256;
/// Initial and maximum delay after a failure.
const RETRY: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(30)];
/// How often to check whether this node may send again.
const LOOK: Duration = Duration::from_millis(250);
/// Discovery interval if no DNS configuration sets one.
const LOOK_UP: Duration = Duration::from_secs(30);

/// The settings and transport shared by the Alertmanagers of one configuration entry.
pub(super) struct Way {
    config: Alertmanagers,
    post: Post,
    relabel: Vec<Rule>,
    /// Relabelling of the alerts sent to this set.
    pub(super) alert_relabel: Vec<Rule>,
}

struct Target {
    url: String,
    way: Arc<Way>,
    queue: Mutex<BTreeSet<AlertKey>>,
    wake: Notify,
    /// Whether a request is in flight.
    sends: AtomicBool,
    reports: Reports,
}

pub(super) struct Targets {
    ways: Vec<Arc<Way>>,
    known: Mutex<BTreeMap<String, Arc<Target>>>,
    dropped: Mutex<BTreeSet<String>>,
}

impl Targets {
    pub(super) fn new(configs: &[Alertmanagers], connect: Connect<'_>) -> Result<Self, String> {
        let way = |config: &Alertmanagers| {
            Ok(Arc::new(Way {
                post: connect(config)?,
                relabel: Rule::all(&config.relabel_configs)?,
                alert_relabel: Rule::all(&config.alert_relabel_configs)?,
                config: config.clone(),
            }))
        };
        let ways = configs.iter().map(way).collect::<Result<_, String>>()?;
        Ok(Self { ways, known: Mutex::default(), dropped: Mutex::default() })
    }

    pub(super) fn addresses(&self) -> [Vec<String>; 2] {
        [self.known.lock().keys().cloned().collect(), self.dropped.lock().iter().cloned().collect()]
    }

    /// Whether no alert is queued or in flight.
    pub(super) fn is_empty(&self) -> bool {
        self.known.lock().values().all(|target| target.queue.lock().is_empty() && !target.sends.load(Ordering::Acquire))
    }

    pub(super) fn queue(&self, alerts: &[AlertKey]) {
        if alerts.is_empty() {
            return;
        }
        for target in self.known.lock().values() {
            target.queue.lock().extend(alerts.iter().cloned());
            target.wake.notify_one();
        }
    }

    /// Runs discovery and the send tasks until dropped.
    pub(super) async fn run(&self, notifier: &Arc<Notifier>) {
        let mut senders = JoinSet::new();
        let mut running = BTreeMap::new();
        let periods = self.ways.iter().flat_map(|way| &way.config.dns_sd_configs).map(|dns| dns.refresh_interval);
        let period = periods.min().unwrap_or(LOOK_UP).max(RETRY[0]);
        loop {
            self.dropped.lock().clear();
            let found = join_all(self.ways.iter().map(|way| self.look_up(way))).await;
            let found: BTreeMap<String, Arc<Way>> = found.into_iter().flatten().collect();
            {
                let mut known = self.known.lock();
                known.retain(|url, _| found.contains_key(url));
                for (url, way) in found {
                    let (queue, wake, sends) = (Mutex::default(), Notify::new(), AtomicBool::new(false));
                    let reports = Reports::default();
                    let target = || Target { url: url.clone(), way, queue, wake, sends, reports };
                    known.entry(url.clone()).or_insert_with(|| Arc::new(target()));
                }
                running.retain(|url: &String, task: &mut tokio::task::AbortHandle| {
                    let stays = known.contains_key(url);
                    if !stays {
                        task.abort();
                    }
                    stays
                });
                for (url, target) in &*known {
                    let (target, notifier) = (Arc::clone(target), Arc::clone(notifier));
                    running.entry(url.clone()).or_insert_with(|| senders.spawn(target.run(notifier)));
                }
                known.values().for_each(|target| target.reports.forget(|key| notifier.knows(key)));
                notifier.metrics.discovered.set(known.len() as i64);
            }
            while senders.try_join_next().is_some() {}
            tokio::time::sleep(period).await;
        }
    }

    /// Discovers the URLs of a set.
    async fn look_up(&self, way: &Arc<Way>) -> Vec<(String, Arc<Way>)> {
        let mut targets: Vec<(String, LabelMap)> = Vec::new();
        let mut kept: Vec<(String, Arc<Way>)> = Vec::new();
        for list in &way.config.static_configs {
            targets.extend(list.targets.iter().map(|target| (target.clone(), list.labels.clone())));
        }
        for dns in &way.config.dns_sd_configs {
            for name in &dns.names {
                match addresses(dns, name).await {
                    Ok(found) => targets.extend(found.into_iter().map(|address| (address, LabelMap::new()))),
                    Err(why) => {
                        tracing::warn!(name, why, "DNS lookup failed, keeping the known Alertmanagers");
                        let known = self.known.lock();
                        let of_way = known.values().filter(|target| Arc::ptr_eq(&target.way, way));
                        kept.extend(of_way.map(|target| (target.url.clone(), Arc::clone(way))));
                    }
                }
            }
        }
        for (address, mut labels) in targets {
            let (scheme, prefix) = (&way.config.scheme, way.config.path_prefix.trim_end_matches('/'));
            let path = format!(
                "{}{prefix}/api/v2/alerts",
                if prefix.starts_with('/') || prefix.is_empty() { "" } else { "/" }
            );
            let before = format!("{scheme}://{address}{path}");
            labels.extend(
                [("__address__", address), ("__scheme__", scheme.clone()), ("__alerts_path__", path)]
                    .map(|(n, v)| (n.to_owned(), v)),
            );
            let Some(labels) = relabel(&way.relabel, labels) else {
                self.dropped.lock().insert(before);
                continue;
            };
            let of = |name: &str| labels.get(name).map_or("", String::as_str);
            kept.push((
                format!("{}://{}{}", of("__scheme__"), of("__address__"), of("__alerts_path__")),
                Arc::clone(way),
            ));
        }
        kept
    }
}

impl Target {
    async fn run(self: Arc<Self>, notifier: Arc<Notifier>) {
        let mut pause = RETRY[0];
        loop {
            while !self.queue.lock().is_empty() && !notifier.is_alive() {
                tokio::time::sleep(LOOK).await;
            }
            let keys = self.take();
            let Some(tenant) = keys.first().map(|key| key.group.tenant.clone()) else {
                self.wake.notified().await;
                continue;
            };
            self.sends.store(true, Ordering::Release);
            notifier.metrics.queued(&self.url, self.queue.lock().len() + keys.len());
            let described = join_all(keys.iter().map(|key| notifier.describe(key, &self.way))).await;
            let described = keys.iter().cloned().zip(described).filter_map(|(key, known)| Some((key, known?)));
            let (news, alerts): (Vec<_>, Vec<_>) = described.map(|(key, (news, alert))| ((key, news), alert)).unzip();
            if !notifier.is_alive() {
                // Annotations were slow or the process was paused, so another node may own these alerts by now.
                self.queue.lock().extend(keys);
                self.sends.store(false, Ordering::Release);
                continue;
            }
            let count = alerts.len();
            let sent = if alerts.is_empty() { Ok(()) } else { (self.way.post)(self.url.clone(), tenant, alerts).await };
            notifier.metrics.sent(&self.url, count, &sent);
            self.reports.note(&notifier, &self.url, &news, &sent).await;
            pause = match sent {
                Ok(()) => RETRY[0],
                // No retry: Alertmanager has stored the valid alerts and would reject the others again.
                Err(Unsent::Refused(why)) => {
                    tracing::warn!(alertmanager = self.url, alerts = count, error = why, "alerts were rejected");
                    RETRY[0]
                }
                Err(Unsent::Failed(why)) => {
                    tracing::warn!(
                        alertmanager = self.url,
                        alerts = count,
                        error = why,
                        "sending alerts failed, trying again"
                    );
                    self.queue.lock().extend(keys);
                    tokio::time::sleep(pause).await;
                    (pause * 2).min(RETRY[1])
                }
            };
            self.sends.store(false, Ordering::Release);
            notifier.metrics.queued(&self.url, self.queue.lock().len());
        }
    }

    /// Dequeues the next batch of alerts, all from one tenant.
    fn take(&self) -> Vec<AlertKey> {
        let mut queue = self.queue.lock();
        let tenant = queue.first().map(|key| key.group.tenant.clone());
        let mut keys = Vec::new();
        while keys.len() < BATCH && queue.first().map(|key| &key.group.tenant) == tenant.as_ref() {
            match queue.pop_first() {
                Some(key) => keys.push(key),
                None => break,
            }
        }
        keys
    }
}
