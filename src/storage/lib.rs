//! Holds one node's samples: recent ones in a head in memory, older ones in Parquet blocks.
//!
//! *Invariants:* `head` and `block` do not import each other, and neither knows the cluster.
//!
//! *Not here:* replication (`raft`), which blocks exist (`catalog`), when a head becomes a block (`ingest`).

pub mod head;

pub mod block;
