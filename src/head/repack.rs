//! Converts sealed float chunks to the columnar encoding, which is smaller and faster to read.
//!
//! *Flow:* take a batch of chunks from the head, convert them without holding its lock, and put them back.
//!
//! *Invariants:* repacking changes no sample and no verdict, so each replica does it on its own, at any time. A chunk
//! that has left the head in the meantime is not put back.
//!
//! *Not here:* the encoding (`chunk::columnar`), when to repack (`node::background`).

use super::core::Head;
use crate::chunk::{Chunk, Error};
use crate::model::Columns;

/// Chunks per batch, after which no further series is added. Taking or returning them takes under a millisecond.
const BATCH_CHUNKS: usize = 1024;

/// Sealed chunks to convert, with the ids of their series.
#[derive(Debug)]
pub struct RepackBatch(Vec<(u32, Chunk)>);

/// Series ids, each with a sealed chunk and its replacement.
#[derive(Debug)]
pub struct RepackedChunks(Vec<(u32, Chunk, Chunk)>);

impl RepackBatch {
    /// Converts the chunks that become smaller.
    pub fn convert(self) -> Result<RepackedChunks, Error> {
        let (mut converted, mut scratch) = (Vec::with_capacity(self.0.len()), Columns::default());
        for (id, chunk) in self.0 {
            converted.extend(chunk.to_columnar(&mut scratch)?.map(|columnar| (id, chunk, columnar)));
        }
        Ok(RepackedChunks(converted))
    }
}

impl Head {
    /// Whether a series has sealed a chunk since it was last in a batch.
    pub fn needs_repacking(&self) -> bool {
        !self.to_repack.is_empty()
    }

    pub fn take_repack_batch(&mut self) -> RepackBatch {
        let (mut chunks, mut taken) = (Vec::new(), 0);
        for id in self.to_repack.iter().take(BATCH_CHUNKS) {
            let sealed = self.series_by_id(id).into_iter().flat_map(|series| &series.sealed);
            chunks.extend(sealed.filter(|s| s.chunk.may_become_columnar()).map(|s| (id, s.chunk.clone())));
            taken += 1;
            if chunks.len() >= BATCH_CHUNKS {
                break;
            }
        }
        self.to_repack.remove_smallest(taken);
        RepackBatch(chunks)
    }

    /// Replaces chunks with their converted form. The caller drops the old ones with `repacked`, outside the lock.
    pub fn put_repacked(&mut self, repacked: &RepackedChunks) {
        for (id, old, new) in &repacked.0 {
            let Some(series) = self.ids.get(*id).and_then(|slot| self.slab.get_mut(slot)) else { continue };
            if let Some(sealed) = series.sealed.iter_mut().find(|sealed| sealed.chunk.is_same(old)) {
                sealed.chunk = new.clone();
                self.series_bytes = self.series_bytes + new.heap_bytes() - old.heap_bytes();
            }
        }
    }
}
