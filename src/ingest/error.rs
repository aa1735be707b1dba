//! Errors of the write path, as opposed to rejections of individual samples.
//!
//! *Invariants:* no part of a failed request is acknowledged. Samples that it did store are not duplicated by a retry.
//!
//! *Not here:* rejected samples (`ingest::outcome`).

use std::time::Duration;

use crate::decode::DecodeError;
use metrolith_catalog::store;
use metrolith_model::chunk;
use metrolith_model::codec::Malformed;
use metrolith_model::error::{Error, HasKind, Kind};
use metrolith_model::{NodeId, ShardId};
use metrolith_raft::RaftError;
use metrolith_storage::block;

/// Why a request or a flush failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum IngestError {
    /// The body is not a valid write request.
    #[error("decode request: {0}")]
    Decode(String, Kind),
    /// The node is over a memory or backlog limit.
    #[error("{0}")]
    Overloaded(String),
    /// The tenant exceeded a rate limit.
    #[error("rate of {what} exceeds {setting} ({per_second} per second): retry in {wait_s} s")]
    RateLimited {
        /// Either `"samples"` or `"requests"`.
        what: &'static str,
        /// Name of the limit's setting.
        setting: &'static str,
        per_second: f64,
        /// Seconds until a retry can be admitted.
        wait_s: u64,
        /// Whether to respond with 429 instead of the retryable 503.
        respond_with_429: bool,
    },
    /// The shard's Raft group failed to append the entry.
    #[error("append to the log: {0}")]
    Raft(#[from] RaftError),
    /// On every attempt, a flush removed series after their ids were looked up and before the entry was applied.
    #[error("append to shard {shard}: {series} series were repeatedly retired by flushes, retry the request")]
    SeriesRetired { shard: ShardId, series: usize },
    /// A shard's reply could not be decoded.
    #[error("decode shard reply: {0}")]
    Reply(Malformed),
    /// A block could not be written.
    #[error("write a block: {0}")]
    Block(String, Kind),
    /// A bucket operation failed.
    #[error("bucket: {0}")]
    Bucket(String, Kind),
    /// No leader of the shard accepted the rows in time.
    #[error("append to shard {shard}: not accepted within {waited:.0?} after {attempts} attempts, last error: {last}")]
    AppendTimeout {
        shard: ShardId,
        /// The setting `write.timeout`.
        waited: Duration,
        /// Failed attempts, including repeated ones to the same node.
        attempts: u32,
        /// The node and error of the last attempt.
        last: String,
    },
    /// The shard's leader rejected the rows permanently.
    #[error("append to shard {shard} on node {node}: {reason}")]
    Refused {
        shard: ShardId,
        /// The node that leads the shard.
        node: NodeId,
        reason: String,
    },
    /// There is no shard map on this node yet.
    #[error("this node has no shard map yet")]
    NoShards,
    /// A request to meta failed.
    #[error("request to meta failed: {0}")]
    Meta(Error),
    /// Meta refused the commit of a flush.
    #[error("commit a flush of shard {shard}: {reason}")]
    Commit { shard: ShardId, reason: String },
    /// The tenant's stored samples, which determine whether a sample is too old, could not be read.
    #[error("read the tenant's stored samples: {0}")]
    ReadStored(Error),
    /// The HA tracker could not determine the elected replica.
    #[error("elect an HA replica: {0}")]
    Election(Error),
    /// Samples too old for the heads could not be written to the bucket.
    #[error("{0}")]
    History(String),
    /// Samples appear to be in the future, and this node has not yet compared its clock with the other nodes.
    #[error("this node is still comparing its clock with the others")]
    ClockNotCompared,
    /// The local clock is probably wrong and would cause valid samples to be rejected.
    #[error(
        "the samples of {senders} senders are {seconds} s ahead of this machine's clock, which is probably wrong: correct it"
    )]
    ClockSkewed {
        /// The number of senders that are ahead by about the same amount.
        senders: usize,
        /// How far the senders are ahead.
        seconds: i64,
    },
    /// The shard's epoch has ended: the rows belong to shards of the next.
    #[error("the shard no longer accepts samples: its epoch has ended")]
    Sealed,
    /// Some rows are new series that a split sends to other shards. The rest may be stored.
    #[error("the shard has split, and takes no more of these series")]
    Split,
    /// The rows belong to shards that meta has not named in time.
    #[error("this node has not learnt of the newest shards: check that a majority of the nodes is reachable")]
    StaleShardMap,
    /// The node is shutting down.
    #[error("the node is stopping")]
    Stopping,
}

impl IngestError {
    /// Seconds after which the sender should retry, if known.
    pub fn retry_after_s(&self) -> Option<u64> {
        if let Self::RateLimited { wait_s, .. } = self { Some(*wait_s) } else { None }
    }
}

impl HasKind for IngestError {
    fn kind(&self) -> Kind {
        match self {
            Self::Decode(_, kind) | Self::Block(_, kind) | Self::Bucket(_, kind) => *kind,
            Self::RateLimited { respond_with_429: true, .. } => Kind::Limited,
            Self::RateLimited { .. } => Kind::Unavailable,
            Self::Raft(e) => e.kind(),
            Self::Meta(e) => e.kind(),
            // The sender should retry, regardless of the underlying cause.
            Self::ReadStored(_) | Self::History(_) | Self::ClockNotCompared | Self::ClockSkewed { .. } => {
                Kind::Unavailable
            }
            Self::Overloaded(_) | Self::SeriesRetired { .. } | Self::Commit { .. } | Self::Stopping => {
                Kind::Unavailable
            }
            Self::Election(e) => e.kind(),
            Self::AppendTimeout { .. } | Self::NoShards | Self::StaleShardMap => Kind::Unavailable,
            Self::Sealed | Self::Split => Kind::Unavailable,
            Self::Refused { .. } => Kind::Invalid,
            Self::Reply(_) => Kind::Internal,
        }
    }
}

impl From<DecodeError> for IngestError {
    fn from(e: DecodeError) -> Self {
        Self::Decode(e.to_string(), e.kind())
    }
}

impl From<block::Error> for IngestError {
    fn from(e: block::Error) -> Self {
        Self::Block(e.to_string(), e.kind())
    }
}

impl From<chunk::Error> for IngestError {
    fn from(e: chunk::Error) -> Self {
        Self::Block(e.to_string(), e.kind())
    }
}

impl From<store::Error> for IngestError {
    fn from(e: store::Error) -> Self {
        Self::Bucket(e.to_string(), e.kind())
    }
}
