//! The simulated bucket: in memory and shared by all nodes, with latency, failed requests and lost responses.
//!
//! *Invariants:* all requests of a dead process fail. `Planted` mistakes (deliberate bugs that the simulation must
//! find) are injected here so that the code under test stays unchanged. For example, a put that is acknowledged
//! early has the same effect as a commit that does not wait for the upload.
//!
//! *Not here:* the fault schedule (`faults`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::TryStreamExt;
use object_store::ObjectStore;
use object_store::memory::InMemory;
use object_store::path::Path;
use parking_lot::Mutex;

use super::Planted;
use super::world::World;
use metrolith_catalog::store::faulty::{Fault, FaultyStore, StoreOp};
use metrolith_catalog::store::{Bucket, Metrics, Tables};
use metrolith_env::Rng;

/// The maximum latency of a healthy bucket, in microseconds.
pub(super) const NORMAL_LATENCY_US: u64 = 5_000;
/// The delay before a put that was acknowledged early takes effect.
const EARLY_ACK_DELAY: Duration = Duration::from_secs(2);

/// The bucket and its current faults.
pub(super) struct SimBucket {
    pub(super) store: Arc<dyn ObjectStore>,
    /// Failed requests per thousand.
    pub(super) failures_per_mille: AtomicU64,
    /// The maximum latency in microseconds.
    pub(super) latency_us: AtomicU64,
    /// Modification times in Unix milliseconds, which decide when an object may be deleted.
    modified_at: Mutex<BTreeMap<Path, i64>>,
}

impl SimBucket {
    pub(super) fn new() -> Self {
        let (failures_per_mille, latency_us) = (AtomicU64::new(0), AtomicU64::new(NORMAL_LATENCY_US));
        Self { store: Arc::new(InMemory::new()), failures_per_mille, latency_us, modified_at: Mutex::default() }
    }

    /// Opens the tables directly, bypassing the cluster and all faults.
    pub(super) fn tables(&self) -> Tables {
        Tables::new(Bucket::over(self.store.clone(), "memory://"), Metrics::default())
    }

    /// Returns the total size in bytes of the objects in a directory.
    pub(super) async fn size(&self, dir: &Path) -> Result<u64, object_store::Error> {
        self.store.list(Some(dir)).map_ok(|object| object.size).try_fold(0, async |total, size| Ok(total + size)).await
    }

    pub(super) fn heal(&self) {
        self.failures_per_mille.store(0, Ordering::Relaxed);
        self.latency_us.store(NORMAL_LATENCY_US, Ordering::Relaxed);
    }
}

/// Returns one process's handle to the bucket.
pub(super) fn for_process(world: &Arc<World>, alive: Arc<AtomicBool>) -> Bucket {
    let (fault_world, latency_world, clock_world) = (Arc::clone(world), Arc::clone(world), Arc::clone(world));
    let plan = move |op, key: &Path| match alive.load(Ordering::Relaxed) {
        true => choose_fault(&fault_world, op, key),
        false => Fault::Reject,
    };
    let latency = move || {
        Duration::from_micros(latency_world.rng.below(latency_world.bucket.latency_us.load(Ordering::Relaxed) + 1))
    };
    let modified_at = move |key: &Path| {
        let modified_at = clock_world.bucket.modified_at.lock().get(key).copied();
        // Samples expire by the earlier of two clocks: the node's, and the bucket's, read from a modification time.
        // This planted bug moves the bucket's clock far ahead, so that the node's clock alone decides.
        if clock_world.planted(Planted::ExpiredByOneClock) { Some(i64::MAX / 4) } else { modified_at }
    };
    FaultyStore::with_modified_times(Arc::clone(&world.bucket.store), plan, latency, modified_at)
}

/// A data file must be older than `store.gc_age` by the bucket's clock, whatever the nodes' clocks show.
fn check_removal(world: &World, key: &Path) {
    world.count("object removed");
    let age_ms = world.bucket.modified_at.lock().get(key).map(|modified_ms| world.now_ms() - modified_ms);
    if key.as_ref().contains("/kind=") && age_ms.is_some_and(|age| age < world.config.store.gc_age.as_millis() as i64) {
        world.record_violation("files_outlive_gc_age", format!("{key} is deleted after {age_ms:?} ms"));
    }
}

fn choose_fault(world: &World, op: StoreOp, key: &Path) -> Fault {
    match op {
        StoreOp::Put | StoreOp::Create => drop(world.bucket.modified_at.lock().insert(key.clone(), world.now_ms())),
        StoreOp::Delete => check_removal(world, key),
        StoreOp::Get | StoreOp::List => {}
    }
    if world.rng.below(1000) < world.bucket.failures_per_mille.load(Ordering::Relaxed) {
        return match (op, world.rng.below(3)) {
            (StoreOp::Create, 0) => Fault::FalseConflict,
            (StoreOp::Put | StoreOp::Create, 1) => Fault::LostResponse,
            _ => Fault::Reject,
        };
    }
    match key.as_ref().contains("/kind=") && op == StoreOp::Put && world.planted(Planted::CommitBeforeUpload) {
        true => Fault::DelayedWrite(EARLY_ACK_DELAY),
        false => Fault::None,
    }
}
