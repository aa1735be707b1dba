//! Keeps the pools in step with the configuration, announces their jobs, and tells them which nodes are alive.
//!
//! *Invariants:* a reload leaves unchanged jobs and sources running. A node without jobs runs no timer and sends
//! nothing, unless another node has jobs. Unless it is stranded, it owns nothing before it knows cluster time.
//!
//! *Not here:* running a job (`pool`), the command (`alerting::replicated::scrape_jobs`).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::census::Census;
use crate::context::Context;
use crate::internal::PushedPools;
use crate::job::Job;
use crate::list::List;
use crate::list_task::LiveList;
use crate::manager::Manager;
use crate::members::{Members, PoolKey};
use crate::pool::{Pool, PoolSpec};
use crate::replay;
use metrolith_alerting::messages::{AnnounceJobs, ScrapeJobs};
use metrolith_alerting::replicated::liveness::{PulseDemand, STRANDED_AFTER};
use metrolith_catalog::meta::{NodeStatus, drill};
use metrolith_config::Role;
use metrolith_config::discovery::SourceConfig;
use metrolith_env::clock::until_next;
use metrolith_env::long_work;
use metrolith_env::work::{SpawnBoxed, reap};
use metrolith_formats::proto::scrape::ListName;

/// The least and the most time between two looks at the replicated state, which may change all the time.
const PASS_INTERVALS: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(500));
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(2);
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(500);
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Voters that answer again get this long to elect a leader and take their targets.
const RETURN_TIME: Duration = Duration::from_secs(10);

impl Manager {
    /// Runs until dropped, which is safe at any point.
    #[metrolith_macros::boxed]
    pub async fn run(self: Arc<Self>) {
        tokio::join!(self.drive(), replay::run(&self.context));
    }

    async fn drive(&self) {
        let context = &self.context;
        let (mut jobs, mut applied) = (context.config.job_changes(), context.client.state.applied());
        let mut is_leaving = context.signals.is_leaving.subscribe();
        let mut driver = Driver::default();
        driver.load_jobs(self);
        loop {
            let is_active = driver.pass(self);
            let next_pass = tokio::time::Instant::now() + PASS_INTERVALS.0;
            tokio::select! {
                biased;
                _ = jobs.changed() => long_work::run(|| driver.load_jobs(self)),
                () = drill::ended(&context.client.meta.views), if driver.is_drill => {
                    long_work::run(|| driver.load_jobs(self));
                }
                _ = is_leaving.changed() => {}
                _ = applied.changed() => {}
                () = sleep(until_next(PASS_INTERVALS.1, &*context.clock)), if is_active => {}
            }
            if is_active {
                tokio::time::sleep_until(next_pass).await;
            }
        }
    }
}

#[derive(Default)]
struct Driver {
    tasks: JoinSet<()>,
    pushed: PushedPools,
    /// The configured jobs wait for a promotion. Pushed groups need no request, so they run.
    is_drill: bool,
    /// What the replicated state should say about this node.
    jobs: ScrapeJobs,
    census: Census,
    /// Monotonic times.
    next_announcement: Duration,
    next_check: Duration,
    next_survey: Duration,
    stranded_until: Duration,
    contact_lost_at: Option<Duration>,
    pulses: Option<PulseDemand>,
}

impl Driver {
    fn load_jobs(&mut self, manager: &Manager) {
        // Only this task changes the pools, and thousands of jobs take too long for their lock.
        let (context, mut pools) = (&manager.context, manager.pools.lock().clone());
        let old: Vec<PoolSpec> = pools.values().map(|pool| pool.spec.borrow().clone()).collect();
        let mut lists = Lists { context, old: &old, new: Vec::new() };
        self.jobs.digests.clear();
        self.is_drill = context.client.meta.views.current().is_drill();
        for config in context.config.jobs().iter().filter(|_| !self.is_drill) {
            let unchanged = old.iter().find(|spec| spec.job.config == *config).map(|spec| Arc::clone(&spec.job));
            let job = match unchanged
                .map_or_else(|| Job::new(config).map(|job| Arc::new(job.on_node(&context.config))), Ok)
            {
                Ok(job) => job,
                Err(reason) => {
                    tracing::error!(reason, "cannot start a scrape job");
                    continue;
                }
            };
            let key = PoolKey::of(&job);
            self.jobs.digests.insert(key.announced_name(), job.digest);
            let spec = PoolSpec { lists: lists.of(&job, &mut self.tasks), job, connect: Arc::clone(&context.connect) };
            match pools.get(&key) {
                Some(pool) if Arc::ptr_eq(&pool.job(), &spec.job) => {}
                Some(pool) => drop(pool.spec.send_replace(spec)),
                None => drop(pools.insert(key.clone(), Pool::start(context, key, spec, &mut self.tasks))),
            }
        }
        pools.retain(|key, _| key.is_internal || self.jobs.digests.contains_key(&key.announced_name()));
        *manager.pools.lock() = pools;
        self.pushed.reload(manager, &mut self.tasks);
    }

    /// Returns whether there is work that needs a timer.
    fn pass(&mut self, manager: &Manager) -> bool {
        let context = &manager.context;
        self.pushed.follow(manager, &mut self.tasks);
        reap(&mut self.tasks, "scrape job");
        let is_in_use = self.pulses.is_some() || !self.tasks.is_empty();
        if !is_in_use && context.client.state.read().scrape_jobs.is_empty() {
            return false;
        }
        self.survey(manager);
        let is_stranded = self.is_stranded(context);
        context.signals.is_stranded.store(is_stranded, Ordering::Relaxed);
        let members = match is_stranded {
            true => Members::only(context.me, self.jobs.clone()),
            false => Members::of(&context.client.state.read()),
        };
        // Only a leader that pulses evicts dead nodes, and any node may become the leader.
        self.pulses = members.has_jobs().then(|| context.liveness.demand());
        if (is_stranded || context.clock.is_synchronised()) && *context.members() != members {
            context.signals.members.send_replace(Arc::new(members));
        }
        let has_pools = !manager.pools.lock().is_empty();
        let is_announced = self.announce(context, has_pools);
        if context.clock.monotonic() >= self.next_check || !has_pools {
            self.check(manager);
        }
        is_in_use || !is_announced
    }

    /// Lost contact alone is not enough: nodes that are short of CPU must not all take all targets.
    fn is_stranded(&mut self, context: &Context) -> bool {
        let (meta, now) = (&context.client.meta, context.clock.monotonic());
        let lacks_contact = context.config.role_set.has(Role::Rule) && context.contact_since().is_none();
        self.contact_lost_at =
            self.contact_lost_at.or(Some(now)).filter(|_| lacks_contact && !self.jobs.digests.is_empty());
        let Some(lost_at) = self.contact_lost_at else { return false };
        if context.liveness.is_on_its_own() && now >= lost_at + STRANDED_AFTER {
            self.stranded_until = now + meta.deadline(RETURN_TIME);
        }
        now < self.stranded_until
    }

    /// Counts the targets and collects what the node cannot reach, for its next announcement.
    fn survey(&mut self, manager: &Manager) {
        let now = manager.context.clock.monotonic();
        if now < self.next_survey {
            return;
        }
        self.next_survey = now + ANNOUNCE_INTERVAL / 2;
        (self.jobs.stand_ins, self.jobs.source_ranks) = Default::default();
        if manager.context.is_alone() {
            return;
        }
        let pools = manager.pools.lock().clone();
        self.census.update(&manager.context, pools.values().map(Pool::targets));
        for pool in pools.values() {
            self.jobs.stand_ins.extend(&pool.state.lock().stand_ins);
            self.jobs.source_ranks.extend(pool.spec.borrow().lists.iter().filter_map(|live| live.rank()));
        }
    }

    /// Proposes this node's jobs, unless the replicated state has them. Returns whether it has.
    fn announce(&mut self, context: &Context, has_pools: bool) -> bool {
        let (meta, now) = (context.client.meta.views.current(), context.clock.monotonic());
        let is_draining = meta.nodes.get(&context.me).is_some_and(|node| node.status == NodeStatus::Draining);
        self.jobs.is_leaving =
            has_pools && (is_draining || meta.has_removed(context.me) || *context.signals.is_leaving.borrow());
        // The replica of meta may lag after a restart, and an announcement without the zone would move most targets.
        let level = meta.protocol_level().max(context.client.state.read().level);
        self.jobs.zone = self.census.announcement(level).filter(|_| !self.jobs.digests.is_empty());
        let recorded = context.client.state.read().scrape_jobs.clone();
        if *recorded.get(&context.me).cloned().unwrap_or_default() == self.jobs {
            return true;
        }
        if now < self.next_announcement {
            return false;
        }
        self.next_announcement = now + ANNOUNCE_INTERVAL;
        // A replica of meta that lags does not know the newest nodes, but those are alive.
        let members = context.members();
        let departed = recorded.keys().filter(|node| !meta.has_node(**node) && !members.is_staying(**node));
        let departed = departed.map(|node| node.0).collect();
        let command = AnnounceJobs { node: context.me.0, jobs: Some(self.jobs.clone()), departed };
        let client = context.client.clone();
        self.tasks.spawn_boxed(async move {
            let outcome = timeout(client.meta.deadline(ANNOUNCE_TIMEOUT), client.propose(&command)).await;
            if !matches!(outcome, Ok(Ok(Ok(())))) {
                tracing::debug!(?outcome, "cannot announce this node's scrape jobs, trying again");
            }
        });
        false
    }

    fn check(&mut self, manager: &Manager) {
        let (context, pools) = (&manager.context, manager.pools.lock().clone());
        self.next_check = context.clock.monotonic() + CHECK_INTERVAL;
        for targets in pools.values().map(Pool::targets) {
            context.metrics.over_target_limit.inc_by(targets.check_limit().is_err().into());
            context
                .metrics
                .invalid_targets
                .inc_by(targets.outcomes().filter(|outcome| outcome.is_err()).count() as u64);
        }
    }
}

/// Finds or starts the lists of the jobs of one configuration.
struct Lists<'a> {
    context: &'a Arc<Context>,
    old: &'a [PoolSpec],
    new: Vec<Arc<LiveList>>,
}

impl Lists<'_> {
    fn of(&mut self, job: &Job, tasks: &mut JoinSet<()>) -> Vec<Arc<LiveList>> {
        let (sources, mut lists) = (job.config.sources(), Vec::new());
        for (index, source) in sources.iter().enumerate() {
            let is_local = job.node.is_some();
            let is_same = |live: &&Arc<LiveList>| live.source == *source && live.is_local == is_local;
            if let Some(shared) = self.new.iter().find(is_same) {
                lists.push(Arc::clone(shared));
                continue;
            }
            let name = ListName { job: PoolKey::of(job).announced_name(), digest: job.digest, source: index as u32 };
            let live = match self.old.iter().flat_map(|spec| &spec.lists).find(is_same) {
                Some(running) => {
                    running.name.send_replace(name);
                    Arc::clone(running)
                }
                None => {
                    let inherited = self.replaced(job, source.mechanism(), &sources);
                    Arc::new(LiveList::start(self.context, (source.clone(), name, is_local), &inherited, tasks))
                }
            };
            self.new.push(Arc::clone(&live));
            lists.push(live);
        }
        lists
    }

    /// What the job's former sources of a mechanism had found. A changed source keeps it until it has its own result.
    fn replaced(&self, job: &Job, mechanism: &str, sources: &[SourceConfig]) -> List {
        let former = self.old.iter().filter(|spec| spec.job.name == job.name).flat_map(|spec| &spec.lists);
        let replaced = former.filter(|live| live.source.mechanism() == mechanism && !sources.contains(&live.source));
        replaced.fold(List::default(), |all, live| all.over(&live.current()))
    }
}
