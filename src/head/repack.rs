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
        let mut chunks = Vec::new();
        for _ in 0..BATCH_CHUNKS {
            let Some((id, from)) = self.to_repack.pop_first() else { break };
            let sealed = self.series_by_id(id).into_iter().flat_map(|series| &series.sealed).map(|s| &s.chunk);
            // Earlier chunks were in an earlier batch. Those that did not become smaller are not tried again.
            let new = sealed.filter(|chunk| chunk.first_t() >= from && chunk.may_become_columnar());
            chunks.extend(new.map(|chunk| (id, chunk.clone())));
            if chunks.len() >= BATCH_CHUNKS {
                break;
            }
        }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::head::HeadOptions;
    use crate::model::time::WINDOW_MS;
    use crate::model::{Labels, TenantId};

    #[test]
    fn a_chunk_that_stays_as_it_is_is_in_one_batch_only() {
        let mut head = Head::new(HeadOptions::default(), 0);
        let id = head.get_or_create(&TenantId::anonymous(), 1, Labels::from_pairs([("a", "b")]).canonical());
        let mut batches = Vec::new();
        for windows in [0..2, 2..5, 5..6] {
            for t in windows.flat_map(|window| [window * WINDOW_MS, window * WINDOW_MS + 1]) {
                head.append_float(id, t, 1.0, 0, i64::MAX);
            }
            let RepackBatch(chunks) = head.take_repack_batch();
            batches.push(chunks.iter().map(|(_, chunk)| chunk.first_t() / WINDOW_MS).collect::<Vec<_>>());
        }
        assert_eq!(batches, [vec![0], vec![1, 2, 3], vec![4]]);
    }
}
