//! What a table's log says about a removal, and the commit that reverts it where nothing was written since.
//!
//! *Terms:* the *base* is the table just before the removal. A *period* is a span that no block crosses, then or now.
//!
//! *Invariants:* all other deletes hide their samples in what comes back, and nothing that was written after them.
//!
//! *Not here:* reading the log and the files, committing (`undo`).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use metrolith_catalog::store::catalog::history::{PastCommit, RETENTION, REVERTED, UNDONE_DELETE, UNDONE_RETENTION};
use metrolith_catalog::store::catalog::{Block, BlockTags, Delete, TableChange, TableSnapshot};
use metrolith_catalog::store::layout;
use metrolith_ingest::compact::{removes, times_of};
use metrolith_model::cold::{ColdSort, CollectTree, Tree};
use metrolith_model::time::HOUR_MS;
use metrolith_model::{MatchOp, Matcher, TimeRange, TimeRanges};
use metrolith_query::storage::rollups::TableBlocks;

/// What is undone, by the versions of its commits.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Removal {
    Delete(u64),
    Retention(BTreeSet<u64>),
}

impl Removal {
    /// What other retentions than `kept` have removed in `log`, newest first, unless it is undone.
    pub(super) fn of_retentions(log: &[PastCommit], kept: u64) -> Option<Self> {
        let (mut versions, mut kept_since) = (BTreeSet::new(), Vec::new());
        for commit in log {
            match (commit.transaction(UNDONE_RETENTION), commit.transaction(RETENTION)) {
                (Some(id), _) => kept_since.push(id),
                (None, Some(id)) if id != kept && kept_since.iter().all(|since| *since == id) => {
                    versions.insert(commit.version);
                }
                _ => {}
            }
        }
        (!versions.is_empty()).then_some(Self::Retention(versions))
    }

    /// The earlier removals in `log` whose undo has left out what this delete covers, newest first.
    pub(super) fn undone_meanwhile(&self, log: &[PastCommit]) -> Vec<Self> {
        let (Self::Delete(version), Some(oldest)) = (self, log.last()) else { return Vec::new() };
        let mut found = Vec::<Self>::new();
        for (at, commit) in log.iter().enumerate() {
            // Each of them may in turn have held back an earlier undo.
            if commit.version > found.iter().map(Self::first_version).fold(*version, u64::min) {
                let retention = || Self::of_retentions(&log[at + 1..], commit.transaction(UNDONE_RETENTION)?);
                let undone = commit.transaction(UNDONE_DELETE).map(Self::Delete).or_else(retention);
                found.extend(undone.filter(|undone| (oldest.version..*version).contains(&undone.first_version())));
            }
        }
        // The log was read before, so its deletes are valid.
        let delete_of = |version: u64| log.iter().find(|commit| commit.version == version)?.delete().ok()?;
        if let Some(own) = delete_of(*version) {
            found.retain(|other| delete_of(other.first_version()).is_none_or(|other| may_overlap(&own, &other)));
        }
        found.cold_sort_by_key(|removal| Reverse(removal.first_version()));
        found
    }

    pub(super) fn first_version(&self) -> u64 {
        match self {
            Self::Delete(version) => *version,
            Self::Retention(versions) => versions.first().copied().unwrap_or(0),
        }
    }

    /// The version of the delete; 0 for retentions.
    fn delete_version(&self) -> u64 {
        if let Self::Delete(version) = self { *version } else { 0 }
    }

    fn hides_in(&self, block: &Block) -> bool {
        block.pending_deletes().any(|delete| delete.version == self.delete_version())
    }
}

/// Names the deletes in `log` that are not `undone` and may overlap that of `version`, such as a repeated request.
pub(super) fn describe_overlaps(log: &[PastCommit], version: u64, undone: &BTreeSet<u64>) -> Option<String> {
    let deletes: Vec<Delete> = log.iter().filter_map(|commit| commit.delete().ok().flatten()).collect();
    let own = deletes.iter().find(|delete| delete.version == version)?;
    let others = deletes.iter().filter(|other| !undone.contains(&other.version) && may_overlap(own, other));
    let versions = Vec::from_iter(others.map(|other| other.version.to_string())).join(", ");
    (!versions.is_empty()).then(|| format!("other deletes may cover the same samples, and stay in effect: {versions}"))
}

/// The later deletes in `log` that have the selectors and the range of that of `version`.
pub(super) fn repeats_of(log: &[PastCommit], version: u64) -> Vec<u64> {
    let deletes: Vec<Delete> = log.iter().filter_map(|commit| commit.delete().ok().flatten()).collect();
    let Some(own) = deletes.iter().find(|delete| delete.version == version) else { return Vec::new() };
    let repeats = deletes.iter().filter(|other| other.selectors == own.selectors && other.range == own.range);
    repeats.map(|other| other.version).filter(|other| *other > version).collect()
}

/// Whether two deletes may cover the same sample, or the same hour of a rollup.
fn may_overlap(a: &Delete, b: &Delete) -> bool {
    let excludes = |a: &Matcher, b: &Matcher| a.op == MatchOp::Equal && a.name == b.name && !b.matches(&a.value);
    let are_disjoint =
        |a: &[Matcher], b: &[Matcher]| a.iter().any(|a| b.iter().any(|b| excludes(a, b) || excludes(b, a)));
    let near = TimeRange::new(a.range.start.saturating_sub(HOUR_MS), a.range.end.saturating_add(HOUR_MS));
    near.overlaps(&b.range) && a.matchers.iter().any(|a| b.matchers.iter().any(|b| !are_disjoint(a, b)))
}

/// A table from the base on.
pub(super) struct Past {
    removal: Removal,
    base: Vec<Arc<Block>>,
    /// Where the base may have had only rollups.
    only_rollups: TimeRanges,
    table: TableSnapshot,
    /// The blocks that have left the table with samples of the removal, each with the version that it left in.
    removed: Vec<(Arc<Block>, u64)>,
    /// The versions that have added samples at the times of blocks that had left before.
    later_writes: Vec<u64>,
    /// Where samples were added, lost or expired apart from the removal.
    changed: Vec<TimeRange>,
    /// The deletes that were live at any time.
    deletes: BTreeMap<u64, Arc<Delete>>,
    /// The versions of the deletes that do not count any more.
    undone: BTreeSet<u64>,
}

/// A commit that gives some periods the blocks of the base again.
#[derive(Default)]
pub(super) struct Revert {
    pub times: TimeRanges,
    pub restored: Vec<Arc<Block>>,
    /// The blocks that the table has at these times.
    pub current: Vec<Arc<Block>>,
    pub change: TableChange,
}

impl Past {
    pub(super) fn new(removal: Removal, base: TableSnapshot, undone: BTreeSet<u64>) -> Self {
        let outliving = TableBlocks::of(&base, TimeRange::all(), true).outliving;
        Self {
            removal,
            base: base.blocks().to_vec(),
            only_rollups: outliving.iter().map(|block| block.tags.range).collect(),
            removed: Vec::new(),
            later_writes: Vec::new(),
            changed: Vec::new(),
            deletes: base.deletes().iter().map(|delete| (delete.version, Arc::clone(delete))).collect_tree(),
            table: base,
            undone,
        }
    }

    pub(super) fn apply(&mut self, commit: PastCommit) -> Result<(), String> {
        let has = |app: &str| commit.transaction(app).is_some();
        let is_loss = has(&layout::loss_app_id(self.table.tenant()));
        let is_compaction = has(&layout::compaction_app_id(self.table.tenant()));
        let is_undone = matches!(&self.removal, Removal::Retention(versions) if versions.contains(&commit.version));
        let is_revert = commit.transaction(REVERTED) == Some(self.removal.delete_version());
        for block in self.blocks_with(commit.removes().map(|remove| &remove.path)) {
            if is_loss || (has(RETENTION) && !is_undone) {
                self.changed.push(block.tags.range);
            }
            if is_undone || (!is_loss && self.removal.hides_in(&block)) {
                self.removed.push((block, commit.version));
            }
        }
        let added = commit.adds().filter(|add| add.data_change && !is_compaction);
        let added = Vec::from_iter(added.map(|add| add.path.clone()));
        self.table.apply(commit.version, commit.lines)?;
        self.table.rebuild_blocks()?;
        let added: TimeRanges = self.blocks_with(added.iter()).iter().map(|block| block.tags.range).collect();
        self.removed.retain(|(block, _)| !(is_revert && added.overlaps(block.tags.range)));
        if self.removed.iter().any(|(block, _)| added.overlaps(block.tags.range)) {
            self.later_writes.push(commit.version);
        }
        self.changed.extend(added.iter());
        self.deletes.extend(self.table.deletes().iter().map(|delete| (delete.version, Arc::clone(delete))));
        Ok(())
    }

    fn blocks_with<'a>(&self, paths: impl Iterator<Item = &'a String>) -> Vec<Arc<Block>> {
        let keys = BTreeSet::of(paths.map(|path| layout::table_file(self.table.dir(), path)));
        let blocks = self.table.blocks().iter();
        blocks.filter(|block| block.files.iter().any(|file| keys.contains(&file.key))).cloned().collect()
    }

    /// The delete that is undone.
    pub(super) fn delete(&self) -> Option<Arc<Delete>> {
        self.deletes.get(&self.removal.delete_version()).cloned()
    }

    /// The other deletes that cover a block as it was in `version`, oldest first.
    fn deletes_of(&self, block: &Block, version: u64) -> Vec<Arc<Delete>> {
        let all = block.deletes.iter().chain(self.deletes.range(version..).map(|(_, delete)| delete));
        all.filter(|d| d.version != self.removal.delete_version() && d.hides_in(&block.tags)).cloned().collect()
    }

    /// A block as it was in `version`, showing what is to come back of it. What an earlier delete has hidden is left to
    /// the undo of that one, because a value that was written between the two must win.
    pub(super) fn uncovered(&self, block: &Block, version: u64) -> Arc<Block> {
        let (mut deletes, first) = (self.deletes_of(block, version), self.removal.first_version());
        deletes.retain(|delete| delete.version < first || !self.undone.contains(&delete.version));
        Arc::new(Block { deletes: deletes.into(), ..block.clone() })
    }

    /// All blocks with samples of the removal, uncovered. Those of retentions are in the order of their precedence.
    pub(super) fn affected(&self) -> Vec<Arc<Block>> {
        let hidden = self.table.blocks().iter().filter(|block| self.removal.hides_in(block));
        let mut removed = Vec::from_iter(&self.removed);
        // A value that was written after another had expired wins, even if it has expired too. Rollups may still have it.
        removed.cold_sort_by_key(|(block, version)| {
            let writes = self.later_writes.partition_point(|written| written < version);
            (Reverse(writes), block.rank(), block.tags.window_start)
        });
        let removed = removed.into_iter().map(|(block, version)| self.uncovered(block, *version));
        removed.chain(hidden.map(|block| self.uncovered(block, u64::MAX))).collect()
    }

    /// Whether a block is a rollup whose raw samples all exist, as far as the catalog tells.
    pub(super) fn is_derived(&self, block: &Block) -> bool {
        block.is_rollup() && block.tags.expiry_mark.is_none() && !self.only_rollups.overlaps(block.tags.range)
    }

    /// The periods that have changed only by the removal, other deletes and compaction, and do not overlap `open`.
    fn revertible(&self, open: &TimeRanges, is_stored: &dyn Fn(&Block) -> bool) -> TimeRanges {
        let (affected, first) = (self.affected(), self.removal.first_version());
        // A block's tags can exempt it only from its oldest deletes.
        let is_in_the_way =
            |d: &Arc<Delete>| d.version < self.removal.delete_version() || self.undone.contains(&d.version);
        let stuck = self.base.iter().filter(|b| !is_stored(b) || self.deletes_of(b, first).iter().any(is_in_the_way));
        let barred: TimeRanges =
            stuck.map(|block| block.tags.range).chain(self.changed.iter().copied()).chain(open.iter()).collect();
        let all = self.base.iter().chain(self.table.blocks()).chain(&affected);
        let mut periods = Vec::from_iter(all.map(|block| times_of(block)));
        periods.cold_sort_by_key(|period| period.start);
        periods.dedup_by(|next, period| {
            let overlaps = next.start <= period.end;
            if overlaps {
                period.end = period.end.max(next.end);
            }
            overlaps
        });
        let wanted: TimeRanges = affected.iter().map(|block| block.tags.range).collect();
        periods.into_iter().filter(|period| wanted.overlaps(*period) && !barred.overlaps(*period)).collect()
    }

    /// `open` has the times at which heads may hold samples, now or soon: blocks of the base would outrank them.
    pub(super) fn revert(&self, open: &TimeRanges, is_stored: &dyn Fn(&Block) -> bool) -> Revert {
        let (table, times) = (&self.table, self.revertible(open, is_stored));
        let restored = Vec::from_iter(self.base.iter().filter(|block| times.overlaps(block.tags.range)).cloned());
        let (mut actions, mut revived) = (Vec::new(), BTreeMap::new());
        for block in &restored {
            let deletes = self.deletes_of(block, self.removal.first_version());
            let deletes_applied = deletes.first().map_or(table.version().unwrap_or(0), |delete| delete.version - 1);
            for mut add in table.retag(block, &BlockTags { deletes_applied, ..block.tags.clone() }) {
                add.data_change = true;
                actions.push(add);
            }
            let finished = deletes.into_iter().filter(|delete| !table.has_file(&delete.file.relative()));
            revived.extend(finished.map(|delete| (delete.version, delete)));
        }
        actions.extend(revived.values().map(|delete| delete.action()));
        let (current, kept): (Vec<_>, Vec<_>) =
            table.blocks().iter().cloned().partition(|block| times.overlaps(block.tags.range));
        for block in kept {
            if let Some(delete) = revived.values().rfind(|delete| delete.hides_in(&block.tags)) {
                actions
                    .extend(table.retag(&block, &BlockTags { deletes_applied: delete.version, ..block.tags.clone() }));
            }
        }
        let names = BTreeSet::of(restored.iter().map(|block| (block.is_rollup(), block.name.clone())));
        let mut replaced = current.clone();
        replaced.retain(|block| !names.contains(&(block.is_rollup(), block.name.clone())));
        let (removes, transactions) =
            (removes(table, &replaced, true), vec![(REVERTED, self.removal.delete_version())]);
        Revert { times, restored, current, change: TableChange { actions, removes, transactions, adds: Vec::new() } }
    }
}
