//! Tells senders and operators of writes that are stored, but mix what belongs apart.
//!
//! *Invariants:* a node knows only of its own replicas and requests.
//!
//! *Not here:* noticing shared series (`head::shared`).

use std::collections::BTreeMap;

use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use super::Ingest;
use super::limits::admit::describe;
use crate::env::LongLock;
use crate::model::{Batch, TenantId};

const SHARED_SERIES_REMEDY: &str = "give each a service.instance.id, or set otlp.instance_from_attributes";

impl Ingest {
    /// Describes a series that several senders write.
    #[doc(hidden)]
    pub fn shared_series(&self) -> Option<String> {
        let (shards, now_ms) = (self.distributor.context.shards.all(), self.clock.now_ms());
        let (tenant, labels) = shards.iter().find_map(|shard| shard.state.lock_read().head.shared_series(now_ms))?;
        Some(format!("{} of tenant {tenant}", describe(labels.canonical())))
    }

    /// The warning for a sender that shares a series of `batch`.
    #[doc(hidden)]
    pub fn sharing_warning(&self, batch: &Batch) -> Option<String> {
        let (shards, now_ms, hashes) =
            (self.distributor.context.shards.all(), self.clock.now_ms(), || batch.series.iter().map(|row| row.hash));
        let at = shards.iter().find_map(|shard| shard.state.lock_read().head.find_shared(hashes(), now_ms))?;
        let series = describe(batch.labels_of(&batch.series[at]));
        Some(format!("several senders write {series}, so its rates are wrong: {SHARED_SERIES_REMEDY}"))
    }
}

/// A hash of each tenant's only Influx bucket; `None` once it has several.
#[derive(Default)]
pub struct InfluxBuckets(Mutex<BTreeMap<TenantId, Option<u64>>>);

impl InfluxBuckets {
    /// Call it only after samples were stored, because clients can invent tenants.
    pub fn observe(&self, tenant: &TenantId, bucket: &str) {
        let hash = xxh3_64(bucket.as_bytes());
        if self.0.lock().entry(tenant.clone()).or_insert(Some(hash)).take_if(|first| *first != hash).is_some() {
            tracing::warn!(%tenant, bucket, "several Influx buckets share their series: set write.influx_bucket_label");
        }
    }
}
