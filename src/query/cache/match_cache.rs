//! Caches the series ids that a selector with patterns matches in the heads.
//!
//! A pattern is tested on every value of its label in every shard, which takes longer than reading the few series that
//! it selects. A series keeps its labels, so only those that were created since need testing.
//!
//! *Invariants:* the matches of a cancelled query are never stored, because its patterns stop matching.
//!
//! *Not here:* whether matches still hold (`head::matching`), labels and order (`query::cache::label_cache`).

use std::sync::Arc;

use parking_lot::Mutex;

use super::label_cache::SelectorKey;
use crate::results_cache::lru::Lru;
use metrolith_model::{MatchOp, Matcher};
use metrolith_storage::head::{HeadMatches, HeadReader};

/// Enough for some millions of ids.
const CAPACITY_BYTES: usize = 8 << 20;

/// The matches in each head, in the order in which the heads are read. A part of a remote head has none.
type AllMatches = Arc<[Option<Arc<HeadMatches>>]>;

pub(crate) struct MatchCache(pub(super) Mutex<Lru<SelectorKey, AllMatches>>);

impl Default for MatchCache {
    fn default() -> Self {
        Self(Mutex::new(Lru::new(CAPACITY_BYTES)))
    }
}

impl MatchCache {
    /// Starts a read of all heads; `None` if the index answers `matchers` without a scan.
    pub(crate) fn entry(&self, matchers: &[Matcher], key: impl FnOnce() -> SelectorKey) -> Option<MatchEntry<'_>> {
        let is_pattern = |m: &&Matcher| matches!(m.op, MatchOp::Regex | MatchOp::NotRegex) && !m.matches_everything();
        matchers.iter().filter(is_pattern).find(|m| m.literals().is_none())?;
        let key = key();
        let known = self.0.lock().get(&key).unwrap_or_default();
        Some(MatchEntry { cache: self, key, known, found: Vec::new(), has_changed: false })
    }
}

/// A selector's place in the cache.
pub(crate) struct MatchEntry<'a> {
    cache: &'a MatchCache,
    key: SelectorKey,
    known: AllMatches,
    found: Vec<Option<Arc<HeadMatches>>>,
    has_changed: bool,
}

impl MatchEntry<'_> {
    /// The matches in the next head. The matchers are empty for a part, which has only matching series.
    pub(crate) fn next_head(&mut self, head: &mut HeadReader<'_>, matchers: &[Matcher]) -> Arc<HeadMatches> {
        let known = self.known.get(self.found.len()).and_then(Option::as_ref).filter(|_| !matchers.is_empty());
        let matches = head.matches(matchers, known);
        self.has_changed |= !matchers.is_empty() && known.is_none_or(|known| !Arc::ptr_eq(known, &matches));
        self.found.push((!matchers.is_empty()).then(|| Arc::clone(&matches)));
        matches
    }

    pub(crate) fn store(self, matchers: &[Matcher]) {
        if !self.has_changed || matchers.iter().any(Matcher::is_cancelled) {
            return;
        }
        let bytes = self.key.heap_bytes() + self.found.iter().flatten().map(|matches| matches.bytes()).sum::<usize>();
        // One large selector must not evict all others.
        if bytes <= CAPACITY_BYTES / 8 {
            let evicted = self.cache.0.lock().insert(self.key, self.found.into(), bytes);
            // Free them outside the lock.
            drop(evicted);
        }
    }
}
