//! Removes deleted samples from this node's disk: from its log, its snapshots and its block cache.
//!
//! *Terms:* to *erase* the log is to snapshot all groups and delete the segments that hold their earlier entries.
//!
//! *Invariants:* the log is erased after meta or a local shard has applied a delete request, and once after a start if
//! there ever was such a request. The cache is erased after a tenant's last delete has finished, because until then
//! queries read the files with its samples. Erasing is expensive, so it happens at most once per check interval.
//!
//! *Not here:* removing samples from heads (`ingest::delete`) and blocks (`compact`).

use std::time::Duration;

use metrolith_catalog::meta::TableEditor;
use metrolith_catalog::store::CachedStore;
use metrolith_catalog::store::layout::DELETE_APP_PREFIX;
use metrolith_env::LongLock;
use metrolith_ingest::Shards;
use metrolith_model::TenantId;
use metrolith_raft::Host;

const MAX_INTERVAL: Duration = Duration::from_secs(3600);

pub(super) struct Eraser {
    pub host: Host,
    pub editor: TableEditor,
    pub shards: Shards,
    pub cache: Option<CachedStore>,
    pub query_timeout: Duration,
}

impl Eraser {
    /// Checks every `interval`, and at least hourly, until dropped.
    pub(super) async fn run(self, interval: Duration) {
        let (mut erased, mut is_erasing) = ((0, 0, 0), false);
        loop {
            tokio::time::sleep(interval.min(MAX_INTERVAL)).await;
            let deletes = self.deletes();
            // A group keeps entries that a follower still needs, so the last erasure may have to be repeated.
            is_erasing = deletes != erased || (is_erasing && self.host.has_kept_entries());
            if is_erasing {
                match self.host.erase_log().await {
                    Ok(()) => erased = deletes,
                    Err(e) => tracing::warn!(error = %e, "cannot erase deleted samples from the log, retrying later"),
                }
            }
            self.erase_cache().await;
        }
    }

    async fn erase_cache(&self) {
        let Some(cache) = &self.cache else { return };
        let Some(before) = cache.erased_deletes().await else { return };
        let mut erased = before.clone();
        for (tenant, version) in self.newest_deletes() {
            if before.get(tenant.as_str()) == Some(&version) {
                continue;
            }
            match self.editor.read(&tenant).await {
                Ok(Some(view)) if view.table.deletes().is_empty() => erased.extend([(tenant.to_string(), version)]),
                Ok(_) => {}
                Err(e) => {
                    tracing::warn!(%tenant, error = %e, "cannot tell whether deletes have finished, retrying later")
                }
            }
        }
        if erased == before {
            return;
        }
        // Running queries may still fetch the replaced files.
        tokio::time::sleep(self.query_timeout).await;
        match cache.erase(erased).await {
            Ok(()) => tracing::info!("erased the block cache, because it may have held deleted samples"),
            Err(e) => tracing::warn!(error = %e, "cannot erase deleted samples from the block cache, retrying later"),
        }
    }

    /// The table version of each tenant's newest delete.
    fn newest_deletes(&self) -> Vec<(TenantId, u64)> {
        let state = self.editor.meta.views.current();
        let tenant_of = |app: &str| TenantId::new(app.strip_prefix(DELETE_APP_PREFIX)?).ok();
        state.applications.iter().filter_map(|(app, version)| Some((tenant_of(app)?, *version))).collect()
    }

    /// Sums the table versions of the tenants' newest deletes, so the result changes with every delete request. The
    /// first sum comes from meta, because the log may hold entries of replicas that this node no longer has. The second
    /// comes from the local shards, which may apply a request later than meta. Last comes the number of bags in
    /// their trash, because a snapshot holds those too.
    fn deletes(&self) -> (u64, u64, usize) {
        let in_meta = self.newest_deletes().iter().map(|(_, version)| version).sum();
        let shards = self.shards.all();
        let in_shards =
            shards.iter().map(|shard| shard.state.lock_read().ledger.deletes.values().map(|d| d.version).sum::<u64>());
        (in_meta, in_shards.sum(), shards.iter().map(|shard| shard.state.lock_read().head.trash.len()).sum())
    }
}
