//! Finds the series that get no part of a tenant's reserve.
//!
//! The job or metric that added most of the last series below the limit *explodes*. Of its series, those with the
//! label that has the most values stop at the limit.
//!
//! *Invariants:* the answer follows from the order of the active series, which a restart keeps. It stands while it
//! refuses series, because churn changes that order. Series above the limit do not count as evidence.
//!
//! *Not here:* refusing series (`group_quota`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::claims::{split, value_of};
use super::series_quota::SeriesQuotas;
use metrolith_env::{LongLock, long_work};
use metrolith_model::cold::{ColdSort, Tree};
use metrolith_model::{Labels, METRIC_NAME, TenantId};

/// So many of a tenant's series tell what explodes.
const SAMPLE: u64 = 5000;
/// A tenth of the reserve shows an explosion, unless that is fewer series than this.
const MIN_EVIDENCE: u64 = 400;
/// The share of its limit from which a tenant is near it.
const NEAR: f64 = 0.95;
/// Jobs with up to so many series also count together, because `job` can be the label that explodes.
const SMALL_JOB: u64 = 100;
/// These go on while the names of their job's metrics explode.
const VITAL: [&str; 3] = ["up", "ALERTS", "ALERTS_FOR_STATE"];

/// The *sources* of a series, narrowest first: its job, which may be empty, its metric, and all small jobs.
fn sources<'a>(series: &'a str, large_jobs: &BTreeSet<String>) -> impl Iterator<Item = (usize, &'a str)> + use<'a> {
    let job = value_of(series, "job");
    [job, split(series).0].into_iter().chain((!large_jobs.contains(job)).then_some("")).enumerate()
}

/// The default includes no series.
#[derive(Default)]
pub(super) struct Explosion {
    source: (usize, String),
    large_jobs: BTreeSet<String>,
    label: String,
    pub culprit: String,
    pub refused_at: Mutex<Option<Duration>>,
}

impl Explosion {
    /// Each of the `newest` series stands for `weight` active ones.
    fn find(newest: &[Labels], weight: u64, reserve: u64) -> Option<Self> {
        let jobs = tally(newest.iter().map(|series| series.get("job"))).into_iter();
        let large_jobs = jobs.filter(|(_, count)| (count - 1) * weight > SMALL_JOB.min(reserve / 10));
        let large_jobs = &BTreeSet::of(large_jobs.map(|(job, _)| job.to_owned()));
        let sources_of = |series| sources(Labels::canonical(series), large_jobs);
        let series_of = |source| newest.iter().filter(move |&series| sources_of(series).any(|own| own == source));
        let (enough, mut counts) = (((reserve / 10).max(reserve.min(MIN_EVIDENCE)) / weight) as usize, BTreeMap::new());
        let mut walk = newest.iter().flat_map(sources_of);
        let first = walk.find(|source| *counts.entry(*source).and_modify(|n| *n += 1).or_insert(1) >= enough)?;
        // A metric that explodes in one job goes on in the others.
        let shares = tally(series_of(first).take(enough).flat_map(sources_of));
        let (source, _) = shares.into_iter().find(|(_, count)| 2 * count > enough as u64)?;
        let examined = Vec::from_iter(series_of(source).take(2 * enough).cloned());
        let (label, culprit) = (widest_label(&examined).into(), blame(&examined));
        Some(Self {
            source: (source.0, source.1.into()),
            large_jobs: large_jobs.clone(),
            label,
            culprit,
            ..Self::default()
        })
    }

    pub(super) fn includes(&self, series: &str) -> bool {
        let value = value_of(series, &self.label);
        let is_spared = value.is_empty() || (self.label == METRIC_NAME && VITAL.contains(&value));
        !is_spared && sources(series, &self.large_jobs).any(|own| own == (self.source.0, self.source.1.as_str()))
    }
}

impl SeriesQuotas {
    /// `None` until this node's replicas show the tenant near its limit, because series in flight may be the explosion.
    pub(super) fn explosion(&self, tenant: &TenantId, limit: u64, reserve: u64) -> Option<Arc<Explosion>> {
        let (state, shards) = (self.views.current(), self.shards.all());
        let map = state.tenant_map(state.shard_map, tenant);
        let local = shards.iter().filter(|shard| shard.epoch == map.map.epoch && map.uses(shard.id));
        // A learner may not have caught up.
        let local = local.filter(|shard| shard.group.is_voter());
        let local = Vec::from_iter(local.map(|shard| (shard.id, shard.state.lock_read().head.active_in_head(tenant))));
        let series: u64 = local.iter().map(|(_, series)| series).sum();
        let scale = map.estimate_series(&local) as f64 / series.max(1) as f64;
        if limit == 0 || series as f64 * scale < limit as f64 * NEAR {
            return None;
        }
        let last = self.groups.explosions.lock().get(tenant).cloned();
        let ([limit, reserve], step) = ([limit, reserve].map(|n| (n as f64 / scale) as u64), series / SAMPLE + 1);
        let stands = |(then, found): &(u64, Arc<Explosion>)| {
            then.abs_diff(series) <= series / 500 || (*then >= limit - limit / 100 && found.refused_at.lock().is_some())
        };
        last.filter(stands).map(|(_, found)| found).or_else(|| {
            let above = (series.saturating_sub(limit) / step) as usize;
            let found = long_work::run(|| Explosion::find(self.newest(tenant, "", step).get(above..)?, step, reserve));
            let found = Arc::new(found.unwrap_or_default());
            self.groups.explosions.lock().insert(tenant.clone(), (series, Arc::clone(&found)));
            Some(found)
        })
    }

    /// Every `step`th active series with some labels, newest first. Shards fill alike, so a place in one tells the age.
    pub(super) fn newest(&self, tenant: &TenantId, labels: &str, step: u64) -> Vec<Labels> {
        let (epoch, mut all) = (self.views.current().shard_map.epoch, Vec::new());
        for shard in self.shards.all().iter().filter(|shard| shard.epoch == epoch) {
            all.extend(shard.state.lock_read().head.sample_active(tenant, labels, step).into_iter().rev().enumerate());
        }
        all.cold_sort_by_key(|(place, _)| *place);
        all.into_iter().map(|(_, labels)| labels).collect()
    }
}

fn tally<T: Ord>(items: impl Iterator<Item = T>) -> BTreeMap<T, u64> {
    let mut counts = BTreeMap::new();
    items.for_each(|item| *counts.entry(item).or_default() += 1);
    counts
}

/// Of the labels that half of the series have, the one with the most values. A histogram counts as one series.
fn widest_label(series: &[Labels]) -> &str {
    let pairs = || series.iter().flat_map(Labels::iter).filter(|(name, _)| !["le", "quantile"].contains(name));
    let families = series.iter().map(|series| (METRIC_NAME, split(series.canonical()).0));
    let distinct = BTreeSet::of(pairs().filter(|(name, _)| *name != METRIC_NAME).chain(families));
    let values = tally(distinct.into_iter().map(|(name, _)| name));
    let common = tally(pairs().map(|(name, _)| name)).into_iter().filter(|(_, count)| 2 * count >= series.len() as u64);
    common.map(|(name, _)| name).max_by_key(|name| values.get(name)).unwrap_or(METRIC_NAME)
}

/// The end of a refusal's text, which names the widest label and the commonest job.
pub(super) fn blame(series: &[Labels]) -> String {
    let job = tally(series.iter().map(|series| series.get("job"))).into_iter().max_by_key(|(_, count)| *count);
    let job = job.filter(|(job, _)| !job.is_empty()).map(|(job, _)| format!(", in job {job:.100}"));
    format!(": its label {:.100} has the most values{}", widest_label(series), job.unwrap_or_default())
}
