//! Keeps a timer for each of a tenant's groups that this node is responsible for, and turns due timers into jobs.
//!
//! *Terms:* an *orphan* is the record of a group that had not ended when a new configuration took its route away. The
//! group with the same receiver and labels inherits it, so nothing is notified anew and the incident still closes.
//!
//! *Invariants:* a group is looked at only when it is due or has changed. Timers can be lost at any time, because the
//! replicated state gives them back.
//!
//! *Not here:* computing ticks (`timing`), running jobs (`tenants`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use foldhash::HashMap;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::context::Context;
use super::flush::{Flush, Progress};
use super::index::{Index, Indexed, IndexedGroup, SourceCache, labels_hash};
use super::lanes::{Budget, Lanes};
use super::message::Subject;
use super::plan::{Plan, Planner};
use super::standing::{Mode, Standing};
use super::timing::Timeline;
use crate::alertmanager::messages::{self as proto, Group, GroupUpdate};
use crate::alertmanager::service::Compiled;
use crate::alertmanager::state::TenantState;
use metrolith_env::CLOCK_TOLERANCE_MS;
use metrolith_env::problems::kinds;
use metrolith_model::TenantId;
use metrolith_rules::alertmanager::receivers::Integration;

/// How long a record outlives its group's alerts, which themselves stay for a while after they end.
const RECORD_RETENTION_MS: i64 = 30 * 60_000;
const RETRY_MS: i64 = 100;
/// A node that returns gets entries for a while before its own pulse commits.
const CATCH_UP_TIME: Duration = Duration::from_secs(5);
/// The longest wait for other nodes to set their clocks back, so that a wrong clock cannot stop notifications.
const REWIND_TIME: Duration = Duration::from_secs(10);
/// In a storm, sending begins before all groups are planned.
const MAX_JOBS_PER_PASS: usize = 1024;

/// Work on one group. It yields `false` if it must be done again.
pub(super) type Job = BoxFuture<'static, bool>;

#[derive(Default)]
struct Timer {
    due_ms: i64,
    /// The last tick that this node has flushed, with or without a record.
    flushed_ms: i64,
    /// A version of the record and its anchor, which may take all alerts of the group to find.
    anchor: Option<(u64, i64)>,
    empty_since_ms: Option<i64>,
}

#[derive(Default)]
struct Running {
    jobs: usize,
    /// A tick came meanwhile, which the busy integrations have missed.
    has_missed_tick: bool,
    progress: Arc<Progress>,
}

/// What one look at the due timers works with.
struct Pass<'a> {
    index: &'a Index,
    state: &'a TenantState,
    now: i64,
    is_current: bool,
    sources: SourceCache,
    jobs: Vec<(u64, Job)>,
}

pub(super) struct Schedule {
    context: Arc<Context>,
    tenant: TenantId,
    standing: Standing,
    compiled: Option<Arc<Compiled>>,
    lanes: Arc<Lanes>,
    timers: HashMap<u64, Timer>,
    queue: BTreeSet<(i64, u64)>,
    running: BTreeMap<u64, Running>,
    /// The hash of each orphan's labels, and its id.
    orphans: BTreeSet<(u64, u64)>,
    /// Whether the next pass must look at all groups.
    is_outdated: bool,
    last_pass_ms: i64,
    /// When this node learned of the promotion. It may have withheld notifications until then.
    promotion_seen_ms: Option<i64>,
    /// That of the standing in the last pass.
    drill_changes: usize,
    /// When the clock was last set back.
    set_back_at: Option<Instant>,
    /// The version of the stored alerts, and when this node first saw it.
    alerts_seen: (u64, Instant),
}

impl Schedule {
    pub(super) fn new(context: Arc<Context>, tenant: TenantId) -> Self {
        Self {
            context,
            tenant,
            standing: Standing::default(),
            compiled: None,
            lanes: Lanes::new(Arc::new(Budget::new())),
            timers: HashMap::default(),
            queue: BTreeSet::new(),
            running: BTreeMap::new(),
            orphans: BTreeSet::new(),
            is_outdated: true,
            last_pass_ms: 0,
            promotion_seen_ms: None,
            drill_changes: 0,
            set_back_at: None,
            alerts_seen: (0, Instant::now()),
        }
    }

    /// Interrupts the flushes that the standing or the configuration outdates.
    pub(super) fn follow(&mut self, standing: Standing, compiled: Option<Arc<Compiled>>) {
        let changes_sides = self.is_alone() != (standing.mode == Mode::Alone);
        let is_reconfigured = self.compiled.as_ref().map(Arc::as_ptr) != compiled.as_ref().map(Arc::as_ptr);
        if changes_sides || is_reconfigured || standing.mode == Mode::Stopping {
            self.lanes = self.lanes.renew();
        }
        if changes_sides {
            self.forget_timers();
        }
        if is_reconfigured && self.compiled.is_some() {
            for kind in [&kinds::RECEIVER_FAILING, &kinds::TEMPLATE_FAILING] {
                self.context.notifier.problems.end(kind, |of| of.split('/').next() == Some(self.tenant.as_str()));
            }
        }
        self.is_outdated |= is_reconfigured || standing != self.standing;
        (self.standing, self.compiled) = (standing, compiled);
    }

    fn forget_timers(&mut self) {
        (self.timers, self.queue, self.is_outdated) = (HashMap::default(), BTreeSet::new(), true);
    }

    fn is_alone(&self) -> bool {
        self.standing.mode == Mode::Alone
    }

    fn is_active(&self) -> bool {
        self.compiled.is_some() && matches!(self.standing.mode, Mode::Majority | Mode::Alone)
    }

    pub(super) fn next_due_ms(&self) -> Option<i64> {
        self.queue.first().filter(|_| self.is_active()).map(|(due_ms, _)| *due_ms)
    }

    pub(super) fn finish(&mut self, id: u64, is_done: bool, now: i64) {
        let running = self.running.entry(id).or_default();
        running.jobs = running.jobs.saturating_sub(1);
        let must_repeat = !is_done || (running.jobs == 0 && running.has_missed_tick);
        if running.jobs == 0 {
            self.running.remove(&id);
        }
        let timer = self.set_timer(id, now + RETRY_MS);
        if must_repeat {
            timer.flushed_ms = 0;
        }
    }

    fn set_timer(&mut self, id: u64, due_ms: i64) -> &mut Timer {
        let timer = self.timers.entry(id).or_default();
        self.queue.remove(&(std::mem::replace(&mut timer.due_ms, due_ms), id));
        self.queue.insert((due_ms, id));
        timer
    }

    /// Returns the jobs to start. Each must be reported to [`Self::finish`]. This is CPU-heavy.
    pub(super) fn pass(&mut self, indexed: &Indexed) -> Vec<(u64, Job)> {
        let Indexed { ref index, ref state, now, is_current, .. } = *indexed;
        let mut touched = std::mem::take(&mut index.write().touched);
        let index = &*index.read();
        if std::mem::replace(&mut self.last_pass_ms, now) > now + CLOCK_TOLERANCE_MS {
            self.forget_timers();
            self.set_back_at = Some(Instant::now());
        }
        // Alerts move back only with the pulse of the last node. Until then, a resolved one would seem to fire.
        let awaits_rewind = self.set_back_at.is_some_and(|at| at.elapsed() < REWIND_TIME)
            && state.alerts.values().any(|alert| alert.updated_at > now + CLOCK_TOLERANCE_MS);
        let is_current = is_current && !awaits_rewind;
        if self.alerts_seen.0 != state.alerts_version {
            self.alerts_seen = (state.alerts_version, Instant::now());
        }
        if std::mem::replace(&mut self.drill_changes, self.standing.drill_changes) != self.drill_changes {
            self.promotion_seen_ms = self.promotion_seen_ms.or(self.context.promoted_ms(&self.tenant).map(|_| now));
        }
        if !self.is_active() {
            return Vec::new();
        }
        if std::mem::take(&mut self.is_outdated) {
            self.orphans.clear();
            touched = index.groups.keys().chain(state.groups.iter().map(|(id, _)| id)).copied().collect();
        }
        let mut pass = Pass { index, state, now, is_current, sources: SourceCache::default(), jobs: Vec::new() };
        for id in touched {
            self.orphans.extend(pass.orphan(id).map(|record| (record.labels_hash, id)));
            self.set_timer(id, now);
        }
        while let Some(&(due_ms, id)) = self.queue.first()
            && due_ms <= now
            && pass.jobs.len() < MAX_JOBS_PER_PASS
        {
            self.queue.pop_first();
            let mut timer = self.timers.remove(&id).unwrap_or_default();
            if let Some(due_ms) = self.visit(id, &mut timer, &mut pass) {
                self.queue.insert((due_ms, id));
                self.timers.insert(id, Timer { due_ms, ..timer });
            }
        }
        pass.jobs
    }

    /// Returns when to look again, or `None` to wait for a change.
    fn visit(&mut self, id: u64, timer: &mut Timer, pass: &mut Pass<'_>) -> Option<i64> {
        let (index, state, now, absent) = (pass.index, pass.state, pass.now, Group::default());
        let record = state.groups.get(&id).map_or(&absent, |record| record);
        let (flush, is_alone) = (record.flush.unwrap_or_default(), self.is_alone());
        if !is_alone && self.standing.responsible(id, flush.sender) != Some(self.context.me) {
            return None;
        }
        let progress = self.running.get(&id).map(|running| Arc::clone(&running.progress));
        let is_held_up = progress.as_ref().is_some_and(|progress| progress.holds_up_flushes());
        // In this order: an integration leaves its outcome before it stops being busy.
        let busy = progress.as_ref().map(|progress| progress.busy.lock().clone()).unwrap_or_default();
        let unrecorded = self.context.recorder.unrecorded(&self.tenant, id);
        if !is_alone && (!pass.is_current || is_held_up || unrecorded.is_some()) {
            return Some(now + RETRY_MS);
        }
        let Some(group) = index.groups.get(&id) else { return self.retire(record, timer, pass) };
        timer.empty_since_ms = None;
        let timeline = Timeline { route: index.route(group), record, now };
        let integrations = &index.compiled.config.receiver(&timeline.route.receiver)?.integrations;
        let known = timer.anchor.filter(|(version, _)| *version == record.version).map(|(_, anchor)| anchor);
        let anchor = known.or_else(|| timeline.anchor(group.alerts(state), index.configured_ms))?;
        timer.anchor = Some((record.version, anchor));
        if !is_alone && flush.tick_ms == 0 && self.inherits(id, group, record, pass) {
            return Some(now + RETRY_MS);
        }
        let recorded_ms = if is_alone { 0 } else { timeline.past(flush.tick_ms) };
        let is_unfinished = recorded_ms > 0 && flush.sender.is_some() && progress.is_none();
        let flushed_ms = timer.flushed_ms.max(recorded_ms);
        let due =
            if is_unfinished { Some(recorded_ms) } else { timeline.due_tick(group.alerts(state), anchor, flushed_ms) };
        // After a new configuration or a promotion, a receiver may work, and need not wait for the next tick.
        let changed_ms = index.configured_ms.max(timeline.past(self.promotion_seen_ms.unwrap_or(0)));
        let may_be_repaired = |to: &Arc<Integration>| timeline.has_failed_before(to, changed_ms);
        let is_retry =
            due.is_none() && recorded_ms > 0 && progress.is_none() && integrations.iter().any(may_be_repaired);
        let Some(tick) = due.or(is_retry.then_some(flushed_ms)) else {
            return Some(timeline.tick_after(anchor, flushed_ms));
        };
        timer.flushed_ms = tick;
        let promoted_ms = self.context.promoted_ms(&self.tenant);
        let planner = Planner { index, state, group, integrations, timeline, tick, promoted_ms };
        let is_catching_up = self.alerts_seen.1.elapsed() < CATCH_UP_TIME + self.context.liveness.slack();
        let mut plan = match is_alone {
            true => planner.plan_alone(&unrecorded.unwrap_or_default(), is_catching_up, &mut pass.sources),
            false => planner.plan(&mut pass.sources),
        };
        if is_retry {
            plan.notices.retain(|notice| may_be_repaired(&notice.integration));
            plan.settled = None;
        }
        if let Some(running) = self.running.get_mut(&id) {
            running.has_missed_tick = true;
            plan.notices.retain(|notice| !busy.contains(&(notice.integration.kind, notice.integration.index)));
            plan.settled = None;
        }
        let next_ms = timeline.tick_after(anchor, tick);
        if plan.notices.is_empty() && plan.settled.is_none() && !is_unfinished {
            return Some(next_ms);
        }
        pass.jobs.push((id, self.flush(id, &planner, plan)));
        Some(next_ms.max(now + RETRY_MS))
    }

    fn flush(&mut self, id: u64, planner: &Planner<'_>, mut plan: Plan) -> Job {
        if self.is_alone() || !self.context.claims_list_alerts(&self.tenant) {
            plan.notices.iter_mut().for_each(|notice| notice.news.clear());
        }
        let Planner { index: Index { compiled, .. }, group, timeline, tick, .. } = *planner;
        let (context, tenant, labels) = (Arc::clone(&self.context), self.tenant.clone(), group.labels.clone());
        let key = context.group_key(&tenant, compiled, timeline, &labels);
        let (compiled, receiver) = (Arc::clone(compiled), Arc::clone(&timeline.route.receiver));
        let subject = Subject { tenant, compiled, route: group.route, receiver, labels, key };
        let progress = self.begin_job(id);
        progress
            .busy
            .lock()
            .extend(plan.notices.iter().map(|notice| (notice.integration.kind, notice.integration.index)));
        let based_on = (!self.is_alone()).then_some(timeline.record.version);
        let ticked = proto::Flush { tick_ms: tick, sender: None, ..timeline.flush() };
        let lanes = Arc::clone(&self.lanes);
        Arc::new(Flush { context, lanes, progress, id, subject, plan, based_on, ticked }).run().boxed()
    }

    fn begin_job(&mut self, id: u64) -> Arc<Progress> {
        let running = self.running.entry(id).or_default();
        running.progress.is_overtaken.fetch_or(running.jobs > 0, Ordering::SeqCst);
        running.jobs += 1;
        running.progress.is_deciding.store(true, Ordering::SeqCst);
        Arc::clone(&running.progress)
    }

    fn update_of(&self, id: u64, record: &Group) -> GroupUpdate {
        let (tenant, node) = (self.tenant.as_str().to_owned(), self.context.me.0);
        GroupUpdate { tenant, id, node, based_on: Some(record.version), ..GroupUpdate::default() }
    }

    /// Starts a job that commits one update after the other, up to the first that is refused.
    fn commit(&mut self, id: u64, updates: Vec<GroupUpdate>, pass: &mut Pass<'_>) {
        let (context, progress) = (Arc::clone(&self.context), self.begin_job(id));
        let job = async move {
            let mut is_done = true;
            for update in updates {
                is_done = is_done && context.recorder.decide(update).await.is_some_and(|version| version > 0);
            }
            progress.is_deciding.store(false, Ordering::SeqCst);
            is_done
        };
        pass.jobs.push((id, job.boxed()));
    }

    /// Looks after a record whose group has no alerts.
    fn retire(&mut self, record: &Group, timer: &mut Timer, pass: &mut Pass<'_>) -> Option<i64> {
        if record.version == 0 || self.is_alone() || self.running.contains_key(&record.id) {
            return None;
        }
        timer.anchor = None;
        let remove_ms = *timer.empty_since_ms.get_or_insert(pass.now) + RECORD_RETENTION_MS;
        // No node has the id 0, so this passes the claim on to an heir.
        let claim = record.flush.filter(|flush| flush.sender == Some(self.context.me.0));
        let flush = claim.map(|flush| proto::Flush { sender: Some(0), ..flush });
        if flush.is_none() && pass.now < remove_ms {
            return Some(remove_ms);
        }
        self.commit(
            record.id,
            vec![GroupUpdate { remove: flush.is_none(), flush, ..self.update_of(record.id, record) }],
            pass,
        );
        None
    }

    /// Moves an orphan to a group that has not begun. Returns whether the group must wait for that.
    fn inherits(&mut self, id: u64, group: &IndexedGroup, record: &Group, pass: &mut Pass<'_>) -> bool {
        let (labels_hash, receiver) =
            (labels_hash(&pass.index.compiled, &group.labels), &pass.index.route(group).receiver);
        let mut orphans =
            self.orphans.range((labels_hash, 0)..=(labels_hash, u64::MAX)).filter_map(|(_, id)| pass.orphan(*id));
        let Some(orphan) = orphans.find(|orphan| orphan.receiver == **receiver) else { return false };
        if self.standing.holder(orphan.flush.and_then(|flush| flush.sender)).is_none() {
            // The removal goes first, so that only one of several heirs gets the key.
            let removal = GroupUpdate { remove: true, ..self.update_of(orphan.id, orphan) };
            let Group { key, receiver, flush, integrations, .. } = orphan.clone();
            let copy = GroupUpdate { key, receiver, labels_hash, flush, integrations, ..self.update_of(id, record) };
            self.commit(id, vec![removal, copy], pass);
        }
        true
    }
}

impl<'a> Pass<'a> {
    fn orphan(&self, id: u64) -> Option<&'a Group> {
        let record = self.state.groups.get(&id).filter(|_| !self.index.groups.contains_key(&id))?;
        (record.flush?.tick_ms > 0).then_some(record)
    }
}
