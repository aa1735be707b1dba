//! Saves a shard's trash in the bucket, where it waits for an undo until the sweep deletes it.
//!
//! *Invariants:* a bag leaves the head only once the bucket has it. Its key ends with its hash, so any replica may
//! save it at any time. No table lists it, so no query comes to need the bucket.
//!
//! *Not here:* filling the trash (`head::trash`), reading it back (`recovery::trash`).

use bytes::Bytes;
use futures::future::try_join_all;

use crate::IngestError;
use crate::shard::drop::saved_entry;
use crate::shard::ingester::Shard;
use metrolith_catalog::meta::Views;
use metrolith_catalog::store::{Bucket, layout};
use metrolith_env::LongLock;
use metrolith_storage::head::BagId;

const BAGS_IN_FLIGHT: usize = 8;

/// Empties the trash of a shard that this node leads.
pub(crate) async fn save(shard: &Shard, bucket: &Bucket, views: &Views) -> Result<(), IngestError> {
    loop {
        let (bags, state, mut puts) = (first_bags(shard), views.current(), Vec::new());
        if bags.is_empty() {
            return Ok(());
        }
        for (id, bag) in &bags {
            let table = state.tables.get(&id.tenant);
            let table =
                table.ok_or_else(|| shard.group.unavailable("this node does not know the table of a delete"))?;
            let (key, bag) = (layout::bag(&table.dir(&id.tenant), id.delete, shard.group.id().0, bag), bag.clone());
            puts.push(async move { bucket.put(&key, bag).await });
        }
        try_join_all(puts).await?;
        let ids = Vec::from_iter(bags.into_iter().map(|(id, _)| id));
        shard.propose_flush_step(saved_entry(&ids)).await?;
    }
}

fn first_bags(shard: &Shard) -> Vec<(BagId, Bytes)> {
    let state = shard.state.lock_read();
    state.head.trash.iter().take(BAGS_IN_FLIGHT).map(|(id, bag)| (id.clone(), bag.clone())).collect()
}
