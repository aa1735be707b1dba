//! Keeps a window in the head and the log while one of its tables cannot be read, where queries still find it.
//!
//! *Invariants:* one tenant's table never stops the writes of all. Near the limit of the backlog, flushes go on: their
//! files stay in the bucket, and their commits in meta, until the table is repaired.

use std::sync::atomic::Ordering;

use futures::{FutureExt, TryStreamExt, stream};

use super::flusher::Flusher;
use crate::IngestError;
use metrolith_model::TenantId;

const TABLES_IN_FLIGHT: usize = 32;

impl Flusher {
    pub(super) async fn check_tables(&self, tenants: Vec<TenantId>) -> Result<(), IngestError> {
        if self.bucket.troubles.is_flush_urgent.load(Ordering::Relaxed) {
            return Ok(());
        }
        let state = &self.views.current();
        let check = |tenant: TenantId| async move {
            let Some(table) = state.tables.get(&tenant) else { return Ok(()) };
            self.bucket.check_readable(&table.dir(&tenant), table.copied).await
        };
        Ok(stream::iter(tenants.into_iter().map(Ok)).try_for_each_concurrent(TABLES_IN_FLIGHT, check).boxed().await?)
    }
}
