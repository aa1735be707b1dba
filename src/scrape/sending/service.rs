//! Runs the tasks of the queues that this node leads, and reports the destinations in trouble.
//!
//! *Invariants:* a reload leaves unchanged destinations running. A queue is bounded even by a leader that has no
//! destination for it.
//!
//! *Not here:* the tasks (`delivery`, `backlog`, `labels`, `metadata`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use prometheus_client::registry::Registry;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::delivery::Delivery;
use super::destination::Destination;
use super::metrics::Metrics;
use super::queue::{Context, LedQueue};
use super::{backlog, labels, metadata};
use metrolith_catalog::meta::drill;
use metrolith_env::LongLock;
use metrolith_env::clock::until_next;
use metrolith_env::problems::{MAINTENANCE_FACTOR, Problem, Source};
use metrolith_env::work::spawn;
use metrolith_model::Labels;
use metrolith_raft::GroupId;

/// With destinations, and without.
const CHECK_INTERVALS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(10));
/// A destination is in trouble if it is so much further behind than `batch_send_deadline`.
const MAX_LAG: Duration = Duration::from_secs(30);

/// The tenant, shard and destination that a task serves.
type TaskKey = (String, Option<GroupId>, Option<String>);

pub struct Service {
    context: Arc<Context>,
    metrics: Metrics,
    tasks: BTreeMap<TaskKey, AbortOnDropHandle<()>>,
    /// The cluster's external labels, once they are known.
    labels: watch::Sender<Option<Labels>>,
    /// Whether the destinations have them.
    has_labels: bool,
}

impl Service {
    /// `registry` has no prefix.
    pub fn new(context: Context, registry: &mut Registry) -> Self {
        Self {
            context: Arc::new(context),
            metrics: Metrics::register(registry),
            tasks: BTreeMap::new(),
            labels: watch::Sender::new(None),
            has_labels: false,
        }
    }

    /// Runs until dropped, which is safe at any point. A drill has no queues, and sends no metadata.
    #[metrolith_macros::boxed]
    pub async fn run(mut self) {
        drill::ended(&self.context.meta.views).await;
        let mut reloads = self.context.config.reloads();
        let mut labels = self.labels.subscribe();
        self.configure();
        loop {
            let queues = self.led_queues();
            self.assign(&queues);
            self.context.bucket.problems.replace(Source::Sending, self.problems(&queues));
            let interval = if self.tasks.is_empty() { CHECK_INTERVALS.1 } else { CHECK_INTERVALS.0 };
            tokio::select! {
                _ = reloads.changed() => self.configure(),
                _ = labels.changed() => self.configure(),
                () = tokio::time::sleep(until_next(interval, &*self.context.meta.clock)) => {}
            }
        }
    }

    fn configure(&mut self) {
        let (context, mut new) = (&self.context, Vec::new());
        let (config, old) = (&context.config.reloaded().config, context.destinations.load_full());
        let labels = self.labels.borrow().clone();
        self.has_labels = labels.is_some();
        let labels = labels.unwrap_or_else(|| Labels::from_pairs(&config.external_labels));
        for config in &config.scraping.remote_write.destinations {
            // With external labels, two clusters that mirror each other would have each series twice.
            let labels = if config.mirror { Labels::empty() } else { labels.clone() };
            if let Some(same) = old.iter().find(|to| to.config == *config && to.external_labels == labels) {
                new.push(Arc::clone(same));
                continue;
            }
            self.tasks.retain(|(tenant, _, name), _| *tenant != config.tenant || name.as_ref() != Some(&config.name));
            tracing::info!(
                name = config.name,
                url = config.shown_url(),
                tenant = config.tenant,
                external_labels = %labels,
                "sending by remote write"
            );
            let problems = context.bucket.problems.clone();
            match Destination::new(config, labels, &context.cluster, self.metrics.of(config), problems) {
                Ok(to) => new.push(Arc::new(to)),
                Err(reason) => tracing::error!(name = config.name, reason, "cannot start remote write"),
            }
        }
        self.metrics.clear_gauges();
        context.destinations.store(Arc::new(new));
    }

    fn led_queues(&self) -> Vec<LedQueue> {
        let mut queues = Vec::new();
        for shard in self.context.shards.all().iter().filter(|shard| shard.group.is_leader()) {
            let queue = |tenant| LedQueue { context: Arc::clone(&self.context), shard: Arc::clone(shard), tenant };
            queues.extend(shard.state.lock_read().head.outbox.queues.by_tenant.keys().cloned().map(queue));
        }
        queues
    }

    fn assign(&mut self, queues: &[LedQueue]) {
        let mut old = std::mem::take(&mut self.tasks);
        let mut keep = |key: TaskKey, start: &dyn Fn() -> BoxFuture<'static, ()>| {
            let running = old.remove(&key).filter(|task| !task.is_finished());
            self.tasks.insert(key, running.unwrap_or_else(|| AbortOnDropHandle::new(spawn(start()))));
        };
        for queue in queues {
            keep((queue.tenant.clone(), Some(queue.shard.group.id()), None), &|| backlog::run(queue.clone()).boxed());
        }
        let destinations = self.context.destinations.load();
        if destinations.iter().any(|to| !to.config.mirror) && !self.context.config.role_set.is_stateless() {
            keep(TaskKey::default(), &|| labels::run(Arc::clone(&self.context), self.labels.clone()).boxed());
        } else {
            // Nothing keeps them current now.
            self.labels.send_if_modified(|labels| labels.take().is_some());
        }
        for to in destinations.iter().filter(|to| to.config.mirror || self.has_labels) {
            let key = |group| (to.config.tenant.clone(), group, Some(to.config.name.clone()));
            keep(key(None), &|| metadata::run(Arc::clone(&self.context), Arc::clone(to)).boxed());
            for queue in queues.iter().filter(|queue| queue.tenant == to.config.tenant) {
                keep(key(Some(queue.shard.group.id())), &|| Delivery::new(queue.clone(), Arc::clone(to)).run().boxed());
            }
        }
    }

    /// Also updates the gauges.
    fn problems(&self, queues: &[LedQueue]) -> Vec<Problem> {
        let (context, mut problems) = (&self.context, Vec::new());
        for to in context.destinations.load().iter() {
            let (config, mut samples, mut lag_ms) = (&to.config, 0, 0);
            for queue in queues.iter().filter(|queue| queue.tenant == config.tenant) {
                queue.read(|queue| {
                    for (_, parcel) in queue.unsent(&config.key) {
                        (samples, lag_ms) = (samples + to.samples_in(parcel), lag_ms.max(queue.age_ms(parcel)));
                    }
                });
            }
            self.metrics.record_backlog(config, samples, lag_ms, context.meta.clock.now_ms());
            let is_behind = Duration::from_millis(lag_ms) > config.queue_config.batch_send_deadline + MAX_LAG;
            let cause = || to.recent_failure().unwrap_or_else(|| "it answers, but has not caught up".into());
            let found = is_behind.then(|| format!("is {} s behind: {}", lag_ms / 1000, cause()));
            // The samples wait. Page well before the oldest are given up.
            let current = &context.config.reloaded().config;
            let hold = (MAINTENANCE_FACTOR * current.builtin_alerts_for).min(current.sending.max_backlog / 2);
            let hold = hold.max(current.builtin_alerts_for);
            problems.extend(found.map(|state| to.problem(&state).fires_after(hold)));
        }
        problems
    }
}
