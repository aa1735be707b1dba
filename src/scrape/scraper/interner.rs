//! Shares equal values between targets: the replicas of a program mostly expose the same series and metadata.
//!
//! *Invariants:* a value lives only as long as a target uses it. Values are hashed and compared outside the lock.
//!
//! *Not here:* the values (`cache`, `metadata`).

use std::hash::{BuildHasher, Hash};
use std::sync::{Arc, Weak};

use foldhash::fast::FixedState;
use hashbrown::HashMap;
use parking_lot::Mutex;

pub(super) struct Interner<T: ?Sized>(Mutex<HashMap<u64, Weak<T>, FixedState>>);

impl<T: ?Sized> Default for Interner<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T: ?Sized + Hash + Eq> Interner<T> {
    /// Returns an equal value that is in use already, or else this one.
    pub(super) fn intern(&self, value: Arc<T>) -> Arc<T> {
        let hash = FixedState::default().hash_one(&value);
        let known = self.0.lock().get(&hash).and_then(Weak::upgrade);
        if let Some(known) = known.filter(|known| *known == value) {
            return known;
        }
        let mut values = self.0.lock();
        if values.len() == values.capacity() {
            values.retain(|_, value| value.strong_count() > 0);
        }
        values.insert(hash, Arc::downgrade(&value));
        value
    }
}
