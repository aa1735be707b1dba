//! Defines [`Querier`]. Its methods are in `heads`, `source` and `lookup`, among others.

use std::sync::Arc;

use crate::remote::heads_client::RemoteHeads;
use crate::remote::wire::EvaluateRpc;
use crate::storage::blocks::BlockReaders;
use metrolith_catalog::meta::{self, Views};
use metrolith_catalog::store::Tables;
use metrolith_config::LiveConfig;
use metrolith_ingest::Shards;

/// Reads local heads, remote heads and blocks.
#[derive(metrolith_macros::SendSync)]
pub struct Querier {
    /// Shards with a local replica.
    pub shards: Shards,
    pub tables: Arc<Tables>,
    /// Local view of meta, with the committed table versions.
    pub meta: Views,
    /// Catches up with meta before each read. Without it, reads use the local view as it is.
    pub meta_barrier: Option<meta::MetaBarrier>,
    pub blocks: BlockReaders,
    /// Provides tenant limits, such as how late samples may arrive.
    pub config: LiveConfig,
    /// The heads of other nodes.
    pub remote: RemoteHeads,
    /// Sends shares of queries to other nodes. Without it, all evaluation is local.
    pub evaluate: Option<EvaluateRpc>,
}
