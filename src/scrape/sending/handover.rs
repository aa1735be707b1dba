//! Moves the queues of a stopped shard to a shard of the cluster that succeeds it.
//!
//! *Invariants:* the new shard is sealed and has no series, so the ids in its parcels mean nothing else. As after a
//! reshard, it sends before the shards of later epochs, and then retires.
//!
//! *Not here:* creating that shard (`node::successor`).

use std::io;
use std::sync::Arc;

use parking_lot::RwLock;

use super::spill::{Spills, with_labels};
use metrolith_catalog::store::{self, Bucket};
use metrolith_ingest::shard::machine::{ShardMachine, ShardState, SharedShard};
use metrolith_raft::{GroupId, SnapshotWriter, StateMachine};
use metrolith_storage::head::messages::{Queues, Retired};
use metrolith_storage::head::{Head, HeadOptions};

/// Queues that have their own labels.
pub struct Handover {
    queues: Queues,
    /// The first entry of the shard's log that they lack.
    pub next_index: u64,
}

impl Handover {
    /// Takes the queues out of a shard that is not running.
    pub fn take(shard: &SharedShard, next_index: u64) -> io::Result<Self> {
        let mut queues = shard.read().head.outbox.queues.clone();
        queues.by_tenant.retain(|_, queue| !queue.parcels.is_empty());
        for (tenant, queue) in &mut queues.by_tenant {
            // A leader that was ahead of this replica may have sent the open one.
            queue.parcels.iter_mut().for_each(|parcel| parcel.is_sealed = true);
            let labels = with_labels(queue.parcels.clone(), shard, tenant).map_err(io::Error::other)?.labels;
            queue.retired = vec![Retired { until: queue.end(), labels }];
        }
        shard.write().head.outbox.queues = Queues::default();
        Ok(Self { queues, next_index })
    }

    pub fn is_empty(&self) -> bool {
        self.queues.by_tenant.is_empty()
    }

    /// `from` and `to` are each a cluster and its shard. The sweep removes the originals.
    pub async fn copy_spills(
        &self,
        bucket: &Bucket,
        from: (&str, GroupId),
        to: (&str, GroupId),
    ) -> Result<(), store::Error> {
        for tenant in self.queues.by_tenant.keys() {
            let spills = |(cluster, group): (&str, GroupId)| Spills::new(bucket, cluster, group, tenant);
            spills(from).copy_to(&spills(to)).await?;
        }
        Ok(())
    }

    /// The first snapshot of the new shard.
    pub fn into_snapshot(self) -> io::Result<SnapshotWriter> {
        let mut state = ShardState::new(Head::new(HeadOptions::default(), 0));
        (state.head.outbox.queues, state.ledger.sealed) = (self.queues, true);
        ShardMachine::new(Arc::new(RwLock::new(state)), Default::default()).snapshot()
    }
}
