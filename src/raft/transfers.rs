//! The progress of the snapshots that this node is sending.
//!
//! *Invariants:* a transfer is listed until its handle is dropped, however it ends.
//!
//! *Not here:* sending (`snapshot_sender`).

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::types::GroupId;
use metrolith_formats::proto::v1::SnapshotProgress;
use metrolith_model::NodeId;

#[derive(Default)]
pub(crate) struct Transfers(Mutex<Vec<Weak<Transfer>>>);

/// One snapshot on its way to one node.
pub(crate) struct Transfer {
    group: GroupId,
    node: NodeId,
    total_bytes: u64,
    sent_bytes: AtomicU64,
    started_at: Instant,
}

impl Transfers {
    pub(crate) fn begin(&self, group: GroupId, node: NodeId, total_bytes: u64) -> Arc<Transfer> {
        let (sent_bytes, started_at) = (AtomicU64::new(0), Instant::now());
        let transfer = Arc::new(Transfer { group, node, total_bytes, sent_bytes, started_at });
        let mut transfers = self.0.lock();
        transfers.retain(|other| other.strong_count() > 0);
        transfers.push(Arc::downgrade(&transfer));
        transfer
    }

    pub(crate) fn list(&self) -> Vec<SnapshotProgress> {
        let describe = |transfer: Arc<Transfer>| SnapshotProgress {
            group: transfer.group.0,
            node: transfer.node.0,
            sent_bytes: transfer.sent_bytes.load(Ordering::Relaxed),
            total_bytes: transfer.total_bytes,
            elapsed_seconds: transfer.started_at.elapsed().as_secs_f64(),
        };
        self.0.lock().iter().filter_map(Weak::upgrade).map(describe).collect()
    }
}

impl Transfer {
    pub(crate) fn record_sent(&self, bytes: usize) {
        self.sent_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}
