//! Writes the snapshot of a shard while later entries are applied.
//!
//! *Invariants:* the capture hears of every entry before the head does. The state is locked before the capture, and
//! neither is locked while the disk is written.
//!
//! *Not here:* what a capture holds (`head::capture`).

use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;

use super::SharedShard;
use crate::shard::drop::decode_saved;
use crate::shard::entry::{Command, RELEASE, SPLIT, SeriesRef, VERSION};
use crate::shard::outbox::decode_update;
use crate::shard::totals::TotalsCommand;
use metrolith_env::{LongLock, long_work};
use metrolith_model::{SeriesId, TenantId};
use metrolith_raft::SnapshotWriter;
use metrolith_storage::head::Capture;

/// The writer owns the capture.
#[derive(Default)]
pub(super) struct RunningCapture(Weak<Mutex<Capture>>);

impl RunningCapture {
    pub(super) fn begin(&mut self, shared: &SharedShard) -> SnapshotWriter {
        self.complete(shared);
        let (state, shared) = (shared.lock_read(), Arc::clone(shared));
        let queues = state.head.outbox.queues.clone();
        let (ledger, capture) = (state.ledger.encode(), Arc::new(Mutex::new(Capture::begin(&state.head))));
        self.0 = Arc::downgrade(&capture);
        let next_slice = move || {
            let state = shared.read();
            capture.lock().next_slice(&state.head)
        };
        Box::new(move |out| {
            let ledger = [ledger, queues.encode_to_vec()].concat();
            drop(queues);
            out.write_all(&(ledger.len() as u32).to_le_bytes())?;
            out.write_all(&ledger)?;
            std::iter::from_fn(next_slice).try_for_each(|slice| slice.write(out))
        })
    }

    /// Captures what `entry` may change. Applying it reports malformed parts.
    pub(super) fn precede(&mut self, shared: &SharedShard, entry: &Bytes) {
        let may_change_series = || {
            decode_update(entry).is_none()
                && decode_saved(entry).is_none()
                && !matches!(entry[..], [VERSION, SPLIT | RELEASE, ..])
        };
        let Some(capture) = self.0.upgrade().filter(|_| may_change_series()) else { return };
        if let Ok(Some(TotalsCommand::Repeat { now_ms })) = TotalsCommand::decode(entry) {
            let (state, mut capture) = (shared.lock_write(), capture.lock());
            return state.head.series_with_due_repeats(now_ms).for_each(|id| capture.preserve(&state.head, id));
        }
        let Ok(Command::Append(sections)) = Command::decode(entry) else { return self.complete(shared) };
        // The write lock waits for a slice without stalling the runtime, and keeps the next one from starting.
        let (state, mut capture) = (shared.lock_write(), capture.lock());
        for section in &sections {
            let Ok(tenant) = TenantId::new(section.tenant) else { continue };
            for (hash, labels) in section.new_series().map_while(Result::ok) {
                capture.preserve_labelled(&state.head, &tenant, hash, labels);
            }
            for series in section.series() {
                if let SeriesRef::Known(id) = series {
                    capture.preserve(&state.head, SeriesId(id));
                }
            }
        }
    }

    /// Captures all that is left.
    pub(super) fn complete(&mut self, shared: &SharedShard) {
        let Some(capture) = std::mem::take(&mut self.0).upgrade() else { return };
        long_work::run(|| {
            let state = shared.read();
            capture.lock().complete(&state.head);
        });
    }
}
