//! Reads on behalf of ingestion and compaction, which have no client.

pub mod stored;
pub(super) mod uncounted;
pub(super) mod unflushed;
