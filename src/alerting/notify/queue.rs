//! The queue of one tenant for one Alertmanager, and the task that sends from it.
//!
//! *Terms:* an *audit* compares the open alerts with the current ones, and queues the differences.
//!
//! *Invariants:*
//! - A queue holds only keys. The content is read at send time, so it is current even after an outage.
//! - An alert is open before it is sent as firing, and closed after its resolution was answered.
//! - No resolution is sent while any alert of the tenant fires with the same labels after relabelling.
//! - A request starts only while this node's pulses commit, so a partitioned node stops sending decided alerts.
//! - A withheld alert is never open, so it is not resolved after a promotion.
//!
//! *Not here:* the order of batches (`backlog`), which queues exist (`queues`).

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::backlog::{Backlog, Batch};
use super::context::NotifyContext;
use super::http::DeliveryError;
use super::notification::{AlertKey, Annotations, Notification, TEMPLATE_TIMEOUT};
use super::reports::{self, DeliveryRecorder};
use super::target::{AlertmanagerSet, without_login};
use crate::replicated::open_alerts::Destination;
use metrolith_env::problems::{Problem, kinds};
use metrolith_env::work::{SpawnBoxed, reap};
use metrolith_model::{Labels, TenantId};

/// How long an open alert that cannot be resolved is kept.
pub(super) const ORPHAN_RETENTION: Duration = Duration::from_secs(15 * 60);
/// How often to check whether this node reaches a majority again.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const BARRIER_TIMEOUT: Duration = Duration::from_secs(5);
/// After a delay of this length, another node may have taken over and sent a newer state.
const TAKEOVER_TIME: Duration = Duration::from_secs(2);
/// Maximum number of a queue's alerts that wait for template queries.
const MAX_EXPANSIONS: usize = 1024;

pub(super) struct Queue {
    destination: Destination,
    pub url: String,
    url_with_login: String,
    /// In a drill, the queue only records what it would send, with this answer. A promotion replaces it.
    pub withheld: Option<&'static str>,
    state: Mutex<QueueState>,
    wake: Notify,
}

struct QueueState {
    set: Arc<AlertmanagerSet>,
    backlog: Backlog<AlertKey>,
    in_flight: usize,
    /// The alerts that left their batch for a template query, with their annotations once it has ended.
    expansions: HashMap<AlertKey, Option<Annotations>>,
    needs_audit: bool,
    reports: DeliveryRecorder,
    /// Why the last batch was rejected. Finding the invalid alerts among thousands takes minutes.
    rejection: Option<String>,
}

impl Queue {
    pub(super) fn new(
        destination: Destination,
        url: String,
        set: Arc<AlertmanagerSet>,
        withheld: Option<&'static str>,
    ) -> Self {
        let (backlog, expansions, reports) = (Backlog::new(), HashMap::new(), DeliveryRecorder::default());
        let state = QueueState { set, backlog, in_flight: 0, expansions, needs_audit: true, reports, rejection: None };
        Self {
            destination,
            url: without_login(&url),
            url_with_login: url,
            withheld,
            state: Mutex::new(state),
            wake: Notify::new(),
        }
    }

    pub(super) fn push(&self, keys: &[AlertKey]) {
        self.state.lock().backlog.extend(keys.iter().cloned());
        self.wake.notify_one();
    }

    pub(super) fn request_audit(&self) {
        self.state.lock().needs_audit = true;
        self.wake.notify_one();
    }

    /// Uses the entry of a reloaded configuration. If labels have changed, the audit sends the new and resolves the old.
    pub(super) fn configure(&self, set: Arc<AlertmanagerSet>) {
        let mut state = self.state.lock();
        if !Arc::ptr_eq(&state.set, &set) {
            (state.set, state.needs_audit) = (set, true);
            self.wake.notify_one();
        }
    }

    /// The number of alerts that are queued or in flight.
    pub(super) fn len(&self) -> usize {
        let state = self.state.lock();
        state.backlog.len() + state.in_flight + state.expansions.len()
    }

    /// The operator hears of each Alertmanager. Its answer may quote alerts, so only a tenant whose own it is gets that.
    pub(super) fn problems(&self, operator: &TenantId) -> Vec<Problem> {
        let (state, tenant) = (self.state.lock(), &self.destination.0);
        let rejection = || state.rejection.clone().filter(|_| state.backlog.has_rejected_halves());
        let Some(error) = state.reports.failure().or_else(rejection).filter(|_| self.withheld.is_none()) else {
            return Vec::new();
        };
        let text = format!("Alerts of tenant {tenant} do not reach {}.", self.url);
        let problem = Problem::new(&kinds::ALERTMANAGER_FAILING, text).about(tenant);
        let labels = [("alertmanager", &*self.url), ("tenant", tenant.as_str())];
        let own = || problem.clone().of(tenant).labelled(&labels).because(error);
        let own = (state.set.names(tenant) && tenant != operator).then(own);
        own.into_iter().chain([problem.labelled(&labels[..1])]).collect()
    }

    /// Sends until dropped, which is safe at any point.
    pub(super) async fn run(self: Arc<Self>, context: Arc<NotifyContext>) {
        let (set, names_tenants) = (Arc::clone(&self.state.lock().set), context.names_tenants());
        let (labels, orphans, expansions) = (HashMap::new(), BTreeMap::new(), JoinSet::new());
        let mut sender = Sender { queue: self, context, set, names_tenants, labels, orphans, expansions };
        loop {
            sender.wait_for_work().await;
            sender.work().await;
        }
    }
}

struct Sender {
    queue: Arc<Queue>,
    context: Arc<NotifyContext>,
    set: Arc<AlertmanagerSet>,
    names_tenants: bool,
    /// Caches the relabelling of `set`.
    labels: HashMap<Labels, Option<Labels>>,
    /// When each orphan was found, by its canonical labels.
    orphans: BTreeMap<String, Duration>,
    expansions: JoinSet<()>,
}

impl Sender {
    async fn wait_for_work(&mut self) {
        loop {
            let delay = {
                let state = self.queue.state.lock();
                if state.needs_audit {
                    Some(Duration::ZERO)
                } else {
                    state.backlog.delay(self.context.clock.monotonic())
                }
            };
            match delay {
                None => self.queue.wake.notified().await,
                Some(delay) if !delay.is_zero() => {
                    // Both a timeout and a new alert lead to another check.
                    let _ = tokio::time::timeout(delay, self.queue.wake.notified()).await;
                }
                Some(_) if self.context.may_send() => return,
                Some(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn work(&mut self) {
        let queue = Arc::clone(&self.queue);
        if std::mem::take(&mut queue.state.lock().needs_audit) {
            let expired = self.audit();
            self.context.ledger.close(&queue.destination, &expired).await;
        }
        reap(&mut self.expansions, "template expansion");
        while self.expansions.len() >= MAX_EXPANSIONS {
            self.expansions.join_next().await;
        }
        let batch = {
            let mut state = queue.state.lock();
            let Some(batch) = state.backlog.pop(self.context.clock.monotonic()) else { return };
            state.in_flight = batch.keys.len();
            batch
        };
        match self.prepare(&batch.keys).await {
            Some(alerts) if alerts.is_empty() => {}
            Some(alerts) if queue.withheld.is_some() => self.withhold(&alerts).await,
            Some(alerts) => self.post(&alerts, batch.failures).await,
            None => {
                queue.push(&batch.keys);
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        queue.state.lock().in_flight = 0;
    }

    fn sent_labels(&mut self, labels: &Labels) -> Option<Labels> {
        let relabel = || self.set.sent_labels(&self.queue.destination.0, labels, self.names_tenants);
        self.labels.entry(labels.clone()).or_insert_with(relabel).clone()
    }

    /// For the sent labels of each alert of the tenant, whether any alert with these labels fires.
    fn firing_by_labels(&mut self) -> HashMap<Labels, bool> {
        let (alerts, mut firing) = (self.context.all_alerts(&self.queue.destination.0), HashMap::new());
        if self.labels.len() > 2 * alerts.len() {
            self.labels.clear();
        }
        for alert in alerts {
            if let Some(labels) = self.sent_labels(&alert.labels) {
                *firing.entry(labels).or_insert(false) |= alert.is_firing;
            }
        }
        firing
    }

    /// Returns the orphans to give up on.
    fn audit(&mut self) -> Vec<String> {
        let (queue, context) = (Arc::clone(&self.queue), Arc::clone(&self.context));
        let (set, names_tenants) = (Arc::clone(&queue.state.lock().set), context.names_tenants());
        if !Arc::ptr_eq(&self.set, &set) || self.names_tenants != names_tenants {
            (self.set, self.names_tenants, self.labels) = (set, names_tenants, HashMap::new());
        }
        if context.is_lone {
            return Vec::new();
        }
        let (tenant, open, firing) =
            (&queue.destination.0, context.ledger.at(&queue.destination), self.firing_by_labels());
        let (mut due, mut known, mut expired) = (Vec::new(), HashSet::new(), Vec::new());
        for alert in context.own_alerts(tenant) {
            let Some(labels) = self.sent_labels(&alert.labels) else { continue };
            if open.contains_key(labels.canonical()) != alert.is_firing && firing.get(&labels) == Some(&alert.is_firing)
            {
                due.push(alert.key.clone());
            }
            known.insert(alert.key);
        }
        let keep_firing = context.builtin.lock().keep_firing;
        let (now, is_responsible) = (context.clock.monotonic(), context.responsibility(tenant));
        let produced: HashSet<&str> = firing.keys().map(Labels::canonical).collect();
        let found_before = std::mem::take(&mut self.orphans);
        for (labels, alert) in open.iter() {
            if produced.contains(labels.as_str()) || !is_responsible(alert) {
                continue;
            }
            let found_at = found_before.get(labels).copied().unwrap_or(now);
            self.orphans.insert(labels.clone(), found_at);
            let age = now.saturating_sub(found_at);
            if age > ORPHAN_RETENTION {
                expired.push(labels.clone());
            } else if alert.builtin_labels.is_empty()
                || age >= keep_firing
                || self.is_relabelled(&alert.builtin_labels, labels)
            {
                due.extend(Labels::from_canonical(labels).map(AlertKey::Orphan));
            }
        }
        known.extend(due.iter().cloned());
        let mut state = queue.state.lock();
        state.reports.retain(|key| known.contains(key));
        state.expansions.retain(|key, _| known.contains(key));
        state.backlog.retain_retries(|key| known.contains(key));
        state.backlog.extend(due);
        expired
    }

    /// Whether an alert that was sent with the labels `sent` would get others now. Both are in canonical form.
    fn is_relabelled(&mut self, own: &str, sent: &str) -> bool {
        let current = Labels::from_canonical(own).into_iter().find_map(|own| self.sent_labels(&own));
        current.is_none_or(|current| current.canonical() != sent)
    }

    /// Builds the alerts to send, and opens those that fire. Returns `None` if this node may be out of date.
    async fn prepare(&mut self, keys: &[AlertKey]) -> Option<Vec<Notification>> {
        let (queue, context) = (Arc::clone(&self.queue), Arc::clone(&self.context));
        let mut alerts = self.look_up(keys);
        if !alerts.iter().all(Notification::is_firing) {
            // Another node may just have fired an equal alert, or delivered this resolution.
            tokio::time::timeout(BARRIER_TIMEOUT + context.liveness.slack(), context.client.barrier())
                .await
                .ok()?
                .ok()?;
            alerts = self.look_up(keys);
            self.drop_needless_resolutions(&mut alerts);
        }
        if queue.withheld.is_some() {
            return Some(alerts);
        }
        alerts.retain_mut(|alert| self.annotate(alert));
        let opened: BTreeMap<_, _> = {
            let open = context.ledger.at(&queue.destination);
            let sender_of = |alert: &Notification| open.get(alert.labels.canonical()).map(|open| open.sender);
            let new = alerts.iter().filter(|alert| alert.is_firing() && sender_of(alert) != Some(context.me.0));
            new.map(|alert| alert.to_open_alert(context.me)).collect()
        };
        let built_at = context.clock.monotonic();
        context.ledger.open(&queue.destination, opened).await;
        let is_current = context.clock.monotonic().saturating_sub(built_at) < TAKEOVER_TIME + context.liveness.slack();
        (is_current && context.may_send()).then_some(alerts)
    }

    /// The alerts that still exist and pass relabelling.
    fn look_up(&mut self, keys: &[AlertKey]) -> Vec<Notification> {
        let look_up = |key: &AlertKey| {
            let mut alert = self.context.notification(&self.queue.destination, key)?;
            if !matches!(key, AlertKey::Orphan(_)) {
                alert.labels = self.sent_labels(&alert.labels)?;
            }
            Some(alert)
        };
        keys.iter().filter_map(look_up).collect()
    }

    /// Drops the resolutions that are wrong, that an earlier owner has delivered, or whose alert a drill withheld.
    fn drop_needless_resolutions(&mut self, alerts: &mut Vec<Notification>) {
        let firing = self.firing_by_labels();
        let (open, is_replicated) =
            (self.context.ledger.at(&self.queue.destination), self.context.ledger.is_replicated());
        let promoted_ms = self.context.client.meta.views.current().promoted_ms(&self.queue.destination.0);
        let mut state = self.queue.state.lock();
        alerts.retain(|alert| {
            let is_from_drill = promoted_ms.is_some_and(|ms| alert.starts_at <= ms);
            let is_closed =
                (alert.is_inherited || is_from_drill) && is_replicated && !open.contains_key(alert.labels.canonical());
            let is_needless = !alert.is_firing() && (is_closed || firing.get(&alert.labels) == Some(&true));
            if is_needless {
                state.reports.forget_failure(&alert.key);
                state.expansions.remove(&alert.key);
            }
            !is_needless
        });
    }

    /// Expands an alert's annotations. If that needs a query, returns `false`, and queues the alert again afterwards.
    fn annotate(&mut self, alert: &mut Notification) -> bool {
        let Some(templates) = alert.templates.clone() else { return true };
        let expanded = {
            let mut state = self.queue.state.lock();
            if state.expansions.get(&alert.key) == Some(&None) {
                return false;
            }
            state.expansions.remove(&alert.key).flatten()
        };
        let timeout = self.context.client.deadline(TEMPLATE_TIMEOUT);
        let mut expansion = templates.expand(Arc::clone(&self.context.evaluator), timeout).boxed();
        if let Some(annotations) = expanded.or_else(|| (&mut expansion).now_or_never()) {
            alert.annotations = annotations;
            return true;
        }
        let (queue, key) = (Arc::clone(&self.queue), alert.key.clone());
        queue.state.lock().expansions.insert(key.clone(), None);
        self.expansions.spawn_boxed(async move {
            let annotations = expansion.await;
            queue.state.lock().expansions.insert(key.clone(), Some(annotations));
            queue.push(&[key]);
        });
        false
    }

    async fn withhold(&mut self, alerts: &[Notification]) {
        let (queue, context) = (&self.queue, &self.context);
        let events = queue.state.lock().reports.record(&queue.url, alerts, queue.withheld, context.clock.now_ms());
        reports::propose(&context.client, events).await;
    }

    async fn post(&mut self, alerts: &[Notification], failures: u32) {
        let (queue, context) = (&self.queue, &self.context);
        let (tenant, now, started_at) = (&queue.destination.0, context.clock.now_ms(), context.clock.monotonic());
        let payloads = alerts.iter().map(|alert| alert.payload(now)).collect();
        let outcome = (self.set.post)(queue.url_with_login.clone(), tenant.clone(), payloads).await;
        let keys = alerts.iter().map(|alert| alert.key.clone()).collect();
        let (alertmanager, ended_at) = (queue.url.as_str(), context.clock.monotonic());
        let error = match &outcome {
            Ok(()) => {
                queue.state.lock().backlog.record_success();
                None
            }
            Err(DeliveryError::Refused(error)) if alerts.len() > 1 => {
                let mut state = queue.state.lock();
                if !state.backlog.has_rejected_halves() {
                    tracing::warn!(alertmanager, %tenant, error, "alerts were rejected, sending them in smaller requests");
                }
                state.rejection = Some(error.clone());
                state.backlog.halve(Batch { keys, failures: 0 });
                return;
            }
            Err(DeliveryError::Refused(error)) => {
                tracing::warn!(alertmanager, %tenant, alert = %alerts[0].labels, error, "an alert was rejected");
                Some(error.as_str())
            }
            Err(DeliveryError::Failed(error)) => {
                tracing::warn!(alertmanager, %tenant, alerts = alerts.len(), error, "sending alerts failed, trying again");
                queue.state.lock().backlog.record_failure(Batch { keys, failures }, ended_at);
                Some(error.as_str())
            }
        };
        context.metrics.sent(alertmanager, alerts.len(), &outcome);
        let events = queue.state.lock().reports.record(alertmanager, alerts, error, context.clock.now_ms());
        if !matches!(outcome, Err(DeliveryError::Failed(_))) {
            record_answer(context, &queue.destination, alerts, ended_at.saturating_sub(started_at)).await;
        }
        if !context.is_lone {
            reports::propose(&context.client, events).await;
        }
    }
}

/// Closes the resolved alerts of a request. A slow request may have arrived after a newer one of another node, so all
/// its alerts are recorded, and that node's audit corrects them.
async fn record_answer(context: &NotifyContext, destination: &Destination, alerts: &[Notification], took: Duration) {
    let (was_slow, mut opened, mut closed) = (took >= TAKEOVER_TIME, BTreeMap::new(), Vec::new());
    let open = context.ledger.at(destination);
    for alert in alerts {
        if alert.is_firing() {
            opened.extend(was_slow.then(|| alert.to_open_alert(context.me)));
        } else if was_slow || open.contains_key(alert.labels.canonical()) {
            closed.push(alert.labels.canonical().to_owned());
        }
    }
    drop(open);
    context.ledger.close(destination, &closed).await;
    context.ledger.open(destination, opened).await;
}
