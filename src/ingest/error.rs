//! What can go wrong on the way of a sample, beyond samples that are refused.
//!
//! *Invariants:* nothing of a request that failed with one of these was acknowledged; what of it was stored is stored
//! once, also when the sender repeats it.
//!
//! *Not here:* refused samples (`ingest::outcome`).

use std::time::Duration;

use super::codec::Malformed;
use super::decode::DecodeError;
use crate::error::{Error, HasKind, Kind};
use crate::model::{NodeId, ShardId};
use crate::raft::RaftError;
use crate::{block, chunk, store};

/// Why a request or a flush failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum IngestError {
    /// The body is no write request.
    #[error("decode request: {0}")]
    Decode(String, Kind),
    /// The node is over a limit of memory or backlog.
    #[error("{0}")]
    Overloaded(String),
    /// A tenant is over a rate of its limits.
    #[error("{what} come faster than {setting} ({per_second} a second): send again in {wait_s} s")]
    TooFast {
        /// What comes too fast.
        what: &'static str,
        /// The limit.
        setting: &'static str,
        /// What it allows.
        per_second: f64,
        /// When there will be room, seconds.
        wait_s: u64,
        /// Whether the answer is to be 429.
        is_final: bool,
    },
    /// The shard's group could not take it.
    #[error("append to the log: {0}")]
    Raft(#[from] RaftError),
    /// Series kept being retired while they were appended to.
    #[error("append to shard {shard}: {series} series did not settle, repeat the request")]
    Unsettled {
        /// Which shard.
        shard: ShardId,
        /// How many series.
        series: usize,
    },
    /// A shard answered what cannot be read.
    #[error("read the answer of a shard: {0}")]
    Reply(Malformed),
    /// A block could not be written.
    #[error("write a block: {0}")]
    Block(String, Kind),
    /// The bucket refused.
    #[error("bucket: {0}")]
    Bucket(String, Kind),
    /// No leader of a shard took its rows in time.
    #[error("append to shard {shard}: not taken within {waited:?}, tried {attempts} times, last {last}")]
    NotTaken {
        /// Which shard.
        shard: ShardId,
        /// The setting `write.timeout`.
        waited: Duration,
        /// How many nodes were asked, each time it was asked.
        attempts: u32,
        /// What was tried last, and what came of it.
        last: String,
    },
    /// The leader of a shard refused its rows, and would again.
    #[error("append to shard {shard} on node {node}: {reason}")]
    Refused {
        /// Which shard.
        shard: ShardId,
        /// Its leader.
        node: NodeId,
        /// What it said.
        reason: String,
    },
    /// There is no shard map on this node yet.
    #[error("this node does not know the shards yet")]
    NoShards,
    /// Meta could not be asked.
    #[error("ask meta: {0}")]
    Meta(Error),
    /// Meta refused the commit of a flush.
    #[error("commit a flush of shard {shard}: {reason}")]
    Commit {
        /// Which shard.
        shard: ShardId,
        /// Meta's words.
        reason: String,
    },
    /// The newest sample of the tenant, by which late ones are told, could not be read.
    #[error("read what is stored of the tenant: {0}")]
    Stored(Error),
    /// It is not known whether the samples of a replica of senders count.
    #[error("elect a replica: {0}")]
    Election(Error),
    /// Samples older than heads take could not be written to the bucket.
    #[error("{0}")]
    History(String),
    /// Only the clock of this node says that samples are from the future.
    #[error("this node is still comparing its clock with the others")]
    ClockNotCompared,
    /// The clock of this machine is probably wrong, and right samples would be refused by it.
    #[error(
        "the samples of {senders} senders are {seconds} s ahead of the clock of this machine, which is probably wrong: set it"
    )]
    ClockDoubted {
        /// How many senders agree.
        senders: usize,
        /// By how much.
        seconds: i64,
    },
    /// The shard's epoch has ended: the rows belong to shards of the next.
    #[error("the shard takes no samples anymore, its epoch has ended")]
    Ended,
    /// The node is shutting down.
    #[error("the node is stopping")]
    Stopping,
}

impl IngestError {
    /// When a sender is to come again, seconds, where that is known.
    pub fn retry_after_s(&self) -> Option<u64> {
        if let Self::TooFast { wait_s, .. } = self { Some(*wait_s) } else { None }
    }
}

impl HasKind for IngestError {
    fn kind(&self) -> Kind {
        match self {
            Self::Decode(_, kind) | Self::Block(_, kind) | Self::Bucket(_, kind) => *kind,
            Self::TooFast { is_final: true, .. } => Kind::Limited,
            Self::TooFast { .. } => Kind::Unavailable,
            Self::Raft(e) => e.kind(),
            Self::Meta(e) => e.kind(),
            // A sender is to come again, whatever kept this node from knowing.
            Self::Stored(_) | Self::History(_) | Self::ClockNotCompared | Self::ClockDoubted { .. } => {
                Kind::Unavailable
            }
            Self::Overloaded(_) | Self::Unsettled { .. } | Self::Commit { .. } | Self::Stopping => Kind::Unavailable,
            Self::Election(e) => e.kind(),
            Self::NotTaken { .. } | Self::NoShards | Self::Ended => Kind::Unavailable,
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
