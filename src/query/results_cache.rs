//! Caches settled steps of range queries, so that later queries evaluate only the missing steps.
//!
//! *Terms:*
//! - *step number*: the position of a step among all times with the same step width and phase (`StepAlignment`).
//! - *run*: consecutive steps of a query that come from one extent, or that are not cached (a *gap*).
//!
//! *Invariants:* a result that uses cached steps is bit-identical to a full evaluation. If a sub-range fails, the full
//! range is evaluated. The cache uses at most `query.results_cache_bytes`, and one query at most a quarter of that.
//!
//! *Why cached steps stay valid:* [`Settled`] is read before evaluation. Its `until` is the newest settled timestamp,
//! and only steps that read nothing later are cached. Any change to samples up to `until` changes the
//! [`HistoryVersion`]: the tenant's first write to a shard, a write that only a raised out-of-order window admits, or a
//! table commit that adds or deletes samples. Flushes and compactions only move samples. Cached steps are used only
//! while the version is unchanged, and a version never recurs after such a change.
//!
//! *Why a step does not depend on the range:* see `promql::stepwise`. An *entangled* result, whose steps do depend on
//! each other, is never cached.
//!
//! *Not here:* evaluation (`query::frontend`), which samples are settled (`query::settled`).

pub mod cover;
pub mod extent;
pub mod lru;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use parking_lot::Mutex;

use crate::error::QueryError;
use crate::jobs::active::ActiveQuery;
use crate::metrics::{CacheOutcome, Metrics};
use crate::settled::{HistoryVersion, Settled};
use cover::{StepRun, UsableSteps, cover};
use extent::{Extent, ExtentAnnotations, SeriesSlice, StepAlignment, StepRange, join};
use lru::Lru;
use metrolith_model::{StepGrid, TenantId};
use metrolith_promql::annotations::Annotations;
use metrolith_promql::exec::error::Error as EvalError;
use metrolith_promql::exec::result::{QueryResult, QueryStats, QueryValue, RangeSeries};

/// Maximum steps per extent, the same as the HTTP API's limit per query.
const MAX_STEPS: i64 = 11_000;
/// Maximum extents per key.
const MAX_EXTENTS: usize = 8;
/// One key may use the cache's capacity divided by this.
const KEY_CAPACITY_DIVISOR: usize = 4;

/// Identifies queries that can share steps.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ResultsKey {
    pub tenant: TenantId,
    /// The query in canonical form.
    pub query: Box<str>,
    pub alignment: StepAlignment,
    /// How far back instant selectors look, milliseconds.
    pub lookback: i64,
    /// The tenant's series limit: under a different limit the query might fail.
    pub max_series: u64,
    /// The number of selectors that prefer hourly summaries. Sums of summaries may differ from sums of raw samples in
    /// the last digits, so the two must not share steps. `None` for raw samples only.
    pub hours: Option<usize>,
}

impl ResultsKey {
    fn bytes(&self) -> usize {
        size_of::<Self>() + self.tenant.as_str().len() + self.query.len()
    }
}

/// A cacheable range query.
#[derive(Debug, Clone)]
pub struct CacheRequest {
    pub key: ResultsKey,
    /// The query as the client wrote it.
    pub text: Arc<str>,
    /// Has at least two steps.
    pub grid: StepGrid,
    /// How far after its own time a step may read samples, in milliseconds.
    pub reach: i64,
}

impl CacheRequest {
    fn steps(&self) -> StepRange {
        self.key.alignment.steps(self.grid)
    }

    /// The number of the last step that is settled.
    fn last_settled_step(&self, settled: Settled) -> i64 {
        self.key.alignment.number(settled.until.saturating_sub(self.reach))
    }

    fn times(&self, steps: StepRange) -> (i64, i64) {
        (self.key.alignment.time(steps.first), self.key.alignment.time(steps.last))
    }
}

#[derive(Debug)]
struct CachedExtents {
    history: HistoryVersion,
    extents: Vec<Arc<Extent>>,
}

pub struct ResultsCache {
    cached: Mutex<Lru<ResultsKey, Arc<CachedExtents>>>,
    metrics: Metrics,
}

/// Evaluates the query over a sub-range.
pub type Evaluate<'a> = dyn FnMut(StepGrid) -> Result<QueryResult, QueryError> + 'a;

impl ResultsCache {
    /// An empty cache for `capacity` bytes.
    pub fn new(capacity: usize, metrics: Metrics) -> Self {
        Self { cached: Mutex::new(Lru::new(capacity)), metrics }
    }

    /// Runs a query: evaluates the missing steps and caches the settled ones. Obtain `settled` before reading samples.
    pub(crate) fn get_or_evaluate(
        &self,
        request: &CacheRequest,
        settled: Settled,
        active: &ActiveQuery,
        evaluate: &mut Evaluate<'_>,
    ) -> Result<QueryResult, QueryError> {
        let cached = self.cached.lock().get(&request.key).filter(|cached| cached.history == settled.history);
        let extents = cached.as_ref().map_or(&[][..], |cached| &cached.extents);
        let runs = cover(request.steps(), &usable_extents(request, settled, extents));
        if runs.iter().any(|run| run.extent_index.is_some())
            && let Some(result) = assemble(request, extents, &runs, active, evaluate)?
        {
            let gaps = runs.iter().filter(|run| run.extent_index.is_none());
            let outcome = if gaps.clone().count() > 0 { CacheOutcome::Partial } else { CacheOutcome::Hit };
            self.metrics.record_cache_outcome(outcome);
            let until = request.last_settled_step(settled);
            if gaps.clone().any(|run| run.steps.first <= until) {
                self.store(request, settled, &result);
            }
            return Ok(result);
        }
        self.metrics.record_cache_outcome(CacheOutcome::Miss);
        let result = evaluate(request.grid)?;
        self.store(request, settled, &result);
        Ok(result)
    }

    /// Caches the settled steps of a result.
    fn store(&self, request: &CacheRequest, settled: Settled, result: &QueryResult) {
        let QueryValue::Matrix(series) = &result.value else { return };
        let requested = request.steps();
        let steps = StepRange { last: requested.last.min(request.last_settled_step(settled)), ..requested };
        let annotated = !result.annotations.is_empty();
        // Annotations are not tied to steps, so an annotated result is cached entirely or not at all.
        if result.stats.entangled || steps.count() < 2 || (annotated && steps != requested) {
            return;
        }
        let limit = (self.cached.lock().capacity() / KEY_CAPACITY_DIVISOR).saturating_sub(request.key.bytes());
        let slice = SeriesSlice { series, times: request.times(steps) };
        if slice.bytes() > limit {
            return;
        }
        let annotated = annotated
            .then(|| ExtentAnnotations { annotations: result.annotations.clone(), text: Arc::clone(&request.text) });
        let new = Arc::new(Extent { steps, series: join(&[slice]), annotated });
        if new.bytes() > limit {
            return;
        }
        let existing = self.cached.lock().get(&request.key).filter(|cached| cached.history == settled.history);
        let extents = add_extent(request, existing.as_ref().map_or(&[], |cached| &cached.extents), new, limit);
        let bytes = request.key.bytes() + extents.iter().map(|e| e.bytes()).sum::<usize>();
        let cached = Arc::new(CachedExtents { history: settled.history, extents });
        let (removed, evicted, cache_bytes) = {
            let mut lru = self.cached.lock();
            let (removed, evicted) = lru.insert(request.key.clone(), cached, bytes);
            (removed, evicted, lru.bytes())
        };
        drop(removed);
        self.metrics.record_cache_size(cache_bytes, evicted);
    }
}

/// Returns the steps of each extent that the query may use now.
fn usable_extents(request: &CacheRequest, settled: Settled, extents: &[Arc<Extent>]) -> Vec<UsableSteps> {
    let (requested, until) = (request.steps(), request.last_settled_step(settled));
    let usable_steps = |(at, extent): (usize, &Arc<Extent>)| {
        let settled = StepRange { last: extent.steps.last.min(until), ..extent.steps };
        let fits = match &extent.annotated {
            // Annotation positions refer to the exact query text.
            Some(annotated) => {
                annotated.text == request.text && requested.contains(extent.steps) && settled == extent.steps
            }
            None => !settled.clip(requested).is_empty(),
        };
        fits.then_some(UsableSteps { extent: at, steps: settled, indivisible: extent.annotated.is_some() })
    };
    extents.iter().enumerate().filter_map(usable_steps).collect()
}

/// Assembles the result from extents and evaluated gaps. Returns `None` if the full range must be evaluated instead.
fn assemble(
    request: &CacheRequest,
    extents: &[Arc<Extent>],
    runs: &[StepRun],
    active: &ActiveQuery,
    evaluate: &mut Evaluate<'_>,
) -> Result<Option<QueryResult>, QueryError> {
    let mut evaluated: Vec<Option<Vec<RangeSeries>>> = Vec::with_capacity(runs.len());
    let (mut annotations, mut stats) = (Annotations::default(), QueryStats::default());
    let mut cached_steps = 0;
    for run in runs {
        let run_annotations = match run.extent_index {
            Some(extent_index) => {
                let extent = &extents[extent_index];
                let slice = SeriesSlice { series: &extent.series, times: request.times(run.steps) };
                active.budget.charge(slice.bytes() as u64).map_err(EvalError::Storage)?;
                cached_steps += run.steps.count() as u64;
                evaluated.push(None);
                extent.annotated.as_ref().map(|annotated| annotated.annotations.clone()).unwrap_or_default()
            }
            None => match evaluate(request.key.alignment.grid(run.steps)) {
                Ok(QueryResult { value: QueryValue::Matrix(series), annotations, stats: run_stats })
                    if !run_stats.entangled =>
                {
                    evaluated.push(Some(series));
                    stats.samples_read += run_stats.samples_read;
                    stats.series_read += run_stats.series_read;
                    stats.peak_samples = stats.peak_samples.max(run_stats.peak_samples);
                    annotations
                }
                Err(e @ QueryError::Eval(EvalError::Cancelled | EvalError::TimedOut)) => return Err(e),
                // A full evaluation may report a different error, or at a different step.
                _ => return Ok(None),
            },
        };
        // If two runs report one annotation at different positions, only a full evaluation shows which is first.
        if !annotations.agrees(&run_annotations) {
            return Ok(None);
        }
        annotations.merge(run_annotations);
    }
    let slices = runs.iter().zip(&evaluated).map(|(run, evaluated)| {
        let cached = run.extent_index.map_or(&[][..], |extent_index| &extents[extent_index].series);
        SeriesSlice { series: evaluated.as_deref().unwrap_or(cached), times: request.times(run.steps) }
    });
    let slices: Vec<SeriesSlice<'_>> = slices.collect();
    active.record_cost(|cost| cost.cached_steps = cached_steps);
    Ok(Some(QueryResult { value: QueryValue::Matrix(join(&slices)), annotations, stats }))
}

/// Adds `new`, of at most `limit` bytes, to a key's extents and joins it with those it touches.
fn add_extent(request: &CacheRequest, existing: &[Arc<Extent>], new: Arc<Extent>, limit: usize) -> Vec<Arc<Extent>> {
    let (joined, mut others): (Arc<Extent>, Vec<Arc<Extent>>) = match &new.annotated {
        // Annotations belong to the whole extent, so it is not joined. It replaces any extent with the same steps.
        Some(_) => (Arc::clone(&new), existing.iter().filter(|e| e.steps != new.steps).cloned().collect()),
        None => {
            let touches = |e: &&Arc<Extent>| e.annotated.is_none() && e.steps.touches(new.steps);
            let (adjacent, disjoint): (Vec<_>, Vec<_>) = existing.iter().partition(touches);
            (Arc::new(joined(request, &new, &adjacent)), disjoint.into_iter().cloned().collect())
        }
    };
    let joined = if joined.bytes() > limit { new } else { joined };
    let mut bytes = joined.bytes();
    // Prefer the longest extents.
    others.sort_by_key(|e| std::cmp::Reverse(e.steps.count()));
    others.truncate(MAX_EXTENTS - 1);
    others.retain(|e| {
        let fits = bytes + e.bytes() <= limit;
        bytes += if fits { e.bytes() } else { 0 };
        fits
    });
    others.push(joined);
    others
}

/// Extends `new` with the earlier and later steps of adjacent extents.
fn joined(request: &CacheRequest, new: &Extent, adjacent: &[&Arc<Extent>]) -> Extent {
    let new_steps = new.steps;
    let before = adjacent.iter().filter(|e| e.steps.first < new_steps.first).min_by_key(|e| e.steps.first);
    let after = adjacent.iter().filter(|e| e.steps.last > new_steps.last).max_by_key(|e| e.steps.last);
    let mut steps = new_steps;
    let mut slices = vec![SeriesSlice { series: &new.series, times: request.times(new_steps) }];
    if let Some(after) = after {
        steps.last = after.steps.last.min(new_steps.first.saturating_add(MAX_STEPS - 1)).max(new_steps.last);
        let times = request.times(StepRange { first: new_steps.last + 1, last: steps.last });
        slices.push(SeriesSlice { series: &after.series, times });
    }
    if let Some(before) = before {
        // Drop the oldest steps, because dashboards move forward in time.
        steps.first = before.steps.first.max(steps.last.saturating_sub(MAX_STEPS - 1)).min(new_steps.first);
        let times = request.times(StepRange { first: steps.first, last: new_steps.first - 1 });
        slices.insert(0, SeriesSlice { series: &before.series, times });
    }
    Extent { steps, series: join(&slices), annotated: None }
}
