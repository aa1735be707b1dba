//! A table at one version: its files, by block and time.
//!
//! *Invariants:* a snapshot is immutable once shared. It is loaded from a checkpoint, or built from an older snapshot
//! and the next commit. A snapshot has all files of a block or none, because one commit adds them. Blocks are sorted by
//! first timestamp, then by resolution and name.
//!
//! *Not here:* fetching (`tables`), reading the files (`block`).

use std::collections::BTreeMap;
use std::sync::Arc;

use super::actions::{ActionLine, Add, BlockTags, MetaData, Protocol, Remove};
pub use super::block_entry::Block;
use super::delete::Delete;
use super::files::LiveFiles;
use super::foreign::ForeignCommit;
use super::log;
use crate::store::error::Error;
use crate::store::layout::{self, TableDir};
use metrolith_model::cold::{ColdSort, CollectTree};
use metrolith_model::{TenantId, TimeRange};

/// How long the tombstone (`remove` action) of a file is kept, in milliseconds. The sweep reads the removal time from
/// the tombstone, so this must be at least the largest allowed `store.gc_age`.
pub const TOMBSTONE_RETENTION_MS: i64 = 48 * 3600 * 1000;

/// A tenant's table at one version.
#[derive(Debug, Clone, metrolith_macros::SendSync)]
pub struct TableSnapshot {
    dir: TableDir,
    /// `None` before the table's first version.
    version: Option<u64>,
    /// See `history_version`.
    history: Option<u64>,
    foreign: Option<Arc<ForeignCommit>>,
    pub(crate) protocol: Option<Protocol>,
    pub(crate) meta_data: Option<MetaData>,
    pub(super) files: LiveFiles,
    /// Tombstones, by path relative to the table.
    pub removed: BTreeMap<String, Arc<Remove>>,
    pub txns: BTreeMap<String, u64>,
    blocks: Vec<Arc<Block>>,
    deletes: Arc<[Arc<Delete>]>,
}

impl TableSnapshot {
    /// The table before its first version.
    pub fn empty(dir: &TableDir) -> Self {
        Self {
            dir: dir.clone(),
            version: None,
            history: None,
            foreign: None,
            protocol: None,
            meta_data: None,
            files: LiveFiles::new(dir),
            removed: BTreeMap::new(),
            txns: BTreeMap::new(),
            blocks: Vec::new(),
            deletes: Arc::default(),
        }
    }

    /// A table at `version` that has only the protocol and metadata in the log lines `header`.
    pub(crate) fn without_files(dir: &TableDir, version: u64, header: &[u8]) -> Result<Self, Error> {
        let (mut table, key) = (Self::empty(dir), layout::checkpoint(dir, version));
        table.apply(0, log::parse(&key, header)?).map_err(|e| Error::corrupt(&key, e))?;
        table.finish_checkpoint_load(version);
        Ok(table)
    }

    pub fn tenant(&self) -> &TenantId {
        self.dir.tenant()
    }

    pub fn dir(&self) -> &TableDir {
        &self.dir
    }

    /// `None` before the table's first version.
    pub fn version(&self) -> Option<u64> {
        self.version
    }

    /// The last version that added or deleted samples, or the version of the checkpoint that this snapshot started
    /// from. Flushes and compactions do not count: they only move samples that were already visible in heads or other
    /// blocks.
    pub fn history_version(&self) -> Option<u64> {
        self.history
    }

    /// The first commit in which another tool added or removed files. If there is one, this snapshot may be missing
    /// samples, and the table's files must not be deleted.
    pub fn foreign(&self) -> Option<&ForeignCommit> {
        self.foreign.as_deref()
    }

    /// All blocks, sorted by first timestamp.
    pub fn blocks(&self) -> &[Arc<Block>] {
        &self.blocks
    }

    /// The live deletes, oldest first.
    pub fn deletes(&self) -> &[Arc<Delete>] {
        &self.deletes
    }

    /// The table as stored: its live deletes hide nothing.
    pub fn without_deletes(&self) -> Self {
        let mut table = Self { deletes: Arc::default(), ..self.clone() };
        table.list_blocks();
        table
    }

    /// This version with only some of its blocks and no tombstones, for a reader that holds it for long.
    pub fn with_blocks(&self, blocks: Vec<Arc<Block>>) -> Self {
        let mut files = LiveFiles::new(&self.dir);
        blocks.iter().flat_map(|block| self.files.actions_of(block)).for_each(|add| files.insert(add.into_owned()));
        Self { version: self.version, files, blocks, deletes: Arc::clone(&self.deletes), ..Self::empty(&self.dir) }
    }

    /// Builds the actions that give a block of this version new tags. Its files stay as they are.
    pub fn retag(&self, block: &Block, tags: &BlockTags) -> Vec<Add> {
        let retagged = |add: Add| Add { tags: Some(tags.to_map(&block.name)), data_change: false, ..add };
        self.files.actions_of(block).map(|add| retagged(add.into_owned())).collect()
    }

    /// The blocks of `resolution` that may hold a sample in `range`.
    pub fn blocks_in<'a>(&'a self, resolution: &'a str, range: TimeRange) -> impl Iterator<Item = &'a Arc<Block>> {
        let end = self.blocks.partition_point(|block| block.tags.range.start <= range.end);
        self.blocks[..end].iter().filter(move |b| b.resolution == resolution && b.tags.range.overlaps(&range))
    }

    /// The table's Delta id; empty before the first version.
    pub fn table_id(&self) -> &str {
        self.meta_data.as_ref().map_or("", |m| &m.id)
    }

    /// The table's current schema version, or 0 if it has none.
    pub fn schema_version(&self) -> u32 {
        self.meta_data.as_ref().map_or(0, MetaData::schema_version)
    }

    /// The last transaction version per application id. For a shard, this is its last flush sequence number.
    pub fn transactions(&self) -> &BTreeMap<String, u64> {
        &self.txns
    }

    /// Whether a file (given relative to the table) is part of this version.
    pub fn has_file(&self, relative: &str) -> bool {
        self.files.contains(relative)
    }

    /// Removal time of a file (given relative to the table), in milliseconds; `None` if the file was not removed or its
    /// tombstone has expired.
    pub fn removed_at(&self, relative: &str) -> Option<i64> {
        self.removed.get(relative).and_then(|remove| remove.deletion_timestamp)
    }

    /// Advances the snapshot to `version` by applying that version's `lines`.
    pub fn apply(&mut self, version: u64, lines: Vec<ActionLine>) -> Result<(), String> {
        let next = self.version.map_or(0, |v| v + 1);
        if version != next {
            return Err(format!("version {version} is out of order, expected {next}"));
        }
        if self.foreign.is_none() {
            self.foreign = ForeignCommit::of(version, &lines).filter(|commit| commit.file.is_some()).map(Arc::new);
        }
        if !is_flush_or_compaction(&lines) {
            self.history = Some(version);
        }
        let mut commit_ms = i64::MIN;
        for line in lines {
            commit_ms = commit_ms.max(line.remove.as_ref().and_then(|r| r.deletion_timestamp).unwrap_or(i64::MIN));
            commit_ms = commit_ms.max(line.txn.as_ref().and_then(|t| t.last_updated).unwrap_or(i64::MIN));
            self.apply_line(line)?;
        }
        if self.protocol.is_none() || self.meta_data.is_none() {
            return Err("the first version lacks protocol or metaData".into());
        }
        self.removed
            .retain(|_, r| r.deletion_timestamp.unwrap_or(i64::MAX) > commit_ms.saturating_sub(TOMBSTONE_RETENTION_MS));
        self.version = Some(version);
        Ok(())
    }

    pub fn apply_line(&mut self, line: ActionLine) -> Result<(), String> {
        if let Some(protocol) = line.protocol {
            if protocol.min_reader_version > Protocol::READER_VERSION {
                return Err(format!("another tool set unsupported reader version {}", protocol.min_reader_version));
            }
            self.protocol = Some(protocol);
        }
        if let Some(meta_data) = line.meta_data {
            self.meta_data = Some(meta_data);
        }
        if let Some(txn) = line.txn {
            let version =
                u64::try_from(txn.version).map_err(|_| format!("txn version of {} is negative", txn.app_id))?;
            self.txns.insert(txn.app_id, version);
        }
        if let Some(remove) = line.remove {
            self.files.remove(&remove.path);
            self.removed.insert(remove.path.clone(), Arc::new(remove));
        }
        if let Some(add) = line.add {
            self.removed.remove(&add.path);
            self.files.insert(add);
        }
        Ok(())
    }

    /// Completes a snapshot that was read from the checkpoint of `version`. A checkpoint has no commit information, so
    /// foreign files are recognised by their missing tags.
    pub(crate) fn finish_checkpoint_load(&mut self, version: u64) {
        (self.version, self.history) = (Some(version), Some(version));
        let is_block = |add: &Add| add.tags.as_ref().and_then(BlockTags::from_map).is_some();
        let untagged = self.files.verbatim().find(|add| !is_block(add) && !Delete::is_added_by(add));
        self.foreign = untagged.map(|add| {
            let (writer, file) = ("another tool (in this or an earlier version)".to_owned(), Some(add.path.clone()));
            Arc::new(ForeignCommit { version, writer, file })
        });
    }

    fn rebuild_deletes(&mut self) -> Result<(), String> {
        // Reuse parsed deletes, because compiling their regular expressions is slow.
        let known: BTreeMap<String, &Arc<Delete>> = self.deletes.iter().map(|d| (d.file.relative(), d)).collect_tree();
        let load = |add: &Add| match known.get(&add.path) {
            Some(delete) => Ok(Arc::clone(delete)),
            None => Delete::from_action(add).map(Arc::new),
        };
        let adds = self.files.verbatim().filter(|add| Delete::is_added_by(add));
        let mut deletes = adds.map(load).collect::<Result<Vec<_>, _>>()?;
        deletes.cold_sort_by_key(|delete| delete.version);
        // Blocks refer to this list, so replacing it copies all of them.
        if !deletes.iter().map(Arc::as_ptr).eq(self.deletes.iter().map(Arc::as_ptr)) {
            self.deletes = deletes.into();
        }
        Ok(())
    }

    /// Lists the blocks and deletes. Call once after the last change.
    pub fn rebuild_blocks(&mut self) -> Result<(), String> {
        self.rebuild_deletes()?;
        self.list_blocks();
        Ok(())
    }

    fn list_blocks(&mut self) {
        self.blocks = self.files.blocks_with(&self.deletes);
        self.blocks.sort_by_key(|block| block.tags.range.start);
    }
}

/// Whether a commit deletes no samples and adds only samples flushed by the committing shard. Actions with
/// `dataChange: false` (compactions) neither add nor delete samples.
pub(super) fn is_flush_or_compaction(lines: &[ActionLine]) -> bool {
    let is_flushed = |add: &Add| {
        let origin = add.tags.as_ref().and_then(BlockTags::from_map).and_then(|tags| tags.epoch.zip(tags.shard));
        let app = origin.map(|(epoch, shard)| layout::flush_app_id(epoch, shard));
        lines.iter().filter_map(|line| line.txn.as_ref()).any(|txn| Some(&txn.app_id) == app.as_ref())
    };
    lines.iter().all(|line| {
        line.txn.as_ref().is_none_or(|txn| !txn.app_id.starts_with(layout::LOSS_APP_PREFIX))
            && line.remove.as_ref().is_none_or(|remove| !remove.data_change)
            && line.add.as_ref().is_none_or(|add| !add.data_change || is_flushed(add))
    })
}
