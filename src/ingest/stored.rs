//! Gives the write path access to a tenant's stored samples. Like a query, it covers all heads and the tenant's table.
//!
//! *Invariants:* floats are compared by their bits, so a repeated NaN or stale marker is no conflict.
//!
//! *Not here:* the implementation (`query::services::stored`), its uses (`ingest::backfill`, `ingest::duplicates`).

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;

use metrolith_model::error::Error;
use metrolith_model::{Batch, Columns, Histogram, HistogramRow, ResetHint, SampleRow, SeriesRow, TenantId};

/// Reads tenants' stored samples. A read sees every write acknowledged before it.
pub trait StoredSamples: Send + Sync {
    /// Timestamp of the newest sample of a tenant, milliseconds; `None` if it has none.
    fn newest(&self, tenant: TenantId) -> BoxFuture<'static, Result<Option<i64>, Error>>;

    /// The horizon of the tenant's table according to this node's local state, milliseconds.
    fn newest_in_table(&self, tenant: &TenantId) -> Option<i64>;

    /// Whether [`Self::newest_in_table`] has missed a version, as after a restart. A successful read corrects it.
    fn is_horizon_outdated(&self, tenant: &TenantId) -> bool;

    /// The hashes of the series of which the table may hold one of `samples`; `None` if that may be any.
    fn overlapped_series<'a>(
        &'a self,
        _tenant: &'a TenantId,
        _samples: &'a Batch,
    ) -> BoxFuture<'a, Result<Option<HashSet<u64>>, Error>> {
        Box::pin(async { Ok(None) })
    }

    /// Resolves once the bucket has answered nothing for `duration`.
    fn bucket_silence(&self, duration: Duration) -> BoxFuture<'_, ()> {
        Box::pin(tokio::time::sleep(duration))
    }

    /// Reads the stored values at the timestamps of `samples`.
    fn read(&self, tenant: TenantId, samples: Batch) -> BoxFuture<'static, Result<StoredValues, Error>> {
        self.read_around(tenant, samples, 0)
    }

    /// Like [`Self::read`]. Where a timestamp is not stored, the result has the two stored samples before and after
    /// it, at least if they are within `margin_ms`.
    fn read_around(
        &self,
        tenant: TenantId,
        samples: Batch,
        margin_ms: i64,
    ) -> BoxFuture<'static, Result<StoredValues, Error>>;
}

/// Stored samples by the hash of their series. The samples of a series are sorted by timestamp.
#[derive(Debug, Default)]
pub struct StoredValues(pub HashMap<u64, Columns>);

/// How a sample compares with the stored value at its timestamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StoredMatch {
    NotStored,
    SameValue,
    OtherValue,
}

impl StoredValues {
    /// The values that storing `samples` leaves: the first for each timestamp. As in a head, floats go first.
    pub(crate) fn first_of(samples: &Batch) -> Self {
        let mut rows: Vec<&SeriesRow> = samples.series.iter().collect();
        rows.sort_by_key(|row| row.hash);
        let series = rows.chunk_by(|a, b| a.hash == b.hash).map(|rows| {
            let floats = rows.iter().flat_map(|row| samples.samples_of(row));
            (rows[0].hash, first_values(floats, rows.iter().flat_map(|row| samples.histograms_of(row))))
        });
        Self(series.collect())
    }

    fn float(&self, hash: u64, sample: &SampleRow) -> StoredMatch {
        self.compare(hash, sample.t, |columns, at| {
            columns.histogram(at).is_none() && columns.values[at].to_bits() == sample.v.to_bits()
        })
    }

    fn histogram(&self, hash: u64, sample: &HistogramRow) -> StoredMatch {
        self.compare(hash, sample.t, |columns, at| {
            // A histogram with a zero threshold of NaN is not even the same observation as itself.
            columns.histogram(at).is_some_and(|h| Arc::ptr_eq(h, &sample.h) || h.is_same_observation(&sample.h))
        })
    }

    fn compare(&self, hash: u64, t: i64, is_same: impl Fn(&Columns, usize) -> bool) -> StoredMatch {
        let stored = self.0.get(&hash).and_then(|columns| Some((columns, columns.timestamps.binary_search(&t).ok()?)));
        match stored {
            None => StoredMatch::NotStored,
            Some((columns, at)) if is_same(columns, at) => StoredMatch::SameValue,
            Some(_) => StoredMatch::OtherValue,
        }
    }

    fn part(&self, samples: &Batch, keep: impl Fn(StoredMatch) -> bool, keep_exemplars: bool) -> Batch {
        samples.part_of(
            |row, float| keep(self.float(row.hash, float)),
            |row, histogram| keep(self.histogram(row.hash, histogram)),
            |_, _| keep_exemplars,
        )
    }

    /// Whether the series has a sample at `t`, or samples on both sides of it without a hole between them. A hole is longer
    /// than `max_gap_ms`, or lacks two scrapes or more, judged by the intervals next to it.
    pub(crate) fn covers(&self, hash: u64, t: i64, max_gap_ms: i64) -> bool {
        let Some(Columns { timestamps, .. }) = self.0.get(&hash) else { return false };
        let Err(next) = timestamps.binary_search(&t) else { return true };
        let gap_before = |at: usize| Some(timestamps.get(at)? - timestamps.get(at.checked_sub(1)?)?);
        let gap_before = |at: usize| gap_before(at).filter(|gap| *gap <= max_gap_ms);
        let Some(gap) = gap_before(next) else { return false };
        gap_before(next - 1).max(gap_before(next + 1)).is_none_or(|interval| gap <= interval * 5 / 2)
    }

    /// The samples that are not stored with the same value.
    pub fn missing(&self, samples: &Batch) -> Batch {
        self.part(samples, |stored| stored != StoredMatch::SameValue, false)
    }

    /// The samples whose timestamp is stored with a different value.
    pub fn conflicting(&self, samples: &Batch) -> Batch {
        self.part(samples, |stored| stored == StoredMatch::OtherValue, false)
    }

    /// All but the [`Self::conflicting`] samples, plus all exemplars.
    pub(crate) fn without_conflicting(&self, samples: &Batch) -> Batch {
        self.part(samples, |stored| stored != StoredMatch::OtherValue, true)
    }

    /// The samples whose timestamp is not stored, plus all exemplars.
    pub fn without_stored_timestamps(&self, samples: &Batch) -> Batch {
        self.part(samples, |stored| stored == StoredMatch::NotStored, true)
    }
}

/// Sorts the samples of a series by time. The first sample wins for a repeated timestamp.
pub(crate) fn first_values<'a>(
    floats: impl Iterator<Item = &'a SampleRow>,
    histograms: impl Iterator<Item = &'a HistogramRow>,
) -> Columns {
    // `Result` serves as an either type here: `Ok` is a histogram and `Err` is a float.
    let floats = floats.map(|float| (float.t, float.start, Err(float.v)));
    let histograms = histograms.map(|row| (row.t, row.start, Ok(without_reset_hint(&row.h))));
    let mut all: Vec<(i64, i64, Result<Arc<Histogram>, f64>)> = floats.chain(histograms).collect();
    all.sort_by_key(|(t, ..)| *t);
    all.dedup_by_key(|(t, ..)| *t);
    let mut columns = Columns::default();
    for (t, start, value) in all {
        match value {
            Ok(histogram) => columns.push_histogram(t, histogram),
            Err(float) => columns.push_float(t, float),
        }
        columns.set_last_start(start);
    }
    columns
}

/// The sender's previous sample need not be the one that precedes `h` here. As in a head, the counts tell of resets.
fn without_reset_hint(h: &Arc<Histogram>) -> Arc<Histogram> {
    match h.reset_hint {
        ResetHint::Reset | ResetHint::NotReset => {
            Arc::new(Histogram { reset_hint: ResetHint::Unknown, ..(**h).clone() })
        }
        ResetHint::Unknown | ResetHint::Gauge => Arc::clone(h),
    }
}
