//! Divides a query into pieces, and runs each on this node or on a peer.
//!
//! *Terms:* a *piece* is a range of steps over some shards, or over a part of one shard's series. A node's *share* is
//! the shards that it evaluates. A query is *small* until a selector turns out to have many series.
//!
//! *Flow:*
//! 1. `attempts` evaluates a query as a small one (`shapes`). If that is refused, it has the query planned by its sizes.
//! 2. The engine hands each chain of the plan to `scheduler`, which gives shares to nodes (`placement`).
//! 3. Each node evaluates its share piece by piece, and halves pieces that do not fit (`local`).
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
mod request;
mod scheduler;
pub mod server;
mod shapes;
mod slices;
