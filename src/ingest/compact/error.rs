//! Compaction errors.
//!
//! *Invariants:* after any error, the commit is either fully applied to the table or not at all.
//!
//! *Not here:* error handling (`compactor`).

use metrolith_catalog::meta;
use metrolith_catalog::store;
use metrolith_model::BlockName;
use metrolith_model::error::{HasKind, Kind};
use metrolith_raft::RaftError;
use metrolith_storage::block;

#[derive(Debug, thiserror::Error)]
pub enum CompactError {
    /// An input block cannot be read. If it is corrupt or missing, it is quarantined: later compactions skip it.
    #[error("block {block}: {source}")]
    Block { block: BlockName, source: block::Error },
    /// The new block cannot be written.
    #[error("write the compacted block: {0}")]
    Write(block::Error),
    #[error("{0}")]
    Store(#[from] store::Error),
    /// A proposal to meta failed, or the wait for this node's replica of meta to catch up.
    #[error("{0}")]
    Raft(#[from] RaftError),
    /// Meta refused the commit.
    #[error("meta refused the compaction commit: {0}")]
    Refused(String),
    /// Reading the table, or the request for its lease, failed.
    #[error("{0}")]
    Meta(metrolith_model::error::Error),
    /// Another job has changed the same blocks, or this node lost the lease.
    #[error("another node is compacting the table")]
    Superseded,
    #[error("the node is stopping")]
    Stopping,
}

impl From<meta::Refusal> for CompactError {
    fn from(refusal: meta::Refusal) -> Self {
        Self::Refused(refusal.to_string())
    }
}

impl HasKind for CompactError {
    fn kind(&self) -> Kind {
        match self {
            Self::Block { source, .. } | Self::Write(source) => source.kind(),
            Self::Store(e) => e.kind(),
            Self::Raft(e) => e.kind(),
            Self::Meta(e) => e.kind(),
            Self::Refused(_) | Self::Superseded | Self::Stopping => Kind::Unavailable,
        }
    }
}
