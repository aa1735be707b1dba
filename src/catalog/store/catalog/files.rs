//! The live files of a table, grouped into blocks.
//!
//! A parsed `add` action takes about 4 KB, nearly all of it in maps that repeat the file's path and its block's tags.
//! The action of a block's file is therefore dropped, and rendered again for a checkpoint.
//!
//! *Invariants:*
//! - [`LiveFiles::actions`] returns the actions that were added, apart from `dataChange`. An action that cannot be
//!   rendered again, such as one with tags of a later release, is kept whole.
//! - All files of a block have the same tags, because a commit adds or retags them together.
//! - A clone shares its blocks with the original until one of them changes.
//!
//! *Not here:* versions, tombstones and the order of blocks in time (`snapshot`).

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::actions::{Add, BlockTags, parse_row_count, partition_values};
use super::block_entry::{Block, BlockFile};
use super::delete::Delete;
use crate::store::layout::{self, DataFile, TableDir};
use metrolith_model::BlockName;

/// A block's resolution and name.
type BlockKey = (String, BlockName);

#[derive(Debug, Clone)]
pub(super) struct LiveFiles {
    dir: TableDir,
    blocks: BTreeMap<BlockKey, Arc<Block>>,
    /// The actions that are kept whole, by path relative to the table: those of deletes, of other tools' files, and
    /// those that `blocks` cannot reproduce.
    verbatim: BTreeMap<String, Arc<Add>>,
    /// The number of files that are in `blocks` and not in `verbatim`.
    rendered: usize,
}

impl LiveFiles {
    pub(super) fn new(dir: &TableDir) -> Self {
        Self { dir: dir.clone(), blocks: BTreeMap::new(), verbatim: BTreeMap::new(), rendered: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.rendered + self.verbatim.len()
    }

    /// Adds a file, or replaces the file with the same path.
    pub(super) fn insert(&mut self, mut add: Add) {
        self.remove(&add.path);
        // A file without a Metrolith name and tags is a delete, or was added by another tool.
        let Some((name, tags)) = DataFile::parse(&add.path).zip(add.tags.as_ref().and_then(BlockTags::from_map)) else {
            self.verbatim.insert(add.path.clone(), Arc::new(add));
            return;
        };
        add.complete_stats(tags.range);
        let file = BlockFile {
            // A clone has no spare capacity.
            key: layout::table_file(&self.dir, &add.path).clone(),
            size: add.size.max(0) as u64,
            rows: add.stats.as_deref().and_then(parse_row_count).unwrap_or(0),
            kind: name.kind,
            modified_ms: add.modification_time,
            stats: add.stats.as_deref().map(Box::from),
        };
        let block = self.blocks.entry((name.resolution.clone(), name.block.clone())).or_insert_with(|| {
            let (resolution, tags) = (name.resolution, tags.clone());
            Arc::new(Block { name: name.block, resolution, tags, files: Vec::new(), deletes: Arc::default() })
        });
        let block = Arc::make_mut(block);
        block.tags = tags;
        let is_reproducible = render(&self.dir, block, &file)
            .is_some_and(|rendered| add == Add { data_change: add.data_change, ..rendered });
        let position = block.files.partition_point(|other| other.key < file.key);
        block.files.reserve_exact(1);
        block.files.insert(position, file);
        if is_reproducible {
            self.rendered += 1;
        } else {
            self.verbatim.insert(add.path.clone(), Arc::new(add));
        }
    }

    /// Removes a file, given relative to the table, if it is live.
    pub(super) fn remove(&mut self, relative: &str) {
        let was_verbatim = self.verbatim.remove(relative).is_some();
        let Some((key, position)) = self.locate(relative) else { return };
        self.rendered -= usize::from(!was_verbatim);
        match self.blocks.get_mut(&key) {
            Some(block) if block.files.len() > 1 => drop(Arc::make_mut(block).files.remove(position)),
            _ => drop(self.blocks.remove(&key)),
        }
    }

    /// The block that has a file, and the file's position in it.
    fn locate(&self, relative: &str) -> Option<(BlockKey, usize)> {
        let name = DataFile::parse(relative)?;
        let key = (name.resolution, name.block);
        let (block, file_key) = (self.blocks.get(&key)?, layout::table_file(&self.dir, relative));
        Some((key, block.files.iter().position(|file| file.key == file_key)?))
    }

    pub(super) fn contains(&self, relative: &str) -> bool {
        self.verbatim.contains_key(relative) || self.locate(relative).is_some()
    }

    /// All blocks, sorted by resolution and name, each with `deletes` as the table's live deletes.
    pub(super) fn blocks_with(&mut self, deletes: &Arc<[Arc<Delete>]>) -> Vec<Arc<Block>> {
        let with_deletes = |block: &mut Arc<Block>| {
            if !Arc::ptr_eq(&block.deletes, deletes) {
                Arc::make_mut(block).deletes = Arc::clone(deletes);
            }
            Arc::clone(block)
        };
        self.blocks.values_mut().map(with_deletes).collect()
    }

    /// The actions that are kept whole. They include those of all files that belong to no block.
    pub(super) fn verbatim(&self) -> impl Iterator<Item = &Add> {
        self.verbatim.values().map(|add| &**add)
    }

    /// The actions of a block's files.
    pub(super) fn actions_of<'a>(&'a self, block: &'a Block) -> impl Iterator<Item = Cow<'a, Add>> {
        block.files.iter().filter_map(|file| {
            let rendered = render(&self.dir, block, file)?;
            Some(self.verbatim.get(&rendered.path).map_or(Cow::Owned(rendered), |add| Cow::Borrowed(&**add)))
        })
    }

    /// The actions of all files.
    pub(super) fn actions(&self) -> impl Iterator<Item = Cow<'_, Add>> {
        let of_blocks = self.blocks.values().flat_map(|block| self.actions_of(block));
        self.verbatim().filter(|add| self.locate(&add.path).is_none()).map(Cow::Borrowed).chain(of_blocks)
    }
}

/// Renders the action that this release writes for a file; `None` if the file's key is not that of a data file.
fn render(dir: &TableDir, block: &Block, file: &BlockFile) -> Option<Add> {
    let path = layout::relative_to_table(dir, &file.key)?;
    Some(Add {
        partition_values: partition_values(&DataFile::parse(&path)?),
        path,
        size: file.size as i64,
        modification_time: file.modified_ms,
        data_change: false,
        stats: file.stats.as_deref().map(str::to_owned),
        tags: Some(block.tags.to_map(&block.name)),
    })
}
