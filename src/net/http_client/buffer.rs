//! Bounds the memory of all responses of a client together, for the day on which all targets of a job explode.
//!
//! *Invariants:* a body counts until it is dropped. A small body is never refused, and none waits for another.
//!
//! *Not here:* the limit of a single response (`transport`).

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

const SMALL_BODY_BYTES: usize = 1 << 20;
/// The bodies together may take this many times the limit of one, and at least [`MIN_BUDGET_BYTES`].
const FULL_BODIES: usize = 4;
const MIN_BUDGET_BYTES: usize = 512 << 20;

/// The body of a response.
pub(super) struct Buffer {
    bytes: Vec<u8>,
    /// Of all the client's buffers.
    total_bytes: Arc<AtomicUsize>,
    budget: usize,
}

impl Buffer {
    pub(super) fn new(total_bytes: &Arc<AtomicUsize>, max_body_bytes: usize) -> Self {
        let budget = max_body_bytes.saturating_mul(FULL_BODIES).max(MIN_BUDGET_BYTES);
        Self { bytes: Vec::new(), total_bytes: Arc::clone(total_bytes), budget }
    }

    pub(super) fn push(&mut self, data: &[u8]) -> Result<(), String> {
        self.bytes.extend_from_slice(data);
        let total = self.total_bytes.fetch_add(data.len(), Ordering::Relaxed) + data.len();
        if self.bytes.len() > SMALL_BODY_BYTES && total > self.budget {
            return Err(format!("too many large responses at once: together they exceed {} bytes", self.budget));
        }
        Ok(())
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        self.total_bytes.fetch_sub(self.bytes.len(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_bodies_fail_and_only_while_the_budget_is_used_up() {
        let total = Arc::new(AtomicUsize::new(MIN_BUDGET_BYTES - 2 * SMALL_BODY_BYTES));
        let read = |bytes: usize| {
            let mut buffer = Buffer::new(&total, bytes);
            buffer.push(&vec![0; bytes]).map(|()| buffer)
        };
        let first = read(2 * SMALL_BODY_BYTES).unwrap();
        assert!(read(SMALL_BODY_BYTES).is_ok() && read(SMALL_BODY_BYTES + 1).is_err());
        drop(first);
        assert!(read(2 * SMALL_BODY_BYTES).is_ok());
    }
}
