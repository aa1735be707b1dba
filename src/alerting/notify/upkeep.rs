//! The notifier's periodic work: it looks for problems, resends overdue alerts and starts audits.
//!
//! *Invariants:* nothing here waits for an evaluation or an Alertmanager. The node pulses while it has a problem or any
//! alert is open, even without rule groups.
//!
//! *Not here:* audits (`queue`), what counts as a problem (`problems`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;

use super::builtin::Problem;
use super::context::NotifyContext;
use super::notification::AlertKey;
use super::problems::{GroupProgress, ProblemSettings};
use super::queue::ORPHAN_RETENTION;
use super::queues::Queues;
use super::target::Targets;
use crate::alerting::replicated::definition::GroupKey;
use crate::alerting::replicated::liveness::PulseDemand;
use crate::alerting::replicated::open_alerts::{Destination, OpenAlerts};
use crate::alerting::replicated::owners::Owners;
use crate::env::work::{SpawnBoxed, reap};
use crate::promql::ParseOptions;
use crate::rules::compiled::CompiledRule;

pub(super) const TICK_INTERVAL: Duration = Duration::from_secs(1);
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

    /// `local` are the problems of this node's files and receivers.
    pub(super) fn tick(&mut self, targets: &Targets, settings: &ProblemSettings, local: Vec<Problem>) {
        let (context, mut problems) = (self.context, Vec::new());
        if settings.is_enabled && !targets.is_empty() {
            problems = self.group_problems(settings);
            problems.extend(settings.undelivered(&self.queues.failures(targets)));
            problems.extend(local);
            problems.retain(|problem| targets.serves(&problem.key.0));
        }
        let open = context.ledger.read(OpenAlerts::destinations);
        // Queues go once their tenants have no groups, problems or open alerts.
        let has_work = !problems.is_empty() || !open.is_empty() || !self.queues.all().is_empty();
        self.pulses = has_work.then(|| context.liveness.demand());
        self.report_queue_lengths();
        if !context.liveness.has_recent_pulse() {
            return;
        }
        let due =
            context.builtin.lock().observe(problems, TICK_INTERVAL, context.clock.now_ms(), |(tenant, labels)| {
                context.ledger.read(|open| open.start_of_builtin(tenant, labels))
            });
        for (tenant, labels) in due {
            self.queues.push(&tenant, &[AlertKey::Builtin(labels)]);
        }
        let current = {
            let state = context.client.state.read();
            (state.nodes.len(), state.groups.len(), state.groups.values().map(|group| group.version).max())
        };
        self.since_audit += TICK_INTERVAL;
        if current != self.audited || self.since_audit >= AUDIT_INTERVAL.min(settings.hold) {
            (self.audited, self.since_audit) = (current, Duration::ZERO);
            self.refresh_groups();
            self.forget_unknown(open);
            self.queues.outdated.notify_one();
            self.queues.all().iter().for_each(|queue| queue.request_audit());
        }
    }

    /// Looks at all groups, not only the owned ones: an owner may be stuck, or have no Alertmanager.
    fn group_problems(&mut self, settings: &ProblemSettings) -> Vec<Problem> {
        let (context, mut problems) = (self.context, Vec::new());
        let (state, now) = (context.client.state.read(), context.clock.now_ms());
        if !self.progress.keys().eq(state.groups.keys()) {
            self.progress.retain(|key, _| state.groups.contains_key(key));
            for key in state.groups.keys() {
                self.progress.entry(key.clone()).or_insert_with(|| GroupProgress::new(now));
            }
        }
        let owners = Owners::of(&state);
        for ((key, group), progress) in state.groups.iter().zip(self.progress.values_mut()) {
            for problem in
                settings.failing_rules(key, group).into_iter().chain(progress.observe(settings, key, group, now))
            {
                problems.push(Problem { is_mine: owners.sender_of(&key.tenant) == Some(context.me), ..problem });
            }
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
