//! Runs CPU-heavy work on a blocking thread, or inline in a single-threaded simulation.
//!
//! *Invariants:* a simulation starts no other threads, so equal seeds give the same order of events.

use tokio::runtime::Handle;
use tokio::task::{JoinError, spawn_blocking};

use super::rng;

/// Runs a CPU-heavy future without stalling async tasks. Fails if it panics or the runtime shuts down.
pub(crate) async fn offload<F>(work: F) -> Result<F::Output, JoinError>
where
    F: Future<Output: Send> + Send + 'static,
{
    if rng::is_seeded() {
        return Ok(work.await);
    }
    let runtime = Handle::current();
    spawn_blocking(move || runtime.block_on(work)).await
}
