//! One shard: the leader builds entries (`ingester`, `queue`), and every replica applies them (`machine`).

pub mod entry;
pub mod histogram_codec;
pub mod ingester;
pub mod machine;
pub mod queue;
pub mod registry;
pub mod reply;
