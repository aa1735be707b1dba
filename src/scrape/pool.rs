//! Runs one job: follows its lists, and starts and ends the tasks of the targets that this node owns.
//!
//! *Invariants:* the task of a pool outlives its job until the last scrapes are stored and the series are marked.
//!
//! *Not here:* which jobs there are (`driver`), the choice of an owner (`members`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, select_all};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};
use tokio::time::sleep;

use crate::context::{Connect, Context};
use crate::job::Job;
use crate::left_out::{self, LeftOut};
use crate::list::List;
use crate::list_task::{LIST_LAG, LiveList};
use crate::loopback::{is_on_loopback, spans_machines};
use crate::members::PoolKey;
use crate::removed::RemovedTargets;
use crate::scraper::{Body, Fetch, FetchError, TARGET_BYTES};
use crate::stand_ins::StandIns;
use crate::target::Target;
use crate::target_set::TargetSet;
use crate::target_task::{Plan, TargetTask};
use crate::writer::TargetState;
use metrolith_env::clock::until_next;
use metrolith_env::work::{SpawnBoxed, offload, reap};

const UPKEEP_INTERVAL: Duration = Duration::from_secs(1);
const SHORTAGE_RETRY: Duration = Duration::from_secs(10);

/// What a pool scrapes.
#[derive(Clone)]
pub(crate) struct PoolSpec {
    pub job: Arc<Job>,
    /// One for each source of the job, in their order.
    pub lists: Vec<Arc<LiveList>>,
    pub connect: Connect,
}

/// A running job. Dropping its last clone removes the job's targets.
#[derive(Clone)]
pub(crate) struct Pool {
    pub spec: watch::Sender<PoolSpec>,
    pub state: Arc<Mutex<PoolState>>,
}

pub(crate) struct PoolState {
    pub targets: Arc<TargetSet>,
    /// By the hash of the target.
    pub owned: BTreeMap<u64, OwnedTarget>,
    pub left_out: LeftOut,
    pub plan: Option<Plan>,
    /// As in the announcement.
    pub stand_ins: BTreeMap<u64, u64>,
    /// When targets were left out for lack of memory, in monotonic time.
    shortage_at: Option<Duration>,
}

/// Dropping it ends the target's task.
pub(crate) struct OwnedTarget {
    pub target: Arc<Target>,
    pub state: Arc<Mutex<TargetState>>,
    plan: watch::Sender<Plan>,
}

impl Pool {
    pub(crate) fn start(context: &Arc<Context>, key: PoolKey, spec: PoolSpec, tasks: &mut JoinSet<()>) -> Self {
        let targets = Arc::new(TargetSet::empty(Arc::clone(&spec.job)));
        let state = Arc::new(Mutex::new(PoolState {
            targets,
            owned: BTreeMap::new(),
            left_out: LeftOut::default(),
            plan: None,
            stand_ins: BTreeMap::new(),
            shortage_at: None,
        }));
        let (spec, specs) = watch::channel(spec);
        let task = PoolTask {
            context: Arc::clone(context),
            key,
            state: Arc::clone(&state),
            connected: None,
            removed: RemovedTargets::default(),
            rezoned: BTreeSet::new(),
            stand_ins: StandIns::default(),
            tasks: JoinSet::new(),
        };
        tasks.spawn_boxed(task.run(specs));
        Self { spec, state }
    }

    pub(crate) fn job(&self) -> Arc<Job> {
        Arc::clone(&self.spec.borrow().job)
    }

    /// A limit that refuses samples of the targets on this node.
    pub(crate) fn limit(&self) -> Option<String> {
        let state = self.state.lock();
        let of_target = |owned: &OwnedTarget| {
            let state = owned.state.lock();
            let lacks_memory = state.last_scrape.as_ref().is_some_and(|last| last.lacks_memory);
            lacks_memory.then(|| "memory_limit_bytes".to_owned()).or_else(|| state.limit.clone())
        };
        state.shortage_at.map(|_| left_out::REASON.to_owned()).or_else(|| state.owned.values().find_map(of_target))
    }

    pub(crate) fn targets(&self) -> Arc<TargetSet> {
        Arc::clone(&self.state.lock().targets)
    }
}

/// Fails every scrape without a request.
struct Refusal(FetchError);

impl Fetch for Refusal {
    fn fetch<'a>(&'a self, _: &'a Job, _: &'a Target) -> BoxFuture<'a, Result<Body, FetchError>> {
        Box::pin(async move { Err(self.0.clone()) })
    }
}

struct PoolTask {
    context: Arc<Context>,
    key: PoolKey,
    state: Arc<Mutex<PoolState>>,
    /// The last job for which a client could be built.
    connected: Option<Plan>,
    removed: RemovedTargets,
    /// The targets whose zone has changed since they were last assigned.
    rezoned: BTreeSet<u64>,
    stand_ins: StandIns,
    tasks: JoinSet<()>,
}

impl PoolTask {
    async fn run(mut self, specs: watch::Receiver<PoolSpec>) {
        let _pulses = self.context.liveness.demand();
        if let Err(error) = self.follow(specs).await {
            return tracing::error!(job = self.key.name, %error, "a scrape job has stopped");
        }
        let job = Arc::clone(&self.state.lock().targets.job);
        self.replace_targets(TargetSet::empty(job));
        while !(self.removed.is_empty() && self.tasks.is_empty()) {
            sleep(UPKEEP_INTERVAL).await;
            self.upkeep();
        }
    }

    /// Returns when the job is removed.
    async fn follow(&mut self, mut specs: watch::Receiver<PoolSpec>) -> Result<(), JoinError> {
        let mut members = self.context.signals.members.subscribe();
        let mut upkeep = tokio::time::interval(UPKEEP_INTERVAL);
        loop {
            let spec = specs.borrow_and_update().clone();
            let mut lists: Vec<_> = spec.lists.iter().map(|live| live.list.subscribe()).collect();
            let plan = self.update(&spec).await?;
            self.assign(&plan);
            loop {
                tokio::select! {
                    biased;
                    _ = upkeep.tick() => {
                        upkeep.reset_after(until_next(UPKEEP_INTERVAL, &*self.context.clock));
                        self.upkeep();
                    }
                    changed = specs.changed() => match changed {
                        Ok(()) => break,
                        Err(_) => return Ok(()),
                    },
                    () = any_changed(&mut lists) => break,
                    _ = members.changed() => self.assign(&plan),
                }
                if self.state.lock().shortage_at.is_some_and(|at| self.context.clock.monotonic() >= at + SHORTAGE_RETRY)
                {
                    break;
                }
                // A certificate file may have appeared, or a task may have panicked.
                if self.connected.is_none() || self.state.lock().owned.values().any(|owned| owned.plan.is_closed()) {
                    break;
                }
            }
        }
    }

    fn upkeep(&mut self) {
        reap(&mut self.tasks, "scrape");
        self.state.lock().left_out.report_due(&self.context, &self.key.tenant, &mut self.tasks);
        if !self.removed.is_empty() {
            self.removed.mark_due(&self.context, &self.key, &mut self.tasks);
        }
        if !self.key.is_internal && !self.context.is_alone() && self.context.contact_since().is_some() {
            self.find_stand_ins();
        }
    }

    fn find_stand_ins(&mut self) {
        let (context, state) = (&self.context, &mut *self.state.lock());
        let Some(plan) = state.plan.as_ref().filter(|plan| plan.job.node.is_none()) else { return };
        let failed = state
            .owned
            .values()
            .filter(|owned| owned.state.lock().last_scrape.as_ref().is_some_and(|last| last.is_unanswered));
        let failed = BTreeSet::from_iter(failed.map(|owned| owned.target.hash));
        // Another machine's answer would hide that this one's is down.
        let movable = failed.iter().map(|hash| &state.owned[hash]).filter(|owned| {
            !(is_on_loopback(&owned.target) && spans_machines(context, &context.members().scrapers(&self.key)))
        });
        let unanswered = movable.map(|owned| (owned.target.hash, Arc::clone(&owned.target))).collect();
        state.stand_ins = self.stand_ins.update(context, (&self.key, plan), &state.targets.active, &unanswered);
        for (hash, owned) in &state.owned {
            let mut target = owned.state.lock();
            let is_judged = failed.contains(hash) && target.last_scrape.as_ref().is_some_and(|last| last.is_unanswered);
            target.is_down_for_all = is_judged && !self.stand_ins.may_find(*hash);
        }
    }

    /// Relabels the current lists, and returns how to scrape their targets.
    async fn update(&mut self, spec: &PoolSpec) -> Result<Plan, JoinError> {
        let lists: Vec<_> = spec.lists.iter().map(|live| live.current()).collect();
        let (job, connect, old) =
            (Arc::clone(&spec.job), Arc::clone(&spec.connect), Arc::clone(&self.state.lock().targets));
        let kept = self.connected.take().filter(|plan| Arc::ptr_eq(&plan.job, &job));
        let memory = self.context.memory().clone();
        let work = async move {
            let fetch = kept.map_or_else(|| connect(&job), |plan| Ok(plan.fetch));
            (fetch, old.updated(job, &lists, &memory))
        };
        let (fetch, targets) = offload(work).await?;
        let plan_of = |fetch: Arc<dyn Fetch>| Plan { job: Arc::clone(&spec.job), fetch };
        self.connected = fetch.clone().ok().map(plan_of);
        self.state.lock().shortage_at = targets.is_err().then(|| self.context.clock.monotonic());
        if let Ok(targets) = targets {
            self.replace_targets(targets);
        }
        let within_limit = self.state.lock().targets.check_limit();
        let plan = match within_limit.map_err(FetchError::Failed).and(fetch.map_err(FetchError::Unanswered)) {
            Ok(fetch) => plan_of(fetch),
            Err(reason) => plan_of(Arc::new(Refusal(reason))),
        };
        self.state.lock().plan = Some(plan.clone());
        Ok(plan)
    }

    fn replace_targets(&mut self, targets: TargetSet) {
        let (targets, mut state) = (Arc::new(targets), self.state.lock());
        let old = std::mem::replace(&mut state.targets, Arc::clone(&targets));
        let added = targets.active.values().filter(|target| !old.active.contains_key(&target.hash));
        let next_interval = added.map(|target| target.interval).max().unwrap_or_default();
        let is_rezoned =
            |target: &&Arc<Target>| old.active.get(&target.hash).is_some_and(|old| old.zone != target.zone);
        self.rezoned.extend(targets.active.values().filter(is_rezoned).map(|target| target.hash));
        state.left_out.targets.retain(|target| targets.active.contains_key(&target.hash));
        self.removed.forget_returned(&targets.active);
        for target in old.active.values().filter(|target| !targets.active.contains_key(&target.hash)) {
            let last_state = state.owned.remove(&target.hash).map(|owned| owned.state);
            self.removed.insert(Arc::clone(target), self.context.clock.now_ms(), next_interval, last_state);
        }
    }

    fn assign(&mut self, plan: &Plan) {
        let (context, mut state) = (&self.context, self.state.lock());
        let PoolState { targets, owned, left_out, shortage_at, .. } = &mut *state;
        let members = context.members();
        let (homes, is_halted) = (members.homes(&self.key), *context.signals.is_halted.borrow());
        let is_mine = |target: &Target| !is_halted && members.owner_of(target, &homes, context.me) == Some(context.me);
        owned.retain(|hash, owned| {
            targets.active.get(hash).is_some_and(|target| is_mine(target)) && !owned.plan.is_closed()
        });
        let rezoned = std::mem::take(&mut self.rezoned);
        // Targets fill their memory only as they are scraped, so each retry would give the same room away again.
        let (running, mut refused) = (if left_out.targets.is_empty() { owned.len() } else { 0 }, Vec::new());
        for target in targets.active.values().filter(|target| is_mine(target)) {
            if !owned.contains_key(&target.hash) {
                let new = owned.len() - running + 1;
                if !refused.is_empty() || context.memory().admit_beside(running, new, TARGET_BYTES).is_err() {
                    refused.push(Arc::clone(target));
                    shortage_at.get_or_insert_with(|| context.clock.monotonic());
                    continue;
                }
            }
            let owned = owned.entry(target.hash).or_insert_with(|| {
                let ((plan, plans), state) = (watch::channel(plan.clone()), Arc::<Mutex<TargetState>>::default());
                let pool = Arc::clone(&self.state);
                let is_listed = Box::new(move |target: &Target| pool.lock().targets.active.contains_key(&target.hash));
                let task = TargetTask {
                    context: Arc::clone(context),
                    target: Arc::clone(target),
                    state: Arc::clone(&state),
                    is_listed,
                    list_lag: if rezoned.contains(&target.hash) { LIST_LAG } else { Duration::ZERO },
                };
                self.tasks.spawn_boxed(task.run(plans));
                OwnedTarget { target: Arc::clone(target), state, plan }
            });
            owned.plan.send_if_modified(|current| {
                let old = std::mem::replace(current, plan.clone());
                !(Arc::ptr_eq(&old.job, &plan.job) && Arc::ptr_eq(&old.fetch, &plan.fetch))
            });
        }
        left_out.replace(refused, context.clock.now_ms());
    }
}

async fn any_changed(lists: &mut [watch::Receiver<Arc<List>>]) {
    let mut changes: Vec<BoxFuture<'_, ()>> = vec![std::future::pending().boxed()];
    for list in lists {
        changes.push(list.changed().map(drop).boxed());
    }
    select_all(changes).await;
}
