//! Reads of shards without a local replica: peers return parts of their heads, or evaluate fragments of the query.
//! `cache` reads data files through the disk caches of peers.

mod avoided;
pub(crate) mod cache;
pub(crate) mod fragments_client;
pub(crate) mod fragments_server;
pub mod heads_client;
pub(crate) mod heads_server;
pub(crate) mod quorum;
pub mod wire;

#[doc(hidden)]
pub use crate::query::compat::in_remote::*;
