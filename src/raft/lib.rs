//! Raft: all groups of a node on one write-ahead log. [`peers`] has the connections to other nodes.
//!
//! A [`Host`] owns the log and the groups. A [`Group`] replicates entries and applies them to a [`StateMachine`].
//!
//! *Terms:*
//! - segment: one file of the log.
//! - frame: one checksummed record in a segment.
//! - group commit (batch): the frames, from any groups, that share one write and one sync.
//! - vote: openraft's term, and the candidate or leader that a replica supports in it.
//! - checkpoint: a frame at the start of a segment with a group's vote and its last purged and committed log ids.
//! - purge: removing the oldest entries of a group, which a snapshot covers.
//! - erase: deleting all current segments without reusing their files, so that deleted samples leave the disk.
//!
//! *Flow:*
//! 1. [`Group::propose`] passes an entry to openraft.
//! 2. `writer` makes it durable while `transport` sends it to the followers.
//! 3. Once it is durable on a majority, `machine` applies it and the proposer receives the reply.
//! 4. When the log exceeds its limit, [`Host`] snapshots groups so that old segments can be deleted.
//!
//! *Invariants:* only this crate uses openraft's types. They are stored in our own encodings, never in openraft's.
//!
//! *Not here:* the meaning of entries (`ingest::shard::machine`, `catalog::meta::state`), which groups exist and where
//! (`catalog::meta`).
#![doc = include_str!("format.md")]

pub mod peers;

mod activity;
mod codec;
mod commit_notices;
mod context;
mod delivery;
mod election;
mod error;
mod failure;
mod frame;
mod group;
mod heartbeat;
mod host;
mod index;
mod log;
mod log_limit;
mod machine;
mod members;
mod metrics;
mod ops;
mod recover;
mod replica_status;
mod runtime;
mod salvage;
mod segment;
mod snapshot;
mod snapshot_sender;
pub mod state_machine;
mod store;
mod summary;
mod throttle;
mod transfers;
mod transport;
mod types;
mod watch;
mod wire;
mod writer;

#[cfg(any(test, feature = "testkit"))]
pub mod testing;
#[cfg(test)]
mod tests;

pub use activity::ReplicaActivity;
pub use error::RaftError;
pub use group::{AppliedEntry, Group};
pub use host::{Bootstrap, Host, HostOptions};
pub use host::{EntryRun, LogMark, StoredSnapshot};
pub use members::Members;
pub use metrics::Metrics;
pub use replica_status::ReplicaStatuses;
pub use salvage::{Damage, NewLog, ReplayStep, ReplaySummary, Salvage};
pub use state_machine::{SnapshotWriter, StateMachine};
pub use summary::{GroupSummary, read_log};
pub use transport::Router;
pub use types::{GroupId, GroupKind, Peer, ReplicaId};
#[cfg(any(test, feature = "testkit"))]
pub use wire::{Candidacy, leader_of, vote_of};
