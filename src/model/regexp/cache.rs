//! Keeps the patterns that need an automaton, with the states that the regex engine has built for them.
//!
//! Compiling such a pattern takes longer than a small query, and dashboards and rules repeat theirs.
//!
//! *Invariants:* the patterns of each of two generations take at most [`GENERATION_BYTES`]. A pattern that is not used
//! for a whole generation is dropped.
//!
//! *Not here:* compiling (`model::regexp`).

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;

use super::shape::PatternShape;
use super::{Pattern, SyntaxError};

/// About a hundred usual patterns, counted with full caches of states, which few reach.
const GENERATION_BYTES: usize = 16 << 20;

/// One large pattern must not evict all others.
const MAX_PATTERN_BYTES: usize = GENERATION_BYTES / 32;

static PATTERNS: LazyLock<Mutex<Generations>> = LazyLock::new(Mutex::default);

#[derive(Default)]
struct Generations {
    young: HashMap<Box<str>, Arc<Pattern>>,
    young_bytes: usize,
    old: HashMap<Box<str>, Arc<Pattern>>,
}

impl Generations {
    fn get(&mut self, text: &str) -> Option<Arc<Pattern>> {
        if let Some(pattern) = self.young.get(text) {
            return Some(Arc::clone(pattern));
        }
        self.old.remove(text).inspect(|pattern| self.insert(text, pattern))
    }

    fn insert(&mut self, text: &str, pattern: &Arc<Pattern>) {
        let bytes = text.len() + pattern.heap_bytes();
        if bytes > MAX_PATTERN_BYTES {
            return;
        }
        if self.young_bytes + bytes > GENERATION_BYTES {
            (self.old, self.young_bytes) = (std::mem::take(&mut self.young), 0);
        }
        self.young_bytes += bytes;
        self.young.insert(text.into(), Arc::clone(pattern));
    }
}

impl Pattern {
    /// Like [`Pattern::new`], shared with earlier callers.
    pub(crate) fn shared(text: &str) -> Result<Arc<Self>, SyntaxError> {
        if let Some(pattern) = PATTERNS.lock().get(text) {
            return Ok(pattern);
        }
        let pattern = Arc::new(Self::new(text)?);
        if matches!(pattern.shape, PatternShape::Short(_) | PatternShape::Other(_)) {
            PATTERNS.lock().insert(text, &pattern);
        }
        Ok(pattern)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_stays_while_it_is_used() {
        let (mut cache, pattern) = (Generations::default(), Arc::new(Pattern::new("[a-z]+-[0-9]+").unwrap()));
        ["used", "unused"].into_iter().for_each(|text| cache.insert(text, &pattern));
        for n in 0..3 * GENERATION_BYTES / pattern.heap_bytes() {
            cache.insert(&n.to_string(), &pattern);
            assert!(cache.get("used").is_some());
            assert!((cache.young.len() + cache.old.len()) * pattern.heap_bytes() <= 2 * GENERATION_BYTES);
        }
        assert!(cache.get("unused").is_none());
    }
}
