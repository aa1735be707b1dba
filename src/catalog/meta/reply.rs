//! Meta's replies to commands, including the reasons for rejection.
//!
//! ```text
//! reply    version (1) | kind | fields        kinds: 1 done, 2 committed, 3 refused, 4 joined, 5 leased
//! ```
//!
//! *Invariants:* a rejected command changes nothing. Users see the error text, so it names the affected object.
//!
//! *Not here:* the rules (`state`).

use bytes::Bytes;

use super::codec::{FieldWriter, MetaDecodeError};
use super::command::{VERSION, open};
use metrolith_model::error::{HasKind, Kind};
use metrolith_model::{NodeId, TenantId};
use metrolith_raft::{GroupId, ReplicaId};

/// Meta's reply to a proposal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MetaReply {
    /// The command took effect.
    Done,
    /// The commit is part of the listed table versions.
    Committed(Committed),
    /// The command was rejected and changed nothing.
    Refused(Refusal),
    /// The node belongs to the cluster.
    Joined {
        node: NodeId,
        /// The node's replica of the meta group.
        meta_replica: ReplicaId,
    },
    /// The lease was granted with this fencing token, which exceeds all earlier ones.
    Leased(u64),
}

/// The table versions that contain a commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Committed {
    /// One version per tenant, in the commit's order. Each writer numbers its commits, and meta remembers only its
    /// last. A retry of an earlier commit may therefore get a later version than the one that it created.
    pub versions: Vec<(TenantId, u64)>,
    /// Whether the commit had already been applied.
    pub repeat: bool,
}

/// The reason why meta rejected a command.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The entry is malformed or inconsistent.
    #[error("entry cannot be applied: {0}")]
    Invalid(String),
    /// There is no cluster yet.
    #[error("the cluster is not initialised")]
    NotInitialised,
    /// The command names another cluster; holds the id of this one.
    #[error("the cluster is initialised as {0}")]
    OtherCluster(String),
    /// The upload began this many milliseconds before the commit. The sweep may have deleted its files, so they must
    /// be uploaded again.
    #[error("the upload began {0} ms before the commit, so its files may have been deleted as orphans")]
    UploadTooOld(u64),
    /// A retry names a table that the original commit with this sequence number did not.
    #[error("commit was already applied without the table of tenant {0}")]
    NotARepeat(String),
    /// Too many commits are waiting to be copied to the bucket.
    #[error("{0} bytes of commits are waiting to be copied to the bucket")]
    Backlog(u64),
    /// Too many commits of one table are waiting to be copied to the bucket.
    #[error(
        "{bytes} bytes of commits to the table of tenant {tenant} are waiting to be copied to the bucket: \
         did another tool write into its log? See \"A table that another tool wrote\" in docs/backup.md"
    )]
    TableBacklog { tenant: String, bytes: u64 },
    /// The command was based on an outdated state and must be recomputed.
    #[error("the placement of {} was changed concurrently", .0.name())]
    Stale(GroupId),
    /// The current state of the cluster does not allow the command.
    #[error("{0}")]
    Conflict(String),
    #[error("node {0} is not part of the cluster")]
    UnknownNode(NodeId),
    /// Another node holds the lease, and it has not expired.
    #[error("node {0} holds the lease")]
    LeaseHeld(NodeId),
}

impl HasKind for Refusal {
    fn kind(&self) -> Kind {
        match self {
            Self::Invalid(_) | Self::NotARepeat(_) => Kind::Internal,
            Self::NotInitialised
            | Self::UploadTooOld(_)
            | Self::Backlog(_)
            | Self::TableBacklog { .. }
            | Self::Stale(_)
            | Self::LeaseHeld(_) => Kind::Unavailable,
            Self::OtherCluster(_) | Self::Conflict(_) => Kind::Invalid,
            Self::UnknownNode(_) => Kind::NotFound,
        }
    }
}

impl MetaReply {
    pub fn encode(&self) -> Bytes {
        let mut w = FieldWriter::default();
        w.number(VERSION);
        match self {
            Self::Done => {
                w.number(1);
            }
            Self::Committed(committed) => {
                w.number(2).number(u64::from(committed.repeat)).number(committed.versions.len() as u64);
                for (tenant, version) in &committed.versions {
                    w.text(tenant.as_str()).number(*version);
                }
            }
            Self::Refused(refusal) => {
                w.number(3);
                match refusal {
                    Refusal::Invalid(reason) => w.number(1).text(reason),
                    Refusal::NotInitialised => w.number(2),
                    Refusal::OtherCluster(id) => w.number(3).text(id),
                    Refusal::UploadTooOld(ms) => w.number(4).number(*ms),
                    Refusal::NotARepeat(tenant) => w.number(5).text(tenant),
                    Refusal::Backlog(bytes) => w.number(6).number(*bytes),
                    Refusal::Stale(group) => w.number(7).number(group.0),
                    Refusal::Conflict(reason) => w.number(8).text(reason),
                    Refusal::UnknownNode(node) => w.number(9).number(node.0),
                    Refusal::LeaseHeld(node) => w.number(10).number(node.0),
                    Refusal::TableBacklog { tenant, bytes } => w.number(11).text(tenant).number(*bytes),
                };
            }
            Self::Joined { node, meta_replica } => {
                w.number(4).number(node.0).replica(Some(*meta_replica));
            }
            Self::Leased(fence) => {
                w.number(5).number(*fence);
            }
        }
        w.0.into()
    }

    pub fn decode(bytes: &Bytes) -> Result<Self, MetaDecodeError> {
        let mut r = open(bytes)?;
        let reply = match r.number()? {
            1 => Self::Done,
            2 => {
                let repeat = r.number()? != 0;
                let mut versions = Vec::new();
                for _ in 0..r.count()? {
                    versions.push((r.tenant()?, r.number()?));
                }
                Self::Committed(Committed { versions, repeat })
            }
            3 => Self::Refused(match r.number()? {
                1 => Refusal::Invalid(r.text()?),
                2 => Refusal::NotInitialised,
                3 => Refusal::OtherCluster(r.text()?),
                4 => Refusal::UploadTooOld(r.number()?),
                5 => Refusal::NotARepeat(r.text()?),
                6 => Refusal::Backlog(r.number()?),
                7 => Refusal::Stale(GroupId(r.number()?)),
                8 => Refusal::Conflict(r.text()?),
                9 => Refusal::UnknownNode(NodeId(r.number()?)),
                10 => Refusal::LeaseHeld(NodeId(r.number()?)),
                11 => Refusal::TableBacklog { tenant: r.text()?, bytes: r.number()? },
                code => return Err(MetaDecodeError::Unknown(code)),
            }),
            4 => Self::Joined { node: NodeId(r.number()?), meta_replica: r.replica()? },
            5 => Self::Leased(r.number()?),
            kind => return Err(MetaDecodeError::Unknown(kind)),
        };
        r.end()?;
        Ok(reply)
    }
}
