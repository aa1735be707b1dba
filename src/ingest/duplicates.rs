//! Detects the duplicates and conflicts that heads cannot: those with flushed samples, and those of history.
//!
//! *Invariants:* history is never written unchecked. Samples for the heads are looked up only if they are at or before
//! the horizon of the tenant's table, and are written even if that fails, so that they do not depend on the bucket.
//!
//! *Not here:* duplicates of samples that heads still hold (`head::late`), samples that are too old for the heads
//! (`backfill`).

use std::time::Duration;

use super::outcome::{Reason, WriteOutcome};
use super::stored::StoredValues;
use super::{Ingest, IngestError};
use crate::error::{Error, Kind};
use crate::model::{Batch, Labels, SeriesRow, TenantId};

/// Series per read. A request of Prometheus has at most this many by default.
const SERIES_PER_READ: usize = 2_000;
/// Limits how long live samples wait for one read of a slow or unavailable bucket.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

impl Ingest {
    /// Whether any sample of the batch is at or before the horizon of the tenant's table.
    pub(super) fn overlaps_table(&self, tenant: &TenantId, batch: &Batch) -> bool {
        let newest = self.stored.get().and_then(|stored| stored.newest_in_table(tenant));
        newest.is_some_and(|newest| batch.times().any(|t| t <= newest))
    }

    /// Returns the samples that are not stored yet, and the outcome of the others. Returns `None` if the lookup fails;
    /// the caller then writes the entire batch.
    pub(super) async fn without_flushed(&self, tenant: &TenantId, batch: &Batch) -> Option<(Batch, WriteOutcome)> {
        let newest = self.stored.get()?.newest_in_table(tenant)?;
        match self.read_stored_values(tenant, &batch.part(|t| t <= newest), 0, LOOKUP_TIMEOUT).await {
            Ok(stored) => Some(split_stored(batch, &stored)),
            Err(e) => {
                tracing::debug!(%tenant, error = %e, "skipping the duplicate check against stored samples");
                None
            }
        }
    }

    /// Returns the samples of `history` that have to be written, and the outcome of the others.
    pub(super) async fn new_history(
        &self,
        tenant: &TenantId,
        history: Batch,
    ) -> Result<(Batch, WriteOutcome), IngestError> {
        let stored = self.read_stored_values(tenant, &history, 0, self.config.write.timeout).await?;
        let (new, mut outcome) = split_stored(&history, &stored);
        let first = StoredValues::first_of(&new);
        reject_conflicts(&first.conflicting(&new), &mut outcome);
        Ok((first.without_conflicting(&new), outcome))
    }

    /// Rejects the `written` samples that lose against a value that was committed first. `outcome` counts them so far.
    pub(super) async fn reject_overtaken(
        &self,
        tenant: &TenantId,
        written: &Batch,
        outcome: &mut WriteOutcome,
    ) -> Result<(), IngestError> {
        let lost = self.read_stored_values(tenant, written, 0, self.config.write.timeout).await?.conflicting(written);
        outcome.samples -= lost.samples.len() as u64;
        outcome.histograms -= lost.histograms.len() as u64;
        reject_conflicts(&lost, outcome);
        Ok(())
    }

    /// Like [`super::stored::StoredSamples::read_around`], for any number of series. `timeout` applies to each read.
    pub(super) async fn read_stored_values(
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
            let timed_out = |_| Err(Error::new(Kind::Unavailable, format!("timed out after {timeout:?}")));
            match tokio::time::timeout(timeout, read).await.unwrap_or_else(timed_out) {
                Ok(found) => values.0.extend(found.0),
                // The read exceeds the memory of a query.
                Err(e) if e.kind == Kind::Limited && part.len() > 1 => pending.extend(part.chunks(part.len() / 2)),
                Err(e) => return Err(IngestError::ReadStored(e)),
            }
        }
        Ok(values)
    }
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
    use crate::ingest::decode::exposition::push;
    use crate::model::SampleRow;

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
