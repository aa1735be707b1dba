//! Backfills recording rules: evaluates them at slots from before the rules existed.
//!
//! *Terms:* a *job* backfills some rule groups of one tenant. It evaluates each rule over the whole time range before
//! starting the next, because later rules read the results of earlier ones.
//!
//! *Invariants:* results have the timestamps and values that live evaluation would have produced. Stored samples are
//! never overwritten, so an interrupted job can be restarted. A node runs one job at a time.
//!
//! *Not here:* live evaluation (`work`), converting query results into samples (`recorder`).

mod recorder;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::{AbortHandle, JoinSet};

use super::definition::{Definition, GroupKey};
use super::state::RuleGroup;
use super::work::Tools;
use super::writing::push;
use crate::error::{Error, HasKind, Kind};
use crate::model::{Batch, StepGrid, TenantId};
use crate::promql::exec::Times;
use crate::promql::exec::error::Error as EvalError;
use crate::promql::exec::result::QueryValue;
use crate::query::{QueryError, QueryRequest};
use crate::rules::compiled::CompiledRule;
use crate::rules::file::RuleKind;
use recorder::Recorder;

/// Initial and maximum number of slots per query. The number doubles after a success and halves after a failure.
const SLOTS: [i64; 2] = [250, 11_000];
/// Samples are stored once their [`Batch::weight`] reaches this.
const BATCH: usize = 500_000;
/// A rule is abandoned after this many consecutive failed evaluations: it does not fit the historical data.
const MOST_FAILURES: usize = 100;
/// Delay before retrying after a transient error.
const RETRY: Duration = Duration::from_secs(1);
/// Limits on this node's unfinished jobs and, below, on the jobs it lists.
const MOST_WAITING: usize = 20;
const REMEMBERED: usize = 100;

/// The rules and time range to backfill.
#[derive(Debug, Clone)]
pub struct Wanted {
    pub tenant: TenantId,
    /// Restricts the job to this rule file or configuration API namespace.
    pub namespace: Option<String>,
    /// Restricts the job to groups with this name.
    pub group: Option<String>,
    /// Inclusive time range of the slots, in milliseconds.
    pub range: [i64; 2],
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JobState {
    /// Queued behind another job.
    Waiting,
    Running,
    /// All samples are stored.
    Done,
    /// Stopped on request.
    Stopped,
    Failed(String),
}

#[derive(Debug, Clone)]
pub struct Progress {
    pub state: JobState,
    /// Number of rules completed.
    pub rules_done: usize,
    /// The last slot evaluated for the current rule, in milliseconds.
    pub evaluated_to: Option<i64>,
    /// Number of samples stored.
    pub samples: u64,
    /// Samples rejected because a different value is already stored or a series limit is reached.
    pub refused: u64,
    /// Number of failed evaluations. As in live evaluation, they produce no samples.
    pub failed: u64,
    /// The error of the last failed evaluation.
    pub failure: Option<String>,
}

pub struct Job {
    /// Unique on this node only.
    pub id: u64,
    pub wanted: Wanted,
    /// Number of recording rules to backfill.
    pub rules: usize,
    progress: Mutex<Progress>,
}

impl Job {
    pub fn progress(&self) -> Progress {
        self.progress.lock().clone()
    }

    fn note(&self, change: impl FnOnce(&mut Progress)) {
        change(&mut self.progress.lock());
    }

    /// Moves the job to a final state. Returns `false`, and changes nothing, if it had already finished.
    fn end(&self, state: JobState) -> bool {
        let mut progress = self.progress.lock();
        let is_open = matches!(progress.state, JobState::Waiting | JobState::Running);
        if is_open {
            progress.state = state;
        }
        is_open
    }
}

/// The backfill jobs of this node. They do not survive a restart.
pub struct Backfills {
    tools: Arc<Tools>,
    turn: Arc<tokio::sync::Mutex<()>>,
    jobs: Mutex<Jobs>,
}

#[derive(Default)]
struct Jobs {
    known: BTreeMap<u64, (Arc<Job>, AbortHandle)>,
    tasks: JoinSet<()>,
}

type Groups = Vec<(GroupKey, Arc<RuleGroup>)>;

impl Backfills {
    pub fn new(tools: Arc<Tools>) -> Self {
        Self { tools, turn: Arc::default(), jobs: Mutex::default() }
    }

    /// Starts a job with the current rule definitions.
    pub async fn begin(&self, wanted: Wanted) -> Result<Arc<Job>, Error> {
        let client = &self.tools.client;
        client.barrier().await?;
        let groups: Groups = {
            let state = client.state.read();
            let of_wanted = state.groups.iter().filter(|(key, _)| wanted.names(key));
            of_wanted.map(|(key, group)| (key.clone(), Arc::clone(group))).collect()
        };
        let rules = groups.iter().map(|(_, group)| recording_rules(&group.definition)).sum();
        if rules == 0 {
            return Err(Error::new(Kind::NotFound, "no recording rule matches the request"));
        }
        let mut jobs = self.jobs.lock();
        while jobs.tasks.try_join_next().is_some() {}
        if jobs.tasks.len() >= MOST_WAITING {
            return Err(Error::new(Kind::Limited, format!("{MOST_WAITING} backfill jobs are already queued")));
        }
        let id = jobs.known.last_key_value().map_or(1, |(last, _)| last + 1);
        let progress = Progress {
            state: JobState::Waiting,
            rules_done: 0,
            evaluated_to: None,
            samples: 0,
            refused: 0,
            failed: 0,
            failure: None,
        };
        let job = Arc::new(Job { id, wanted, rules, progress: Mutex::new(progress) });
        let task = jobs.tasks.spawn(run(Arc::clone(&self.tools), Arc::clone(&self.turn), Arc::clone(&job), groups));
        jobs.known.insert(id, (Arc::clone(&job), task));
        if jobs.known.len() > REMEMBERED {
            jobs.known.pop_first();
        }
        Ok(job)
    }

    /// The jobs of a tenant.
    pub fn of(&self, tenant: &TenantId) -> Vec<Arc<Job>> {
        let jobs = self.jobs.lock();
        jobs.known.values().map(|(job, _)| job).filter(|job| job.wanted.tenant == *tenant).cloned().collect()
    }

    /// Stops a tenant's job. Returns `None` if the job does not exist or has already finished.
    pub fn stop(&self, tenant: &TenantId, id: u64) -> Option<()> {
        let jobs = self.jobs.lock();
        let (job, task) = jobs.known.get(&id).filter(|(job, _)| job.wanted.tenant == *tenant)?;
        job.end(JobState::Stopped).then(|| task.abort())
    }
}

impl Wanted {
    fn names(&self, key: &GroupKey) -> bool {
        key.tenant == self.tenant
            && self.namespace.as_ref().is_none_or(|namespace| key.namespace == *namespace)
            && self.group.as_ref().is_none_or(|group| key.name == *group)
    }
}

fn recording_rules(definition: &Definition) -> usize {
    definition.group.rules.iter().filter(|rule| matches!(rule.kind, RuleKind::Record(_))).count()
}

async fn run(tools: Arc<Tools>, turn: Arc<tokio::sync::Mutex<()>>, job: Arc<Job>, groups: Groups) {
    let _turn = turn.lock().await;
    job.note(|progress| progress.state = JobState::Running);
    let mut outcome = Ok(());
    for (key, group) in &groups {
        let pass = Pass { tools: &tools, job: &job, key, definition: &group.definition };
        outcome = pass.run().await;
        if outcome.is_err() {
            break;
        }
    }
    let (tenant, Progress { samples, failed, failure, .. }) = (job.wanted.tenant.as_str(), job.progress());
    if let Some(why) = failure.filter(|_| samples == 0) {
        outcome = outcome.and(Err(why));
    }
    match &outcome {
        Ok(()) => tracing::info!(job = job.id, tenant, samples, failed, "backfill of rules finished"),
        Err(why) => tracing::warn!(job = job.id, tenant, samples, why, "backfill of rules failed"),
    }
    job.end(outcome.map_or_else(JobState::Failed, |()| JobState::Done));
}

fn is_timeout(e: &QueryError) -> bool {
    matches!(e, QueryError::Eval(EvalError::TimedOut))
}

/// The backfill of one rule group.
struct Pass<'a> {
    tools: &'a Tools,
    job: &'a Job,
    key: &'a GroupKey,
    definition: &'a Definition,
}

impl Pass<'_> {
    /// Backfills the rules in order. An error names the rule that failed.
    async fn run(&self) -> Result<(), String> {
        let rules = CompiledRule::of(&self.definition.group, self.tools.parse)?;
        for (rule, written) in rules.iter().zip(&self.definition.group.rules).filter(|(rule, _)| rule.alert.is_none()) {
            let named = |why| format!("group {:?}, rule {:?}: {why}", self.key.name, rule.name);
            self.record(rule, &written.expr).await.map_err(named)?;
            self.job.note(|progress| {
                progress.rules_done += 1;
                progress.evaluated_to = None;
            });
        }
        Ok(())
    }

    async fn record(&self, rule: &CompiledRule, expr: &str) -> Result<(), String> {
        let (grid, interval) = (self.key.grid(self.definition), self.definition.interval_ms);
        let [first, last] = self.job.wanted.range.map(|t| grid.slot_at(t));
        let mut slot = if first < self.job.wanted.range[0] { grid.after(first) } else { first };
        let (mut slots, mut failures) = (SLOTS[0], 0);
        let (mut recorder, mut batch) = (Recorder::new(rule), Batch::default());
        while slot <= last {
            let end = slot.saturating_add((slots - 1) * interval).min(last);
            let offset = self.definition.query_offset_ms;
            let times = StepGrid { start: slot - offset, end: end - offset, step: interval };
            let recorded = match self.query(expr, times).await {
                Ok(found) => recorder.record(found, times),
                Err(why) => Err(why),
            };
            match recorded {
                Ok(series) => {
                    series.into_iter().for_each(|(labels, one)| push(&mut batch, &self.key.tenant, &labels, one));
                    failures = 0;
                }
                // A shorter range may stay within the query limits, or isolate the one slot that fails.
                Err(_) if times.len() > 1 => {
                    slots = (slots / 2).max(1);
                    continue;
                }
                Err(why) => {
                    self.note_failure(rule, why);
                    failures += 1;
                    if failures >= MOST_FAILURES {
                        break;
                    }
                }
            }
            if batch.weight() >= BATCH {
                self.store(std::mem::take(&mut batch)).await?;
            }
            self.job.note(|progress| progress.evaluated_to = Some(end));
            (slot, slots) = (grid.after(end), (slots * 2).min(SLOTS[1]));
        }
        self.store(batch).await
    }

    fn note_failure(&self, rule: &CompiledRule, why: String) {
        self.job.note(|progress| {
            progress.failed += 1;
            progress.failure = Some(format!("group {:?}, rule {:?}: {why}", self.key.name, rule.name));
        });
    }

    /// Runs a range query, retrying while the cluster is unavailable.
    async fn query(&self, text: &str, times: StepGrid) -> Result<QueryValue, String> {
        let (tenant, sources) = (self.key.tenant.clone(), self.definition.sources());
        let request = QueryRequest::of_rule(tenant, sources, text.to_owned(), Times::Range(times));
        loop {
            match self.tools.evaluator.ask.one(request.clone()).await {
                Ok(value) => return Ok(value),
                Err(e) if e.kind() == Kind::Unavailable && !is_timeout(&e) => tokio::time::sleep(RETRY).await,
                Err(e) => return Err(e.to_string()),
            }
        }
    }

    /// Stores samples, retrying while the cluster is unavailable.
    async fn store(&self, batch: Batch) -> Result<(), String> {
        while !batch.series.is_empty() {
            match self.tools.writer.ingest.store_computed(&self.key.tenant, &batch).await {
                Ok(outcome) => {
                    self.job.note(|progress| {
                        progress.samples += outcome.samples + outcome.histograms;
                        progress.refused += outcome.rejected.total();
                    });
                    break;
                }
                Err(e) if e.kind() == Kind::Unavailable => tokio::time::sleep(RETRY).await,
                Err(e) => return Err(e.to_string()),
            }
        }
        Ok(())
    }
}
