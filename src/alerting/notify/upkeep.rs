//! The notifier's periodic work: it looks for problems, resends overdue alerts and starts audits.
//!
//! *Invariants:* nothing here waits for an evaluation or an Alertmanager. The node pulses while it has a problem or any
//! alert is open, even without rule groups.
//!
//! *Not here:* audits (`queue`), what counts as a problem (`problems`).

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;

use super::builtin::BuiltinSettings;
use super::context::NotifyContext;
use super::http::DeliveryError;
use super::local::LOCAL_URL;
use super::notification::{AlertKey, Notification};
use super::problems::{GroupProgress, failing_rules};
use super::queue::ORPHAN_RETENTION;
use super::queues::Queues;
use super::target::Targets;
use crate::replicated::definition::GroupKey;
use crate::replicated::liveness::PulseDemand;
use crate::replicated::open_alerts::{Destination, OpenAlerts};
use crate::replicated::owners::Owners;
use metrolith_env::problems::kinds::{CRITICAL, Page};
use metrolith_env::problems::{Entry, Problem, Register, Source, TICK};
use metrolith_env::work::{SpawnBoxed, reap};
use metrolith_promql::ParseOptions;
use metrolith_rules::compiled::CompiledRule;

/// The longest time between audits. Changed rules and a changed number of nodes start one at once.
const AUDIT_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct Upkeep<'a> {
    context: &'a Arc<NotifyContext>,
    queues: &'a Queues,
    parse: ParseOptions,
    pulses: Option<PulseDemand>,
    progress: BTreeMap<GroupKey, GroupProgress>,
    /// The numbers of nodes and groups, and the highest group version, at the last audit.
    audited: (usize, usize, Option<u64>),
    since_audit: Duration,
    /// Since when this node has had no queue for a destination with open alerts.
    unknown_since: BTreeMap<Destination, Duration>,
    /// By URL.
    queue_lengths: BTreeMap<String, usize>,
    tasks: JoinSet<()>,
}

impl<'a> Upkeep<'a> {
    pub(super) fn new(context: &'a Arc<NotifyContext>, queues: &'a Queues, parse: ParseOptions) -> Self {
        Self {
            context,
            queues,
            parse,
            pulses: None,
            progress: BTreeMap::new(),
            audited: (0, 0, None),
            since_audit: Duration::ZERO,
            unknown_since: BTreeMap::new(),
            queue_lengths: BTreeMap::new(),
            tasks: JoinSet::new(),
        }
    }

    pub(super) fn tick(&mut self, targets: &Targets, settings: &BuiltinSettings, register: &Register) {
        let (context, is_in_contact) = (self.context, self.context.liveness.has_recent_pulse());
        // Without a pulse, this node's copy of the groups may be outdated.
        if is_in_contact {
            register.replace(Source::RuleGroups, self.group_problems(settings.hold));
        } else if !context.liveness.is_ruler() || context.client.state.read().groups.is_empty() {
            register.replace(Source::RuleGroups, Vec::new());
        }
        let problems = register.tick(is_in_contact);
        let mut alerts = settings.alerts(&problems, &context.external_url);
        alerts.retain(|(tenant, _), _| targets.serves(tenant));
        let open = context.ledger.read(OpenAlerts::destinations);
        // Queues go once their tenants have no groups, problems or open alerts.
        let has_work = !alerts.is_empty() || !open.is_empty() || !self.queues.all().is_empty();
        self.pulses = has_work.then(|| context.liveness.demand());
        self.report_queue_lengths();
        if !is_in_contact {
            return self.send_without_majority(targets, settings, problems);
        }
        let owners = Owners::of(&context.client.state.read());
        alerts.iter_mut().for_each(|((to, _), alert)| alert.is_mine |= owners.sender_of(to) == Some(context.me));
        let starts = LazyCell::new(|| context.ledger.read(OpenAlerts::builtin_starts));
        let due = context.builtin.lock().update(alerts, context.clock.now_ms(), |key| starts.get(key).copied());
        for (tenant, labels) in due {
            self.queues.push(&tenant, &[AlertKey::Builtin(labels)]);
        }
        let current = {
            let state = context.client.state.read();
            (state.nodes.len(), state.groups.len(), state.groups.values().map(|group| group.version).max())
        };
        self.since_audit += TICK;
        if current != self.audited || self.since_audit >= AUDIT_INTERVAL.min(settings.hold) {
            (self.audited, self.since_audit) = (current, Duration::ZERO);
            self.refresh_groups();
            self.forget_unknown(open);
            self.queues.outdated.notify_one();
            self.queues.all().iter().for_each(|queue| queue.request_audit());
        }
    }

    /// Queues need a majority and a disk, so critical findings then go straight to the external Alertmanagers. These
    /// merge the equal alerts of several nodes, and let them expire. The built-in one has `MetrolithNoMajority`.
    fn send_without_majority(&mut self, targets: &Targets, settings: &BuiltinSettings, mut problems: Vec<Entry>) {
        reap(&mut self.tasks, "sending of findings");
        problems.retain(|Entry { problem: Problem { kind, .. }, age, age_in_contact, .. }| {
            let overdue = (*age - *age_in_contact).checked_sub(settings.hold);
            let is_due = overdue.is_some_and(|by| by.as_secs().is_multiple_of(AUDIT_INTERVAL.as_secs()));
            is_due && kind.severity == CRITICAL && matches!(kind.page, Page::Finding(_))
        });
        let (now, link) = (self.context.clock.now_ms(), format!("{}/", self.context.external_url));
        // A node that was removed from the cluster lacks a majority too.
        let is_member = self.context.client.meta.views.current().has_node(self.context.me);
        problems.retain(|_| is_member && self.context.liveness.is_ruler());
        for ((to, labels), alert) in &settings.alerts(&problems, &self.context.external_url) {
            if self.context.withheld(to).is_some() {
                continue;
            }
            for (url, set) in targets.alertmanagers(to).into_values().filter(|(url, _)| url != LOCAL_URL) {
                let Some(sent) = set.sent_labels(to, labels, self.context.names_tenants()) else { continue };
                let bare = Notification::new(AlertKey::Builtin(labels.clone()), sent, now, link.clone());
                let payload = Notification { annotations: alert.annotations.clone(), ..bare }.payload(now);
                let request = (set.post)(url, to.clone(), vec![payload]);
                self.tasks.spawn_boxed(async move {
                    if let Err(DeliveryError::Refused(error) | DeliveryError::Failed(error)) = request.await {
                        tracing::warn!(error, "cannot send a finding to an Alertmanager, trying again");
                    }
                });
            }
        }
    }

    /// Looks at all groups, not only the owned ones: an owner may be stuck, or have no Alertmanager.
    fn group_problems(&mut self, hold: Duration) -> Vec<Problem> {
        let (context, mut problems) = (self.context, Vec::new());
        let (state, now) = (context.client.state.read(), context.clock.now_ms());
        if !self.progress.keys().eq(state.groups.keys()) {
            self.progress.retain(|key, _| state.groups.contains_key(key));
            for key in state.groups.keys() {
                self.progress.entry(key.clone()).or_insert_with(|| GroupProgress::new(now));
            }
        }
        for ((key, group), progress) in state.groups.iter().zip(self.progress.values_mut()) {
            problems.extend(failing_rules(hold, key, group).into_iter().chain(progress.observe(hold, key, group, now)));
        }
        problems
    }

    /// Brings the owned groups up to date, in case their tasks are stuck, and queues their overdue alerts.
    fn refresh_groups(&self) {
        let (now, mut due) = (self.context.clock.now_ms(), Vec::new());
        self.context.groups.lock().retain(|key, tracked| {
            let Some(group) = self.context.client.state.group(key) else { return false };
            // The group's task reports rules that do not compile.
            let compile = || CompiledRule::compile_group(&group.definition.group, self.parse).ok().map(Arc::new);
            if tracked.is_older_than(&group)
                && let Some(rules) = tracked.rules_of(&group).or_else(compile)
            {
                due.push((key.tenant.clone(), tracked.advance(&group, &rules, now)));
            }
            due.push((key.tenant.clone(), tracked.take_overdue(now)));
            true
        });
        for (tenant, keys) in due {
            self.queues.push(&tenant, &keys);
        }
    }

    /// Closes the alerts of Alertmanagers that have been gone for a while.
    fn forget_unknown(&mut self, open: Vec<Destination>) {
        reap(&mut self.tasks, "closing of alerts");
        let (queues, now, before) =
            (self.queues, self.context.clock.monotonic(), std::mem::take(&mut self.unknown_since));
        for destination in open.into_iter().filter(|destination| !queues.contains(destination)) {
            let since = before.get(&destination).copied().unwrap_or(now);
            if now.saturating_sub(since) <= ORPHAN_RETENTION {
                self.unknown_since.insert(destination, since);
                continue;
            }
            let context = Arc::clone(self.context);
            let (alerts, is_responsible) = (context.ledger.at(&destination), context.responsibility(&destination.0));
            let closed = alerts.iter().filter(|(_, alert)| is_responsible(alert)).map(|(labels, _)| labels.clone());
            let closed: Vec<String> = closed.collect();
            self.tasks.spawn_boxed(async move { context.ledger.close(&destination, &closed).await });
        }
    }

    fn report_queue_lengths(&mut self) {
        self.queue_lengths.retain(|_, length| std::mem::take(length) > 0);
        for queue in self.queues.all() {
            *self.queue_lengths.entry(queue.url.clone()).or_default() += queue.len();
        }
        self.queue_lengths.iter().for_each(|(url, length)| self.context.metrics.queued(url, *length));
    }
}
