//! On whose behalf a job reads.
//!
//! *Invariants:* a job is started for a reader, and takes it along in its budget. The public methods of `Queries` that
//! take none read without restriction, so `clippy.toml` forbids those that a handler could use.
//!
//! *Not here:* finding the reader of a request (`api::http::restriction`), applying its filter (`federated`).

use std::sync::Arc;

use metrolith_model::LabelFilter;

#[derive(Debug, Clone)]
pub struct Reader {
    /// The dashboard or caller.
    pub name: Option<Arc<str>>,
    pub filter: Option<Arc<LabelFilter>>,
    /// Whether it is another server, for which no further one is asked.
    pub is_server: bool,
    /// Whether its look-ups leave out a remote tenant that cannot be read, with a warning.
    pub skips_servers: bool,
}

impl Reader {
    /// Sees every series of a tenant.
    pub const UNRESTRICTED: Self = Self { name: None, filter: None, is_server: false, skips_servers: false };
}
