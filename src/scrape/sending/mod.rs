//! Sends stored samples on by remote write, once for the cluster.
//!
//! *Terms:* a *destination* is an entry of `remote_write`. A shard has a *queue* of *parcels* for each tenant
//! (`head::outbox`). A *spill* is an object in the bucket that holds parcels in place of memory.
//!
//! *Flow:*
//! 1. Every replica queues the samples as it applies them (`ingest::shard::outbox`).
//! 2. The leader runs a task for each queue and destination (`service`, `delivery`). It seals a parcel, turns its `rows`
//!    into requests (`encode`, `wire`) under the cluster's `labels`, sends them (`sender`, `destination`) with zstd or
//!    snappy (`negotiation`), and commits the position.
//! 3. Another task spills a backlog, and gives up what is beyond its bounds (`backlog`).
//!
//! *Invariants:* no write waits for a destination. A new leader repeats at most one parcel, cut in the same places:
//! Prometheus refuses a whole request for one old sample, so none may mix repeated samples with new ones.
//!
//! *Not here:* the settings (`config::sending`).
#![doc = ""]
#![doc = include_str!("format.md")]

mod answer;
mod backlog;
mod delivery;
mod destination;
mod encode;
mod handover;
mod labels;
mod metadata;
mod metrics;
mod negotiation;
mod probe;
mod queue;
mod rows;
mod run;
mod sender;
mod service;
mod spill;
#[cfg(test)]
mod tests;
mod wire;

pub use answer::WRITTEN_HEADERS;
pub use destination::{CLUSTER_HEADER, LOOP, MIRROR_HEADER, RELABELLED};
pub use handover::Handover;
pub use negotiation::VM_HANDSHAKE;
pub use queue::Context;
pub use service::Service;
pub use spill::sweep;
