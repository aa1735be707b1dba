//! A block and its files, as the catalog describes them.
//!
//! *Invariants:* a block that is opened here is verified, and hides what its pending deletes cover.
//!
//! *Not here:* reading the files (`block`), which blocks a table has (`snapshot`).

use std::ops::RangeInclusive;
use std::sync::Arc;

use object_store::ObjectStore;
use object_store::path::Path;
use serde_json::Value;

use super::actions::BlockTags;
use super::delete::Delete;
use crate::store::layout;
use metrolith_model::{BlockName, Matcher, TimeRange};
use metrolith_storage::block::{
    self, BlockFooters, BlockReader, FileKind, FileRef, HashedBlock, OpenBlock, PieceCache, StoredFile, Version,
};

/// One Parquet file of a block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlockFile {
    /// See [`layout::kind_name`].
    pub kind: String,
    /// Object key in the bucket.
    pub key: Path,
    /// File size in bytes.
    pub size: u64,
    pub rows: u64,
    /// Modification time, in Unix milliseconds.
    pub modified_ms: i64,
    /// Delta's statistics as JSON, for checkpoints and for bounds of the series.
    pub stats: Option<Box<str>>,
}

/// A block's catalog metadata, used for planning.
#[derive(Debug, Clone, PartialEq)]
pub struct Block {
    pub name: BlockName,
    /// [`layout::RAW`] or [`layout::HOURLY`].
    pub resolution: String,
    /// Time range, origin and sample count, as recorded by the writer.
    pub tags: BlockTags,
    /// One file per kind.
    pub files: Vec<BlockFile>,
    /// All live deletes of the table, oldest first; see [`Block::pending_deletes`].
    pub deletes: Arc<[Arc<Delete>]>,
}

impl Block {
    /// The sequence number given to samples that are still in a head. They must rank as they will after their flush, so
    /// the number is above that of any flush. It is below those of history writes and imports.
    pub const HEAD_SEQUENCE: u64 = 1 << 39;

    /// Each split takes another shard, so a tenant has fewer than this.
    const MAX_SPLITS: u32 = 4096;

    /// Fewer samples, such as a trickle of late ones, are not worth a merge or a read ahead of time.
    pub const MIN_EAGER_SAMPLES: u64 = 100_000;

    /// The deletes that a reader of this block must apply, oldest first.
    pub fn pending_deletes(&self) -> impl Iterator<Item = &Delete> {
        self.deletes.iter().map(|delete| &**delete).filter(|delete| delete.hides_in(&self.tags))
    }

    pub fn is_rollup(&self) -> bool {
        self.resolution == layout::HOURLY
    }

    /// Whether the block has more than exemplars.
    pub fn has_samples(&self) -> bool {
        self.tags.samples > 0
    }

    pub fn has_pending_deletes(&self) -> bool {
        self.pending_deletes().next().is_some()
    }

    /// Opens the block with its pending deletes applied.
    pub async fn open(&self, store: Arc<dyn ObjectStore>) -> Result<BlockReader, block::Error> {
        Ok(BlockReader::open_stored(store, self.stored_files()?).await?.hiding(self.deleted()))
    }

    /// Like [`Block::open`], but loads series only as they are read, through `cache`.
    pub async fn open_lazily(&self, store: Arc<dyn ObjectStore>, cache: &PieceCache) -> block::Result<OpenBlock> {
        let footers = BlockFooters::open(store, self.stored_files()?).await?;
        Ok(OpenBlock::new(&footers, cache).hiding(self.deleted()))
    }

    /// The selectors of the pending deletes, each with its time range.
    pub fn deleted(&self) -> impl Iterator<Item = (&[Matcher], TimeRange)> {
        self.pending_deletes().flat_map(|delete| delete.matchers.iter().map(|m| (&m[..], delete.range)))
    }

    /// Reads the files, and fails unless they have the hash that the block's name ends with.
    pub async fn verify_hash(&self, store: &dyn ObjectStore) -> block::Result<()> {
        let block = HashedBlock::new(&self.name, &self.stored_files()?);
        block.verify(store).await
    }

    pub fn version(&self) -> Version {
        Version::of_stored(&self.name)
    }

    /// Whether the block should be rewritten in a cluster that writes blocks of version `current`.
    pub fn is_outdated(&self, current: Version) -> bool {
        self.version() < current
    }

    /// The block's precedence: the epoch (0 for a compacted block) and sequence number of its commit. If blocks share a
    /// timestamp of a series, the block with the lowest rank wins. A rollup holds the samples that have won, and may
    /// outlive them, so it has the lowest rank.
    pub fn rank(&self) -> (u64, u64) {
        if self.is_rollup() {
            return (0, 0);
        }
        // A series that a split has not kept may have an earlier flush, with any sequence number, in another shard.
        let splits = u64::from(self.tags.splits) * (Self::HEAD_SEQUENCE / u64::from(Self::MAX_SPLITS));
        (self.tags.epoch.map_or(0, |epoch| epoch.0), splits + self.tags.sequence)
    }

    /// Whether the block was imported or written as history, and so ranks after the heads of its epoch.
    pub fn ranks_after_heads(&self) -> bool {
        self.rank().1 > Self::HEAD_SEQUENCE
    }

    /// The file of `kind`, if the block has one.
    pub fn file(&self, kind: &str) -> Option<&BlockFile> {
        self.files.iter().find(|file| file.kind == kind)
    }

    pub fn series_file(&self) -> Option<&BlockFile> {
        self.files.iter().find(|file| layout::parse_kind(&file.kind) == Some(FileKind::Series))
    }

    pub fn series_count(&self) -> u64 {
        self.series_file().map_or(0, |file| file.rows)
    }

    /// Bounds of the metric names in the block, if the catalog has them.
    pub fn metrics(&self) -> Option<RangeInclusive<String>> {
        let stats: Value = serde_json::from_str(self.series_file()?.stats.as_deref()?).ok()?;
        Some(stats["minValues"]["metric"].as_str()?.to_owned()..=stats["maxValues"]["metric"].as_str()?.to_owned())
    }

    /// Returns the files in the form that [`BlockReader::open`] takes, which leaves out the postings.
    pub fn file_refs(&self) -> Result<Vec<FileRef>, block::Error> {
        let file_ref = |file: StoredFile| Some(FileRef { kind: file.kind.data()?, path: file.path, size: file.size });
        Ok(self.parse_files()?.into_iter().filter_map(file_ref).collect())
    }

    /// Returns all files, sorted by kind. Whatever is read from them is verified. Those of a version 1 block share one
    /// pass over the whole block, so keep them rather than calling this for each.
    pub fn stored_files(&self) -> block::Result<Vec<StoredFile>> {
        Ok(StoredFile::of_block(&self.name, self.parse_files()?))
    }

    fn parse_files(&self) -> block::Result<Vec<StoredFile>> {
        let unknown = |file: &BlockFile| block::Error::Corrupt {
            path: file.key.to_string(),
            reason: format!("unknown kind of file {:?}", file.kind),
        };
        let parse = |file: &BlockFile| {
            let kind = layout::parse_stored_kind(&file.kind).ok_or_else(|| unknown(file))?;
            Ok(StoredFile::new(kind, file.key.clone(), file.size))
        };
        self.files.iter().map(parse).collect()
    }

    /// Total size of the block's files.
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.size).sum()
    }

    /// Modification time of the block's newest file, in milliseconds.
    pub fn written_ms(&self) -> i64 {
        self.files.iter().map(|file| file.modified_ms).max().unwrap_or(i64::MIN)
    }
}
