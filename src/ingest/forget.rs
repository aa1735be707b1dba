//! Forgets the metadata that nobody sends any more, and the counters of tenants that have left.
//!
//! *Invariants:* no sample is removed. A shard is checked once in each hour, and logs nothing unless a row has expired.
//!
//! *Not here:* the lifetimes (`head::metadata`, `ingest::outcome`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::Ingest;
use crate::shard::ingester::Shard;
use crate::shard::metadata::MetadataCommand;
use metrolith_env::{LongLock, long_work};
use metrolith_model::time::HOUR_MS;
use metrolith_raft::RaftError;

const CHECK_INTERVAL: Duration = Duration::from_secs(30);

impl Ingest {
    /// Runs until dropped.
    #[metrolith_macros::boxed]
    pub async fn keep_forgetting(self: Arc<Self>) {
        let (mut hour, mut checked) = (0, BTreeSet::new());
        loop {
            sleep(CHECK_INTERVAL).await;
            if hour != self.clock.now_ms() / HOUR_MS {
                hour = self.clock.now_ms() / HOUR_MS;
                checked.clear();
                self.outcomes.forget_departed();
            }
            if !self.clock.is_synchronised() {
                continue;
            }
            for shard in Vec::clone(&self.flusher.shards.all()) {
                if !shard.group.is_leader() || checked.contains(&shard.group.id()) {
                    continue;
                }
                match timeout(shard.group.timing().deadline(CHECK_INTERVAL), expire_metadata(&shard)).await {
                    Ok(Ok(())) => checked.extend([shard.group.id()]),
                    outcome => tracing::debug!(shard = %shard.id, ?outcome, "cannot expire metadata, trying again"),
                }
            }
        }
    }
}

async fn expire_metadata(shard: &Shard) -> Result<(), RaftError> {
    let now_ms = shard.group.now_ms();
    if long_work::run(|| shard.state.lock_read().head.has_metadata_to_expire(now_ms)) {
        shard.group.propose(MetadataCommand::Expire { now_ms }.encode()).await?;
    }
    Ok(())
}
