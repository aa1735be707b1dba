//! Sends alerts to Alertmanagers.
//!
//! *Terms:* an alert is *open* at an Alertmanager from before it is first sent until its resolution has arrived. An
//! *orphan* is an open alert that nothing produces any more: its rule is gone, or its labels have changed.
//!
//! *Flow:*
//! 1. After a decision, the owner queues the alerts that changed or are due for a resend (`tracker`). The node's
//!    problems become alerts too (`builtin`).
//! 2. A task per tenant and Alertmanager takes a batch, expands annotations, relabels and posts it (`queue`).
//! 3. The task records the open alerts in the alerting group (`ledger`), and resolves orphans.
//!
//! *Invariants:* an alert is sent only after its state is decided, except by `lone`. No queue waits for another.
//!
//! *Not here:* alert state (`state`).

mod backlog;
mod builtin;
mod context;
pub mod http;
mod ledger;
mod local;
pub(crate) mod lone;
mod notification;
mod problems;
mod queue;
mod queues;
mod reports;
mod target;
#[cfg(test)]
mod test_group;
mod tracker;
mod upkeep;

use std::collections::BTreeSet;
use std::collections::btree_map::Entry;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use crate::alertmanager::service::Service;
use crate::metrics::Metrics;
use crate::replicated::client::Client;
use crate::replicated::definition::GroupKey;
use crate::replicated::liveness::Liveness;
use crate::replicated::state::RuleGroup;
use crate::ruler::evaluation::RuleEvaluator;
use crate::ruler::rule_files::RuleFiles;
use builtin::BuiltinSettings;
use context::NotifyContext;
use http::TransportFactory;
use ledger::Ledger;
use local::LocalService;
use metrolith_catalog::meta::drill;
use metrolith_config::Config;
use metrolith_env::clock::until_next;
use metrolith_env::problems::{Problem, Register, Source, TICK, kinds};
use metrolith_env::work::reap;
use metrolith_model::{Labels, TenantId};
use metrolith_net::discovery::Discovery;
use metrolith_promql::ParseOptions;
use metrolith_query::parse_options;
use metrolith_rules::compiled::{CompiledRule, TemplateEnv};
use metrolith_rules::template::Strings;
pub(crate) use notification::validity_ms;
use queues::Queues;
use target::Targets;
use tracker::TrackedGroup;
use upkeep::Upkeep;

/// Polling interval while waiting for the queues to drain.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The notifier's part of a configuration, checked and ready for use.
pub struct NotifierSettings {
    targets: Targets,
    problems: BuiltinSettings,
    external_labels: Strings,
}

impl NotifierSettings {
    fn new(
        config: &Config,
        connect: TransportFactory<'_>,
        discovery: &Discovery,
        local: Option<&LocalService>,
    ) -> Result<Self, String> {
        Ok(Self {
            targets: Targets::new(config, connect, discovery, local.cloned().map(local::transport))?,
            problems: BuiltinSettings::of(config),
            external_labels: Arc::new(config.external_labels.clone()),
        })
    }
}

#[derive(metrolith_macros::SendSync)]
pub struct Notifier {
    context: Arc<NotifyContext>,
    queues: Queues,
    settings: Mutex<Arc<NotifierSettings>>,
    discovery: Discovery,
    /// `None` unless the node started with the built-in Alertmanager.
    local: Option<LocalService>,
    reconfigured: Notify,
    rule_files: OnceLock<RuleFiles>,
    pub(crate) problems: Register,
    parse: ParseOptions,
}

impl Notifier {
    /// Creates a notifier for the Alertmanagers that `discovery` finds. `connect` builds the transport for each entry.
    pub fn new(
        problems: Register,
        client: Client,
        liveness: Arc<Liveness>,
        config: &Config,
        evaluator: Arc<RuleEvaluator>,
        metrics: Metrics,
        (discovery, connect): (Discovery, TransportFactory<'_>),
    ) -> Result<Self, String> {
        let local = config.alertmanager.is_on().then(LocalService::default);
        let settings = NotifierSettings::new(config, connect, &discovery, local.as_ref())?;
        let external_url = Arc::clone(&evaluator.template_env.load().external_url_variable);
        let (clock, ledger) = (Arc::clone(&evaluator.clock), Ledger::new(client.clone()));
        let (me, groups, builtin) = (liveness.me, Mutex::default(), Mutex::default());
        let context = NotifyContext {
            me,
            client,
            liveness,
            evaluator,
            clock,
            metrics,
            external_url,
            groups,
            builtin,
            ledger,
            is_lone: false,
        };
        context.builtin.lock().keep_firing = settings.problems.keep_firing();
        Ok(Self {
            context: Arc::new(context),
            queues: Queues::default(),
            settings: Mutex::new(Arc::new(settings)),
            discovery,
            local,
            reconfigured: Notify::new(),
            rule_files: OnceLock::new(),
            problems,
            parse: parse_options(config.query.features),
        })
    }

    fn settings(&self) -> Arc<NotifierSettings> {
        Arc::clone(&self.settings.lock())
    }

    /// Checks a reloaded configuration, and changes nothing.
    pub fn prepare(&self, config: &Config, connect: TransportFactory<'_>) -> Result<NotifierSettings, String> {
        NotifierSettings::new(config, connect, &self.discovery, self.local.as_ref())
    }

    pub fn configure(&self, settings: NotifierSettings) {
        let (template_env, external_labels) =
            (&self.context.evaluator.template_env, Arc::clone(&settings.external_labels));
        template_env.store(Arc::new(TemplateEnv { external_labels, ..TemplateEnv::clone(&template_env.load_full()) }));
        self.context.builtin.lock().keep_firing = settings.problems.keep_firing();
        *self.settings.lock() = Arc::new(settings);
        self.reconfigured.notify_one();
        self.queues.outdated.notify_one();
    }

    /// Sends an alert while these files are rejected. Only the first call has an effect.
    pub fn watch(&self, files: &RuleFiles) {
        self.rule_files.get_or_init(|| files.clone());
    }

    pub(crate) fn connect_built_in(&self, service: Arc<Service>) {
        if let Some(local) = &self.local {
            // A node has one Alertmanager, so this is the only call.
            let _ = local.set(service);
        }
    }

    pub fn built_in(&self) -> Option<&Arc<Service>> {
        self.local.as_ref()?.get()
    }

    /// The labels with which an alert reaches the built-in Alertmanager, or `None` if it does not.
    pub fn built_in_labels(&self, tenant: &TenantId, alert: &Labels) -> Option<Labels> {
        self.settings().targets.local.as_ref()?.sent_labels(tenant, alert, self.context.names_tenants())
    }

    /// The tenant that receives the alerts about nodes, unless they are turned off.
    pub(crate) fn operator(&self) -> Option<TenantId> {
        let settings = self.settings();
        settings.problems.is_enabled.then(|| settings.problems.operator.clone())
    }

    /// Runs until dropped.
    #[metrolith_macros::boxed]
    pub async fn run(self: Arc<Self>) {
        tokio::join!(self.discover(), self.run_queues(), self.run_upkeep(), self.follow_drills());
    }

    async fn follow_drills(&self) {
        let views = &self.context.client.meta.views;
        let mut seen = views.current().drill_changes();
        loop {
            drill::changed(views, seen).await;
            seen = views.current().drill_changes();
            self.queues.outdated.notify_one();
        }
    }

    /// The number of firing alerts of the rules of the `selected` tenants.
    pub fn firing_count(&self, selected: impl Fn(&TenantId) -> bool) -> usize {
        let groups = self.context.client.state.read().groups.clone();
        let groups = groups.iter().filter(|(key, _)| selected(&key.tenant));
        let fired = groups.flat_map(|(key, group)| tracker::fired_alerts(&Arc::new(key.clone()), group));
        fired.filter(|alert| alert.is_firing).count()
    }

    async fn discover(&self) {
        loop {
            let settings = self.settings();
            tokio::select! {
                biased;
                () = self.reconfigured.notified() => {}
                () = settings.targets.discover(&self.queues.outdated) => {}
            }
        }
    }

    async fn run_queues(&self) {
        let mut tasks = JoinSet::new();
        loop {
            self.queues.outdated.notified().await;
            self.queues.update(&self.context, &self.settings().targets, &mut tasks);
            reap(&mut tasks, "notification queue");
        }
    }

    async fn run_upkeep(&self) {
        let mut upkeep = Upkeep::new(&self.context, &self.queues, self.parse);
        loop {
            tokio::time::sleep(until_next(TICK, &*self.context.clock)).await;
            let settings = self.settings();
            let undelivered = self.queues.failures(&settings.targets, &settings.problems);
            self.problems.replace(Source::Notifier, [undelivered, self.rejected_files()].concat());
            upkeep.tick(&settings.targets, &settings.problems, &self.problems);
        }
    }

    /// The files that this node could not load when it last tried.
    fn rejected_files(&self) -> Vec<Problem> {
        let (files, name) = (self.rule_files.get(), self.context.client.meta.views.current().name_of(self.context.me));
        let own = files.is_some_and(RuleFiles::is_configuration_rejected).then(String::new);
        let routing = self.built_in().and_then(|service| service.file_rejection());
        let all = [
            (&kinds::CONFIGURATION_REJECTED, "its configuration file", own),
            (&kinds::RULE_FILES_REJECTED, "rule_files", files.and_then(RuleFiles::rejection)),
            (&kinds::ALERTMANAGER_CONFIG_REJECTED, "an Alertmanager configuration", routing),
        ];
        let problem = |kind, file| Problem::new(kind, format!("{name} cannot load {file}.")).on(&name);
        all.into_iter().filter_map(|(kind, file, why)| why.map(|why| problem(kind, file).because(why))).collect()
    }

    /// The tenants for which this node's configuration has Alertmanagers. `None` means all.
    pub(crate) fn served_tenants(&self) -> Option<BTreeSet<TenantId>> {
        self.settings().targets.served_tenants()
    }

    /// The URLs of a tenant's active Alertmanagers, and of those dropped by relabelling.
    pub fn alertmanagers(&self, tenant: Option<&TenantId>) -> [Vec<String>; 2] {
        self.settings().targets.urls(tenant)
    }

    /// Waits until all queued alerts have been sent.
    pub async fn drained(&self) {
        while self.queues.all().iter().any(|queue| queue.len() > 0) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Starts sending the alerts of a group that this node now owns.
    pub(crate) fn track(&self, key: &GroupKey, group: &Arc<RuleGroup>, rules: &Arc<Vec<CompiledRule>>) {
        let now = self.context.clock.now_ms();
        let due = match self.context.groups.lock().entry(key.clone()) {
            Entry::Occupied(mut entry) => entry.get_mut().advance(group, rules, now),
            Entry::Vacant(entry) => {
                let (tracked, due) = TrackedGroup::new(key, group, rules, now);
                entry.insert(tracked);
                due
            }
        };
        self.queues.push(&key.tenant, &due);
    }

    /// Queues the alerts of a tracked group that are due after a decision.
    pub(crate) fn queue_due_alerts(&self, key: &GroupKey, group: &Arc<RuleGroup>, rules: &Arc<Vec<CompiledRule>>) {
        let now = self.context.clock.now_ms();
        let due = self.context.groups.lock().get_mut(key).map(|tracked| tracked.advance(group, rules, now));
        self.queues.push(&key.tenant, &due.unwrap_or_default());
    }

    /// Stops tracking a group that has a new owner or was removed.
    pub(crate) fn untrack(&self, key: &GroupKey) {
        self.context.groups.lock().remove(key);
        self.context.metrics.remove_group(key);
    }

    /// Stops tracking all groups, because this node no longer follows their state.
    pub(crate) fn untrack_all(&self) {
        self.context.groups.lock().clear();
    }
}
