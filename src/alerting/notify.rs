//! Sends alerts to Alertmanagers.
//!
//! *Terms:* an alert is *withdrawn* if its rule is removed while it fires.
//!
//! *Flow:*
//! 1. After a group's newest slot, the owner queues the alerts that changed or are due for a resend.
//! 2. A task per Alertmanager takes a batch, expands annotations, relabels and posts it.
//!
//! *Invariants:*
//! - Each Alertmanager has its own queue, so an unavailable one delays no other.
//! - Queues hold only alert keys. The content is read at send time, so it is current even after an outage.
//! - An alert's `__tenant_id__` is its group's tenant or one of the group's `source_tenants`.
//! - Withdrawn alerts are sent as resolved.
//! - An alert is sent only after its state is decided. A request starts only while this node's pulses commit, so a
//!   partitioned node stops sending.
//!
//! *Not here:* alert state (`state`), addresses and requests (`notify::target`).

pub(crate) mod http;
mod reports;
mod target;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};

use super::client::Client;
use super::definition::GroupKey;
use super::evaluation::RuleEvaluator;
use super::liveness::Liveness;
use super::metrics::Metrics;
use super::state::{Alert, RuleGroup};
use crate::config::Alerting;
use crate::env::Clock;
use crate::model::{Labels, TENANT_LABEL, TenantId};
use crate::promql::ParseOptions;
use crate::relabel::Relabeller;
use crate::rules::alert::AlertState;
use crate::rules::compiled::CompiledRule;
use http::TransportFactory;
use reports::AlertTransitions;
use target::{AlertmanagerSet, AlertmanagerTargets};

/// Delay before an unchanged alert is sent again.
const RESEND_MS: i64 = 60_000;
/// A firing alert's `endsAt` is this far ahead, or `VALIDITY_INTERVALS` evaluation intervals if that is longer. The
/// margin keeps Alertmanager from resolving alerts during a cluster outage.
const VALIDITY_MS: i64 = 30 * 60_000;
const VALIDITY_INTERVALS: i64 = 4;
/// How long a withdrawn alert is kept for sending.
const WITHDRAWN_RETENTION_MS: i64 = 15 * 60_000;
/// How often to check for alerts whose resend is overdue.
const OVERDUE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How long a starting node waits for Alertmanager discovery in order to send withdrawn alerts.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Polling interval while waiting for discovery or for the queues to drain.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Identifies an alert of a rule.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct AlertKey {
    group: GroupKey,
    rule: usize,
    labels: Labels,
}

/// The latest decided state of a group that this node owns.
struct TrackedGroup {
    group: Arc<RuleGroup>,
    rules: Arc<Vec<CompiledRule>>,
    /// The slot at which each alert was last queued.
    last_queued: HashMap<(usize, Labels), i64>,
    /// When the group's alerts were last queued: the last slot, or the time at which `send_overdue` resent them.
    at: i64,
}

impl TrackedGroup {
    fn new(group: &Arc<RuleGroup>, rules: &Arc<Vec<CompiledRule>>) -> Self {
        let at = group.position.map_or(0, |position| position.slot);
        Self { group: Arc::clone(group), rules: Arc::clone(rules), last_queued: HashMap::new(), at }
    }

    fn group_and_rules(&self) -> (Arc<RuleGroup>, Arc<Vec<CompiledRule>>) {
        (Arc::clone(&self.group), Arc::clone(&self.rules))
    }
}

/// The rule group of a withdrawn alert, as it was before the rule's removal. `at` is the time of the withdrawal.
struct WithdrawnAlert {
    group: Arc<RuleGroup>,
    rules: Arc<Vec<CompiledRule>>,
    at: i64,
}

/// An alert, its rule group, and the time at which this node last queued the group's alerts.
struct TrackedAlert {
    group: Arc<RuleGroup>,
    rules: Arc<Vec<CompiledRule>>,
    alert: Alert,
    queued_at: i64,
}

pub struct Notifier {
    client: Client,
    evaluator: Arc<RuleEvaluator>,
    external_labels: BTreeMap<String, String>,
    external_url: String,
    relabel: Relabeller,
    targets: AlertmanagerTargets,
    tracked_groups: Mutex<HashMap<GroupKey, TrackedGroup>>,
    withdrawn: Mutex<HashMap<AlertKey, WithdrawnAlert>>,
    liveness: Arc<Liveness>,
    clock: Arc<dyn Clock>,
    metrics: Metrics,
}

impl Notifier {
    /// Creates a notifier for the configured Alertmanagers. `connect` builds the transport for each configuration.
    pub fn new(
        client: Client,
        liveness: Arc<Liveness>,
        config: &Alerting,
        (external_labels, external_url): (BTreeMap<String, String>, String),
        evaluator: Arc<RuleEvaluator>,
        metrics: Metrics,
        connect: TransportFactory<'_>,
    ) -> Result<Self, String> {
        Ok(Self {
            client,
            external_labels,
            external_url,
            relabel: Relabeller::new(&config.alert_relabel_configs)?,
            targets: AlertmanagerTargets::new(&config.alertmanagers, connect)?,
            tracked_groups: Mutex::default(),
            withdrawn: Mutex::default(),
            liveness,
            clock: Arc::clone(&evaluator.clock),
            evaluator,
            metrics,
        })
    }

    /// Runs until dropped.
    pub async fn run(self: Arc<Self>) {
        let resend = async {
            loop {
                tokio::time::sleep(OVERDUE_CHECK_INTERVAL).await;
                self.send_overdue();
            }
        };
        tokio::join!(self.targets.run(&self), resend);
    }

    /// Starts tracking a group that this node now owns.
    pub(super) fn track(&self, key: &GroupKey, group: &Arc<RuleGroup>, rules: &Arc<Vec<CompiledRule>>) {
        self.tracked_groups.lock().entry(key.clone()).or_insert_with(|| TrackedGroup::new(group, rules));
    }

    /// Resends the firing alerts of groups that currently cannot be evaluated, so Alertmanager does not resolve them.
    fn send_overdue(&self) {
        let (now, mut due) = (self.clock.now_ms(), Vec::new());
        self.withdrawn.lock().retain(|_, entry| now - entry.at <= WITHDRAWN_RETENTION_MS);
        for (key, tracked) in self.tracked_groups.lock().iter_mut() {
            let overdue_after_ms = RESEND_MS + 2 * tracked.group.definition.interval_ms;
            if now - tracked.at <= overdue_after_ms {
                continue;
            }
            tracked.at = now;
            for (rule, state) in tracked.group.rules.iter().enumerate() {
                let firing = state.alerts.iter().filter(|(_, alert)| alert.times.state() == AlertState::Firing);
                due.extend(firing.map(|(labels, _)| AlertKey { group: key.clone(), rule, labels: labels.clone() }));
            }
        }
        self.targets.queue(&due);
    }

    /// The tenants for which Alertmanagers are configured, or `None` for all.
    pub(super) fn served_tenants(&self) -> Option<BTreeSet<TenantId>> {
        (!self.targets.is_configured()).then(BTreeSet::new)
    }

    /// Whether all queued alerts have been sent.
    pub(super) fn is_drained(&self) -> bool {
        self.targets.is_empty()
    }

    /// Waits until all queued alerts have been sent.
    pub async fn drained(&self) {
        while !self.is_drained() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The URLs of the active Alertmanagers, and of those dropped by relabelling.
    pub fn alertmanagers(&self) -> [Vec<String>; 2] {
        self.targets.addresses()
    }

    /// Queues the alerts that are due after a group's newest slot.
    pub(super) fn queue_due_alerts(&self, key: &GroupKey, group: &Arc<RuleGroup>, rules: &Arc<Vec<CompiledRule>>) {
        let Some(slot) = group.position.map(|position| position.slot) else { return };
        let (mut due, before) = (Vec::new(), self.tracked_groups.lock().get(key).map(TrackedGroup::group_and_rules));
        {
            let mut tracked_groups = self.tracked_groups.lock();
            let tracked = tracked_groups.entry(key.clone()).or_insert_with(|| TrackedGroup::new(group, rules));
            (tracked.group, tracked.rules, tracked.at) = (Arc::clone(group), Arc::clone(rules), slot);
            tracked.last_queued.retain(|(rule, labels), _| {
                group.rules.get(*rule).is_some_and(|rule| rule.alerts.contains_key(labels))
            });
            for (rule, state) in group.rules.iter().enumerate() {
                for (labels, alert) in &state.alerts {
                    let last = tracked.last_queued.get(&(rule, labels.clone())).copied();
                    if is_due(alert, last, slot) {
                        tracked.last_queued.insert((rule, labels.clone()), slot);
                        due.push(AlertKey { group: key.clone(), rule, labels: labels.clone() });
                    }
                }
            }
        }
        self.targets.queue(&due);
        if let Some(before) = before.filter(|(before, _)| before.version != group.version) {
            self.withdraw(key, &before);
        }
    }

    /// Stops tracking a group that has a new owner or was removed. The alerts of a removed group are withdrawn.
    pub(super) fn untrack(&self, key: &GroupKey) {
        let before = self.tracked_groups.lock().remove(key);
        if let Some(before) = before.filter(|_| self.client.state.group(key).is_none()) {
            self.withdraw(key, &before.group_and_rules());
        }
        self.metrics.remove_group(key);
    }

    /// Stops tracking all groups, because this node no longer follows their state.
    pub(super) fn untrack_all(&self) {
        self.tracked_groups.lock().clear();
    }

    /// Withdraws the alerts of rules that were replaced at start-up. These alerts were sent before the restart, so
    /// their old groups are in `before` but not in `tracked_groups`.
    pub async fn withdraw_replaced(&self, before: &BTreeMap<GroupKey, Arc<RuleGroup>>, parse: ParseOptions) {
        let has_firing_alerts = |group: &RuleGroup| {
            let mut alerts = group.rules.iter().flat_map(|rule| rule.alerts.values());
            alerts.any(|alert| alert.times.state() == AlertState::Firing)
        };
        let is_replaced = |key: &GroupKey, version: u64| {
            self.client.state.group(key).is_none_or(|current| current.version != version)
        };
        let replaced: Vec<_> =
            before.iter().filter(|(key, group)| has_firing_alerts(group) && is_replaced(key, group.version)).collect();
        if replaced.is_empty() {
            return;
        }
        // Discovery may still be running just after start-up.
        let discovery = async {
            while self.alertmanagers()[0].is_empty() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(DISCOVERY_TIMEOUT, discovery).await.is_err() {
            return;
        }
        for (key, group) in replaced {
            if let Ok(rules) = CompiledRule::compile_group(&group.definition.group, parse) {
                self.withdraw(key, &(Arc::clone(group), Arc::new(rules)));
            }
        }
    }

    /// Resolves the firing alerts of a replaced group, unless another rule of the tenant still fires them.
    fn withdraw(&self, key: &GroupKey, (group, rules): &(Arc<RuleGroup>, Arc<Vec<CompiledRule>>)) {
        let is_firing = |alert: &Alert| alert.times.state() == AlertState::Firing;
        let still_firing: HashSet<Labels> = {
            let state = self.client.state.read();
            let tenant_groups = state.groups.iter().filter(|(other, _)| other.tenant == key.tenant);
            let alerts = tenant_groups.flat_map(|(_, group)| &group.rules).flat_map(|rule| &rule.alerts);
            alerts.filter(|(_, alert)| is_firing(alert)).map(|(labels, _)| labels.clone()).collect()
        };
        let (at, mut due) = (self.clock.now_ms(), Vec::new());
        for (rule, state) in group.rules.iter().enumerate() {
            let firing = state.alerts.iter().filter(|(_, alert)| is_firing(alert));
            let to_resolve = firing.map(|(labels, _)| labels).filter(|labels| !still_firing.contains(*labels));
            due.extend(to_resolve.map(|labels| AlertKey { group: key.clone(), rule, labels: labels.clone() }));
        }
        let withdrawn = || WithdrawnAlert { group: Arc::clone(group), rules: Arc::clone(rules), at };
        self.withdrawn.lock().extend(due.iter().map(|key| (key.clone(), withdrawn())));
        self.targets.queue(&due);
    }

    /// Whether this node is responsible for sending an alert.
    fn is_tracked(&self, key: &AlertKey) -> bool {
        self.find(key).is_some()
    }

    /// Looks up a firing or recently resolved alert of an owned group, or a withdrawn alert.
    fn find(&self, key: &AlertKey) -> Option<TrackedAlert> {
        let alert = |group: &RuleGroup| group.rules.get(key.rule)?.alerts.get(&key.labels).cloned();
        let tracked_group =
            self.tracked_groups.lock().get(&key.group).map(|tracked| (tracked.group_and_rules(), tracked.at));
        if let Some(((group, rules), queued_at)) = tracked_group
            && let Some(alert) = alert(&group).filter(has_fired)
        {
            return Some(TrackedAlert { group, rules, alert, queued_at });
        }
        let withdrawn = self.withdrawn.lock();
        let WithdrawnAlert { group, rules, at } = withdrawn.get(key)?;
        let mut alert = alert(group)?;
        alert.times.resolved_at = Some(*at);
        Some(TrackedAlert { group: Arc::clone(group), rules: Arc::clone(rules), alert, queued_at: *at })
    }

    /// Builds the Alertmanager payload of an alert, and returns it with the times at which the alert fired and
    /// resolved. Returns `None` if it is gone or dropped by relabelling. `set` is one entry of the `alertmanagers`
    /// setting.
    async fn describe(&self, key: &AlertKey, set: &AlertmanagerSet) -> Option<(AlertTransitions, Value)> {
        let TrackedAlert { group, rules, alert, queued_at } = self.find(key)?;
        let rule = rules.get(key.rule)?;
        let (slot, definition) = (group.position?.slot, &group.definition);
        let expansion = self.evaluator.describe(&key.group.tenant, definition, rule, (&alert, slot)).await;
        let annotations = match expansion {
            Ok(expanded) => expanded.annotations,
            Err(e) => {
                tracing::debug!(alert = &*rule.name, error = %e, "cannot expand annotations, omitting them");
                BTreeMap::new()
            }
        };
        // Series and rules can set the tenant label to anything, so it counts only if the group reads that tenant.
        let (named, owner) = (key.labels.get(TENANT_LABEL), key.group.tenant.as_str());
        let has_tenant_label = named == owner || definition.group.source_tenants.iter().any(|source| source == named);
        let labels = match has_tenant_label {
            true => key.labels.clone(),
            // The owner is added for relabelling only.
            false => key.labels.with_tenant_label_renamed().set(TENANT_LABEL, owner).build(),
        };
        let mut labels = labels.to_builder();
        for (name, value) in &self.external_labels {
            if labels.get(name).is_empty() {
                labels.set(name, value);
            }
        }
        if !(self.relabel.apply(&mut labels) && set.alert_relabel.apply(&mut labels)) {
            return None;
        }
        if !has_tenant_label {
            labels.remove(TENANT_LABEL);
        }
        let valid_until = queued_at + VALIDITY_MS.max(VALIDITY_INTERVALS * definition.interval_ms);
        let transitions = (alert.times.fired_at, alert.times.resolved_at);
        let body = json!({
            "labels": BTreeMap::from_iter(labels.iter()),
            "annotations": annotations,
            "startsAt": format_timestamp(alert.times.fired_at.unwrap_or(slot)),
            "endsAt": format_timestamp(alert.times.resolved_at.unwrap_or(valid_until)),
            "generatorURL": generator_url(&self.external_url, &definition.group.rules[key.rule].expr, &key.group.tenant),
        });
        Some((transitions, body))
    }
}

/// The link of a notification, in the form of Prometheus. A browser sends no tenant, so the link names it for the page.
fn generator_url(external_url: &str, expr: &str, tenant: &TenantId) -> String {
    let encode = |text| percent_encoding::utf8_percent_encode(text, percent_encoding::NON_ALPHANUMERIC);
    let url = format!("{external_url}/graph?g0.expr={}&g0.tab=1", encode(expr));
    if *tenant == TenantId::anonymous() { url } else { format!("{url}&t={}", encode(tenant.as_str())) }
}

/// Alerts that have only ever been pending are not sent.
fn has_fired(alert: &Alert) -> bool {
    alert.times.fired_at.is_some()
}

/// Whether an alert, last queued at slot `last`, must be queued again now that `slot` is decided.
fn is_due(alert: &Alert, last: Option<i64>, slot: i64) -> bool {
    let is_new = |at: Option<i64>| at.is_some_and(|at| last.is_none_or(|last| at > last));
    // Firing again also counts as a change.
    let has_changed = is_new(alert.times.resolved_at) || is_new(alert.times.fired_at);
    has_fired(alert) && (has_changed || last.is_none_or(|last| last + RESEND_MS < slot))
}

/// RFC 3339 with milliseconds.
pub(crate) fn format_timestamp(ms: i64) -> String {
    jiff::Timestamp::from_millisecond(ms).map_or_else(|_| "0001-01-01T00:00:00Z".to_owned(), |t| format!("{t:.3}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::promql::exec::column::Sample;
    use crate::rules::alert::AlertTimes;

    #[test]
    fn a_link_names_its_tenant_unless_that_is_the_default() {
        let link = |tenant| generator_url("http://m", "a+1", &TenantId::new(tenant).unwrap());
        assert_eq!(link("anonymous"), "http://m/graph?g0.expr=a%2B1&g0.tab=1");
        assert_eq!(link("team-a"), "http://m/graph?g0.expr=a%2B1&g0.tab=1&t=team%2Da");
    }

    #[test]
    fn changes_are_sent_at_once_and_resent_every_minute() {
        let due = |fired: Option<i64>, resolved: Option<i64>, last: Option<i64>, slot: i64| {
            let times = AlertTimes { active_at: 0, fired_at: fired, keep_firing_since: None, resolved_at: resolved };
            is_due(&Alert { times, result: Labels::empty(), value: Sample::Float(1.0) }, last, slot)
        };
        assert!(!due(None, None, None, 5_000), "it is pending");
        assert!(due(Some(5_000), None, None, 5_000) && !due(Some(5_000), None, Some(5_000), 65_000));
        assert!(due(Some(5_000), None, Some(5_000), 65_001), "it is still firing");
        assert!(
            due(Some(5_000), Some(10_000), Some(5_000), 10_000)
                && !due(Some(5_000), Some(10_000), Some(10_000), 15_000)
        );
        assert!(due(Some(20_000), None, Some(10_000), 20_000), "it fires again");
        let pending_again =
            AlertTimes { active_at: 15_000, fired_at: Some(5_000), keep_firing_since: None, resolved_at: Some(10_000) };
        let pending_again = Alert { times: pending_again, result: Labels::empty(), value: Sample::Float(1.0) };
        assert_eq!(pending_again.times.state(), AlertState::Pending);
        assert!(
            is_due(&pending_again, Some(5_000), 15_000) && !is_due(&pending_again, Some(10_000), 15_000),
            "it was resolved before"
        );
    }
}
