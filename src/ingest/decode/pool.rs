//! A pool of decoders, so that requests reuse their memory.
//!
//! *Invariants:* the pool keeps at most `max_idle` decoders, none larger than [`MAX_POOLED_BYTES`], so a huge request
//! does not pin its memory.
//!
//! *Not here:* how many requests may run at once (`api`).

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use parking_lot::Mutex;

use super::Decoder;

/// Larger decoders are dropped instead of pooled.
const KEEP_BYTES: usize = 8 << 20;

/// Clones share the same pool.
#[derive(Clone)]
pub struct DecoderPool {
    waiting: Arc<Mutex<Vec<Decoder>>>,
    idle: usize,
}

impl DecoderPool {
    pub fn new(idle: usize) -> Self {
        Self { waiting: Arc::default(), idle }
    }

    /// Returns an idle decoder, or a new one.
    pub fn take(&self) -> PooledDecoder {
        let decoder = self.waiting.lock().pop().unwrap_or_default();
        PooledDecoder { decoder, pool: self.clone() }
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
        if decoder.heap_bytes() > KEEP_BYTES {
            return;
        }
        decoder.clear();
        let mut waiting = self.pool.waiting.lock();
        if waiting.len() < self.pool.idle {
            waiting.push(decoder);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_no_more_than_it_should() {
        let pool = DecoderPool::new(1);
        let (a, b) = (pool.take(), pool.take());
        drop((a, b));
        assert_eq!(pool.waiting.lock().len(), 1);
        let mut big = pool.take();
        big.batch.labels.reserve(KEEP_BYTES + 1);
        drop(big);
        assert_eq!(pool.waiting.lock().len(), 0);
    }
}
