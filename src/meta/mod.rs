//! Meta: the small replicated state that tracks nodes, placements, leases and table versions.
//!
//! *Terms:*
//! - placement: the desired replicas of a group and their nodes.
//! - application: a writer of table commits, such as a shard, with its own sequence numbers.
//! - view: an immutable copy of the state that this node has applied.
//! - backlog: table versions that are committed but not yet copied to the bucket.
//!
//! *Flow:*
//! 1. [`Client`] sends a [`Command`] to meta's leader.
//! 2. Every replica applies it to its [`State`] and publishes the result through [`Views`].
//! 3. [`Copier`] writes new table versions to the bucket; group leaders converge on new placements.
//!
//! *Invariants:* meta stores no samples and no block lists. Per table it keeps only the version, the last transaction
//! per application, and the backlog. The data path reads a published view and never waits on meta.
//!
//! *Not here:* consensus (`raft`), the bucket (`store`).

pub mod admin;
pub mod admission;
pub mod barrier;
pub mod client;
pub mod cluster;
pub mod codec;
pub mod command;
pub mod copier;
pub mod horizons;
pub mod leases;
pub mod machine;
pub mod majority;
pub mod membership;
pub mod metrics;
pub mod placement;
pub mod protocol;
pub mod rebuild;
mod recorded_time;
pub mod reply;
pub mod shard_map;
mod snapshot;
pub mod state;
pub mod sweep;
pub mod upgrade;

pub use barrier::MetaBarrier;
pub use client::Client;
pub use cluster::{META, Node, NodeStatus, Placement, shard_group, shard_of_group};
pub use command::{Command, Commit, Init, Join, RestoredTable, TableCommit};
pub use copier::Copier;
pub use horizons::HorizonKeeper;
pub use leases::{LeaseGuard, Leases};
pub use machine::{MetaMachine, Views};
pub use metrics::Metrics;
pub use recorded_time::RecordedTime;
pub use reply::{Committed, MetaReply, Refusal};
pub use shard_map::ShardMap;
pub use state::{ClusterId, Lease, State, Table};
