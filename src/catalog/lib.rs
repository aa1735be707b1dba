//! Knows what the cluster shares: the tables in the bucket, and the nodes, shards and leases in the meta group.
//!
//! *Invariants:* the bucket says which blocks exist, and the meta group says who does what.
//!
//! *Not here:* writing blocks (`ingest`), reading them (`query`).

pub mod store;

pub mod meta;

use metrolith_config::config;
use metrolith_model::{codec, error, model, promql};
use metrolith_raft::{peers, raft};
use metrolith_storage::block;
use metrolith_wire::{env, problems, proto};
