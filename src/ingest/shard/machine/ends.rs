//! Notes where the series of a window end, once it is closed. Writes do not wait for that in a large shard.
//!
//! *Invariants:* the ends are a local cache, so no result of an entry depends on them. They are remembered only if the
//! window has lost no sample since its close.
//!
//! *Not here:* what the ends are (`head::ends`).

use std::sync::Arc;

use tokio::runtime::Handle;

use super::{ClosedWindow, LockedShard, STEP_SERIES, SharedShard};
use metrolith_env::LongLock;
use metrolith_model::TimeRange;
use metrolith_model::time::WINDOW_MS;
use metrolith_storage::head::{Head, SeriesEnds};

/// Remembers the ends of the window that was closed last.
pub(super) fn remember(shared: &SharedShard) {
    let state = shared.lock_read();
    // A block of history spans all the windows that share its sequence.
    let Some(&[window]) = state.ledger.closed.chunk_by(|a, b| a.sequence == b.sequence).next_back() else { return };
    if state.head.ends_of(window.sequence, window.start).is_some() {
        return;
    }
    let runtime = Handle::try_current().ok().filter(|_| state.head.series_count() > STEP_SERIES);
    drop(state);
    let shared = Arc::clone(shared);
    let job = move || remember_window(&shared, window);
    match runtime {
        Some(runtime) => drop(runtime.spawn_blocking(job)),
        None => job(),
    }
}

fn remember_window(shared: &SharedShard, ClosedWindow { sequence, start, generation }: ClosedWindow) {
    let range = TimeRange::new(start, start.saturating_add(WINDOW_MS - 1));
    let series = Head::collect_ends(&mut LockedShard(shared.lock_read()), range, generation);
    let ends = SeriesEnds::new(range, series);
    let mut state = shared.lock_write();
    let has_later_delete = state.ledger.deletes.values().any(|delete| delete.last_sequence >= sequence);
    if state.ledger.flushed < sequence && !has_later_delete {
        state.head.remember_ends(sequence, ends);
    }
}
