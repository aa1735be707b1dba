//! Writes rule results to the shards, once the alerting group has committed (*decided*) them.
//!
//! *Invariants:* only samples held in the replicated state are written, so repeating a write is idempotent. If two
//! rules of a step produce the same series, the first wins.
//!
//! *Not here:* deciding (`state`), shards (`ingest`).

use std::collections::{BTreeMap, HashSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::definition::GroupKey;
use super::metrics::Metrics;
use super::state::{RuleGroup, StepPosition};
use crate::error::{HasKind, Kind};
use crate::ingest::Ingest;
use crate::ingest::outcome::{Reason, Rejections};
use crate::model::labels::series_hash;
use crate::model::{Batch, HistogramRow, Labels, SampleRow, SeriesRow, TenantId, stale_nan};
use crate::promql::exec::column::Sample;

/// Delay before retrying a failed write.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

pub struct RuleResultWriter {
    pub ingest: Arc<Ingest>,
    pub metrics: Metrics,
}

impl RuleResultWriter {
    /// Writes the samples decided for the step `at` and waits for all shards to store them. Returns the reasons for any
    /// rejections, by rule index.
    pub async fn write(&self, key: &GroupKey, group: &RuleGroup, at: StepPosition) -> BTreeMap<usize, String> {
        let step = group.definition.step(at.step);
        if self.store(key, build_batch(&key.tenant, group, at, step.clone())).await.is_none() {
            return BTreeMap::new();
        }
        // Write each rule separately to find the rejected ones. Rewriting stored samples changes nothing.
        let mut write_errors = BTreeMap::new();
        for rule in step {
            if let Some(reason) = self.store(key, build_batch(&key.tenant, group, at, rule..rule + 1)).await {
                write_errors.insert(rule, reason);
            }
        }
        write_errors
    }

    /// Stores samples, retrying transient errors. Returns the reason if any were rejected.
    async fn store(&self, key: &GroupKey, batch: Batch) -> Option<String> {
        while !batch.series.is_empty() {
            // Pass a clone, because enforcing limits removes samples from the batch.
            let outcome = self.ingest.store(&key.tenant, &mut batch.clone(), Rejections::default()).await;
            let reason = match outcome {
                Ok(outcome) if is_head_full(&outcome.rejected) => "heads are full".to_owned(),
                Ok(outcome) => {
                    self.metrics.written(outcome.samples, outcome.rejected.total());
                    return outcome.rejected.first().map(|(_, example)| format!("results are refused: {example}"));
                }
                Err(e) if matches!(e.kind(), Kind::Unavailable) => e.to_string(),
                Err(e) => return Some(format!("results cannot be stored: {e}")),
            };
            tracing::debug!(group = key.label(), reason, "cannot store rule results, retrying");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        None
    }
}

fn is_head_full(rejected: &Rejections) -> bool {
    [Reason::TooManyWindows, Reason::HeadFull].iter().any(|reason| rejected.count(*reason) > 0)
}

/// Collects the samples and stale markers that `rules` produced in the slot of `at`.
fn build_batch(tenant: &TenantId, group: &RuleGroup, at: StepPosition, rules: Range<usize>) -> Batch {
    let (mut batch, mut seen) = (Batch::default(), HashSet::new());
    let t = at.slot - group.definition.query_offset_ms;
    for rule_index in rules {
        let rule = &group.rules[rule_index];
        // `written_t` is the timestamp of the rule's newest samples. If it differs, this slot produced none.
        if rule.written_t != Some(t) {
            continue;
        }
        let ended = rule.ended.iter().map(|labels| (labels.clone(), Sample::Float(stale_nan())));
        for (labels, sample) in group.samples_of(rule_index).into_iter().chain(ended) {
            if seen.insert(labels.clone()) {
                push(&mut batch, tenant, &labels, [(t, sample)]);
            }
        }
    }
    batch
}

/// Appends samples of a series.
pub(super) fn push(
    batch: &mut Batch,
    tenant: &TenantId,
    labels: &Labels,
    samples: impl IntoIterator<Item = (i64, Sample)>,
) {
    let (labels_start, floats_start, histograms) =
        (batch.labels.len() as u32, batch.samples.len() as u32, batch.histograms.len() as u32);
    batch.labels.push_str(labels.canonical());
    for (t, sample) in samples {
        match sample {
            Sample::Float(v) => batch.samples.push(SampleRow { t, v, start: 0 }),
            Sample::Histogram(h) => batch.histograms.push(HistogramRow { t, h, start: 0 }),
        }
    }
    batch.series.push(SeriesRow {
        labels: labels_start..batch.labels.len() as u32,
        hash: series_hash(tenant.as_str(), labels.canonical()),
        samples: floats_start..batch.samples.len() as u32,
        histograms: histograms..batch.histograms.len() as u32,
        exemplars: 0..0,
    });
}
