//! Decides which reads of many blocks are cached as a whole, and under which key.
//!
//! A small read costs more per block than per sample.
//! Dashboards repeat their selectors, so the second read of the same blocks keeps what it finds in all of them.
//!
//! *Invariants:* a key names every block by its files, which are immutable, so no entry is ever stale. Blocks with
//! pending deletes are not cached. If building an entry fails, the caller reads as if there were no cache.
//!
//! *Not here:* the entries (`query::cache::flushed`), eviction (`block::read::pieces`).

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;

use crate::jobs::budget::QueryBudget;
use crate::jobs::charge::allowance;
use crate::rule::{RuleQuery, with_rule};
use crate::storage::blocks::BlockReaders;
use metrolith_catalog::store::catalog::Block;
use metrolith_model::Matcher;
use metrolith_model::error::Error;
use metrolith_model::work_limit;
use metrolith_storage::block::{Piece, PieceKey};

/// An entry that could not be built is tried again after this many reads.
const RETRY_INTERVAL: usize = 64;

/// An entry needs more than the read that builds it, and a rule must hardly wait for the bucket for that.
const BUCKET_TIMEOUT: Duration = Duration::from_millis(100);

/// Building an entry takes more memory than the entry.
const WORKING_MEMORY_FACTOR: u64 = 4;

/// The key of a selector in `blocks`; `None` if they cannot be cached.
pub(super) fn key_of(blocks: &[Arc<Block>], matchers: &[Matcher]) -> Option<PieceKey> {
    if blocks.is_empty() || blocks.iter().any(|block| block.has_pending_deletes()) {
        return None;
    }
    let files = blocks.iter().filter_map(|block| block.files.first());
    Some(PieceKey::of_files(files.map(|file| &file.key)).with_matchers(matchers))
}

impl BlockReaders {
    /// The entry at `key`, which `build` makes when it is asked for again. `build` gets a budget of its own.
    pub(crate) async fn repeated<'a, T: Piece>(
        &self,
        key: PieceKey,
        budget: &QueryBudget,
        build: impl FnOnce(QueryBudget) -> BoxFuture<'a, Result<Option<T>, Error>>,
    ) -> Option<Arc<T>> {
        if let Some(entry) = self.cache.get(key.clone()) {
            return Some(entry);
        }
        if self.probe.is_silent_for(BUCKET_TIMEOUT) {
            return None;
        }
        // A build that was given up would not be tried again soon.
        work_limit::give_up();
        if self.cache.count_miss(key.clone()) % RETRY_INTERVAL != 1 {
            return None;
        }
        let limit = (WORKING_MEMORY_FACTOR * self.max_entry_bytes() as u64).min(allowance(budget, 0));
        let mark = RuleQuery::current().map(|_| RuleQuery::new(BUCKET_TIMEOUT));
        let built = with_rule(mark, build(budget.with_own_limit(limit))).await;
        // A cancelled regex matcher returns unreliable matches.
        match budget.check().and(built) {
            Ok(entry) => entry.map(|entry| self.cache.insert(key, entry)),
            Err(e) => {
                tracing::debug!(error = %e, "cannot cache a repeated read of blocks");
                None
            }
        }
    }

    /// One large selector must not evict all others.
    pub(super) fn max_entry_bytes(&self) -> usize {
        self.cache.max_piece_bytes() / 4
    }
}
