//! A pool of decoders, so that requests reuse their memory.
//!
//! *Invariants:* the pool keeps only as many decoders as were recently in use at once, and only within its limit. None is
//! larger than [`MAX_POOLED_BYTES`], so a huge request does not pin its memory.
//!
//! *Not here:* how many requests may run at once (`limits::gate`), choosing the limit (`pipeline`).

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::Decoder;

/// Larger decoders are dropped instead of pooled.
const MAX_POOLED_BYTES: usize = 8 << 20;
/// A decoder is freed after a whole such period without use. Senders come back with each scrape interval.
const TRIM_INTERVAL: Duration = Duration::from_mins(1);

/// Clones share the same pool. It has no room until [`Self::maintain`] sets a limit.
#[derive(Clone, Default)]
pub struct DecoderPool {
    decoders: Arc<Mutex<IdleDecoders>>,
    /// For forwarded rows, which are many and small. In one list, every decoder would grow to the size of a request.
    small_decoders: Arc<Mutex<IdleDecoders>>,
}

#[derive(Default)]
struct IdleDecoders {
    /// The most recently used one is last.
    stack: Vec<Decoder>,
    bytes: usize,
    limit: usize,
    /// So many at the bottom of the stack have not been used since `trimmed_at`.
    unused: usize,
    trimmed_at: Duration,
}

impl DecoderPool {
    /// Returns an idle decoder, or a new one.
    pub fn take(&self) -> PooledDecoder {
        PooledDecoder::out_of(&self.decoders)
    }

    /// Like [`Self::take`], for one shard's part of a request.
    pub(crate) fn take_small(&self) -> PooledDecoder {
        PooledDecoder::out_of(&self.small_decoders)
    }

    /// Sets the limit of each list in bytes, and frees the decoders that exceed it or are not needed. `now` is monotonic.
    pub(crate) fn maintain(&self, limit: usize, now: Duration) {
        for idle in [&self.decoders, &self.small_decoders] {
            idle.lock().maintain(limit, now);
        }
    }
}

impl IdleDecoders {
    fn pop(&mut self) -> Option<Decoder> {
        let decoder = self.stack.pop()?;
        self.bytes -= decoder.heap_bytes();
        self.unused = self.unused.min(self.stack.len());
        Some(decoder)
    }

    fn push(&mut self, decoder: Decoder) {
        let bytes = decoder.heap_bytes();
        if bytes <= MAX_POOLED_BYTES && self.bytes + bytes <= self.limit {
            self.bytes += bytes;
            self.stack.push(decoder);
        }
    }

    fn maintain(&mut self, limit: usize, now: Duration) {
        self.limit = limit;
        if now >= self.trimmed_at + TRIM_INTERVAL {
            self.bytes -= self.stack.drain(..self.unused).map(|decoder| decoder.heap_bytes()).sum::<usize>();
            self.unused = self.stack.len();
            self.trimmed_at = now;
        }
        while self.bytes > limit {
            self.pop();
        }
    }
}

/// A decoder that returns to its pool when dropped.
pub struct PooledDecoder {
    decoder: Decoder,
    pool: Arc<Mutex<IdleDecoders>>,
}

impl PooledDecoder {
    fn out_of(pool: &Arc<Mutex<IdleDecoders>>) -> Self {
        let decoder = pool.lock().pop();
        Self { decoder: decoder.unwrap_or_default(), pool: Arc::clone(pool) }
    }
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
        self.decoder.clear();
        self.pool.lock().push(std::mem::take(&mut self.decoder));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool(limit: usize) -> DecoderPool {
        let pool = DecoderPool::default();
        pool.maintain(limit, Duration::ZERO);
        pool
    }

    /// Runs requests of these sizes at once. Returns how many of them got a used decoder.
    fn reused(pool: &DecoderPool, sizes: &[usize]) -> usize {
        let mut decoders = Vec::from_iter(sizes.iter().map(|_| pool.take()));
        let reused = decoders.iter().filter(|decoder| decoder.heap_bytes() > 0).count();
        decoders.iter_mut().zip(sizes).for_each(|(decoder, size)| decoder.batch.labels.reserve_exact(*size));
        reused
    }

    #[test]
    fn requests_do_not_grow_the_decoders_of_forwarded_rows() {
        let pool = pool(10_000);
        pool.take_small().batch.labels.reserve_exact(100);
        pool.take().batch.labels.reserve_exact(9000);
        assert_eq!([pool.take_small(), pool.take()].map(|decoder| decoder.batch.labels.capacity()), [100, 9000]);
    }

    #[test]
    fn keeps_any_number_of_decoders_within_its_limit_but_no_huge_one() {
        let pool = pool(50_000);
        assert_eq!([0; 2].map(|_| reused(&pool, &[1000; 60])), [0, 50]);
        pool.maintain(0, Duration::ZERO);
        pool.maintain(usize::MAX, Duration::ZERO);
        assert_eq!([0; 2].map(|_| reused(&pool, &[MAX_POOLED_BYTES + 1, 1000])), [0, 1]);
        assert_eq!(pool.decoders.lock().bytes, 1000);
    }

    #[test]
    fn frees_the_decoders_of_a_burst_and_keeps_those_of_steady_senders() {
        let pool = pool(50_000);
        reused(&pool, &[1000; 20]);
        for period in 1..=2 {
            assert_eq!(reused(&pool, &[1000; 3]), 3);
            pool.maintain(50_000, TRIM_INTERVAL * period);
        }
        assert_eq!(reused(&pool, &[1000; 20]), 3);
    }
}
