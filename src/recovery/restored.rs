//! Lets a running cluster claim the copy that a restore has made in its emptied bucket.
//!
//! *Invariants:* the restore cannot tell whether a cluster still uses an empty bucket, so that cluster decides. It
//! claims only its own past, and keeps its current settings. It goes on running on any other copy, as without a bucket.
//!
//! *Not here:* giving up the commits since the backup (`loss`).

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use tokio::time::sleep;

use crate::Recovery;
use crate::objects::{Object, Source};
use metrolith_catalog::meta::editor::to_error;
use metrolith_catalog::meta::{RestoredTable, Table, rebuild};
use metrolith_catalog::store::generation::Marker;
use metrolith_catalog::store::{Bucket, Metrics, Tables, layout};
use metrolith_model::Epoch;
use metrolith_model::error::{Error, Kind};
use metrolith_raft::GroupId;

/// The log index of the settings that a restore writes. Any that a cluster writes are newer.
pub const SETTINGS_INDEX: u64 = 0;
/// An attempt may read all tables.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Removes the settings that restores have put into the archive.
#[metrolith_macros::boxed]
pub async fn remove_settings(bucket: &Bucket) -> Result<(), Error> {
    for source in Source::all(bucket).await? {
        if source.is_of_cluster() {
            let mut objects = source.objects(GroupId::ALERTING).await?;
            objects.retain(|object| matches!(object, Object::Settings { index: SETTINGS_INDEX, .. }));
            source.remove(GroupId::ALERTING, &objects).await?;
        }
    }
    Ok(())
}

impl Recovery {
    pub(crate) async fn keep_claiming_copies(&self) {
        loop {
            self.editor.bucket.found_copy().await;
            if self.meta().group.is_leader()
                && let Err(error) = self.claim_copy().boxed().await
            {
                tracing::warn!(%error, "cannot claim the restored bucket");
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Does nothing unless the bucket is a finished copy.
    pub(crate) async fn claim_copy(&self) -> Result<(), Error> {
        // The node's own handle writes nothing before the claim.
        let bucket = Bucket::over(Arc::clone(self.editor.bucket.store()), self.editor.bucket.url());
        let marker = bucket.owner().await.map_err(to_error)?.unwrap_or_default();
        let Marker::Copy { is_drill, .. } = Marker::parse(&marker) else { return Ok(()) };
        let is_silent = self.meta().views.current().is_drill();
        if is_drill && !is_silent {
            return Err(refusal(&bucket, "it was restored with --drill"));
        }
        let generation = bucket.generation().await.map_err(to_error)?;
        if generation.as_ref().is_none_or(|generation| generation.cluster != self.source.name) {
            self.check_is_past(&bucket).await?;
        }
        bucket.join_generation(&self.source.name).await.map_err(to_error)?;
        let is_unchanged = bucket.generation().await.map_err(to_error)? == generation
            && bucket.owner().await.map_err(to_error)?.as_ref() == Some(&marker);
        if is_unchanged {
            if is_silent {
                // The successor of a drill is one too.
                bucket.mark_as_drill().await.map_err(to_error)?;
            }
            // Their replay would bring back the rules and silences that were deleted since.
            remove_settings(&bucket).await?;
            bucket.set_owner(&self.source.name).await.map_err(to_error)?;
            tracing::info!(bucket = bucket.url(), "claimed the restored bucket: run `metrolith table accept-loss`");
        }
        Ok(())
    }

    async fn check_is_past(&self, copy: &Bucket) -> Result<(), Error> {
        let tables = Tables::without_fail_fast(copy.clone(), Metrics::default());
        let restored = rebuild::restore(&tables, 0).boxed().await.map_err(to_error)?;
        self.meta().barrier().await.map_err(to_error)?;
        let state = self.meta().views.current();
        let first_epoch = state.epochs.first().map_or(state.shard_map.epoch, |map| map.epoch);
        for table in &restored.tables {
            if !state.tables.get(&table.tenant).is_some_and(|own| is_past_of(table, own, first_epoch)) {
                return Err(refusal(copy, &format!("this cluster never had its table of tenant {}", table.tenant)));
            }
        }
        // A sibling's pending delete would hide what this cluster flushes in the same epoch.
        if restored.epoch > first_epoch {
            return Err(refusal(copy, "it has shards that no predecessor of this cluster had"));
        }
        Ok(())
    }
}

fn refusal(bucket: &Bucket, reason: &str) -> Error {
    let remedy = "Empty it and restore a backup of this cluster or a predecessor, or start new nodes on it";
    Error::new(Kind::Invalid, format!("this cluster cannot go on with {}: {reason}. {remedy}", bucket.url()))
}

/// A predecessor's table has only earlier epochs, and ends where this cluster began or before. A cluster that was
/// restored from an older backup may have reached the same version by other commits.
fn is_past_of(restored: &RestoredTable, own: &Table, first_epoch: Epoch) -> bool {
    let mut flushes = restored.transactions.iter().filter_map(|(app, _)| layout::parse_flush_app_id(app));
    own.id == restored.table_id
        && own.version >= Some(restored.version)
        && flushes.all(|(epoch, _)| epoch < first_epoch)
        && own.transactions.iter().all(|(app, last)| {
            // Meta dates the commits that it has inherited at the version with which it began.
            last.version > restored.version
                || (last.version == restored.version && restored.transactions.contains(&(app.clone(), last.sequence)))
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_catalog::meta::state::TableTransaction;
    use metrolith_model::TenantId;

    #[test]
    fn only_an_earlier_state_of_the_same_table_is_its_past() {
        let transactions = [("shard-1-0".to_owned(), TableTransaction { sequence: 3, version: 4 })].into();
        let own = Table { id: "a".into(), version: Some(9), transactions, ..Table::default() };
        for (id, version, flush, is_past) in
            [("a", 4, 3, true), ("b", 4, 3, false), ("a", 10, 3, false), ("a", 5, 3, false), ("a", 4, 2, false)]
        {
            let (tenant, transactions) = (TenantId::anonymous(), vec![("shard-1-0".to_owned(), flush)]);
            let restored = RestoredTable { tenant, table_id: id.into(), version, schema_version: 0, transactions };
            assert_eq!(is_past_of(&restored, &own, Epoch(2)), is_past, "{restored:?}");
            assert!(!is_past_of(&restored, &own, Epoch(1)));
        }
    }
}
