//! One shard: the leader builds entries (`ingester`, `queue`), and every replica applies them (`machine`).

pub mod drop;
pub mod entry;
pub(crate) mod history;
pub mod ingester;
pub mod machine;
pub mod metadata;
pub mod outbox;
pub mod pace;
pub mod propose;
pub(crate) mod queue;
pub mod registry;
pub mod release;
pub mod reply;
mod row_kind;
pub(crate) mod split;
mod tally;
pub(crate) mod totals;

#[cfg(any(test, feature = "testkit"))]
pub use {outbox::apply_arbitrary_update, split::apply_arbitrary_split, totals::apply_arbitrary_totals};
