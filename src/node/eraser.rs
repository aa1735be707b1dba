//! Removes deleted samples from this node's log and snapshots.
//!
//! *Terms:* to *erase* the log is to snapshot all groups and delete the segments that hold their earlier entries.
//!
//! *Invariants:* the log is erased after meta or a local shard has applied a delete request, and once after a start if
//! there ever was such a request. Erasing is expensive, so it happens at most once per check interval.
//!
//! *Not here:* removing samples from heads (`ingest::delete`) and blocks (`compact`).

use std::time::Duration;

use crate::ingest::Shards;
use crate::meta::Views;
use crate::raft::Host;
use crate::store::layout::delete_app_id;

const MAX_INTERVAL: Duration = Duration::from_secs(3600);

pub(super) struct LogEraser {
    pub host: Host,
    pub views: Views,
    pub shards: Shards,
}

impl LogEraser {
    /// Checks every `interval`, and at least hourly, until dropped.
    pub(super) async fn run(self, interval: Duration) {
        let (mut erased, mut is_erasing) = ((0, 0), false);
        loop {
            tokio::time::sleep(interval.min(MAX_INTERVAL)).await;
            let deletes = self.deletes();
            // A group keeps entries that a follower still needs, so the last erasure may have to be repeated.
            is_erasing = deletes != erased || (is_erasing && self.host.has_kept_entries());
            if !is_erasing {
                continue;
            }
            match self.host.erase_log().await {
                Ok(()) => erased = deletes,
                Err(e) => tracing::warn!(error = %e, "cannot erase deleted samples from the log, retrying later"),
            }
        }
    }

    /// Sums the table versions of the tenants' newest deletes, so the result changes with every delete request. The
    /// first sum comes from meta, because the log may hold entries of replicas that this node no longer has. The second
    /// comes from the local shards, which may apply a request later than meta.
    fn deletes(&self) -> (u64, u64) {
        let state = self.views.current();
        let in_meta = state.tables.keys().filter_map(|tenant| state.applications.get(&delete_app_id(tenant))).sum();
        let shards = self.shards.all();
        let in_shards =
            shards.iter().map(|shard| shard.state.read().ledger.deletes.values().map(|d| d.version).sum::<u64>());
        (in_meta, in_shards.sum())
    }
}
