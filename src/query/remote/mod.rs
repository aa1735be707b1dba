//! Work that a query gives to peers: they return parts of their heads, or evaluate fragments of the query, either for
//! shards without a local replica or because the query is large (`routing`).
//! `cache` reads data files through the disk caches of peers.

mod avoided;
pub(crate) mod cache;
mod dispatch;
mod estimate;
pub(crate) mod fragments_client;
pub(crate) mod fragments_server;
pub mod heads_client;
pub(crate) mod heads_server;
mod leaves;
pub(crate) mod quorum;
mod rounds;
mod routing;
mod steps;
pub mod wire;

#[doc(hidden)]
pub use crate::query::compat::in_remote::*;
