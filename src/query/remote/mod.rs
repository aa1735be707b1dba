//! Reads of shards without a local replica: peers return parts of their heads, or evaluate fragments of the query.

pub mod fragments_client;
pub mod fragments_server;
pub mod heads_client;
pub mod heads_server;
pub(crate) mod quorum;
pub mod wire;
