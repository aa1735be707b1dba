//! Reads on behalf of ingestion and compaction, which have no client.

pub mod stored;
pub(crate) mod uncounted;
pub(crate) mod unflushed;
