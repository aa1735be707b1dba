//! Makes a table readable again by giving up what the bucket has lost of it: commits of its log, and blocks.
//!
//! *Flow:* a checkpoint of what is left bridges the gap in the log. A commit then removes the blocks whose files are
//! missing, and makes all nodes read the table anew.
//!
//! *Invariants:* no file is deleted here. A bucket without this cluster's marker, as when it is not mounted, has lost
//! nothing.

use std::sync::Arc;

use crate::Recovery;
use crate::undo::{Effect, no_table};
use metrolith_catalog::meta::editor::{MAX_ATTEMPTS, overtaken, to_error};
use metrolith_catalog::meta::upgrade::schema_for;
use metrolith_catalog::meta::{State, Table, TableView};
use metrolith_catalog::store::catalog::actions::table_lines;
use metrolith_catalog::store::catalog::{Block, BlockTags, TableChange, TableSnapshot, checkpoint, history, log};
use metrolith_catalog::store::layout::{self, TableDir};
use metrolith_ingest::compact::{removes, times_of};
use metrolith_model::error::{Error, Kind};
use metrolith_model::{TenantId, TimeRanges};

/// The transaction id with which a checkpoint records its own version, if it bridges a gap.
pub(crate) const BRIDGED: &str = "bridged";

impl Recovery {
    /// `damaged` names blocks to give up although their files exist.
    #[metrolith_macros::boxed]
    pub async fn accept_loss(&self, tenant: &TenantId, damaged: &[String], applies: bool) -> Result<Effect, Error> {
        let (bucket, app, mut notes) = (&self.editor.bucket, layout::loss_app_id(tenant), Vec::new());
        Box::pin(self.claim_copy()).await?;
        if bucket.owner().await.map_err(to_error)?.as_ref() != Some(&self.source.name) {
            let remedy = format!("if it is the right one, write {} to its {}", self.source.name, layout::OWNER);
            return Err(Error::new(
                Kind::Invalid,
                format!("{} is not marked as this cluster's bucket: {remedy}", bucket.url()),
            ));
        }
        for _ in 0..MAX_ATTEMPTS {
            self.meta().barrier().await.map_err(to_error)?;
            let state = self.meta().views.current();
            let record = state.tables.get(tenant).ok_or_else(|| no_table(tenant))?;
            let (dir, version) = (record.dir(tenant), record.version.ok_or_else(|| no_table(tenant))?);
            let table = match self.editor.tables.read(&dir, version, &|version| record.pending_at(version)).await {
                Err(e) if e.is_damage() => self.bridge(&state, (&dir, record), applies, &mut notes).await?,
                table => table.map_err(to_error)?,
            };
            let files = bucket.sizes(&layout::table(&dir)).await.map_err(to_error)?;
            let is_lost = |block: &&Arc<Block>| {
                damaged.contains(&block.name.to_string())
                    || block.files.iter().any(|file| files.get(&file.key) != Some(&file.size))
            };
            let lost = Vec::from_iter(table.blocks().iter().filter(is_lost).cloned());
            let mut effect = Effect { notes: notes.clone(), ..Effect::of(&lost) };
            let unknown = damaged.iter().filter(|name| lost.iter().all(|block| block.name.to_string() != **name));
            effect.notes.extend(unknown.map(|name| format!("the table has no block {name}")));
            let last = |app: &str| table.transactions().get(app).copied();
            effect.is_needed |= last(BRIDGED).is_some() && last(BRIDGED) >= last(&app);
            let (change, view) = (without(&table, &lost), TableView { state, table: Arc::new(table) });
            if !applies {
                return Ok(effect);
            }
            if !effect.is_needed || self.commit(&view, app.clone(), &change).await? {
                return self.editor.confirm_copied(tenant).await.map(|()| effect);
            }
        }
        Err(overtaken(tenant))
    }

    /// Returns the newest version of the table, without the commits that its log has lost.
    async fn bridge(
        &self,
        state: &State,
        (dir, record): (&TableDir, &Table),
        applies: bool,
        notes: &mut Vec<String>,
    ) -> Result<TableSnapshot, Error> {
        let (bucket, copied) = (&self.editor.bucket, record.copied.unwrap_or(0));
        let header = table_lines(&record.id, &schema_for(state, &self.editor.schema), self.meta().clock.now_ms(), true);
        let (mut table, lost) = history::salvage(bucket, dir, copied, &header).await.map_err(to_error)?;
        notes.push(format!(
            "{lost} commits are missing from the log, and with them any samples that they added or moved"
        ));
        let deletes = layout::delete_app_id(dir.tenant());
        for (app, transaction) in record.transactions.iter().filter(|(_, transaction)| transaction.version <= copied) {
            if table.txns.insert(app.clone(), transaction.sequence) != Some(transaction.sequence) && *app == deletes {
                notes.push("deletes are among them: repeat them, or their samples are visible again".to_owned());
            }
        }
        table.txns.insert(BRIDGED.to_owned(), copied);
        if applies {
            checkpoint::write(bucket, &table).await.map_err(to_error)?;
        }
        let corrupt = |reason: String| Error::new(Kind::Corrupt, reason);
        for (version, content) in record.pending() {
            let lines = log::parse(&layout::log_entry(dir, version), content).map_err(to_error)?;
            table.apply(version, lines).map_err(corrupt)?;
        }
        table.rebuild_blocks().map_err(corrupt).map(|()| table)
    }
}

/// Lost rollups are computed again. Rollups of lost raw blocks stay, as after their expiry.
fn without(table: &TableSnapshot, lost: &[Arc<Block>]) -> TableChange {
    let times = |are_rollups| {
        TimeRanges::from_iter(lost.iter().filter(|block| block.is_rollup() == are_rollups).map(|block| times_of(block)))
    };
    let (raw, rollups, mut actions) = (times(false), times(true), Vec::new());
    for block in table.blocks() {
        let tags = match block.is_rollup() {
            true if raw.overlaps(block.tags.range) => {
                BlockTags { expiry_mark: block.tags.expiry_mark.or(Some(0)), ..block.tags.clone() }
            }
            false if block.has_samples() && rollups.overlaps(block.tags.range) => {
                BlockTags { is_rolled_up: false, ..block.tags.clone() }
            }
            _ => continue,
        };
        if tags != block.tags && !lost.iter().any(|other| Arc::ptr_eq(other, block)) {
            actions.extend(table.retag(block, &tags));
        }
    }
    TableChange { removes: removes(table, lost, true), actions, ..TableChange::default() }
}
