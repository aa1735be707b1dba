//! Defines [`Querier`]. Its methods are in `heads`, `source` and `lookup`, among others.

use std::sync::Arc;

use super::remote::heads_client::RemoteHeads;
use super::remote::wire::EvaluateRpc;
use super::storage::blocks::BlockReaders;
use crate::config::LiveConfig;
use crate::ingest::Shards;
use crate::meta::{self, Views};
use crate::store::Tables;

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
