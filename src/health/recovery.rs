//! The symptoms of tables that need an operator, and of the archive.
//!
//! *Invariants:* only tables with a known trouble are read.

use std::convert::Infallible;
use std::time::Duration;

use super::kinds;
use super::local::Sources;
use super::symptoms::{ROUND, Symptom, list};
use crate::config::LiveConfig;
use crate::meta::TableEditor;
use crate::model::time::format_time;
use crate::recovery::Problems;
use crate::recovery::undo::undo_period_ms;

/// Forgets the troubles of tables once they are over.
pub(super) async fn recheck_tables(editor: &TableEditor, config: &LiveConfig) -> Infallible {
    let troubles = &editor.bucket.troubles;
    loop {
        tokio::time::sleep(2 * ROUND).await;
        let since_ms = editor.meta.clock.now_ms() - undo_period_ms(config);
        troubles.shortened.lock().retain(|_, at_ms| *at_ms > since_ms);
        let unreadable = troubles.unreadable.lock().clone();
        let shortened = troubles.shortened.lock().clone();
        for dir in unreadable.into_keys().chain(shortened.into_keys()) {
            let table = editor.meta.views.current().tables.get(dir.tenant()).cloned().unwrap_or_default();
            let read = async {
                if troubles.unreadable.lock().contains_key(&dir) {
                    editor.bucket.check_readable(&dir, table.copied).await?;
                }
                editor.tables.at(&dir, table.version, |version| table.pending_at(version)).await
            };
            if let Err(e) = read.await {
                tracing::debug!(table = %dir, error = %e, "a table is still unreadable");
            }
        }
    }
}

pub(super) fn symptoms(Sources { ingest, recovery, .. }: &Sources) -> Vec<Symptom> {
    let (troubles, mut found) = (&ingest.flusher.bucket.troubles, Vec::new());
    let unreadable = troubles.unreadable.lock().clone();
    if let Some(error) = unreadable.values().next() {
        let tenants = list(unreadable.keys().map(|dir| dir.tenant()));
        let summary =
            format!("The tables of {tenants} cannot be read, so their queries fail and flushes wait: {error}.");
        found.push(Symptom::new(&kinds::TABLE_UNREADABLE, summary));
    }
    let (mut shortened, period_ms) = (troubles.shortened.lock().clone(), undo_period_ms(&ingest.config));
    shortened.retain(|_, at_ms| *at_ms + period_ms > ingest.clock.now_ms());
    if let Some(first_ms) = shortened.values().min() {
        let (tenants, until) = (list(shortened.keys().map(|dir| dir.tenant())), format_time(first_ms + period_ms));
        let summary = format!("A new retention has removed history of {tenants}. This can be undone until {until}.");
        found.push(Symptom::new(&kinds::HISTORY_REMOVED, summary).after(Duration::ZERO));
    }
    let Problems { unarchived, unprotected, unreplayed } = recovery.problems.lock().clone();
    if let Some(error) = unarchived.values().next() {
        let groups = list(unarchived.keys().map(|group| group.name()));
        let summary = format!("A restore would lack the latest changes of {groups}: {error}.");
        found.push(Symptom::new(&kinds::ARCHIVE_INCOMPLETE, summary).after(3 * ingest.config.archive.interval + ROUND));
    } else if !unprotected.is_empty() {
        let cause = "because archive.key_file is not set";
        let summary =
            format!("A restore would lack the Alertmanager configurations of {}, {cause}.", list(unprotected));
        found.push(Symptom::new(&kinds::ARCHIVE_INCOMPLETE, summary));
    }
    if !unreplayed.is_empty() {
        found.push(Symptom::new(&kinds::RESTORE_INCOMPLETE, format!("Not restored: {}.", list(unreplayed.values()))));
    }
    found
}
