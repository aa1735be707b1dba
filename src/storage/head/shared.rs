//! Notices series that several senders write. Each has a start timestamp of its own, so that of the series goes back
//! again and again, which no restart does.
//!
//! *Invariants:* the evidence is bounded, affects no append, and is not in snapshots.
//!
//! *Not here:* telling the senders and the operator (`ingest::advice`, `health`).

use std::collections::BTreeMap;

use super::core::Head;
use super::series::MemSeries;
use crate::model::{Labels, SeriesId, TenantId};

const MAX_SERIES: usize = 1024;
/// How long evidence counts.
const VALIDITY_MS: i64 = 600_000;

#[derive(Debug)]
struct Evidence {
    id: u32,
    last_t: i64,
    /// Once may be a corrected clock.
    is_repeated: bool,
}

impl Evidence {
    fn holds(&self, now_ms: i64) -> bool {
        self.is_repeated && now_ms - self.last_t < VALIDITY_MS
    }
}

#[derive(Debug, Default)]
pub(super) struct SharedSeries {
    /// Those with the lowest hashes, which is a fair sample.
    by_hash: BTreeMap<u64, Evidence>,
    swept_t: i64,
}

impl SharedSeries {
    /// Call it before appending an in-order sample.
    pub(super) fn observe(&mut self, series: &MemSeries, t: i64, start: i64) {
        if start == 0 || series.extra.as_ref().is_none_or(|extra| start >= extra.starts.last()) {
            return;
        }
        if t - self.swept_t > VALIDITY_MS {
            self.by_hash.retain(|_, evidence| t - evidence.last_t < VALIDITY_MS);
            self.swept_t = t;
        }
        let is_repeated = self.by_hash.contains_key(&series.hash);
        self.by_hash.insert(series.hash, Evidence { id: series.id, last_t: t, is_repeated });
        if self.by_hash.len() > MAX_SERIES {
            self.by_hash.pop_last();
        }
    }
}

impl Head {
    fn current_evidence(&self, now_ms: i64) -> impl DoubleEndedIterator<Item = (&u64, &Evidence)> {
        self.shared.by_hash.iter().filter(move |(_, evidence)| evidence.holds(now_ms))
    }

    /// One series that is shared at present.
    #[doc(hidden)]
    pub fn shared_series(&self, now_ms: i64) -> Option<(TenantId, Labels)> {
        self.current_evidence(now_ms).find_map(|(_, evidence)| {
            let tenant = &self.tenants[self.series_by_id(evidence.id)?.tenant as usize];
            Some((tenant.id.clone(), self.labels(SeriesId(evidence.id))?))
        })
    }

    /// The position of the first of `hashes` whose series is shared.
    #[doc(hidden)]
    pub fn find_shared(&self, mut hashes: impl Iterator<Item = u64>, now_ms: i64) -> Option<usize> {
        let (highest, _) = self.current_evidence(now_ms).next_back()?;
        hashes.position(|hash| {
            hash <= *highest && self.shared.by_hash.get(&hash).is_some_and(|evidence| evidence.holds(now_ms))
        })
    }
}
