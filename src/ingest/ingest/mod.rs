//! The write path: decode, admit, distribute, log, apply, flush.
//!
//! *Terms:*
//! - *section*: one request's rows in a log entry.
//! - *reply* (`SectionReply`): the state machine's report of which rows of one section it stored or rejected.
//! - *attempt result* (`AttemptResult`): whether one attempt to reach a shard's leader succeeded or can be retried.
//! - *outcome* (`WriteOutcome`): the counts of stored and rejected samples that are reported to the client.
//! - *sealed*: a shard of an old epoch that accepts no writes.
//!
//! *Flow:*
//! 1. `write` admits a batch of any origin, and `pipeline` validates it.
//! 2. `forward::distributor` sends each shard's rows to its leader.
//! 3. `shard::ingester` resolves series ids and proposes a section through `shard::queue`.
//! 4. `shard::machine` applies the committed entry to the head on every replica.
//! 5. `flush::flusher` moves closed windows to the tenants' tables.
//!
//! *Invariants:* a request is acknowledged only when each of its samples is durable on a majority of its shard's
//! replicas, stored in the bucket as history, dropped by HA deduplication, or reported as rejected.
//!
//! *Not here:* consensus (`raft`), in-memory storage (`head`), files (`block`). This module connects those three, which
//! are independent of each other.

#[doc(hidden)]
pub mod backfill;
mod backlog;
#[doc(hidden)]
pub mod combiner;
mod compat;
pub mod decode;
pub mod delete;
#[doc(hidden)]
pub mod deltas;
mod duplicates;
pub mod error;
#[doc(hidden)]
pub mod flush;
mod forget;
pub mod forward;
pub(crate) mod idle;
pub mod import;
#[doc(hidden)]
pub mod lag;
pub mod limits;
#[doc(hidden)]
pub mod metrics;
mod origin;
#[doc(hidden)]
pub mod outcome;
#[doc(hidden)]
pub mod pipeline;
#[doc(hidden)]
pub mod precedence;
#[doc(hidden)]
pub mod retries;
#[doc(hidden)]
pub mod shaping;
pub mod shard;
#[doc(hidden)]
pub mod spread;
#[doc(hidden)]
pub mod stored;
#[doc(hidden)]
pub mod stranded;
pub(crate) mod stuck;
#[doc(hidden)]
pub mod synthetic;
#[doc(hidden)]
pub mod thanos;
#[doc(hidden)]
pub mod unstored;
#[doc(hidden)]
pub mod write;

pub use error::IngestError;
#[doc(hidden)]
pub use origin::Origin;
pub use pipeline::Ingest;
pub use shard::registry::Shards;

#[doc(hidden)]
pub use compat::in_ingest::*;
