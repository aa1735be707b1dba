//! A pool of decoders, so that requests reuse their memory.
//!
//! *Invariants:* the pool keeps at most `max_idle` decoders of each size, none larger than [`MAX_POOLED_BYTES`], so a
//! huge request does not pin its memory.
//!
//! *Not here:* how many requests may run at once (`api`).

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use parking_lot::Mutex;

use super::Decoder;
use metrolith_env::memory::Memory;

/// Larger decoders are dropped instead of pooled.
const MAX_POOLED_BYTES: usize = 8 << 20;
const MAX_IDLE: usize = 16;

/// Clones share the same pool.
#[derive(Clone)]
pub struct DecoderPool {
    decoders: Arc<Mutex<Vec<Decoder>>>,
    /// For forwarded rows, which are many and small. In one list, every decoder would grow to the size of a request.
    small_decoders: Arc<Mutex<Vec<Decoder>>>,
    max_idle: usize,
}

impl DecoderPool {
    pub fn new(max_idle: usize) -> Self {
        Self { decoders: Arc::default(), small_decoders: Arc::default(), max_idle }
    }

    pub fn within(memory: &Memory) -> Self {
        Self::new(memory.buffer_bytes(MAX_IDLE * MAX_POOLED_BYTES) / MAX_POOLED_BYTES)
    }

    /// Returns an idle decoder, or a new one.
    pub fn take(&self) -> PooledDecoder {
        let decoder = self.decoders.lock().pop().unwrap_or_default();
        PooledDecoder { decoder, pool: self.clone() }
    }

    /// Like [`Self::take`], for one shard's part of a request.
    pub(crate) fn take_small(&self) -> PooledDecoder {
        Self { decoders: Arc::clone(&self.small_decoders), ..self.clone() }.take()
    }
}

/// A decoder that returns to its pool when dropped.
pub struct PooledDecoder {
    decoder: Decoder,
    pool: DecoderPool,
}

impl Deref for PooledDecoder {
    type Target = Decoder;

    fn deref(&self) -> &Decoder {
        &self.decoder
    }
}

impl DerefMut for PooledDecoder {
    fn deref_mut(&mut self) -> &mut Decoder {
        &mut self.decoder
    }
}

impl Drop for PooledDecoder {
    fn drop(&mut self) {
        let mut decoder = std::mem::take(&mut self.decoder);
        if decoder.heap_bytes() > MAX_POOLED_BYTES {
            return;
        }
        decoder.clear();
        let mut decoders = self.pool.decoders.lock();
        if decoders.len() < self.pool.max_idle {
            decoders.push(decoder);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_do_not_grow_the_decoders_of_forwarded_rows() {
        let pool = DecoderPool::new(2);
        pool.take_small().batch.labels.reserve_exact(100);
        pool.take().batch.labels.reserve_exact(9000);
        assert_eq!([pool.take_small(), pool.take()].map(|decoder| decoder.batch.labels.capacity()), [100, 9000]);
    }

    #[test]
    fn drops_surplus_and_oversized_decoders() {
        let pool = DecoderPool::new(1);
        let (a, b) = (pool.take(), pool.take());
        drop((a, b));
        assert_eq!(pool.decoders.lock().len(), 1);
        let mut big = pool.take();
        big.batch.labels.reserve(MAX_POOLED_BYTES + 1);
        drop(big);
        assert_eq!(pool.decoders.lock().len(), 0);
    }
}
