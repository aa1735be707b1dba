//! Divides the rows of a request among its tenant's shards.
//!
//! *Invariants:* the rows of a part keep their order.
//!
//! *Not here:* the shard of a series (`meta::shard_map`), delivering the parts (`distributor`).

use parking_lot::Mutex;

use super::rows::ShardRows;
use crate::shard::ingester::IngestRequest;
use metrolith_catalog::meta::TenantMap;
use metrolith_model::SeriesHashes;
use metrolith_model::labels::series_hash;
use metrolith_storage::head::SeriesKey;

/// Maximum number of part lists kept for reuse.
const MAX_SPARE_LISTS: usize = 32;
/// This many rows are hashed before their shards are looked up. In between, the kept keys of splits are prefetched.
const CHUNK_ROWS: usize = 32;

/// Emptied part lists of finished requests, so that dividing does not allocate.
#[derive(Default)]
pub(super) struct PartLists(Mutex<Vec<Vec<ShardRows>>>);

impl PartLists {
    /// Returns a part for each shard of the epoch, with the given series rows and metadata rows.
    pub(super) fn divide(
        &self,
        IngestRequest { tenant, batch, .. }: IngestRequest<'_>,
        map: &TenantMap,
        mut rows: impl Iterator<Item = u32>,
        metadata: impl Iterator<Item = u32>,
    ) -> Vec<ShardRows> {
        let mut parts = self.0.lock().pop().unwrap_or_default();
        parts.resize_with(map.map.shards as usize, ShardRows::default);
        let mut chunk = Vec::with_capacity(CHUNK_ROWS);
        loop {
            // Here the labels are read in order. A shard's rows are scattered, so it would wait for each.
            for index in rows.by_ref().take(CHUNK_ROWS) {
                let row = &batch.series[index as usize];
                let labels = batch.labels_of(row);
                chunk.push((index, map.hashes_of(row.hash, labels), SeriesKey::new(row.hash, labels)));
            }
            if chunk.is_empty() {
                break;
            }
            chunk.iter().for_each(|(_, hashes, _)| map.splits.prefetch(hashes.key));
            for (index, hashes, key) in chunk.drain(..) {
                let part = &mut parts[map.shard_of(hashes).0 as usize];
                part.rows.push(index);
                part.keys.push(key);
            }
        }
        for index in metadata {
            let hash = series_hash(tenant.as_str(), &batch.metadata[index as usize].metric);
            parts[map.shard_of(SeriesHashes::of_hash(hash)).0 as usize].metadata.push(index);
        }
        parts
    }

    pub(super) fn recycle(&self, mut parts: Vec<ShardRows>) {
        for part in &mut parts {
            part.rows.clear();
            part.keys.clear();
            part.metadata.clear();
        }
        let mut spare = self.0.lock();
        if spare.len() < MAX_SPARE_LISTS {
            spare.push(parts);
        }
    }
}
