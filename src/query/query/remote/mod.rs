//! Reads from peers: parts of the heads that have no replica here, and data files through their disk caches.
//!
//! *Not here:* having peers evaluate a query (`query::pieces`).

mod avoided;
#[doc(hidden)]
pub mod cache;
pub mod heads_client;
#[doc(hidden)]
pub mod heads_server;
pub(crate) mod quorum;
pub mod wire;

#[doc(hidden)]
pub use crate::query::compat::in_remote::*;
