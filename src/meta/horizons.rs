//! Updates table horizons as versions are committed, and saves them to the local disk for the next start.
//!
//! *Invariants:* no other task waits for this one, and it never reads the bucket. It reads each version from meta,
//! which keeps a version only until it is copied to the bucket. If the task misses a version, the horizon is updated
//! only when a query reads the table. A disk failure loses only the saved horizons.
//!
//! *Not here:* the definition of a horizon (`store::catalog::horizon`), its use (`query::heads`).

use std::collections::BTreeMap;
use std::sync::Arc;

use super::machine::Views;
use super::state::Table;
use crate::env::disk::{self, Disk};
use crate::model::TenantId;
use crate::store::Tables;
use crate::store::catalog::{Horizon, HorizonFile};

/// Tracks the table versions that meta commits.
pub struct HorizonKeeper {
    /// Holds the horizons in memory.
    pub tables: Arc<Tables>,
    pub views: Views,
    /// The disk that holds the horizon file.
    pub disk: Arc<dyn Disk>,
}

impl HorizonKeeper {
    /// Runs until the state machine is gone or the future is dropped, which is safe at any point.
    pub async fn run(mut self, mut file: HorizonFile) {
        let mut seen = BTreeMap::new();
        loop {
            self.update_horizons(&mut seen).await;
            let changed = self.tables.horizons().take_unsaved();
            if !changed.is_empty() {
                file = match self.save(file, changed).await {
                    Some(file) => file,
                    None => return,
                };
            }
            tokio::select! {
                state = self.views.changed() => if state.is_none() { return },
                () = self.tables.horizons().changed() => {}
            }
        }
    }

    /// Updates the horizons of tables that changed since `seen`.
    async fn update_horizons(&self, seen: &mut BTreeMap<TenantId, Arc<Table>>) {
        let state = self.views.current();
        for (tenant, table) in &state.tables {
            if seen.get(tenant).is_some_and(|before| Arc::ptr_eq(before, table)) {
                continue;
            }
            if let Some(version) = table.version {
                self.tables.horizon(&table.dir(tenant), version, |version| table.pending_at(version));
            }
            // Yield, because one flush can change many tables.
            tokio::task::yield_now().await;
        }
        seen.clone_from(&state.tables);
    }

    /// Returns `None` if the process is shutting down.
    async fn save(&self, mut file: HorizonFile, changed: BTreeMap<TenantId, Horizon>) -> Option<HorizonFile> {
        let tables = Arc::clone(&self.tables);
        let task = disk::blocking(&*self.disk, move || {
            if let Err(e) = file.save(&changed, || tables.horizons().all()) {
                tracing::warn!(error = %e, "table versions could not be saved for the next start");
            }
            file
        });
        task.await.ok()
    }
}
