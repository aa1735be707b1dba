//! Writes blocks of version 1 in memory, for the tests of their readers. Nodes write only version 2.
//!
//! *Not here:* the layout of either version (`writer`).

use bytes::Bytes;
use xxhash_rust::xxh3::Xxh3;

use super::finished::{FileBounds, FinishedBlock};
use super::writer::BlockWriter;
use crate::block::{Error, FileKind, Result, Scratch, StoredKind, Version, WriterOptions};
use metrolith_model::BlockName;

/// One file of a block.
#[derive(Debug, Clone)]
pub struct EncodedFile {
    pub kind: FileKind,
    /// The Parquet file.
    pub bytes: Bytes,
    pub rows: u64,
    pub stats: FileBounds,
}

/// A finished block of version 1, in memory. It has no file for a [`FileKind`] without rows.
#[derive(Debug, Clone)]
pub struct EncodedBlock {
    pub name: BlockName,
    /// The files, in the order of [`FileKind::ALL`].
    pub files: Vec<EncodedFile>,
    /// First timestamp, in milliseconds.
    pub min_ts: i64,
    /// Last timestamp, in milliseconds.
    pub max_ts: i64,
    pub series: u64,
    /// Number of samples, floats and histograms. Each hour of a rollup counts as one.
    pub samples: u64,
}

impl EncodedBlock {
    /// Returns the block's name in the bucket, which includes a hash of its content.
    pub fn stored_name(&self) -> BlockName {
        let mut hash = Xxh3::new();
        self.files.iter().for_each(|file| hash.update(&file.bytes));
        self.name.stored(hash.digest())
    }
}

impl BlockWriter {
    pub fn new(options: WriterOptions) -> Result<Self> {
        Self::with_version(options, Version::V1, Scratch::default())
    }

    /// Like [`BlockWriter::close`], for a block without postings, such as one of version 1.
    pub fn finish(self) -> Result<EncodedBlock> {
        let name = self.options.block.clone();
        let FinishedBlock { files: written, min_ts, max_ts, series, samples, .. } = self.close()?;
        let mut files = Vec::new();
        for file in written {
            let StoredKind::Data(kind) = file.kind else { unreachable!("BUG: a block of version 1 has postings") };
            let bytes = file.content.into_bytes();
            let bytes = bytes.map_err(|e| Error::Encode { block: name.to_string(), source: e.into() })?;
            files.push(EncodedFile { kind, bytes, rows: file.rows, stats: file.stats });
        }
        Ok(EncodedBlock { name, files, min_ts, max_ts, series, samples })
    }
}
