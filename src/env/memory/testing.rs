//! A memory budget whose resident memory a test sets.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use super::{Memory, Need, Resident};

#[derive(Debug, Default)]
pub(super) struct Pages {
    pub used: AtomicUsize,
    pub freed: AtomicUsize,
}

impl Resident for Pages {
    fn bytes(&self) -> usize {
        self.used.load(Relaxed) + self.freed.load(Relaxed)
    }

    fn release_unused(&self) {
        self.freed.store(0, Relaxed);
    }
}

/// A node of 256 MiB that has room for so many bytes of `need`.
pub fn with_room(bytes: usize, need: Need) -> Memory {
    let used = ((256 - 10 * need as usize) << 20) - bytes;
    Memory::new(256 << 20, Arc::new(Pages { used: used.into(), ..Pages::default() }))
}
