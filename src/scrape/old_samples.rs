//! Stores the samples to which a target gives an old timestamp, apart from its scrapes. They may need the bucket.
//!
//! *Invariants:* no scrape waits for them. Samples that the next scrape repeats wait only once.
//!
//! *Not here:* all other samples (`writer`).

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::context::Context;
use crate::metrics::Share;
use metrolith_ingest::Origin;
use metrolith_ingest::outcome::Reason;
use metrolith_model::error::{HasKind, Kind};
use metrolith_model::labels::LabelBounds;
use metrolith_model::time::HOUR_MS;
use metrolith_model::{Batch, TenantId};

/// Heads take any younger sample.
const MAX_LATENESS_MS: i64 = HOUR_MS;
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Those of one target.
#[derive(Default)]
pub(crate) struct OldSamples {
    waiting: Mutex<VecDeque<(Arc<Batch>, Share)>>,
    added: Notify,
    /// Why the last ones wait, or were refused.
    error: Mutex<Option<String>>,
}

/// Takes the old samples out of the scrape at `tick_ms`.
fn take_old(batch: &mut Batch, tick_ms: i64) -> Option<Batch> {
    let is_old = |t: i64| t < tick_ms - MAX_LATENESS_MS;
    if !batch.samples.iter().any(|sample| is_old(sample.t)) && !batch.histograms.iter().any(|sample| is_old(sample.t)) {
        return None;
    }
    // An exemplar is stored only together with a sample of its series.
    let [old, rest] = [true, false].map(|wanted| {
        let has_exemplars = |row: &_| batch.times_of(row).all(is_old) == wanted;
        batch.part_of(|_, s| is_old(s.t) == wanted, |_, h| is_old(h.t) == wanted, |row, _| has_exemplars(row))
    });
    *batch = Batch { metadata: std::mem::take(&mut batch.metadata), ..rest };
    Some(old)
}

impl OldSamples {
    pub(crate) fn error(&self) -> Option<String> {
        self.error.lock().clone()
    }

    /// Moves the old samples of a scrape here. `is_full` says whether the node's buffer is.
    pub(crate) fn take_from(&self, context: &Context, batch: &mut Batch, tick_ms: i64, is_full: bool) {
        let mut waiting = self.waiting.lock();
        let Some(old) = take_old(batch, tick_ms) else {
            self.error.lock().take_if(|_| waiting.is_empty());
            return;
        };
        if waiting.back().is_some_and(|(last, _)| **last == old) {
            return;
        }
        if is_full && !waiting.is_empty() {
            context.metrics.dropped.inc();
            return;
        }
        let bytes = Share::new(&context.metrics.buffer_bytes, old.bytes());
        waiting.push_back((Arc::new(old), bytes));
        self.added.notify_one();
    }

    /// Runs until dropped, which is safe at any point.
    pub(crate) async fn run(&self, context: &Context, tenant: &TenantId) {
        loop {
            self.added.notified().await;
            while !Box::pin(self.store_all(context, tenant)).await {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Makes a last attempt, when the target ends.
    pub(crate) async fn finish(&self, context: &Context, tenant: &TenantId) {
        if !self.store_all(context, tenant).await {
            context.metrics.dropped.inc_by(std::mem::take(&mut *self.waiting.lock()).len() as u64);
        }
    }

    /// Returns `false` if some must go on waiting.
    async fn store_all(&self, context: &Context, tenant: &TenantId) -> bool {
        let oldest = || self.waiting.lock().front().map(|(batch, _)| Batch::clone(batch));
        while let Some(mut batch) = oldest() {
            let result = context.ingest.store_from(Origin::Scrape, tenant, (&mut batch, LabelBounds::UNKNOWN)).await;
            *self.error.lock() = match &result {
                Ok(outcome) => {
                    let rejected = &outcome.rejected;
                    let too_old = rejected.count(Reason::SampleTooOld) + rejected.count(Reason::SampleOutOfOrder);
                    context.metrics.too_old.inc_by(too_old);
                    (rejected.total() > rejected.count(Reason::NewValueForTimestamp)).then(|| rejected.to_string())
                }
                Err(e) => Some(format!("samples with old timestamps: {e}")),
            };
            if result.is_err_and(|e| e.kind() != Kind::Invalid) {
                return false;
            }
            self.waiting.lock().pop_front();
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_ingest::decode::exposition::push;
    use metrolith_model::{Labels, SampleRow};

    #[test]
    fn only_samples_older_than_an_hour_leave_their_scrape() {
        let (mut batch, tick_ms) = (Batch::default(), 100 * HOUR_MS);
        for (name, age_ms) in [("late", HOUR_MS), ("costs", 30 * HOUR_MS), ("up", 0)] {
            let sample = SampleRow { t: tick_ms - age_ms, v: 1.0, start: 0 };
            push(&mut batch, &TenantId::anonymous(), &Labels::from_pairs([("__name__", name)]), sample);
        }
        let old = take_old(&mut batch, tick_ms).unwrap();
        let ages = |batch: &Batch| {
            Vec::from_iter(batch.series.iter().flat_map(|row| batch.times_of(row)).map(|t| (tick_ms - t) / HOUR_MS))
        };
        assert_eq!((ages(&old), ages(&batch), batch.series.len()), (vec![30], vec![1, 0], 2));
        assert!(take_old(&mut batch, tick_ms).is_none());
    }
}
