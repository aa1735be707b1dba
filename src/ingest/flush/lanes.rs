//! Runs the flushes of several shards at once, as far as cores and memory allow.
//!
//! *Invariants:* one flush always runs, however short memory is, because flushing frees it. Each further one holds a
//! reservation, and is small beside the node's memory.
//!
//! *Not here:* the steps of a flush (`flusher`).

use tokio::sync::{Mutex, Semaphore};

use metrolith_env::memory::{Memory, Reservation};
use metrolith_storage::head::{Head, WindowState};

/// A flush holds the copy of its window, the pages that it encodes, and the finished files.
pub(crate) const COPIES_OF_SAMPLES: usize = 3;
/// The labels of a series, its sort key and its part of the index, if its labels are long and its own.
pub(crate) const SERIES_BYTES: usize = 2 << 10;
/// The buffers of a block's writer.
const WRITER_BYTES: usize = 32 << 20;

/// Estimates the memory needed to flush the closed windows of a head, one after the other.
pub(super) fn flush_bytes(head: &Head) -> usize {
    let closed = head.windows().into_iter().filter(|window| window.state == WindowState::Closed);
    let samples = closed.map(|window| window.bytes as usize).max().unwrap_or(0);
    samples * COPIES_OF_SAMPLES + head.stats().series * SERIES_BYTES + WRITER_BYTES
}

/// Reserves for a flush of so many `bytes` beside another. A node's memory peaks with its first flushes, before they
/// have freed anything. So those that exceed the margin take turns, which also leaves cores to the writes.
pub(super) fn reserve_further(memory: &Memory, bytes: usize) -> Option<Reservation> {
    (bytes <= memory.margin() + WRITER_BYTES).then(|| memory.reserve_spare(bytes)).flatten()
}

pub(super) struct Lanes {
    cores: Semaphore,
    /// Held by the flush that runs without a reservation.
    first: Mutex<()>,
}

impl Lanes {
    pub(super) fn new(cores: usize) -> Self {
        Self { cores: Semaphore::new(cores), first: Mutex::new(()) }
    }

    /// Runs `flush` when its turn comes. `reserve` returns `None` if there is no memory to spare.
    pub(super) async fn run<R, T>(&self, reserve: impl FnOnce() -> Option<R>, flush: impl Future<Output = T>) -> T {
        // The semaphore is never closed.
        let _core = self.cores.acquire().await;
        let is_first_taken = self.first.try_lock().is_err();
        let reservation = is_first_taken.then(reserve).flatten();
        let _first = if reservation.is_none() { Some(self.first.lock().await) } else { None };
        flush.await
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::future::join_all;
    use tokio::time::{Instant, sleep};

    use super::*;
    use metrolith_env::memory::{Need, testing::with_room};

    #[test]
    fn only_a_flush_that_is_small_beside_the_memory_runs_beside_another() {
        let memory = with_room(190 << 20, Need::Growth);
        let is_reserved = |mib: usize| reserve_further(&memory, WRITER_BYTES + (mib << 20)).is_some();
        assert_eq!([20, 21].map(is_reserved), [true, false]);
        assert!(memory.reserve_spare(WRITER_BYTES + (21 << 20)).is_some(), "there is room for both");
    }

    #[tokio::test(start_paused = true)]
    async fn flushes_overlap_within_cores_and_memory() {
        for (cores, reservations, seconds) in [(4, 9, 1), (2, 9, 2), (1, 9, 4), (4, 2, 2), (4, 0, 4)] {
            let (lanes, memory, start) = (Lanes::new(cores), Semaphore::new(reservations), Instant::now());
            let flush = |_| lanes.run(|| memory.try_acquire().ok(), async { sleep(Duration::from_secs(1)).await });
            join_all((0..4).map(flush)).await;
            assert_eq!(start.elapsed().as_secs(), seconds, "{cores} cores, {reservations} reservations");
        }
    }
}
