//! Gives the write path access to a tenant's stored samples. Like a query, it covers all heads and the tenant's table.
//!
//! *Not here:* the implementation (`query::stored`), its uses (`ingest::backfill`, `ingest::duplicates`).

use std::collections::HashMap;

use futures::future::BoxFuture;

use crate::error::Error;
use crate::model::{Batch, Columns, HistogramRow, SampleRow, TenantId};

/// Reads tenants' stored samples. A read sees every write acknowledged before it.
pub trait StoredSamples: Send + Sync {
    /// Timestamp of the newest sample of a tenant, milliseconds; `None` if it has none.
    fn newest(&self, tenant: TenantId) -> BoxFuture<'static, Result<Option<i64>, Error>>;

    /// The horizon of the tenant's table according to this node's local state, milliseconds.
    fn newest_in_table(&self, tenant: &TenantId) -> Option<i64>;

    /// Reads the stored values at the timestamps of `samples`.
    fn read(&self, tenant: TenantId, samples: Batch) -> BoxFuture<'static, Result<StoredValues, Error>>;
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
    fn float(&self, hash: u64, sample: &SampleRow) -> StoredMatch {
        self.compare(hash, sample.t, |columns, at| {
            columns.histogram(at).is_none() && columns.values[at].to_bits() == sample.v.to_bits()
        })
    }

    fn histogram(&self, hash: u64, sample: &HistogramRow) -> StoredMatch {
        self.compare(hash, sample.t, |columns, at| {
            columns.histogram(at).is_some_and(|stored| stored.is_same_observation(&sample.h))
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

    /// The samples that are not stored with the same value.
    pub fn missing(&self, samples: &Batch) -> Batch {
        self.part(samples, |stored| stored != StoredMatch::SameValue, false)
    }

    /// The samples whose timestamp is stored with a different value.
    pub fn conflicting(&self, samples: &Batch) -> Batch {
        self.part(samples, |stored| stored == StoredMatch::OtherValue, false)
    }

    /// The samples whose timestamp is not stored, plus all exemplars.
    pub fn without_stored_timestamps(&self, samples: &Batch) -> Batch {
        self.part(samples, |stored| stored == StoredMatch::NotStored, true)
    }
}
