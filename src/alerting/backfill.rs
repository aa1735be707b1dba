//! Backfills recording rules: evaluates them at slots from before the rules existed.
//!
//! *Terms:* a *job* backfills some rule groups of one tenant. It evaluates each rule over the whole time range before
//! starting the next, because later rules read the results of earlier ones.
//!
//! *Invariants:* results have the timestamps and values that live evaluation would have produced. Stored samples are
//! never overwritten, so an interrupted job can be restarted. A node runs one job at a time.
//!
//! *Not here:* live evaluation (`group_task`), converting query results into samples (`recorder`).

mod recorder;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::{AbortHandle, JoinSet};

use super::definition::{Definition, GroupKey};
use super::group_task::RulerContext;
use super::state::RuleGroup;
use super::writer::push;
use crate::env::work::SpawnBoxed;
use crate::error::{Error, HasKind, Kind};
use crate::model::{Batch, StepGrid, TenantId};
use crate::promql::exec::Times;
use crate::promql::exec::error::Error as EvalError;
use crate::promql::exec::result::QueryValue;
use crate::query::{QueryError, QueryRequest};
use crate::rules::compiled::CompiledRule;
use crate::rules::file::RuleKind;
use recorder::Recorder;

/// Initial and maximum slots per query. A job halves its count after a failed query of several slots, and doubles it
/// after any other query.
const SLOTS_PER_QUERY: [i64; 2] = [250, 11_000];
/// Samples are stored once their [`Batch::weight`], their cost measured in float samples, reaches this.
const BATCH_WEIGHT: usize = 500_000;
/// A rule is abandoned after this many consecutive failed evaluations: it is unlikely to succeed on later data.
const MAX_CONSECUTIVE_FAILURES: usize = 100;
/// Delay before retrying after a transient error.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Per-node limits on unfinished jobs and on listed jobs.
const MAX_UNFINISHED_JOBS: usize = 20;
const MAX_LISTED_JOBS: usize = 100;

/// The rules and time range to backfill.
#[derive(Debug, Clone)]
pub struct BackfillSpec {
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
    /// The job ran to its end. Evaluations may have failed, and rules may have been abandoned for that reason.
    Done,
    /// Stopped on request.
    Stopped,
    Failed(String),
}

#[derive(Debug, Clone)]
pub struct BackfillProgress {
    pub state: JobState,
    /// Number of rules completed or abandoned.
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

pub struct BackfillJob {
    /// Unique on this node only.
    pub id: u64,
    pub spec: BackfillSpec,
    /// Number of recording rules to backfill.
    pub rules: usize,
    progress: Mutex<BackfillProgress>,
}

impl JobState {
    fn is_unfinished(&self) -> bool {
        matches!(self, Self::Waiting | Self::Running)
    }
}

impl BackfillJob {
    pub fn progress(&self) -> BackfillProgress {
        self.progress.lock().clone()
    }

    fn update_progress(&self, change: impl FnOnce(&mut BackfillProgress)) {
        change(&mut self.progress.lock());
    }

    fn is_finished(&self) -> bool {
        !self.progress.lock().state.is_unfinished()
    }

    /// Moves the job to a final state. Returns `false`, and changes nothing, if it had already finished.
    fn finish(&self, state: JobState) -> bool {
        let mut progress = self.progress.lock();
        let is_unfinished = progress.state.is_unfinished();
        if is_unfinished {
            progress.state = state;
        }
        is_unfinished
    }
}

/// The backfill jobs of this node. They do not survive a restart.
pub struct Backfills {
    context: Arc<RulerContext>,
    run_lock: Arc<tokio::sync::Mutex<()>>,
    jobs: Mutex<BackfillJobs>,
}

#[derive(Default)]
struct BackfillJobs {
    by_id: BTreeMap<u64, (Arc<BackfillJob>, AbortHandle)>,
    tasks: JoinSet<()>,
}

type SelectedGroups = Vec<(GroupKey, Arc<RuleGroup>)>;

impl Backfills {
    pub fn new(context: Arc<RulerContext>) -> Self {
        Self { context, run_lock: Arc::default(), jobs: Mutex::default() }
    }

    /// Starts a job with the current rule definitions.
    pub async fn start(&self, spec: BackfillSpec) -> Result<Arc<BackfillJob>, Error> {
        let client = &self.context.client;
        client.barrier().await?;
        let groups: SelectedGroups = {
            let state = client.state.read();
            let matching = state.groups.iter().filter(|(key, _)| spec.matches(key));
            matching.map(|(key, group)| (key.clone(), Arc::clone(group))).collect()
        };
        let rules = groups.iter().map(|(_, group)| count_recording_rules(&group.definition)).sum();
        if rules == 0 {
            return Err(Error::new(Kind::NotFound, "no recording rule matches the request"));
        }
        let mut jobs = self.jobs.lock();
        while jobs.tasks.try_join_next().is_some() {}
        if jobs.tasks.len() >= MAX_UNFINISHED_JOBS {
            return Err(Error::new(Kind::Limited, format!("{MAX_UNFINISHED_JOBS} backfill jobs are already queued")));
        }
        let id = jobs.by_id.last_key_value().map_or(1, |(last, _)| last + 1);
        let progress = BackfillProgress {
            state: JobState::Waiting,
            rules_done: 0,
            evaluated_to: None,
            samples: 0,
            refused: 0,
            failed: 0,
            failure: None,
        };
        let job = Arc::new(BackfillJob { id, spec, rules, progress: Mutex::new(progress) });
        let task = jobs.tasks.spawn_boxed(run(
            Arc::clone(&self.context),
            Arc::clone(&self.run_lock),
            Arc::clone(&job),
            groups,
        ));
        jobs.by_id.insert(id, (Arc::clone(&job), task));
        if jobs.by_id.len() > MAX_LISTED_JOBS {
            // An unfinished job must stay listed, or it could not be stopped.
            let oldest_finished = jobs.by_id.values().map(|(job, _)| job).find(|job| job.is_finished());
            if let Some(id) = oldest_finished.map(|job| job.id) {
                jobs.by_id.remove(&id);
            }
        }
        Ok(job)
    }

    pub fn jobs_of(&self, tenant: &TenantId) -> Vec<Arc<BackfillJob>> {
        let jobs = self.jobs.lock();
        jobs.by_id.values().map(|(job, _)| job).filter(|job| job.spec.tenant == *tenant).cloned().collect()
    }

    /// Stops a tenant's job. Returns `None` if the job does not exist or has already finished.
    pub fn stop(&self, tenant: &TenantId, id: u64) -> Option<()> {
        let jobs = self.jobs.lock();
        let (job, task) = jobs.by_id.get(&id).filter(|(job, _)| job.spec.tenant == *tenant)?;
        job.finish(JobState::Stopped).then(|| task.abort())
    }
}

impl BackfillSpec {
    fn matches(&self, key: &GroupKey) -> bool {
        key.tenant == self.tenant
            && self.namespace.as_ref().is_none_or(|namespace| key.namespace == *namespace)
            && self.group.as_ref().is_none_or(|group| key.name == *group)
    }
}

fn count_recording_rules(definition: &Definition) -> usize {
    definition.group.rules.iter().filter(|rule| matches!(rule.kind, RuleKind::Record(_))).count()
}

async fn run(
    context: Arc<RulerContext>,
    run_lock: Arc<tokio::sync::Mutex<()>>,
    job: Arc<BackfillJob>,
    groups: SelectedGroups,
) {
    let _guard = run_lock.lock().await;
    job.update_progress(|progress| {
        // The job may have been stopped since this task was last polled.
        if progress.state.is_unfinished() {
            progress.state = JobState::Running;
        }
    });
    let mut outcome = Ok(());
    for (key, group) in &groups {
        let backfill = GroupBackfill { context: &context, job: &job, key, definition: &group.definition };
        outcome = backfill.run().await;
        if outcome.is_err() {
            break;
        }
    }
    let (tenant, BackfillProgress { samples, failed, failure, .. }) = (job.spec.tenant.as_str(), job.progress());
    // Failed evaluations fail the job only if it stored no samples.
    if let Some(reason) = failure.filter(|_| samples == 0) {
        outcome = outcome.and(Err(reason));
    }
    match &outcome {
        Ok(()) => tracing::info!(job = job.id, tenant, samples, failed, "backfill of rules finished"),
        Err(reason) => tracing::warn!(job = job.id, tenant, samples, reason, "backfill of rules failed"),
    }
    job.finish(outcome.map_or_else(JobState::Failed, |()| JobState::Done));
}

fn is_timeout(e: &QueryError) -> bool {
    matches!(e, QueryError::Eval(EvalError::TimedOut))
}

/// The backfill of one rule group.
struct GroupBackfill<'a> {
    context: &'a RulerContext,
    job: &'a BackfillJob,
    key: &'a GroupKey,
    definition: &'a Definition,
}

impl GroupBackfill<'_> {
    /// Backfills the rules in order. An error names the rule that failed.
    async fn run(&self) -> Result<(), String> {
        let rules = CompiledRule::compile_group(&self.definition.group, self.context.parse)?;
        for (rule, rule_spec) in rules.iter().zip(&self.definition.group.rules).filter(|(rule, _)| rule.alert.is_none())
        {
            let with_rule_name = |reason| format!("group {:?}, rule {:?}: {reason}", self.key.name, rule.name);
            self.record(rule, &rule_spec.expr).await.map_err(with_rule_name)?;
            self.job.update_progress(|progress| {
                progress.rules_done += 1;
                progress.evaluated_to = None;
            });
        }
        Ok(())
    }

    async fn record(&self, rule: &CompiledRule, expr: &str) -> Result<(), String> {
        let (grid, interval) = (self.key.grid(self.definition), self.definition.interval_ms);
        let [first, last] = self.job.spec.range.map(|t| grid.slot_at(t));
        let mut slot = if first < self.job.spec.range[0] { grid.after(first) } else { first };
        let (mut slots_per_query, mut failures) = (SLOTS_PER_QUERY[0], 0);
        let (mut recorder, mut batch) = (Recorder::new(rule), Batch::default());
        while slot <= last {
            let end = slot.saturating_add((slots_per_query - 1) * interval).min(last);
            let offset = self.definition.query_offset_ms;
            let times = StepGrid { start: slot - offset, end: end - offset, step: interval };
            let result = match self.query(expr, times).await {
                Ok(found) => recorder.record(found, times),
                Err(reason) => Err(reason),
            };
            match result {
                Ok(series) => {
                    series
                        .into_iter()
                        .for_each(|(labels, samples)| push(&mut batch, &self.key.tenant, &labels, samples));
                    failures = 0;
                }
                // A shorter range may stay within the query limits, or isolate the one slot that fails.
                Err(_) if times.len() > 1 => {
                    slots_per_query = (slots_per_query / 2).max(1);
                    continue;
                }
                Err(reason) => {
                    self.record_failure(rule, reason);
                    failures += 1;
                    if failures >= MAX_CONSECUTIVE_FAILURES {
                        break;
                    }
                }
            }
            if batch.weight() >= BATCH_WEIGHT {
                self.store(std::mem::take(&mut batch)).await?;
            }
            self.job.update_progress(|progress| progress.evaluated_to = Some(end));
            (slot, slots_per_query) = (grid.after(end), (slots_per_query * 2).min(SLOTS_PER_QUERY[1]));
        }
        self.store(batch).await
    }

    fn record_failure(&self, rule: &CompiledRule, reason: String) {
        self.job.update_progress(|progress| {
            progress.failed += 1;
            progress.failure = Some(format!("group {:?}, rule {:?}: {reason}", self.key.name, rule.name));
        });
    }

    /// Runs a range query, retrying while the cluster is unavailable.
    async fn query(&self, text: &str, times: StepGrid) -> Result<QueryValue, String> {
        let (tenant, sources) = (self.key.tenant.clone(), self.definition.sources());
        let request = QueryRequest::of_rule(tenant, sources, text.to_owned(), Times::Range(times));
        loop {
            match self.context.evaluator.querier.query_one(request.clone()).await {
                Ok(value) => return Ok(value),
                Err(e) if e.kind() == Kind::Unavailable && !is_timeout(&e) => tokio::time::sleep(RETRY_INTERVAL).await,
                Err(e) => return Err(e.to_string()),
            }
        }
    }

    /// Stores samples, retrying while the cluster is unavailable.
    async fn store(&self, batch: Batch) -> Result<(), String> {
        while !batch.series.is_empty() {
            match self.context.writer.ingest.store_computed(&self.key.tenant, &batch).await {
                Ok(outcome) => {
                    self.job.update_progress(|progress| {
                        progress.samples += outcome.samples + outcome.histograms;
                        progress.refused += outcome.rejected.total();
                    });
                    break;
                }
                Err(e) if e.kind() == Kind::Unavailable => tokio::time::sleep(RETRY_INTERVAL).await,
                Err(e) => return Err(e.to_string()),
            }
        }
        Ok(())
    }
}
