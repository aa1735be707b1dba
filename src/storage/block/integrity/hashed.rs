//! Verifies a block against the hash in its name.
//!
//! That hash is the only checksum of a version 1 block, and takes all of its bytes to compute. The same pass computes
//! the checksums that version 2 would have stored, and later reads are verified against those.
//!
//! *Invariants:* checksums are handed out and cached only if the bytes that they were computed from have the hash.
//!
//! *Not here:* rewriting old blocks (`compact`).

use std::ops::Range;
use std::sync::Arc;

use futures::{StreamExt, TryStreamExt, stream};
use object_store::ObjectStore;
use object_store::path::Path;
use tokio::sync::OnceCell;
use xxhash_rust::xxh3::Xxh3;

use super::checksums::Checksums;
use super::copies::{Copies, FileCache, Origin};
use super::stored::{StoredFile, StoredName};
use crate::block::{Error, Result};
use metrolith_model::BlockName;

/// A pass holds up to `CONCURRENT_READS` × `READ_BYTES`, and a query may run one for each block that it is opening.
const READ_BYTES: u64 = 512 << 10;
const CONCURRENT_READS: usize = 8;

#[derive(Debug)]
pub struct HashedBlock {
    name: BlockName,
    /// The path and size of each file.
    files: Vec<(Path, u64)>,
    checksums: OnceCell<Vec<Arc<Checksums>>>,
}

impl HashedBlock {
    /// `name` is the block's stored name, and `files` are sorted by kind.
    pub fn new(name: &BlockName, files: &[StoredFile]) -> Self {
        let files = files.iter().map(|file| (file.path.clone(), file.size)).collect();
        Self { name: name.clone(), files, checksums: OnceCell::new() }
    }

    /// Reads all files, and fails unless they have the hash.
    #[metrolith_macros::boxed]
    pub async fn verify(&self, store: &dyn ObjectStore) -> Result<()> {
        self.compute(Copies { store, cache: None }).await.map(drop)
    }

    /// The checksums of the file at `position`.
    pub(in crate::block) async fn checksums(&self, copies: Copies<'_>, position: usize) -> Result<Arc<Checksums>> {
        let all = self.checksums.get_or_try_init(|| self.load_or_compute(copies)).await?;
        Ok(Arc::clone(&all[position]))
    }

    async fn load_or_compute(&self, copies: Copies<'_>) -> Result<Vec<Arc<Checksums>>> {
        let Some(cache) = copies.cache else { return self.compute(copies).await };
        if let Some(all) = self.load(cache).await {
            return Ok(all);
        }
        let all = self.compute(copies).await?;
        for ((path, _), checksums) in self.files.iter().zip(&all) {
            cache.keep_checksums(path, checksums.encode(&[], 0).into());
        }
        Ok(all)
    }

    async fn load(&self, cache: &dyn FileCache) -> Option<Vec<Arc<Checksums>>> {
        let mut all = Vec::with_capacity(self.files.len());
        for (path, size) in &self.files {
            all.push(Arc::new(Checksums::decode(&cache.kept_checksums(path).await?, *size)?.0));
        }
        Some(all)
    }

    async fn compute(&self, copies: Copies<'_>) -> Result<Vec<Arc<Checksums>>> {
        match self.read_all(copies, Origin::Nearest).await {
            Ok(all) => Ok(all),
            Err(failure) => copies.retry(failure, self.read_all(copies, Origin::Bucket)).await,
        }
    }

    async fn read_all(&self, copies: Copies<'_>, origin: Origin) -> Result<Vec<Arc<Checksums>>> {
        let read = move |(position, range): (usize, Range<u64>)| async move {
            Ok::<_, Error>((position, copies.read(&self.files[position].0, range, origin).await?))
        };
        let mut reads = stream::iter(self.ranges()).map(read).buffered(CONCURRENT_READS).boxed();
        let (mut hash, mut all) = (Box::new(Xxh3::new()), vec![Checksums::default(); self.files.len()]);
        while let Some((position, bytes)) = reads.try_next().await? {
            hash.update(&bytes);
            all[position].update(&bytes);
        }
        let hash = hash.digest();
        if StoredName::parse(&self.name).is_some_and(|stored| stored.hash == hash) {
            return Ok(all.into_iter().map(Arc::new).collect());
        }
        let reason = format!("its files have changed: their hash is {hash:016x}, not that in the block's name");
        Err(Error::Corrupt { path: self.name.to_string(), reason })
    }

    /// The reads of one pass, each with the position of its file.
    fn ranges(&self) -> Vec<(usize, Range<u64>)> {
        let mut ranges = Vec::new();
        for (position, &(_, size)) in self.files.iter().enumerate() {
            let starts = (0..size).step_by(READ_BYTES as usize);
            ranges.extend(starts.map(|start| (position, start..size.min(start + READ_BYTES))));
        }
        ranges
    }
}
