//! Divides a query into pieces, and runs each on this node or on a peer.
//!
//! *Terms:* a *piece* is a range of steps over some shards, or over a part of one shard's series. A node's *share* is
//! the shards that it evaluates. A query is *large* if the postings of a selector list many series.
//!
//! *Flow:*
//! 1. `shapes` plans a query by its sizes if the local heads show that it is large. The postings of blocks and of other
//!    nodes are met later, and refuse a small query before it has read any of their series.
//! 2. The engine hands each chain of the plan to `scheduler`, which gives shares to nodes (`placement`).
//! 3. Each node evaluates its share in pieces (`local`), on its free cores, and halves those that do not fit (`queue`).
//! 4. If the merged results do not fit either, `attempts` repeats all this in more parts, and then in `slices` of the steps.
//!
//! *Invariants:* each series is in exactly one piece, by its shard key, also during a reshard. Any node can evaluate any
//! piece, because it reads the heads that it lacks.
//!
//! *Not here:* what a piece computes, and merging (`promql::exec::divided`).

mod attempts;
mod client;
mod dispatch;
mod estimate;
mod local;
mod placement;
mod queue;
mod request;
mod scheduler;
pub mod server;
mod shapes;
mod slices;
