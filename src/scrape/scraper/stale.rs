//! Compares a scrape's series with each other and with earlier ones: duplicates and stale markers.
//!
//! *Invariants:* series are compared by their stored labels, because several spellings can yield the same ones. A
//! series gets at most one marker, and none beside a sample. A float marker ends a series of histograms too.
//!
//! *Not here:* which series were live before (`state`).

use hashbrown::HashTable;
use hashbrown::hash_table::Entry;

use metrolith_model::{Batch, BatchBuilder, Labels, SampleRow, TenantId, stale_nan};

pub(crate) fn stale_markers(tenant: &TenantId, series: &[Labels], t_ms: i64) -> Batch {
    let mut builder = BatchBuilder::new(tenant);
    series.iter().for_each(|labels| mark(&mut builder, labels.canonical(), t_ms));
    builder.batch
}

fn mark(builder: &mut BatchBuilder, labels: &str, t: i64) {
    builder.float(SampleRow { t, v: stale_nan(), start: 0 }).end_series(labels);
}

/// A batch with one sample in each row, and an index of its series.
pub(super) struct IndexedBatch<'a> {
    builder: &'a mut BatchBuilder,
    /// The last row of each series.
    rows: HashTable<u32>,
}

impl<'a> IndexedBatch<'a> {
    /// Removes each row that repeats the time of its series' previous row. Also returns how many those were.
    pub(super) fn without_duplicates(builder: &'a mut BatchBuilder) -> (Self, usize) {
        let batch = &mut builder.batch;
        let count = batch.series.len();
        let (mut rows, mut kept) = (HashTable::with_capacity(count), 0);
        for at in 0..count {
            let row = batch.series[at].clone();
            let entry = entry(&mut rows, batch, batch.labels_of(&row), row.hash);
            if let Entry::Occupied(previous) = &entry
                && batch.times_of(&batch.series[*previous.get() as usize]).eq(batch.times_of(&row))
            {
                continue;
            }
            entry.insert(kept as u32);
            batch.series[kept] = row;
            kept += 1;
        }
        batch.series.truncate(kept);
        (Self { builder, rows }, count - kept)
    }

    /// Appends a marker unless the batch has the series. Returns whether it did.
    pub(super) fn mark_if_absent(&mut self, labels: &str, t_ms: i64) -> bool {
        let hash = self.builder.hash(labels);
        let Entry::Vacant(entry) = entry(&mut self.rows, &self.builder.batch, labels, hash) else { return false };
        entry.insert(self.builder.batch.series.len() as u32);
        mark(self.builder, labels, t_ms);
        true
    }
}

fn entry<'a>(rows: &'a mut HashTable<u32>, batch: &Batch, labels: &str, hash: u64) -> Entry<'a, u32> {
    let row = |at: &u32| &batch.series[*at as usize];
    rows.entry(hash, |at| batch.labels_of(row(at)) == labels, |at| row(at).hash)
}
