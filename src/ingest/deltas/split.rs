//! Separates the delta rows of a batch from its samples.
//!
//! *Invariants:* each row ends up in one of the two batches or is counted as rejected. Exemplars stay with their row.
//!
//! *Not here:* the limits that hold for all rows (`ingest::limits::admit`).

use crate::ingest::limits::admit::describe;
use crate::ingest::outcome::{Reason, Rejections};
use crate::model::time::{format_duration_ms, format_time};
use crate::model::{Batch, SeriesRow};

/// Older points are refused, so that totals need not be kept for ever to recognise a retry.
pub(super) const MAX_POINT_AGE_MS: i64 = 3_600_000;

/// Whether a batch from OTLP has delta rows.
pub(crate) fn has_deltas(batch: &Batch) -> bool {
    batch.samples.iter().any(|sample| sample.start < 0) || batch.histograms.iter().any(|sample| sample.start < 0)
}

/// Returns the samples with the metadata, and the delta rows that are recent enough at `now_ms`.
pub(crate) fn split_deltas(batch: &Batch, now_ms: i64, rejected: &mut Rejections) -> (Batch, Batch) {
    let oldest = now_ms - MAX_POINT_AGE_MS;
    for row in &batch.series {
        for t in delta_times(batch, row).filter(|t| *t < oldest) {
            rejected.add(Reason::SampleTooOld, 1, || {
                let (series, age) = (describe(batch.labels_of(row)), format_duration_ms(MAX_POINT_AGE_MS));
                format!("the delta of {series} at {} is older than {age}: send old data as cumulative", format_time(t))
            });
        }
    }
    let has_delta = |row: &SeriesRow| delta_times(batch, row).next().is_some();
    let mut samples = batch.part_of(|_, float| float.start >= 0, |_, h| h.start >= 0, |row, _| !has_delta(row));
    samples.metadata.clone_from(&batch.metadata);
    let deltas = batch.part_of(
        |_, float| float.start < 0 && float.t >= oldest,
        |_, h| h.start < 0 && h.t >= oldest,
        |row, exemplar| has_delta(row) && exemplar.t >= oldest,
    );
    (samples, deltas)
}

fn delta_times(batch: &Batch, row: &SeriesRow) -> impl Iterator<Item = i64> {
    let floats = batch.samples_of(row).iter().filter(|float| float.start < 0).map(|float| float.t);
    floats.chain(batch.histograms_of(row).iter().filter(|h| h.start < 0).map(|h| h.t))
}
