//! Writes the snapshot of a shard while later entries are applied.
//!
//! *Invariants:* the capture hears of every entry before the head does. The state is locked before the capture, and
//! neither is locked while the disk is written.
//!
//! *Not here:* what a capture holds (`head::capture`).

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;

use super::SharedShard;
use crate::shard::entry::{
    ADOPT_METADATA, Command, DELETE_METADATA, EXPIRE_METADATA, RELEASE, SEAL, SPLIT, SeriesRef, TRASH_SAVED,
    UPDATE_OUTBOX, VERSION,
};
use crate::shard::totals::TotalsCommand;
use metrolith_env::{LongLock, long_work};
use metrolith_model::{SeriesId, TenantId};
use metrolith_raft::SnapshotWriter;
use metrolith_storage::head::Capture;

pub(super) fn begin(shared: &SharedShard) -> SnapshotWriter {
    complete_capture(shared);
    let (mut state, shared) = (shared.lock_write(), Arc::clone(shared));
    let queues = state.head.outbox.queues.clone();
    let (ledger, capture) = (state.ledger.encode(), Arc::new(Mutex::new(Capture::begin(&state.head))));
    state.capture = Arc::downgrade(&capture);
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
pub(super) fn precede(shared: &SharedShard, entry: &Bytes) {
    let Some(capture) = shared.lock_read().capture.upgrade().filter(|_| may_change_series(entry)) else { return };
    if let Ok(Some(TotalsCommand::Repeat { now_ms })) = TotalsCommand::decode(entry) {
        let (state, mut capture) = (shared.lock_write(), capture.lock());
        return state.head.series_with_due_repeats(now_ms).for_each(|id| capture.preserve(&state.head, id));
    }
    let Ok(Command::Append(sections)) = Command::decode(entry) else { return complete_capture(shared) };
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

fn may_change_series(entry: &[u8]) -> bool {
    let of_metadata = matches!(entry, [VERSION, EXPIRE_METADATA | DELETE_METADATA | ADOPT_METADATA, ..]);
    !of_metadata && !matches!(entry, [VERSION, SEAL | UPDATE_OUTBOX | TRASH_SAVED | SPLIT | RELEASE, ..])
}

pub(crate) fn is_capturing(shared: &SharedShard) -> bool {
    shared.lock_read().capture.strong_count() > 0
}

/// Encodes the series that the snapshot's writer has yet to reach, and keeps them in memory for it. That does not wait
/// for the disk, and yields to appends.
pub(crate) fn complete_capture(shared: &SharedShard) {
    let Some(capture) = shared.lock_read().capture.upgrade() else { return };
    let advance = || {
        let state = shared.read();
        capture.lock().advance(&state.head)
    };
    long_work::run(|| while advance() {});
}
