//! Reads back what any node has stored of a target.
//!
//! A series that vanishes while its target moves gets no stale marker if this cannot tell that it is the target's. That
//! happens if it is named like the result of a rule, or under `honor_labels` if no exposed series has its `job` or
//! `instance` any more.
//!
//! *Invariants:* a read sees every acknowledged write. A series counts as the target's if it matches [`selector_of`]
//! and its last sample is on the target's ticks.
//!
//! *Not here:* writing stale markers (`writer`, `removed`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::Semaphore;

use crate::scraper::stale_markers;
use crate::target::Target;
use crate::ticks::Ticks;
use metrolith_ingest::stored::StoredSamples;
use metrolith_model::cold::CollectTree;
use metrolith_model::error::{Error, Kind};
use metrolith_model::labels::{LabelIter, series_hash};
use metrolith_model::{
    Batch, Columns, Labels, METRIC_NAME, MatchOp, Matcher, SampleSelection, TenantId, TimeRange, is_stale,
};
use metrolith_promql::source::SelectRequest;
use metrolith_query::services::stored::StoredReader;
use metrolith_raft::peers::Timing;

const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Leaves room for queries while a node takes over many targets.
const CONCURRENT_READS: usize = 8;

pub struct StoredScrapes {
    reader: StoredReader,
    permits: Semaphore,
    timing: Timing,
    lookback_ms: i64,
}

impl StoredScrapes {
    pub fn new(reader: StoredReader, timing: Timing, lookback_ms: i64) -> Self {
        Self { reader, permits: Semaphore::new(CONCURRENT_READS), timing, lookback_ms }
    }

    /// The times at which the target has a sample of `up`, each with whether that is a stale marker.
    pub(crate) async fn ticks(
        &self,
        tenant: &TenantId,
        target: &Labels,
        range: TimeRange,
    ) -> Result<BTreeMap<i64, bool>, Error> {
        let matchers = matchers_of(target).chain([Matcher::equal(METRIC_NAME, "up")]).collect();
        let mut ticks = BTreeMap::new();
        let mut visit = |labels: &Labels, samples: &Columns| {
            if labels.len() == target.len() + 1 {
                ticks.extend(samples.timestamps.iter().zip(&samples.values).map(|(t, value)| (*t, is_stale(*value))));
            }
        };
        let request = SelectRequest { matchers, sight: range.into() };
        self.bounded(Box::pin(self.reader.visit(tenant, &request, &mut visit))).await?;
        Ok(ticks)
    }

    /// The series of the target that have no stale marker, and no sample from `silence.start` to `silence.end`. Each
    /// comes with the time of its last sample.
    pub(crate) async fn silent_series(
        &self,
        tenant: &TenantId,
        target: &Target,
        matchers: Vec<Matcher>,
        silence: TimeRange,
    ) -> Result<Vec<(Labels, i64)>, Error> {
        let (ticks, mut silent) = (Ticks::of(target), Vec::new());
        if matchers.iter().all(|matcher| matcher.matches("")) {
            return Ok(silent);
        }
        let mut visit = |labels: &Labels, samples: &Columns| {
            let last = last_value_at(samples).filter(|t| *t < silence.start && ticks.contains(*t));
            silent.extend(last.filter(|_| !is_named_like_a_rule(labels)).map(|t| (labels.clone(), t)));
        };
        let sight = SampleSelection::newest(TimeRange::new(silence.start - self.lookback_ms, silence.end));
        let request = SelectRequest { matchers, sight };
        self.bounded(Box::pin(self.reader.visit(tenant, &request, &mut visit))).await?;
        Ok(silent)
    }

    /// Like [`Self::silent_series`], among series that are known to be the target's.
    pub(crate) async fn silent_among(
        &self,
        tenant: &TenantId,
        series: &[Labels],
        silence: TimeRange,
    ) -> Result<Vec<(Labels, i64)>, Error> {
        let margin_ms = self.lookback_ms.max(silence.end - silence.start);
        let read = self.reader.read_around(tenant.clone(), stale_markers(tenant, series, silence.start), margin_ms);
        let stored = self.bounded(read).await?;
        let if_silent = |labels: &Labels| {
            let last = last_value_at(stored.0.get(&series_hash(tenant.as_str(), labels.canonical()))?)?;
            (last < silence.start).then(|| (labels.clone(), last))
        };
        Ok(series.iter().filter_map(if_silent).collect())
    }

    async fn bounded<T>(&self, read: BoxFuture<'_, Result<T, Error>>) -> Result<T, Error> {
        let in_turn = async {
            let _permit = self.permits.acquire().await;
            read.await
        };
        let timed_out = |_| Error::new(Kind::Unavailable, "read the stored series of a target: timed out");
        tokio::time::timeout(self.timing.deadline(READ_TIMEOUT), in_turn).await.map_err(timed_out)?
    }
}

/// Selects the series of a target. `honor_labels` and relabelling replace its labels, so each may also have the values
/// that it has in what the target has `exposed`.
pub(crate) fn selector_of(target: &Target, exposed: &Batch) -> Result<Vec<Matcher>, Error> {
    let matcher = |(name, own): (&str, &str)| {
        let value =
            |row| LabelIter::over(exposed.labels_of(row)).find(|label| label.0 == name).map_or("", |label| label.1);
        let others: BTreeSet<&str> = exposed.series.iter().map(value).filter(|value| *value != own).collect_tree();
        if others.is_empty() {
            return Ok(Matcher::equal(name, own));
        }
        let pattern = Vec::from_iter(others.into_iter().chain([own]).map(regex_syntax::escape)).join("|");
        Matcher::accepted(name, MatchOp::Regex, &pattern)
            .map_err(|e| Error::new(Kind::Internal, format!("label {name}: {e}")))
    };
    // A series that has ended may have been the only one with its value.
    let is_telling = |(name, _): &(&str, &str)| {
        !target.honors_labels || matches!(*name, "job" | "instance") || (target.is_local && *name == "node")
    };
    target.labels.iter().filter(is_telling).map(matcher).collect()
}

fn matchers_of(target: &Labels) -> impl Iterator<Item = Matcher> {
    target.iter().map(|(name, value)| Matcher::equal(name, value))
}

/// The time of the last sample, unless that is a stale marker.
fn last_value_at(samples: &Columns) -> Option<i64> {
    samples.values.last().filter(|value| !is_stale(**value)).and(samples.timestamps.last().copied())
}

/// Results of rules often keep a target's labels, and among thousands of targets some have a rule's times as ticks.
pub(crate) fn is_named_like_a_rule(labels: &Labels) -> bool {
    labels.metric().contains(':') || labels.metric().starts_with("ALERTS")
}
