//! Keeps each tenant's index up to date, and runs the task that starts its jobs.
//!
//! *Invariants:* tenants wait for no lock or task of another. Indexing and planning run off the async workers. A
//! tenant without alerts, groups and silences costs nothing.
//!
//! *Not here:* what the index holds (`index`), which jobs are due (`schedule`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinError, JoinSet};

use super::context::Context;
use super::index::{Index, Indexed};
use super::metrics::Share;
use super::schedule::Schedule;
use crate::alertmanager::service::Compiled;
use crate::alertmanager::state::{Feed, TenantChanges};
use metrolith_env::work::{SpawnBoxed, offload};
use metrolith_model::TenantId;
use metrolith_model::error::{Error, Kind};

/// The pause between passes, in which changes and due timers collect.
const PASS_INTERVAL: Duration = Duration::from_millis(20);
/// Nothing announces that the clock has jumped or that a limit has changed.
const MAX_SLEEP_MS: i64 = 5_000;
/// A starting node cannot tell how old the configuration is. It makes up for the first ticks of this long.
const FAILOVER_MS: i64 = 10_000;
const RESTART_DELAY: Duration = Duration::from_secs(5);

#[derive(Default)]
struct Slot {
    index: Option<Arc<RwLock<Index>>>,
    /// Whether the configuration has been looked up before, so that a different one is a change.
    is_configured: bool,
    configured_ms: i64,
}

#[derive(Default)]
struct Tenant {
    changes: Mutex<TenantChanges>,
    wake: Notify,
    slot: Arc<tokio::sync::Mutex<Slot>>,
    task: Mutex<Option<AbortHandle>>,
}

pub(super) struct Tenants {
    context: Arc<Context>,
    feed: Feed,
    tenants: Mutex<BTreeMap<TenantId, Arc<Tenant>>>,
    /// Signals that a tenant has no task.
    unserved: Notify,
}

impl Tenants {
    pub(super) fn new(context: Arc<Context>) -> Arc<Self> {
        let feed = context.service.client().state.alertmanager.subscribe();
        Arc::new(Self { context, feed, tenants: Mutex::default(), unserved: Notify::new() })
    }

    /// Runs until dropped.
    pub(super) async fn run(self: &Arc<Self>) {
        let mut tasks = JoinSet::new();
        loop {
            self.distribute();
            tokio::select! {
                biased;
                Some(ended) = tasks.join_next() => {
                    let Err(error) = ended else { continue };
                    tracing::error!(%error, "a tenant's dispatcher panicked; please report this as a bug");
                }
                () = self.unserved.notified() => {}
                () = self.feed.changed() => continue,
            }
            for (id, tenant) in self.tenants.lock().iter() {
                let mut task = tenant.task.lock();
                if task.as_ref().is_none_or(AbortHandle::is_finished) {
                    *task = Some(tasks.spawn_boxed(Arc::clone(self).serve(id.clone(), Arc::clone(tenant))));
                }
            }
        }
    }

    fn entry(&self, tenants: &mut BTreeMap<TenantId, Arc<Tenant>>, id: &TenantId) -> Arc<Tenant> {
        Arc::clone(tenants.entry(id.clone()).or_insert_with(|| {
            self.unserved.notify_one();
            Arc::default()
        }))
    }

    /// Passes the changes of the replicated state on to their tenants.
    fn distribute(&self) {
        let mut tenants = self.tenants.lock();
        let mut changes = self.feed.take();
        if changes.is_reset || changes.is_file_changed {
            for id in self.context.service.tenants().into_iter().chain(tenants.keys().cloned()) {
                changes.tenants.entry(id).or_default().is_reset |= changes.is_reset;
            }
        }
        for (id, new) in changes.tenants {
            let tenant = self.entry(&mut tenants, &id);
            let mut pending = tenant.changes.lock();
            pending.is_reset |= new.is_reset;
            pending.alerts.extend(new.alerts);
            pending.silences.extend(new.silences);
            pending.groups.extend(new.groups);
            tenant.wake.notify_one();
        }
    }

    /// Brings a tenant's index up to date, and calls `read` off the async workers before it changes again. `read` gets
    /// `None` if the tenant has no configuration.
    pub(super) async fn with_index<T: Send + 'static>(
        &self,
        id: &TenantId,
        read: impl FnOnce(Option<Indexed>) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let tenant = self.entry(&mut self.tenants.lock(), id);
        let mut slot = Arc::clone(&tenant.slot).lock_owned().await;
        let compiled = self.context.service.config(id).await?;
        // Read first, so that the index has all that was applied by this time.
        let (now, is_current) = (self.context.clock.now_ms(), self.context.is_current());
        self.distribute();
        let (context, id) = (Arc::clone(&self.context), id.clone());
        // The work owns the lock, so it ends properly even if a request is cancelled.
        let work = async move {
            let changes = std::mem::take(&mut *tenant.changes.lock());
            read(slot.update(&context, &id, compiled, changes, now, is_current))
        };
        offload(work).await.map_err(internal)
    }

    async fn serve(self: Arc<Self>, id: TenantId, tenant: Arc<Tenant>) {
        while let Err(error) = self.dispatch(&id, &tenant).await {
            tracing::error!(tenant = %id, %error, "cannot notify for this tenant, trying again");
            *tenant.changes.lock() = TenantChanges { is_reset: true, ..TenantChanges::default() };
            tokio::time::sleep(RESTART_DELAY).await;
        }
    }

    /// Returns once the tenant has nothing left.
    async fn dispatch(&self, id: &TenantId, tenant: &Tenant) -> Result<(), Error> {
        let (context, mut standing) = (&self.context, self.context.standing.subscribe());
        let (mut schedule, mut jobs) = (Schedule::new(Arc::clone(context), id.clone()), JoinSet::new());
        let metrics = &context.metrics;
        let [mut groups, mut ungrouped, mut running] =
            [&metrics.groups, &metrics.ungrouped, &metrics.flushes].map(Share::of);
        loop {
            let current = standing.borrow_and_update().clone();
            let pass = move |indexed: Option<Indexed>| {
                schedule.follow(current, indexed.as_ref().map(|indexed| Arc::clone(&indexed.compiled)));
                let outcome = indexed.map(|indexed| {
                    let (started, index) = (schedule.pass(&indexed), indexed.index.read());
                    (started, [index.groups.len(), index.ungrouped.len()])
                });
                (schedule, outcome.unwrap_or_default())
            };
            let (returned, (started, [group_count, ungrouped_count])) = self.with_index(id, pass).await?;
            schedule = returned;
            for (group, job) in started {
                jobs.spawn(async move { (group, job.await) });
            }
            running.set(jobs.len());
            groups.set(group_count);
            if ungrouped.set(ungrouped_count) == 0 && ungrouped_count > 0 {
                tracing::error!(tenant = %id, "some alerts notify nobody: raise limits.alertmanager_max_dispatcher_aggregation_groups");
            }
            if jobs.is_empty() && self.remove_if_empty(id) {
                return Ok(());
            }
            tokio::time::sleep(PASS_INTERVAL).await;
            let sleep_ms = schedule.next_due_ms().map_or(MAX_SLEEP_MS, |due_ms| due_ms - context.clock.now_ms());
            let ended = tokio::select! {
                biased;
                Some(ended) = jobs.join_next() => Some(ended),
                () = tenant.wake.notified() => None,
                _ = standing.changed() => None,
                () = tokio::time::sleep(Duration::from_millis(sleep_ms.clamp(0, MAX_SLEEP_MS).unsigned_abs())) => None,
            };
            for ended in ended.into_iter().chain(std::iter::from_fn(|| jobs.try_join_next())) {
                let (group, is_done) = ended.map_err(internal)?;
                schedule.finish(group, is_done, context.clock.now_ms());
            }
        }
    }

    fn remove_if_empty(&self, id: &TenantId) -> bool {
        // A change after this check finds no tenant, and so starts a new one.
        let mut tenants = self.tenants.lock();
        let state = self.context.service.view(id);
        let is_empty = state.alerts.is_empty() && state.groups.is_empty() && state.silences.is_empty();
        is_empty && tenants.remove(id).is_some()
    }
}

fn internal(error: JoinError) -> Error {
    Error::new(Kind::Internal, format!("dispatch alerts: {error}"))
}

impl Slot {
    fn update(
        &mut self,
        context: &Context,
        tenant: &TenantId,
        compiled: Option<Arc<Compiled>>,
        mut changes: TenantChanges,
        now: i64,
        is_current: bool,
    ) -> Option<Indexed> {
        let (old, was_configured) = (self.index.take(), std::mem::replace(&mut self.is_configured, true));
        let (compiled, state) = (compiled?, context.service.view(tenant));
        let old = old.filter(|index| Arc::ptr_eq(&index.read().compiled, &compiled));
        if old.is_none() {
            self.configured_ms = if was_configured { now } else { now - FAILOVER_MS - context.liveness.slack_ms() };
        }
        let shared = old.filter(|_| !changes.is_reset).unwrap_or_else(|| {
            changes.alerts = state.alerts.iter().map(|(id, _)| *id).collect();
            changes.silences = state.silences.iter().map(|(id, _)| *id).collect();
            changes.groups = state.groups.iter().map(|(id, _)| *id).collect();
            Arc::new(RwLock::new(Index::new(Arc::clone(&compiled), self.configured_ms)))
        });
        let mut index = shared.write();
        index.max_groups = match context.config.limits_of(tenant).alertmanager_max_dispatcher_aggregation_groups {
            0 => usize::MAX,
            limit => limit as usize,
        };
        changes.alerts.into_iter().for_each(|alert| index.update_alert(&state, alert));
        changes.silences.into_iter().for_each(|silence| index.update_silence(&state, silence, now));
        index.touched.extend(changes.groups);
        index.admit_ungrouped(&state);
        drop(index);
        self.index = Some(Arc::clone(&shared));
        Some(Indexed { index: shared, compiled, state, now, is_current })
    }
}
