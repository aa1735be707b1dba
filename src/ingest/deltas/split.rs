//! Separates the delta rows of a batch from its samples.
//!
//! *Invariants:* each row ends up in one of the two batches or is counted as rejected. Exemplars stay with their row.
//!
//! *Not here:* the limits that hold for all rows (`ingest::limits::admit`).

use crate::limits::admit::describe;
use crate::outcome::{Reason, Rejections};
use hashbrown::HashMap;
use metrolith_model::delta::DeltaInterval;
use metrolith_model::time::{format_duration_ms, format_time};
use metrolith_model::{Batch, HistogramRow, SampleRow, SeriesRow};

/// Whether a batch from OTLP has delta rows.
pub(crate) fn has_deltas(batch: &Batch) -> bool {
    batch.samples.iter().any(|sample| sample.start < 0) || batch.histograms.iter().any(|sample| sample.start < 0)
}

/// Whether a series of a batch with these samples and histograms is sent as deltas.
pub(crate) fn is_delta((floats, histograms): (&[SampleRow], &[HistogramRow]), row: &SeriesRow) -> bool {
    floats[row.samples.start as usize..row.samples.end as usize].iter().any(|sample| sample.start < 0)
        || histograms[row.histograms.start as usize..row.histograms.end as usize].iter().any(|sample| sample.start < 0)
}

/// Returns the samples with the metadata, and the delta rows that are recent enough at `now_ms`.
pub(crate) fn split_deltas(
    batch: &Batch,
    (now_ms, max_age_ms): (i64, i64),
    rejected: &mut Rejections,
) -> (Batch, Batch) {
    let oldest = now_ms - max_age_ms;
    for row in &batch.series {
        for t in delta_times(batch, row).filter(|t| *t < oldest) {
            rejected.add(Reason::SampleTooOld, 1, || {
                let (series, age) = (describe(batch.labels_of(row)), format_duration_ms(max_age_ms));
                let advice = "raise limits.out_of_order_time_window (up to 1d), or send old data as cumulative";
                format!("the delta of {series} at {} is older than {age}: {advice}", format_time(t))
            });
        }
    }
    let has_delta = |row: &SeriesRow| delta_times(batch, row).next().is_some();
    let mut samples = batch.part_of(|_, float| float.start >= 0, |_, h| h.start >= 0, |row, _| !has_delta(row));
    samples.metadata.clone_from(&batch.metadata);
    let mut deltas = batch.part_of(
        |_, float| float.start < 0 && float.t >= oldest,
        |_, h| h.start < 0 && h.t >= oldest,
        |row, exemplar| has_delta(row) && exemplar.t >= oldest,
    );
    number_equal_points(&mut deltas);
    // A total only grows at its end, so a backlog goes in oldest first.
    let mut series = std::mem::take(&mut deltas.series);
    series.sort_by_key(|row| deltas.times_of(row).next().unwrap_or(i64::MAX));
    (samples, Batch { series, ..deltas })
}

/// Equal points in one request are no retries: a collector has removed the attribute that told them apart. Each gets an
/// interval of its own, and gets the same in a retry.
fn number_equal_points(Batch { series, samples, histograms, .. }: &mut Batch) {
    let mut seen = HashMap::<_, u64>::with_capacity(series.len());
    for row in series {
        let floats =
            samples[row.samples.start as usize..row.samples.end as usize].iter_mut().map(|s| (s.t, s.v, &mut s.start));
        let histograms = histograms[row.histograms.start as usize..row.histograms.end as usize].iter_mut();
        for (t, value, start) in floats.chain(histograms.map(|s| (s.t, s.h.sum, &mut s.start))) {
            let earlier =
                *seen.entry((row.hash, t, *start, value.to_bits())).and_modify(|count| *count += 1).or_default();
            if earlier > 0
                && let Some(interval) = DeltaInterval::of_row(t, *start)
            {
                *start = DeltaInterval { length_ns: interval.length_ns ^ earlier, ..interval }.to_row().1;
            }
        }
    }
}

fn delta_times(batch: &Batch, row: &SeriesRow) -> impl Iterator<Item = i64> {
    let floats = batch.samples_of(row).iter().filter(|float| float.start < 0).map(|float| float.t);
    floats.chain(batch.histograms_of(row).iter().filter(|h| h.start < 0).map(|h| h.t))
}
