//! Updates table horizons as versions are committed, and saves them to the local disk for the next start.
//!
//! *Invariants:* no other task waits for this one. It reads each version from meta, which keeps a version only until it
//! is copied to the bucket. If the task misses one, it reads the table while the bucket is still there. A disk failure
//! loses only the saved horizons.
//!
//! *Not here:* the definition of a horizon (`store::catalog::horizon`), its use (`query::storage::heads`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::machine::Views;
use super::state::Table;
use crate::store::Tables;
use crate::store::catalog::{Horizon, HorizonFile};
use metrolith_env::disk::{self, Disk};
use metrolith_model::TenantId;

/// Gathers the commits of one flush, and paces the attempts while the bucket is away.
const READ_DELAY: Duration = Duration::from_secs(5);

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
    #[metrolith_macros::boxed]
    pub async fn run(self, file: HorizonFile) {
        let (tables, views) = (Arc::clone(&self.tables), self.views.clone());
        tokio::select! {
            biased;
            () = self.follow(file) => {}
            () = read_missed(&tables, views) => {}
        }
    }

    async fn follow(mut self, mut file: HorizonFile) {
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

/// Reads the tables whose horizons meta cannot bring up to date. Otherwise the first query would, perhaps in an outage.
async fn read_missed(tables: &Tables, mut views: Views) {
    loop {
        tokio::time::sleep(READ_DELAY).await;
        let (state, mut is_complete) = (views.current(), true);
        for (tenant, table) in &state.tables {
            if tables.horizons().get(tenant).map(|known| known.version) < table.copied
                && let Err(error) =
                    tables.at(&table.dir(tenant), table.version, |version| table.pending_at(version)).await
            {
                tracing::debug!(%tenant, %error, "cannot read the newest timestamp of a table, trying again");
                if !error.is_damage() {
                    is_complete = false;
                    break;
                }
            }
        }
        if is_complete && views.changed().await.is_none() {
            return;
        }
    }
}
