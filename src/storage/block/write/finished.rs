//! What the writer returns: the files of a block, with their statistics for the catalog.
//!
//! *Invariants:* the stored name has the hash of all files, in the order of their kinds.
//!
//! *Not here:* paths and uploads (`store`).

use std::io;

use xxhash_rust::xxh3::Xxh3;

use super::spool::Spool;
use crate::block::{StoredKind, Version};
use metrolith_model::{BlockName, ShardKey};

/// The bytes that are read at a time to hash a file.
const HASH_PART_BYTES: usize = 256 << 10;

/// Smallest and largest values in a file, for the catalog.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct FileBounds {
    /// First timestamp, in milliseconds.
    pub min_ts: i64,
    /// Last timestamp, in milliseconds.
    pub max_ts: i64,
    /// Smallest and largest metric name, if this kind of file has the column.
    pub metric: Option<(String, String)>,
    /// Smallest and largest series hash, compared as signed numbers. Set only for the series file.
    pub series_hash: Option<(i64, i64)>,
    /// Smallest and largest shard key, likewise.
    pub shard_keys: Option<(ShardKey, ShardKey)>,
    /// Number of floats, histograms or hourly summaries in the file; 0 in other kinds of file.
    pub samples: u64,
}

/// One file of a block, in memory or on disk.
pub struct FinishedFile {
    pub kind: StoredKind,
    pub content: Spool,
    pub rows: u64,
    pub stats: FileBounds,
}

/// A written block. It has no file for a kind without rows.
pub struct FinishedBlock {
    pub stored_name: BlockName,
    pub files: Vec<FinishedFile>,
    pub min_ts: i64,
    pub max_ts: i64,
    pub series: u64,
    pub samples: u64,
}

impl FinishedBlock {
    pub(in crate::block) fn new(name: &BlockName, version: Version, mut files: Vec<FinishedFile>) -> io::Result<Self> {
        files.sort_by_key(|file| file.kind);
        let mut hash = Xxh3::new();
        for part in files.iter().flat_map(|file| file.content.parts(HASH_PART_BYTES)) {
            hash.update(&part?);
        }
        // The series file comes first.
        let (min_ts, max_ts, series) =
            files.first().map_or((0, 0, 0), |file| (file.stats.min_ts, file.stats.max_ts, file.rows));
        let samples = files.iter().map(|file| file.stats.samples).sum();
        Ok(Self { stored_name: version.stored_name(name, hash.digest()), files, min_ts, max_ts, series, samples })
    }
}
