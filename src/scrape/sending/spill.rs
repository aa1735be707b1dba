//! The objects that hold a queue's backlog (`format.md`).
//!
//! *Invariants:* an object is written before the queue refers to it, and removed after the queue has passed it.
//!
//! *Not here:* when to spill (`backlog`).

use std::collections::BTreeMap;

use futures::{TryStreamExt, stream};
use object_store::path::Path;
use prost::Message;
use xxhash_rust::xxh3::xxh3_64;

use super::rows;
use metrolith_catalog::meta;
use metrolith_catalog::store::{self, Bucket};
use metrolith_env::work::run_blocking;
use metrolith_formats::proto::compressed::{compress, decode};
use metrolith_ingest::shard::machine::SharedShard;
use metrolith_raft::GroupId;
use metrolith_storage::head::messages::{Parcel, Span, Spill};

const OUTBOX: &str = "_metrolith/outbox";
const COPIES_IN_FLIGHT: usize = 16;

/// The spills of one queue.
pub(super) struct Spills<'a> {
    bucket: &'a Bucket,
    directory: String,
}

impl<'a> Spills<'a> {
    pub(super) fn new(bucket: &'a Bucket, cluster: &str, group: GroupId, tenant: &str) -> Self {
        Self { bucket, directory: format!("{OUTBOX}/{cluster}/{}/{:016x}", group.0, xxh3_64(tenant.as_bytes())) }
    }

    fn key(&self, Span { first, end }: Span) -> Path {
        format!("{}/{first}-{end}", self.directory).into()
    }

    pub(super) async fn write(
        &self,
        span: Span,
        parcels: Vec<Parcel>,
        (shard, tenant): (SharedShard, String),
    ) -> Result<(), String> {
        let pack = move || {
            let spill = with_labels(parcels, &shard, &tenant)?;
            // Labels may then be missing, and this object must not replace the complete one.
            if shard.read().head.outbox.queue(&tenant).is_some_and(|queue| queue.spilled_until > span.first) {
                return Err("another leader has spilled these parcels".to_owned());
            }
            compress(&spill.encode_to_vec()).map_err(|e| e.to_string())
        };
        let stored = run_blocking(pack).await.map_err(|e| e.to_string())??;
        self.bucket.put(&self.key(span), stored).await.map_err(|e| e.to_string())
    }

    /// The inner error says that the object is lost for good.
    pub(super) async fn read(&self, span: Span) -> Result<Result<Spill, String>, String> {
        let key = self.key(span);
        let Some(stored) = self.bucket.get_if_exists(&key).await.map_err(|e| e.to_string())? else {
            // An unmounted directory lacks every object.
            let owner = self.bucket.owner().await.map_err(|e| e.to_string())?;
            return owner.map(|_| Err(format!("{key} is missing"))).ok_or("the bucket is empty: is it mounted?".into());
        };
        let spill = run_blocking(move || decode::<Spill>(&stored)).await.map_err(|e| e.to_string())?;
        Ok(spill.map_err(|e| format!("{key} is damaged: {e}")))
    }

    pub(super) async fn copy_to(&self, other: &Self) -> Result<(), store::Error> {
        let keys = self.bucket.sizes(&self.directory.as_str().into()).await?;
        let copy = |from: Path| async move {
            let to = Path::from(format!("{}/{}", other.directory, from.filename().unwrap_or_default()));
            let copied = self.bucket.store().copy_opts(&from, &to, Default::default()).await;
            copied.map_err(|e| store::Error::bucket("copy", &from, e))
        };
        stream::iter(Vec::from_iter(keys.into_keys().map(Ok))).try_for_each_concurrent(COPIES_IN_FLIGHT, copy).await
    }

    /// Removes the objects that end at or before parcel `first`.
    pub(super) async fn remove_before(&self, first: u64) -> Result<(), store::Error> {
        let end_of = |key: &Path| key.filename()?.split_once('-')?.1.parse::<u64>().ok();
        remove(self.bucket, &self.directory, |key| end_of(key).is_some_and(|end| end <= first)).await
    }
}

pub(super) fn with_labels(parcels: Vec<Parcel>, shard: &SharedShard, tenant: &str) -> Result<Spill, String> {
    let (mut ids, mut labels) = (roaring::RoaringBitmap::new(), BTreeMap::new());
    for parcel in &parcels {
        rows::for_each(parcel, true, |row| ids.extend([row.series])).map_err(|e| e.to_string())?;
    }
    rows::LabelSource::Head(shard, tenant).visit(&Vec::from_iter(ids), |id, found| {
        labels.extend(found.map(|canonical| (id, canonical.to_owned())));
    });
    Ok(Spill { parcels, labels })
}

/// Removes the spills of former clusters and of retired shards. The caller has checked that the bucket is its own.
pub async fn sweep(bucket: &Bucket, state: &meta::State) -> Result<(), store::Error> {
    let Some(own) = state.cluster.map(|cluster| format!("{OUTBOX}/{cluster}/")) else { return Ok(()) };
    let is_retired = |group: GroupId| {
        group.shard().is_some_and(|(epoch, _)| epoch < state.shard_map.epoch) && !state.has_group(group)
    };
    let group_of = |key: &Path| key.as_ref().strip_prefix(&own)?.split('/').next()?.parse().ok().map(GroupId);
    remove(bucket, OUTBOX, |key| group_of(key).is_none_or(is_retired)).await
}

async fn remove(bucket: &Bucket, directory: &str, is_unused: impl Fn(&Path) -> bool) -> Result<(), store::Error> {
    for key in bucket.sizes(&directory.into()).await?.into_keys() {
        if is_unused(&key) {
            bucket.delete(&key).await?;
        }
    }
    Ok(())
}
