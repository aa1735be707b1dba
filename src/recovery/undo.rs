//! Brings back the blocks that a retention or a delete has removed from a table, while their files exist.
//!
//! *Flow:* replay the table from before the first commit to undo, and collect what those commits removed. One commit
//! then adds these raw blocks again, and gives their time the rollups that it had before.
//!
//! *Invariants:*
//! - No raw block is removed, so later writes stay. The compactor merges the samples that are then stored twice.
//! - All other deletes hide their samples in the restored blocks, and nothing that was written after them.
//!
//! *Not here:* samples that a delete removed from heads, which were never in a file.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::TryStreamExt;
use serde::{Deserialize, Serialize};

use super::Recovery;
use crate::compact::expiry::retention_id;
use crate::compact::{removes, times_of};
use crate::config::{Config, Limits};
use crate::error::{Error, Kind};
use crate::meta::editor::{MAX_ATTEMPTS, overtaken, to_error};
use crate::meta::{TableView, protocol};
use crate::model::{BlockName, TenantId, TimeRanges};
use crate::store::catalog::history::{self, PastCommit, RETENTION, RETENTION_CHANGED, UNDONE_DELETE, UNDONE_RETENTION};
use crate::store::catalog::{Block, BlockTags, Delete, RemoveFile, TableChange, TableSnapshot};
use crate::store::layout;

/// What a change of a table affects.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Effect {
    pub is_needed: bool,
    pub blocks: u64,
    /// Of the raw blocks.
    pub samples: u64,
    pub min_ts: Option<i64>,
    pub max_ts: Option<i64>,
    pub notes: Vec<String>,
}

impl Effect {
    pub(super) fn of(blocks: &[Arc<Block>]) -> Self {
        Self {
            is_needed: !blocks.is_empty(),
            blocks: blocks.len() as u64,
            samples: blocks.iter().filter(|block| !block.is_rollup()).map(|block| block.tags.samples).sum(),
            min_ts: blocks.iter().map(|block| block.tags.range.start).min(),
            max_ts: blocks.iter().map(|block| block.tags.range.end).max(),
            notes: Vec::new(),
        }
    }
}

/// How long a commit can be undone. Near the end of `gc_age`, a running sweep could delete a restored file.
pub(crate) fn undo_period_ms(config: &Config) -> i64 {
    config.store.gc_age.as_millis() as i64 / 48 * 47
}

type Blocks = BTreeMap<(bool, BlockName), Arc<Block>>;

fn by_name<'a>(blocks: impl IntoIterator<Item = &'a Arc<Block>>) -> Blocks {
    blocks.into_iter().map(|block| ((block.is_rollup(), block.name.clone()), Arc::clone(block))).collect()
}

/// What the commits since the first to undo have done.
#[derive(Default)]
struct Past {
    /// The blocks before them.
    base: Blocks,
    removed: Blocks,
    imported_rollups: Blocks,
    /// The deletes that were live at any time and are not undone.
    deletes: BTreeMap<u64, Arc<Delete>>,
}

impl Recovery {
    /// Undoes the delete with this version, or else what other retentions than the current one have removed.
    pub(crate) async fn undo(&self, tenant: &TenantId, delete: Option<u64>, applies: bool) -> Result<Effect, Error> {
        for _ in 0..MAX_ATTEMPTS {
            let view = self.editor.read(tenant).await?.ok_or_else(|| no_table(tenant))?;
            view.state.require_level(protocol::RECOVERY)?;
            let limits = self.ingest.config.limits_of(tenant);
            let retention = retention_id(&limits);
            let commits = self.commits_to_undo(&view, delete, retention).await?;
            if commits.is_empty() {
                return Ok(Effect::default());
            }
            let mut past = self.replay_commits(&view, commits, delete).await?;
            let files = self.editor.bucket.sizes(&layout::table(view.table.dir())).await.map_err(to_error)?;
            let is_stored = |block: &Block| block.files.iter().all(|file| files.get(&file.key) == Some(&file.size));
            let undone = delete.and_then(|version| past.deletes.remove(&version));
            let (mut change, mut effect) = past.restore(&view.table, &is_stored);
            if let Some(undone) = undone {
                let is_live = view.table.has_file(&undone.file.relative());
                change.removes.extend(is_live.then(|| RemoveFile {
                    file: undone.file.clone(),
                    size: undone.size,
                    data_change: true,
                }));
                change.transactions.push((UNDONE_DELETE, undone.version));
                effect.notes.push(format!(
                    "the delete of {} ends, but samples that were unflushed stay deleted",
                    undone.selectors.join(", ")
                ));
            } else {
                effect.notes.push(describe_current(&limits));
                change.transactions.extend([(UNDONE_RETENTION, retention), (RETENTION, retention)]);
                let is_corrected = view.table.transactions().get(RETENTION) != Some(&retention);
                change.transactions.extend(is_corrected.then_some((RETENTION_CHANGED, 0)));
            }
            if !applies || self.commit(&view, layout::restore_app_id(tenant), &change).await? {
                return Ok(Effect { is_needed: true, ..effect });
            }
        }
        Err(overtaken(tenant))
    }

    /// Returns `false` if another commit came first.
    pub(super) async fn commit(&self, view: &TableView, app: String, change: &TableChange) -> Result<bool, Error> {
        let is_committed = self.editor.commit_if_unchanged(view, (app, view.version() + 1), change).await?;
        if is_committed {
            self.ingest.history.announce(view.table.tenant(), view.version() + 1).await.map_err(to_error)?;
        }
        Ok(is_committed)
    }

    /// All commits from the first to undo, oldest first, each with whether it is the work of another retention.
    async fn commits_to_undo(
        &self,
        view: &TableView,
        delete: Option<u64>,
        retention: u64,
    ) -> Result<Vec<(PastCommit, bool)>, Error> {
        let (tenant, state) = (view.table.tenant(), self.meta().views.current());
        let since_ms = self.meta().clock.now_ms() - undo_period_ms(&self.ingest.config);
        let pending = |version| state.tables.get(tenant)?.pending_at(version);
        let mut log = history::backwards(&self.editor.bucket, view.table.dir(), view.version(), pending);
        let (mut commits, mut kept_retentions) = (Vec::new(), Vec::new());
        while let Some(Some(commit)) = log.try_next().await.map_err(to_error)?
            && commit.time_ms().is_none_or(|ms| ms >= since_ms)
        {
            if delete.is_some() && commit.transaction(UNDONE_DELETE) == delete {
                return Ok(Vec::new());
            }
            kept_retentions.extend(commit.transaction(UNDONE_RETENTION));
            let applied = commit.transaction(RETENTION).filter(|_| commit.transaction(UNDONE_RETENTION).is_none());
            let is_other = applied.is_some_and(|id| id != retention && kept_retentions.iter().all(|kept| *kept == id));
            commits.push((commit, is_other));
        }
        let is_first = |(commit, is_other): &(PastCommit, bool)| {
            delete.map_or(*is_other, |version| commit.version == version && matches!(commit.delete(), Ok(Some(_))))
        };
        commits.truncate(commits.iter().rposition(is_first).map_or(0, |at| at + 1));
        if let Some(version) = delete.filter(|_| commits.is_empty()) {
            let problem = "is no delete, or is older than store.gc_age: see `metrolith table history`";
            return Err(Error::new(
                Kind::Invalid,
                format!("version {version} of the table of tenant {tenant} {problem}"),
            ));
        }
        commits.reverse();
        Ok(commits)
    }

    async fn replay_commits(
        &self,
        view: &TableView,
        commits: Vec<(PastCommit, bool)>,
        delete: Option<u64>,
    ) -> Result<Past, Error> {
        let (tenant, base) = (view.table.tenant(), view.version().saturating_sub(commits.len() as u64));
        let pending = |version| view.state.tables.get(tenant)?.pending_at(version);
        let mut table = self.editor.tables.read(view.table.dir(), base, &pending).await.map_err(to_error)?;
        let mut past = Past { base: by_name(table.blocks()), ..Past::default() };
        for (commit, is_other_retention) in commits {
            let is_loss = commit.transaction(&layout::loss_app_id(tenant)).is_some();
            let gone =
                BTreeSet::from_iter(commit.removes().map(|remove| layout::table_file(table.dir(), &remove.path)));
            let is_undone = |block: &Block| match delete {
                Some(version) => !is_loss && block.pending_deletes().any(|pending| pending.version == version),
                None => is_other_retention,
            };
            let removed = table.blocks().iter().filter(|block| block.files.iter().any(|file| gone.contains(&file.key)));
            for (key, block) in by_name(removed) {
                if is_loss {
                    past.base.remove(&key);
                } else if is_undone(&block) {
                    past.removed.entry(key).or_insert(block);
                }
            }
            let undone = commit.transaction(UNDONE_DELETE);
            table
                .apply(commit.version, commit.lines)
                .and_then(|()| table.rebuild_blocks())
                .map_err(|e| Error::new(Kind::Corrupt, e))?;
            past.deletes.extend(table.deletes().iter().map(|delete| (delete.version, Arc::clone(delete))));
            past.deletes.retain(|version, _| Some(*version) != undone);
            let is_imported =
                |block: &&Arc<Block>| block.is_rollup() && block.name.0.starts_with(layout::IMPORT_APP_PREFIX);
            past.imported_rollups.extend(by_name(table.blocks().iter().filter(is_imported)));
            tokio::task::yield_now().await;
        }
        Ok(past)
    }
}

impl Past {
    /// The times of the removed blocks, widened until no former or current rollup lies partly in them.
    fn times(&self, table: &TableSnapshot) -> TimeRanges {
        let mut times: TimeRanges = self.removed.values().map(|block| times_of(block)).collect();
        loop {
            let rollups = self.base.values().chain(table.blocks()).filter(|block| block.is_rollup());
            let wider =
                rollups.map(|block| times_of(block)).filter(|span| times.overlaps(*span)).chain(times.iter()).collect();
            if wider == times {
                return times;
            }
            times = wider;
        }
    }

    fn restore(&self, table: &TableSnapshot, is_stored: &dyn Fn(&Block) -> bool) -> (TableChange, Effect) {
        let (times, current) = (self.times(table), by_name(table.blocks()));
        let is_reverted = |block: &&Arc<Block>| block.is_rollup() && times.overlaps(times_of(block));
        let mut wanted = by_name(self.imported_rollups.values().chain(self.base.values()).filter(is_reverted));
        wanted.extend(by_name(self.removed.values().filter(|block| !block.is_rollup())));
        let missing = wanted.extract_if(.., |_, block| !is_stored(block)).count();
        let (replaced, kept): (Blocks, Blocks) =
            current.into_iter().partition(|(key, block)| is_reverted(&block) && !wanted.contains_key(key));
        // A rollup that stays gets its earlier expiry mark back.
        let earlier_marks: BTreeMap<_, _> =
            wanted.iter().map(|(key, block)| (key.clone(), block.tags.expiry_mark)).collect();
        wanted.retain(|key, _| !kept.contains_key(key));
        let is_needed = |delete: &&Arc<Delete>| {
            !table.has_file(&delete.file.relative()) && wanted.values().any(|block| delete.hides_in(&block.tags))
        };
        let revived = Vec::from_iter(self.deletes.values().filter(is_needed));
        let mut actions = Vec::from_iter(revived.iter().map(|delete| delete.action()));
        for (key, block) in wanted.iter().chain(&kept) {
            let (is_restored, mut tags) = (wanted.contains_key(key), BlockTags::clone(&block.tags));
            tags.expiry_mark = earlier_marks.get(key).copied().unwrap_or(tags.expiry_mark);
            if !block.is_rollup() && block.has_samples() && times.overlaps(block.tags.range) {
                tags.is_rolled_up = missing == 0 && self.base.get(key).is_some_and(|then| then.tags.is_rolled_up);
            }
            for delete in revived.iter().filter(|delete| !is_restored && delete.hides_in(&block.tags)) {
                tags.deletes_applied = delete.version;
            }
            if is_restored || tags != block.tags {
                let mut adds = table.retag(block, &tags);
                adds.iter_mut().for_each(|add| add.data_change = is_restored);
                actions.extend(adds);
            }
        }
        let mut effect = Effect::of(&Vec::from_iter(wanted.into_values()));
        effect.notes.extend((missing > 0).then(|| format!("the files of {missing} more blocks are gone")));
        let removes = removes(table, &Vec::from_iter(replaced.into_values()), true);
        (TableChange { actions, removes, ..TableChange::default() }, effect)
    }
}

pub(super) fn no_table(tenant: &TenantId) -> Error {
    Error::new(Kind::NotFound, format!("tenant {tenant} has no table"))
}

fn describe_current(limits: &Limits) -> String {
    let [raw, rollups] = [false, true].map(|is_rollup| {
        let show = |ms| if ms == i64::MAX { "for ever".to_owned() } else { Limits::format_retention(Some(ms)) };
        Vec::from_iter(limits.keeps(is_rollup).into_iter().map(show)).join(" or ")
    });
    format!(
        "the current retention is not undone (raw: {raw}; rollups: {rollups}). If it is wrong, correct it and repeat this"
    )
}
