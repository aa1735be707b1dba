//! Meta: the small replicated state that tracks nodes, placements, leases, table versions and tenant limits.
//!
//! *Terms:*
//! - placement: the desired replicas of a group and their nodes.
//! - application: a writer of table commits, such as a shard, with its own sequence numbers.
//! - view: an immutable copy of the state that this node has applied.
//! - backlog: table versions that are committed but not yet copied to the bucket.
//! - piece: a log entry with some of the tables of a commit that is too large for one entry.
//! - retired epoch: an old epoch that meta has dropped, because all its shards are empty.
//!
//! *Flow:*
//! 1. [`Client`] sends a [`Command`] to meta's leader.
//! 2. Every replica applies it to its [`State`] and publishes the result through [`Views`].
//! 3. [`Copier`] writes new table versions to the bucket; group leaders converge on new placements.
//!
//! *Invariants:* meta stores no samples and no block lists. Per table it keeps only the version, the last transaction
//! per application, and the backlog. Appends and queries use the last view, so they work while meta is down.
//!
//! *Not here:* consensus (`raft`), the bucket (`store`).

pub mod admin;
pub mod admission;
pub mod amendment;
pub(crate) mod barrier;
pub mod bucket_location;
pub mod capacity;
pub mod client;
pub mod cluster;
pub mod codec;
pub mod command;
pub mod copier;
pub mod credentials;
pub mod drill;
pub mod editor;
pub mod founding;
pub(crate) mod horizons;
mod kept_keys;
pub mod leases;
pub mod machine;
pub(crate) mod majority;
pub mod membership;
pub mod metrics;
pub mod placement;
pub mod protocol;
pub mod rebuild;
mod recorded_time;
pub mod reply;
pub mod roles;
pub mod shard_map;
mod snapshot;
pub mod split;
pub mod state;
pub mod sweep;
pub mod tenant_limits;
pub mod upgrade;

pub use barrier::MetaBarrier;
pub use client::Client;
pub use cluster::{META, Node, NodeStatus, Placement, shard_group, shard_of_group};
pub use command::{Command, Commit, Init, JoinDetails, RestoredTable, TableCommit};
pub use copier::Copier;
pub use editor::{TableEditor, TableView};
pub use horizons::HorizonKeeper;
pub use leases::{LeaseGuard, Leases};
pub use machine::{MetaMachine, Views};
pub use metrics::Metrics;
pub use recorded_time::RecordedTime;
pub use reply::{Committed, MetaReply, Refusal};
pub use shard_map::{ShardMap, TenantMap};
pub use state::{ClusterId, Lease, State, Table};
