//! A file whose bytes are verified before they are handed out.
//!
//! *Invariants:* every read is verified here, at the point of use, so it does not matter whether the bytes came from
//! the bucket, a disk, another node or memory. Only a version 1 file can go unverified: if it is opened without its
//! block's name, or if the cache says so.
//!
//! *Not here:* Parquet (`fetch`), the layout of checksums (`checksums`).

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use object_store::ObjectStore;

use super::checksums::{self, Checksums, Seal};
use super::copies::{self, Copies, FileCache, Origin};
use super::stored::{Check, StoredFile, Version};
use crate::block::{Error, Result};

/// The bytes that [`StoredFile::verify`] reads at a time.
const VERIFY_BYTES: u64 = 4 << 20;

impl StoredFile {
    /// Reads the entire file, and fails if any of it is damaged.
    #[metrolith_macros::boxed]
    pub async fn verify(self, store: Arc<dyn ObjectStore>) -> Result<()> {
        let (file, _) = VerifiedFile::open(store, self, VERIFY_BYTES).await?;
        for start in (0..file.size()).step_by(VERIFY_BYTES as usize) {
            file.read(start..file.size().min(start + VERIFY_BYTES)).await?;
        }
        Ok(())
    }
}

pub(in crate::block) struct VerifiedFile {
    store: Arc<dyn ObjectStore>,
    cache: Option<Arc<dyn FileCache>>,
    file: StoredFile,
    version: Version,
    checksums: Option<Arc<Checksums>>,
    outline: Option<Bytes>,
}

impl VerifiedFile {
    /// Opens a file, and returns its tail: at least the last `tail_bytes`, not counting the checksums.
    pub(in crate::block) async fn open(
        store: Arc<dyn ObjectStore>,
        file: StoredFile,
        tail_bytes: u64,
    ) -> Result<(Self, Bytes)> {
        let mut this = Self { store, cache: None, file, version: Version::V1, checksums: None, outline: None };
        let mut range = this.tail_range(tail_bytes.saturating_add(checksums::table_bytes(this.size())));
        if range.is_empty() {
            // Object stores reject empty ranges.
            return Err(this.corrupt("file is empty"));
        }
        let (mut tail, cache) = copies::first_read(&*this.store, &this.file.path, range.clone()).await?;
        this.cache = cache;
        if let Check::Hash(block, position) = &this.file.check {
            if this.cache.as_ref().is_none_or(|cache| cache.verifies_old_blocks()) {
                let checksums = block.checksums(this.copies(), *position).boxed().await?;
                this.checksums = Some(checksums);
            }
        } else {
            let (seal, longer) = match this.read_seal(range.clone(), tail, Origin::Nearest).await {
                Ok(found) => found,
                Err(failure) => this.copies().retry(failure, this.refetch_seal(range.clone())).boxed().await?,
            };
            if let Some(seal) = seal {
                this.version = Version::V2;
                this.checksums = Some(Arc::new(seal.checksums));
                this.outline = Some(seal.outline.into());
            }
            range.start = range.end - longer.len() as u64;
            tail = longer;
        }
        let tail = this.verify_or_refetch(range, tail).await?;
        Ok((this, tail))
    }

    /// The whole chunks that hold the last `len` bytes.
    fn tail_range(&self, len: u64) -> Range<u64> {
        let start = self.size().saturating_sub(len);
        start - start % checksums::chunk_bytes(self.size())..self.size()
    }

    /// Reads the seal from `tail`, the bytes of `range`. Returns a longer tail if that one does not reach the seal.
    async fn read_seal(&self, range: Range<u64>, mut tail: Bytes, origin: Origin) -> Result<(Option<Seal>, Bytes)> {
        self.verify(&range, &tail)?;
        let needed = self.tail_range(Seal::declared_bytes(&tail).filter(|len| *len <= self.size()).unwrap_or(0));
        if needed.start < range.start {
            tail = self.read_once(needed, origin).await?;
        }
        if matches!(self.file.check, Check::SealIfAny) && Seal::declared_bytes(&tail).is_none() {
            return Ok((None, tail));
        }
        match Seal::read(&tail, self.size()) {
            None => Err(self.corrupt("wrong checksum of the footer")),
            seal => Ok((seal, tail)),
        }
    }

    async fn refetch_seal(&self, range: Range<u64>) -> Result<(Option<Seal>, Bytes)> {
        let tail = self.read_once(range.clone(), Origin::Bucket).await?;
        self.read_seal(range, tail, Origin::Bucket).await
    }

    /// Takes the outline that the seal carries.
    pub(in crate::block) fn take_outline(&mut self) -> Option<Bytes> {
        self.outline.take()
    }

    pub(in crate::block) fn stored(&self) -> &StoredFile {
        &self.file
    }

    pub(in crate::block) fn size(&self) -> u64 {
        self.file.size
    }

    /// The version that the file's metadata must declare.
    pub(in crate::block) fn version(&self) -> Version {
        self.version
    }

    pub(in crate::block) fn heap_bytes(&self) -> usize {
        self.checksums.as_ref().map_or(0, |checksums| checksums.heap_bytes())
    }

    /// Builds an [`Error::Corrupt`] for this file.
    pub(in crate::block) fn corrupt(&self, reason: impl ToString) -> Error {
        Error::Corrupt { path: self.file.path.to_string(), reason: reason.to_string() }
    }

    pub(in crate::block) async fn read(&self, range: Range<u64>) -> Result<Bytes> {
        Ok(self.read_ranges(std::slice::from_ref(&range)).await?.swap_remove(0))
    }

    /// Returns the bytes of each range.
    pub(in crate::block) async fn read_ranges(&self, ranges: &[Range<u64>]) -> Result<Vec<Bytes>> {
        let (covering, path) = (self.covering(ranges)?, &self.file.path);
        let mut all = match covering.as_slice() {
            [] => Vec::new(),
            [one] => vec![self.copies().read(path, one.clone(), Origin::Nearest).await?],
            all => self.store.get_ranges(path, all).await.map_err(|source| copies::store_error(path, source))?,
        };
        for ((bytes, read), wanted) in all.iter_mut().zip(covering).zip(ranges) {
            let within = (wanted.start - read.start) as usize..(wanted.end - read.start) as usize;
            *bytes = self.verify_or_refetch(read, std::mem::take(bytes)).await?.slice(within);
        }
        Ok(all)
    }

    /// The ranges that must be read to verify `ranges`.
    fn covering(&self, ranges: &[Range<u64>]) -> Result<Vec<Range<u64>>> {
        if let Some(range) = ranges.iter().find(|range| range.start >= range.end || range.end > self.size()) {
            return Err(self.corrupt(format!("bytes {range:?} are not in the file")));
        }
        Ok(match &self.checksums {
            Some(checksums) => ranges.iter().map(|range| checksums.covering(range)).collect(),
            None => ranges.to_vec(),
        })
    }

    async fn verify_or_refetch(&self, range: Range<u64>, bytes: Bytes) -> Result<Bytes> {
        match self.verify(&range, &bytes) {
            Ok(()) => Ok(bytes),
            Err(failure) => self.copies().retry(failure, self.read_once(range, Origin::Bucket)).boxed().await,
        }
    }

    async fn read_once(&self, range: Range<u64>, origin: Origin) -> Result<Bytes> {
        let bytes = self.copies().read(&self.file.path, range.clone(), origin).await?;
        self.verify(&range, &bytes)?;
        Ok(bytes)
    }

    /// Verifies the length of `bytes`, and their checksums once those are known.
    fn verify(&self, range: &Range<u64>, bytes: &[u8]) -> Result<()> {
        let wanted = range.end - range.start;
        if bytes.len() as u64 != wanted {
            return Err(self.corrupt(format!("requested {wanted} bytes, received {}", bytes.len())));
        }
        let Some(checksums) = &self.checksums else { return Ok(()) };
        checksums.verify(range.start, bytes).map_err(|reason| self.corrupt(reason))
    }

    fn copies(&self) -> Copies<'_> {
        Copies { store: &*self.store, cache: self.cache.as_deref() }
    }
}
