//! Room for the new series that alerts depend on, while a leader refuses all others.
//!
//! *Invariants:*
//! - Rules and reports have a reserve each, so a flood of targets holds no rule.
//! - A write takes only a fraction of what is left. So a rule that explodes stops while smaller ones have room.
//! - A reserve fills again only when the node accepts every new series.
//!
//! *Not here:* its size, and when the node is full (`gate`).

use parking_lot::Mutex;

use crate::IngestError;
use crate::origin::Priority;
use crate::outcome::WriteOutcome;
use crate::shard::ingester::{IngestRequest, KeyedRows, Shard};

/// What a series takes in a head, beside its labels.
const SERIES_BYTES: usize = 256;
/// A write to one shard takes at most what is left, divided by this.
const SHARE_DIVISOR: usize = 8;

#[derive(Default)]
pub(crate) struct SeriesReserves {
    rules: Mutex<Reserve>,
    reports: Mutex<Reserve>,
}

#[derive(Default)]
struct Reserve {
    bytes: usize,
    used_bytes: usize,
}

impl SeriesReserves {
    /// Sets the size of each reserve.
    pub(crate) fn update(&self, bytes: usize, accepts_new_series: bool) {
        for reserve in [&self.rules, &self.reports] {
            let mut reserve = reserve.lock();
            *reserve = Reserve { bytes, used_bytes: if accepts_new_series { 0 } else { reserve.used_bytes } };
        }
    }

    /// Appends to a shard that this node leads. If the request has no room for new series, it draws on its reserve.
    pub(crate) async fn append(
        &self,
        shard: &Shard,
        (mut request, priority): (IngestRequest<'_>, Priority),
        rows: KeyedRows<'_>,
        metadata: &[u32],
    ) -> Result<WriteOutcome, IngestError> {
        let reserve = self.of(priority).filter(|_| !request.accepts_new_series);
        let bytes = reserve.map_or(0, |_| new_series_bytes(shard, request, rows));
        let drawn = reserve.filter(|reserve| bytes > 0 && reserve.lock().take(bytes));
        request.accepts_new_series |= drawn.is_some();
        let result = shard.append_keyed(request, rows, metadata).await;
        // Otherwise a rule that its tenant's limits refuse would drain the reserve.
        if let Some(reserve) = drawn {
            let unused = new_series_bytes(shard, request, rows).min(bytes);
            let mut reserve = reserve.lock();
            reserve.used_bytes = reserve.used_bytes.saturating_sub(unused);
        }
        result
    }

    fn of(&self, priority: Priority) -> Option<&Mutex<Reserve>> {
        match priority {
            Priority::Rule => Some(&self.rules),
            Priority::Report => Some(&self.reports),
            Priority::Push | Priority::Scrape => None,
        }
    }
}

impl Reserve {
    fn take(&mut self, bytes: usize) -> bool {
        let fits = bytes <= self.bytes.saturating_sub(self.used_bytes) / SHARE_DIVISOR;
        self.used_bytes += if fits { bytes } else { 0 };
        fits
    }
}

/// Series that a flush has just retired are created without room, and do not count.
fn new_series_bytes(shard: &Shard, request: IngestRequest<'_>, rows: KeyedRows<'_>) -> usize {
    let (_, unknown) = shard.resolve(request, rows);
    let retired = shard.recently_retired(request, &unknown);
    let rows = unknown.iter().map(|index| &request.batch.series[*index as usize]);
    rows.filter(|row| !retired.contains(&row.hash)).map(|row| SERIES_BYTES + request.batch.labels_of(row).len()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_writes_leave_room_for_small_ones_and_only_a_node_with_room_refills() {
        let reserves = SeriesReserves::default();
        let takes = |priority, bytes| (0..99).filter(|_| reserves.of(priority).unwrap().lock().take(bytes)).count();
        reserves.update(1000, false);
        assert_eq!([200, 100, 10].map(|bytes| takes(Priority::Rule, bytes)), [0, 3, 63]);
        reserves.update(1000, false);
        assert_eq!([Priority::Rule, Priority::Report].map(|priority| takes(priority, 100)), [0, 3]);
        reserves.update(1000, true);
        assert_eq!(takes(Priority::Rule, 100), 3);
    }
}
