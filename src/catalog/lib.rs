//! Knows what the cluster shares: the tables in the bucket, and the nodes, shards and leases in the meta group.
//!
//! *Invariants:* the bucket says which blocks exist, and the meta group says who does what.
//!
//! *Not here:* writing blocks (`ingest`), reading them (`query`).

pub mod store;

pub mod meta;
