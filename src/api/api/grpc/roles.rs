//! The write and read paths that the service gains during start-up.

use std::sync::Arc;

use crate::ingest::Ingest;
use crate::ingest::delete::Deleter;
use crate::query::{HeadServer, Queries};
use crate::store::CachedStore;

/// Components that become available later in start-up.
pub struct Roles {
    pub ingest: Arc<Ingest>,
    pub deleter: Arc<Deleter>,
    pub heads: HeadServer,
    pub queries: Arc<Queries>,
    /// `None` unless the node shares its block cache.
    pub shared_cache: Option<CachedStore>,
}
