//! Describes the files of a block in the bucket: their version, their kinds and how they are verified.
//!
//! *Invariants:* a block's stored name gives its version and the hash of its files, so both are known wherever the
//! name is.
//!
//! *Not here:* directories and keys (`store::layout`), reading (`verified`).

use std::fmt;
use std::sync::Arc;

use object_store::path::Path;

use super::hashed::HashedBlock;
use crate::block::read::fetch::FileRef;
use crate::block::schema::{FileKind, VERSION};
use metrolith_model::BlockName;

/// Precedes the hash in the stored name of a version 2 block.
const V2_MARK: &str = "-v2";

/// A version of the block format.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    /// Every release reads it.
    #[default]
    V1,
    /// Adds checksums, postings and stripes.
    V2,
}

impl Version {
    /// The value of [`VERSION_KEY`](crate::block::schema::VERSION_KEY) in a file's metadata.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::V1 => VERSION,
            Self::V2 => "2",
        }
    }

    /// The name in the bucket of a block whose files, in the order of their kinds, have the XXH3-64 `hash`.
    pub fn stored_name(self, name: &BlockName, hash: u64) -> BlockName {
        match self {
            Self::V1 => name.stored(hash),
            Self::V2 => BlockName(format!("{name}{V2_MARK}").into()).stored(hash),
        }
    }

    pub fn of_stored(name: &BlockName) -> Self {
        StoredName::parse(name).map_or(Self::V1, |stored| stored.version)
    }
}

/// The parts of a [`Version::stored_name`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredName<'a> {
    /// The value of the column `block`.
    pub name: &'a str,
    pub(crate) version: Version,
    pub(crate) hash: u64,
}

impl<'a> StoredName<'a> {
    pub fn parse(stored: &'a BlockName) -> Option<Self> {
        let (name, hash) = stored.0.rsplit_once('-').filter(|(_, hash)| hash.len() == 16)?;
        let (name, version) = name.strip_suffix(V2_MARK).map_or((name, Version::V1), |name| (name, Version::V2));
        Some(Self { name, version, hash: u64::from_str_radix(hash, 16).ok()? })
    }
}

/// The kind of any file of a block. A block's hash covers its files in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum StoredKind {
    Data(FileKind),
    /// The label index. It is derived from the series file, so a block can be read without it.
    Postings,
}

impl StoredKind {
    /// The name used in paths and in the partition column.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Data(kind) => kind.as_str(),
            Self::Postings => "postings",
        }
    }

    /// The inverse of [`StoredKind::as_str`].
    pub fn parse(name: &str) -> Option<Self> {
        FileKind::parse(name).map(Self::Data).or((name == Self::Postings.as_str()).then_some(Self::Postings))
    }

    pub fn data(self) -> Option<FileKind> {
        match self {
            Self::Data(kind) => Some(kind),
            Self::Postings => None,
        }
    }
}

impl From<FileKind> for StoredKind {
    fn from(kind: FileKind) -> Self {
        Self::Data(kind)
    }
}

impl fmt::Display for StoredKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A file of a block in the store.
#[derive(Debug, Clone)]
pub struct StoredFile {
    pub kind: StoredKind,
    pub path: Path,
    /// File size in bytes.
    pub size: u64,
    pub(in crate::block) check: Check,
}

/// What a file's bytes are verified against.
#[derive(Debug, Clone)]
pub(in crate::block) enum Check {
    /// The block's name is not known: the file's seal, if it has one.
    SealIfAny,
    /// Version 2: the file's seal, and the stored name of the block that it must belong to.
    Seal(BlockName),
    /// Version 1: the hash of the block, and the file's position in it.
    Hash(Arc<HashedBlock>, usize),
}

impl StoredFile {
    pub fn new(kind: impl Into<StoredKind>, path: Path, size: u64) -> Self {
        Self { kind: kind.into(), path, size, check: Check::SealIfAny }
    }

    /// Sorts all the files of the block with the stored name `name` by kind, and ties their verification to that name.
    pub fn of_block(name: &BlockName, mut files: Vec<Self>) -> Vec<Self> {
        files.sort_by_key(|file| file.kind);
        match StoredName::parse(name).map(|stored| stored.version) {
            None => {}
            Some(Version::V1) => {
                let block = Arc::new(HashedBlock::new(name, &files));
                files.iter_mut().enumerate().for_each(|(at, file)| file.check = Check::Hash(Arc::clone(&block), at));
            }
            Some(Version::V2) => files.iter_mut().for_each(|file| file.check = Check::Seal(name.clone())),
        }
        files
    }
}

impl From<FileRef> for StoredFile {
    fn from(file: FileRef) -> Self {
        Self::new(file.kind, file.path, file.size)
    }
}
