//! Keeps a queue for each Alertmanager of each tenant that this node has something to send for.
//!
//! *Invariants:* a queue outlives a reload if its Alertmanager does. A new queue starts with the tenant's current
//! alerts, so none is lost by being due before the queue exists.
//!
//! *Not here:* sending (`queue`), which Alertmanagers a tenant has (`target`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinSet};

use super::builtin::BuiltinSettings;
use super::context::NotifyContext;
use super::local::LOCAL_URL;
use super::notification::AlertKey;
use super::queue::Queue;
use super::target::Targets;
use crate::replicated::open_alerts::{Destination, OpenAlerts};
use metrolith_env::problems::{MAINTENANCE_FACTOR, Problem, kinds};
use metrolith_env::work::SpawnBoxed;
use metrolith_model::TenantId;
use metrolith_model::cold::Tree;

/// A queue whose task ends when it is dropped.
struct RunningQueue {
    queue: Arc<Queue>,
    task: AbortHandle,
}

impl Drop for RunningQueue {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[derive(Default)]
pub(super) struct Queues {
    tenants: Mutex<BTreeMap<TenantId, BTreeMap<u64, RunningQueue>>>,
    /// Signals that [`Self::update`] should run.
    pub outdated: Notify,
}

impl Queues {
    pub(super) fn push(&self, tenant: &TenantId, keys: &[AlertKey]) {
        if keys.is_empty() {
            return;
        }
        match self.tenants.lock().get(tenant) {
            Some(queues) => queues.values().for_each(|running| running.queue.push(keys)),
            None => self.outdated.notify_one(),
        }
    }

    pub(super) fn all(&self) -> Vec<Arc<Queue>> {
        self.tenants.lock().values().flat_map(BTreeMap::values).map(|running| Arc::clone(&running.queue)).collect()
    }

    pub(super) fn contains(&self, (tenant, id): &Destination) -> bool {
        self.tenants.lock().get(tenant).is_some_and(|queues| queues.contains_key(id))
    }

    pub(super) fn failures(&self, targets: &Targets, settings: &BuiltinSettings) -> Vec<Problem> {
        let mut failures = Vec::new();
        for (tenant, queues) in self.tenants.lock().iter() {
            let of_queues = Vec::from_iter(queues.values().map(|running| running.queue.problems(&settings.operator)));
            // The built-in Alertmanager has other receivers than the external ones.
            let is_spared = queues.values().zip(&of_queues).any(|(running, problems)| {
                problems.is_empty() && running.queue.url != LOCAL_URL && running.queue.withheld.is_none()
            });
            for (running, problems) in queues.values().zip(of_queues) {
                let is_replica = is_spared && running.queue.url != LOCAL_URL;
                let hold = settings.hold * if is_replica { MAINTENANCE_FACTOR } else { 1 };
                failures.extend(problems.into_iter().map(|problem| problem.fires_after(hold)));
            }
            if queues.values().all(|running| running.queue.url == LOCAL_URL) && targets.serves_externally(tenant) {
                let text = format!("Discovery finds no Alertmanager for tenant {tenant}.");
                failures.push(Problem::new(&kinds::ALERTMANAGER_FAILING, text).about(tenant));
            }
        }
        failures
    }

    /// Starts and stops queues to match the tenants and their Alertmanagers.
    pub(super) fn update(&self, context: &Arc<NotifyContext>, targets: &Targets, tasks: &mut JoinSet<()>) {
        let mut tenants = self.tenants.lock();
        let mut needed = BTreeSet::of(context.builtin.lock().alerts.keys().map(|key| key.0.clone()));
        needed.extend(context.groups.lock().keys().map(|key| key.tenant.clone()));
        needed.extend(context.ledger.read(OpenAlerts::destinations).into_iter().map(|(tenant, _)| tenant));
        tenants.retain(|tenant, _| needed.contains(tenant));
        for tenant in needed {
            let (is_complete, alertmanagers) = (targets.is_discovered(&tenant), targets.alertmanagers(&tenant));
            let queues = tenants.entry(tenant.clone()).or_default();
            // A task ends only by a panic, and is then replaced.
            queues
                .retain(|id, running| !running.task.is_finished() && (!is_complete || alertmanagers.contains_key(id)));
            // The built-in Alertmanager routes the alerts of a drill, and withholds its notifications.
            let reason = context.withheld(&tenant);
            let withheld_at = |url: &str| reason.filter(|_| url != LOCAL_URL);
            queues.retain(|_, running| running.queue.withheld == withheld_at(&running.queue.url));
            for (id, (url, set)) in alertmanagers {
                if let Some(running) = queues.get(&id) {
                    running.queue.configure(set);
                    continue;
                }
                let withheld = withheld_at(&url);
                let queue = Arc::new(Queue::new((tenant.clone(), id), url, set, withheld));
                queue.push(&Vec::from_iter(context.own_alerts(&tenant).into_iter().map(|alert| alert.key)));
                let task = tasks.spawn_boxed(Arc::clone(&queue).run(Arc::clone(context)));
                queues.insert(id, RunningQueue { queue, task });
            }
        }
        context.metrics.discovered.set(targets.count() as i64);
    }
}
