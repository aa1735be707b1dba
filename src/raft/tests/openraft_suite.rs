//! Runs openraft's storage test suite against our log and state machine adapter.

use std::sync::atomic::{AtomicU64, Ordering};

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};

use super::*;
use crate::context::LogContext;
use crate::log::Log;
use crate::machine::MachineAdapter;
use crate::snapshot::Snapshots;
use crate::store::LogStore;
use crate::types::TypeConfig;
use crate::writer::LogWriterOptions;

struct Builder {
    disk: SimDisk,
    next: AtomicU64,
}

impl StoreBuilder<TypeConfig, LogStore, MachineAdapter> for Builder {
    async fn build(&self) -> Result<((), LogStore, MachineAdapter), StorageError<TypeConfig>> {
        let n = self.next.fetch_add(1, Ordering::Relaxed);
        let disk: Arc<dyn Disk> = Arc::new(self.disk.clone());
        let shared = LogContext::new(clock(), metrics());
        // So small that every test rotates segments and reads entries back from them.
        let writer = LogWriterOptions { segment_bytes: 512, log_bytes: u64::MAX, cache_bytes: 100, recycle: true };
        let log = Log::open(disk.clone(), format!("/{n}/log").into(), writer, shared.clone()).unwrap();
        let group = log.create_group(GROUP, 0).await.unwrap();
        let snapshots = Snapshots::new(disk, shared.clone(), format!("/{n}/snapshots").into(), GROUP);
        let machine = MachineAdapter::new(Box::new(Journal::default()), group.clone(), shared, snapshots, None);
        Ok(((), LogStore { log, group }, machine))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn passes_openrafts_own_storage_suite() {
    let builder = Builder { disk: SimDisk::new(1), next: AtomicU64::new(0) };
    Suite::test_all(builder).await.unwrap();
}
