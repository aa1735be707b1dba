//! Caches of what selectors find.
//!
//! | Cache | Holds | Key | Size | Invalidation |
//! |---|---|---|---|---|
//! | `match_cache` | ids that patterns match in heads | tenant, matchers, shards | 8 MiB | newer series are tested too |
//! | `label_cache` | labels and order of those series | the same | 32 MiB | replaced if other series match |
//! | `flushed` | series and samples from blocks | files, matchers, span | shared | none: files are immutable |
//! | `selections` | series read by a batch of rules | request, read mode | its budget | dropped with the batch |
//!
//! *Shared* is the block readers' cache of decoded pieces. `repeated` admits an entry to it on the second read.
//!
//! *Invariants:* an answer is the same with a cache as without.
//!
//! *Not here:* results (`query::results_cache`), pieces of blocks (`block::read::pieces`), their bytes
//! (`store::cache`).

mod flushed;
pub(crate) mod label_cache;
mod match_cache;
mod repeated;
pub(crate) mod selections;
