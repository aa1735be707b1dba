//! Detects duplicates of, and conflicts with, samples that were already flushed from the heads.
//!
//! *Invariants:* a request whose samples are all after the horizon of the tenant's table is not checked. If the lookup
//! fails, times out or is too large, only the heads detect duplicates.
//!
//! *Not here:* duplicates of samples that heads still hold (`head::late`), samples that are too old for the heads
//! (`backfill`).

use std::time::Duration;

use super::Ingest;
use super::outcome::{Reason, WriteOutcome};
use super::stored::StoredValues;
use crate::error::{Error, Kind};
use crate::model::{Batch, Labels, SeriesRow, TenantId};

/// Requests with more series are not looked up.
const MAX_LOOKUP_SERIES: usize = 10_000;
/// Up to this many series are looked up directly. With more, the oldest sample is looked up first.
const MAX_DIRECT_LOOKUP_SERIES: usize = 10;
/// Limits how long live samples wait for a slow or unavailable bucket.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

impl Ingest {
    /// Whether any sample of the batch is at or before the horizon of the tenant's table.
    pub(super) fn overlaps_table(&self, tenant: &TenantId, batch: &Batch) -> bool {
        let newest = self.stored.get().and_then(|stored| stored.newest_in_table(tenant));
        newest.is_some_and(|newest| batch.times().any(|t| t <= newest))
    }

    /// Returns the samples that are not stored yet, and the outcome of the others. Returns `None` if none is known to
    /// be stored; the caller then writes the entire batch.
    pub(super) async fn without_flushed(&self, tenant: &TenantId, batch: &Batch) -> Option<(Batch, WriteOutcome)> {
        let newest = self.stored.get()?.newest_in_table(tenant)?;
        let old = batch.part(|t| t <= newest);
        let reason = match tokio::time::timeout(LOOKUP_TIMEOUT, self.read_stored_values(tenant, &old)).await {
            Ok(Ok(stored)) => return stored.map(|stored| split_stored(batch, &stored)),
            Ok(Err(e)) => e.to_string(),
            Err(_) => format!("read timed out after {LOOKUP_TIMEOUT:?}"),
        };
        tracing::debug!(tenant = tenant.as_str(), reason, "skipping the duplicate check against stored samples");
        None
    }

    /// Reads the stored values at the timestamps of `samples`. Returns `None` if there are none, or too many to look
    /// up. With many series, it also returns `None` if the oldest sample is not stored: samples are stored oldest
    /// first, so the request is then unlikely to be a retry.
    pub(super) async fn read_stored_values(
        &self,
        tenant: &TenantId,
        samples: &Batch,
    ) -> Result<Option<StoredValues>, Error> {
        let (Some(stored), Some(oldest)) = (self.stored.get(), oldest_sample(samples)) else { return Ok(None) };
        if samples.series.len() > MAX_LOOKUP_SERIES {
            return Ok(None);
        }
        let is_small = samples.series.len() <= MAX_DIRECT_LOOKUP_SERIES;
        // Look up the oldest sample and then all samples; a small request skips the first lookup.
        for part in [&oldest, samples].into_iter().skip(usize::from(is_small)) {
            match stored.read(tenant.clone(), part.clone()).await {
                Ok(found) if found.0.values().all(|columns| columns.timestamps.is_empty()) => return Ok(None),
                Ok(found) if std::ptr::eq(part, samples) => return Ok(Some(found)),
                Ok(_) => {}
                // The lookup exceeds the query limits.
                Err(e) if matches!(e.kind, Kind::Limited | Kind::Expired) => return Ok(None),
                Err(e) => return Err(e),
            }
        }
        Ok(None)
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
    for row in &conflicts.series {
        let times = conflicts.samples_of(row).iter().map(|sample| sample.t);
        let first = times.chain(conflicts.histograms_of(row).iter().map(|sample| sample.t)).next();
        let count = (row.samples.len() + row.histograms.len()) as u64;
        outcome.rejected.add(Reason::NewValueForTimestamp, count, || {
            let labels = Labels::from_canonical(conflicts.labels_of(row)).unwrap_or_default();
            format!("another value is stored for this timestamp of {labels}: {}", first.unwrap_or_default())
        });
    }
    (Batch { metadata: batch.metadata.clone(), ..rest }, outcome)
}

/// The oldest sample of a batch.
fn oldest_sample(samples: &Batch) -> Option<Batch> {
    let oldest = samples.times().min()?;
    let at_oldest = samples.part(|t| t == oldest);
    let hash = at_oldest.series.iter().find(|row| !(row.samples.is_empty() && row.histograms.is_empty()))?.hash;
    Some(at_oldest.part_of(|row, _| row.hash == hash, |row, _| row.hash == hash, |_, _| false))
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
