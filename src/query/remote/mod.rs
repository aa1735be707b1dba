//! Reads from peers: parts of the heads that have no replica here, and data files through their disk caches.
//!
//! *Not here:* having peers evaluate a query (`query::pieces`).

mod avoided;
pub mod cache;
pub mod heads_client;
pub mod heads_server;
pub(crate) mod quorum;
pub mod wire;
