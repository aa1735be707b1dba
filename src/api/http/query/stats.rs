//! Query statistics for the `stats` parameter.
//!
//! *Invariants:* `timings` and `samples` match Prometheus; Metrolith's own statistics are under `storage`. Per-step
//! statistics require both `stats=all` and `promql-per-step-stats`.
//!
//! *Not here:* counting (`promql::exec::counts`, `query::jobs::job`).

use std::sync::atomic::Ordering;

use serde_json::{Value, json};

use crate::http::params::Params;
use metrolith_config::{Feature, Features};
use metrolith_model::StepGrid;
use metrolith_model::labels::Quoted;
use metrolith_promql::exec::result::QueryStats;
use metrolith_query::ActiveQuery;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StatsLevel {
    None,
    /// Only the figures that every query collects, so that it runs as it would without statistics.
    Storage,
    /// Totals for the whole query.
    Total,
    /// Totals and per-step statistics.
    All,
}

impl StatsLevel {
    /// The requested level, limited by the enabled features.
    pub(super) fn of(params: &Params, features: Features) -> Self {
        match params.get("stats") {
            None => Self::None,
            Some("storage") => Self::Storage,
            Some("all") if features.has(Feature::PerStepStats) => Self::All,
            Some(_) => Self::Total,
        }
    }

    /// Whether samples are counted per step, which rules out the results cache, helper threads and pushdown.
    pub(super) fn counts_samples(self) -> bool {
        matches!(self, Self::Total | Self::All)
    }
}

/// Returns a deprecation warning if `stats` has an unknown value. Such a value still enables statistics.
pub(super) fn warning(params: &Params) -> Option<String> {
    let value = params.get("stats").filter(|value| !matches!(*value, "true" | "all" | "storage"))?;
    let deprecated = "is deprecated and will be rejected in the next major release";
    Some(format!("value {} for parameter \"stats\" {deprecated}, use \"true\" or \"all\"", Quoted(value)))
}

pub(super) fn to_json(active: &ActiveQuery, stats: &QueryStats, level: StatsLevel) -> String {
    let (cost, fetched) = (*active.cost.lock(), active.fetched.totals());
    let evaluation = cost.prepare + cost.evaluate;
    let mut samples = serde_json::Map::new();
    let mut put = |name: &str, value: Value| drop(samples.insert(name.to_owned(), value));
    if let Some(counts) = &stats.counts {
        let total = |steps: &[u64]| json!(steps.iter().sum::<u64>());
        for (name, steps) in [("totalQueryableSamples", &counts.queryable), ("samplesRead", &counts.read)] {
            if level == StatsLevel::All {
                put(&format!("{name}PerStep"), per_step(counts.grid, steps));
            }
            put(name, total(steps));
        }
    }
    put("peakSamples", json!(stats.peak_samples));
    let mut all = json!({
        "timings": {
            "evalTotalTime": evaluation.as_secs_f64(),
            "resultSortTime": 0,
            "queryPreparationTime": cost.prepare.as_secs_f64(),
            "innerEvalTime": cost.evaluate.as_secs_f64(),
            "execQueueTime": cost.queue.as_secs_f64(),
            "execTotalTime": (cost.queue + evaluation).as_secs_f64(),
        },
        "samples": samples,
        "storage": {
            "seriesRead": cost.series,
            "samplesRead": cost.samples,
            "hoursRead": active.fetched.hours.load(Ordering::Relaxed),
            "rollupsRead": active.fetched.rollups.load(Ordering::Relaxed),
            "cachedSteps": cost.cached_steps,
            "bucketBytes": fetched.bytes,
            "bucketRequests": fetched.requests,
            "cacheHits": fetched.cache_hits,
            "cacheMisses": fetched.cache_misses,
            "peakBytes": active.peak_bytes(),
            "cpuTime": active.claim.account.cpu().as_secs_f64(),
        },
    });
    if let Some(hint) = active.hint.get() {
        all["storage"]["hint"] = json!(hint);
    }
    all.to_string()
}

/// `[[time, samples], …]`, times in seconds.
fn per_step(grid: StepGrid, steps: &[u64]) -> Value {
    let time = |t: i64| if t % 1000 == 0 { json!(t / 1000) } else { json!(t as f64 / 1000.0) };
    grid.iter().zip(steps).map(|(t, n)| json!([time(t), n])).collect()
}
