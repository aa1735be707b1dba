//! Detects the duplicates and conflicts that heads cannot: those with flushed samples, and those of history.
//!
//! *Invariants:* history is never written unchecked. Samples for the heads are looked up only if they are at or before
//! the last one of their series in the tenant's table. If the table cannot be read they are still written, so that they
//! do not depend on the bucket: a flushed value ranks before them. An imported value does not, so samples that could
//! replace one fail (`precedence`). So do those whose look-up is merely too slow.
//!
//! *Not here:* duplicates of samples that heads still hold (`head::late`), samples that are too old for the heads
//! (`backfill`).

use std::collections::HashSet;
use std::time::Duration;

use crate::backfill::history_before;
use crate::outcome::{Reason, WriteOutcome};
use crate::precedence::newest_imported;
use crate::stored::StoredValues;
use crate::{Ingest, IngestError};
use metrolith_model::error::{Error, Kind};
use metrolith_model::{Batch, Labels, SeriesRow, TenantId};

/// Series per read. A request of Prometheus has at most this many by default.
const SERIES_PER_READ: usize = 2_000;
/// Live samples do not wait for a bucket that has answered nothing for this long.
const MAX_SILENCE: Duration = Duration::from_millis(4500);
const WARNING_INTERVAL: Duration = Duration::from_secs(30);
/// While a node does not know how far a table reaches, only samples younger than this are taken to be beyond it.
const CURRENT_MS: i64 = 60_000;

/// What to read if some samples of a batch may be flushed.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum LookUp {
    /// Only those. The heads judge the others, unless a flush takes their first values away before the append.
    Overlap,
    WholeBatch,
}

impl Ingest {
    /// The horizon of the tenant's table, if any sample of the batch is at or before it.
    pub(crate) fn overlapped_horizon(&self, tenant: &TenantId, batch: &Batch) -> Option<i64> {
        let imported = newest_imported(&self.distributor.context.views.current(), tenant);
        let stored = self.stored.get()?;
        let assumed = stored.is_horizon_outdated(tenant).then(|| self.clock.now_ms() - CURRENT_MS);
        let horizon = stored.newest_in_table(tenant).max(imported).max(assumed)?;
        batch.times().any(|t| t <= horizon).then_some(horizon)
    }

    /// Returns the samples that are not stored yet, and the outcome of the others. Returns `None` if the caller
    /// may write the entire batch.
    pub(crate) async fn without_flushed(
        &self,
        tenant: &TenantId,
        batch: &Batch,
        horizon: i64,
        extent: LookUp,
    ) -> Result<Option<(Batch, WriteOutcome)>, IngestError> {
        let (stored, timeout) = (self.stored.get().ok_or(IngestError::NoShards)?, self.write_timeout());
        let imported = newest_imported(&self.distributor.context.views.current(), tenant);
        let look_up = async {
            let series = stored.overlapped_series(tenant, batch).await.map_err(IngestError::ReadStored)?;
            if series.as_ref().is_some_and(HashSet::is_empty) {
                return Ok(None);
            }
            let rows =
                batch.series.iter().filter(|row| series.as_ref().is_none_or(|series| series.contains(&row.hash)));
            let overlap = batch.with_series(rows).part(|t| t <= horizon);
            let wanted = if extent == LookUp::Overlap { &overlap } else { batch };
            Ok(Some(split_stored(batch, &self.read_stored_values(tenant, wanted, 0, Duration::MAX).await?)))
        };
        let history_end = history_before(self.clock.now_ms());
        let could_replace = batch.times().any(|t| Some(t) <= imported || t < history_end);
        // Each read has the time of a write.
        let timeout = (timeout * batch.series.len().div_ceil(SERIES_PER_READ) as u32).max(2 * MAX_SILENCE);
        let error = tokio::select! {
            biased;
            result = look_up => match result {
                Err::<_, IngestError>(e) if !could_replace => e.to_string(),
                result => return result,
            },
            () = stored.bucket_silence(MAX_SILENCE), if !could_replace => "the bucket does not answer".to_owned(),
            () = tokio::time::sleep(timeout) => return Err(IngestError::ReadStored(timed_out(timeout))),
        };
        self.metrics.unchecked.inc_by(batch.times().filter(|t| *t <= horizon).count() as u64);
        let (now, mut warned_at) = (self.clock.monotonic(), self.history.warned_at.lock());
        if warned_at.is_none_or(|at| now >= at + WARNING_INTERVAL) {
            *warned_at = Some(now);
            tracing::warn!(%tenant, error, "accepting samples without comparing them with flushed ones");
        }
        Ok(None)
    }

    /// Returns the samples of `history` that have to be written, and the outcome of the others.
    pub(crate) async fn new_history(
        &self,
        tenant: &TenantId,
        history: Batch,
    ) -> Result<(Batch, WriteOutcome), IngestError> {
        let stored = self.read_stored_values(tenant, &history, 0, self.write_timeout()).await?;
        let (new, mut outcome) = split_stored(&history, &stored);
        let first = StoredValues::first_of(&new);
        reject_conflicts(&first.conflicting(&new), &mut outcome);
        Ok((first.without_conflicting(&new), outcome))
    }

    /// Rejects the `written` samples that lose against a value that was committed first. `outcome` counts them so far.
    pub(crate) async fn reject_overtaken(
        &self,
        tenant: &TenantId,
        written: &Batch,
        outcome: &mut WriteOutcome,
    ) -> Result<(), IngestError> {
        let lost = self.read_stored_values(tenant, written, 0, self.write_timeout()).await?.conflicting(written);
        outcome.samples -= lost.samples.len() as u64;
        outcome.histograms -= lost.histograms.len() as u64;
        reject_conflicts(&lost, outcome);
        Ok(())
    }

    /// Like [`crate::stored::StoredSamples::read_around`], for any number of series. `timeout` applies to each read.
    pub(crate) async fn read_stored_values(
        &self,
        tenant: &TenantId,
        samples: &Batch,
        margin_ms: i64,
        timeout: Duration,
    ) -> Result<StoredValues, IngestError> {
        let stored = self.stored.get().ok_or(IngestError::NoShards)?;
        // Series with similar labels make a narrow selector.
        let mut rows = samples.series.clone();
        rows.sort_by_key(|row| samples.labels_of(row));
        let series: Vec<&[SeriesRow]> = rows.chunk_by(|a, b| a.hash == b.hash).collect();
        let (mut pending, mut values) = (Vec::from_iter(series.chunks(SERIES_PER_READ)), StoredValues::default());
        while let Some(part) = pending.pop() {
            let read =
                stored.read_around(tenant.clone(), samples.with_series(part.iter().copied().flatten()), margin_ms);
            match tokio::time::timeout(timeout, read).await.unwrap_or_else(|_| Err(timed_out(timeout))) {
                Ok(found) => values.0.extend(found.0),
                // The read exceeds the memory of a query.
                Err(e) if e.kind == Kind::Limited && part.len() > 1 => pending.extend(part.chunks(part.len() / 2)),
                Err(e) => return Err(IngestError::ReadStored(e)),
            }
        }
        Ok(values)
    }
}

fn timed_out(after: Duration) -> Error {
    Error::new(Kind::Unavailable, format!("timed out after {after:.0?}"))
}

/// Returns the samples whose timestamps are not stored, and the outcome of the others.
fn split_stored(batch: &Batch, stored: &StoredValues) -> (Batch, WriteOutcome) {
    let (rest, conflicts) = (stored.without_stored_timestamps(batch), stored.conflicting(batch));
    let duplicates = |count: fn(&SeriesRow) -> usize| {
        let total = |batch: &Batch| batch.series.iter().map(count).sum::<usize>();
        (total(batch) - total(&rest) - total(&conflicts)) as u64
    };
    let (samples, histograms) = (duplicates(|row| row.samples.len()), duplicates(|row| row.histograms.len()));
    let mut outcome = WriteOutcome { samples, histograms, ..WriteOutcome::default() };
    reject_conflicts(&conflicts, &mut outcome);
    (Batch { metadata: batch.metadata.clone(), ..rest }, outcome)
}

fn reject_conflicts(conflicts: &Batch, outcome: &mut WriteOutcome) {
    for row in &conflicts.series {
        let first = conflicts.times_of(row).next();
        let count = (row.samples.len() + row.histograms.len()) as u64;
        outcome.rejected.add(Reason::NewValueForTimestamp, count, || {
            let labels = Labels::from_canonical(conflicts.labels_of(row)).unwrap_or_default();
            format!("another value is stored for this timestamp of {labels}: {}", first.unwrap_or_default())
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decode::exposition::push;
    use metrolith_model::SampleRow;

    #[test]
    fn samples_removed_by_limits_are_not_counted_as_written() {
        let (mut batch, labels) = (Batch::default(), Labels::from_pairs([("__name__", "a")]));
        for t in [1, 2] {
            push(&mut batch, &TenantId::anonymous(), &labels, SampleRow { t, v: 1.0, start: 0 });
        }
        let last = batch.series.len() - 1;
        batch.series[last].samples.end -= 1;
        let (rest, outcome) = split_stored(&batch, &StoredValues::default());
        assert_eq!((rest.times().collect::<Vec<_>>(), outcome.samples), (vec![1], 0));
    }
}
