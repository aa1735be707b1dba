//! Saves metric metadata with its times, and keeps deleted rows out of a recovery.
//!
//! A saved shard may have missed a delete: the archive lags, and no delete reaches a shard that a reshard has emptied.
//!
//! *Invariants:* a row is left out only if the table's log has a delete of its metric from after the row was sent.
//!
//! *Not here:* deleting the rows of a running shard (`ingest::delete`), storing rows again (`settings`).

use futures::{FutureExt, TryStreamExt};

use crate::Recovery;
use crate::messages::{Metadata, Settings};
use metrolith_catalog::meta::editor::to_error;
use metrolith_catalog::store::catalog::{Delete, history};
use metrolith_catalog::store::layout::delete_app_id;
use metrolith_ingest::delete::MAX_AHEAD_MS;
use metrolith_ingest::shard::metadata::selects_metric;
use metrolith_model::error::{Error, Kind};
use metrolith_model::{MetadataRow, MetricType, TenantId};
use metrolith_storage::head::{Head, StoredRow};

impl Settings {
    pub(crate) fn metadata_of(head: &Head) -> Self {
        let mut all = Self::default();
        for (tenant, rows) in head.all_metadata() {
            let saved = &mut all.tenants.entry(tenant.to_string()).or_default().metadata;
            // A restore sends the rows in this order, so the newest goes last.
            for StoredRow { row, sent_ms } in rows.into_iter().rev() {
                let [metric, help, unit] = [&row.metric, &row.help, &row.unit].map(|text| text.to_string());
                saved.push(Metadata { metric, kind: row.kind as u32, help, unit, sent_ms });
            }
        }
        all
    }
}

impl Metadata {
    pub(crate) fn row(&self) -> MetadataRow {
        MetadataRow {
            metric: self.metric.as_str().into(),
            kind: MetricType::from_wire(self.kind.into()),
            help: self.help.as_str().into(),
            unit: self.unit.as_str().into(),
        }
    }

    fn is_removed_by(&self, delete: &Delete) -> bool {
        delete.range.start <= 0
            && (1..=delete.range.end.min(delete.created_ms)).contains(&self.sent_ms)
            && delete.matchers.iter().any(|matchers| selects_metric(matchers, &self.row()))
    }
}

impl Recovery {
    pub(crate) async fn without_deleted_metadata(&self, mut all: Settings) -> Result<Settings, Error> {
        self.meta().barrier().await.map_err(to_error)?;
        for (name, settings) in &mut all.tenants {
            let tenant = TenantId::new(name).map_err(|reason| Error::new(Kind::Invalid, reason))?;
            match self.remove_deleted_rows(&tenant, &mut settings.metadata).boxed().await {
                // One damaged log must not hold up the rules of all tenants.
                Err(e) if e.kind != Kind::Unavailable => {
                    tracing::warn!(%tenant, error = %e, "cannot tell which metadata was deleted, keeping it");
                }
                outcome => outcome?,
            }
        }
        Ok(all)
    }

    /// Undone deletes count too, because an undo brings back no metadata.
    async fn remove_deleted_rows(&self, tenant: &TenantId, rows: &mut Vec<Metadata>) -> Result<(), Error> {
        let Some(oldest_ms) = rows.iter().map(|row| row.sent_ms).filter(|ms| *ms > 0).min() else { return Ok(()) };
        let state = self.meta().views.current();
        let Some(table) = state.tables.get(tenant) else { return Ok(()) };
        let Some(last) = table.transactions.get(&delete_app_id(tenant)) else { return Ok(()) };
        let (dir, newest) = (table.dir(tenant), last.sequence);
        let mut commits = history::backwards(&self.editor.bucket, &dir, newest, |version| table.pending_at(version));
        while let Some(commit) = commits.try_next().await.map_err(to_error)?.flatten() {
            // Commits take their times from several clocks.
            if commit.time_ms().is_some_and(|ms| ms < oldest_ms - MAX_AHEAD_MS) {
                break;
            }
            if let Some(delete) = commit.delete().map_err(|reason| Error::new(Kind::Corrupt, reason))? {
                rows.retain(|row| !row.is_removed_by(&delete));
            }
        }
        Ok(())
    }
}
