//! The write path: decode, admit, distribute, log, apply, flush.
//!
//! *Terms:*
//! - *section*: one request's rows in a log entry.
//! - *reply* (`SectionReply`): the state machine's verdicts on the rows of one section.
//! - *attempt result* (`AttemptResult`): whether one attempt to reach a shard's leader succeeded or can be retried.
//! - *outcome* (`WriteOutcome`): the counts of stored and rejected samples that are reported to the client.
//! - *sealed*: a shard of an old epoch that accepts no writes.
//!
//! *Flow:*
//! 1. `pipeline` admits, decodes and validates a request.
//! 2. `distributor` sends each shard's rows to its leader.
//! 3. `ingester` resolves series ids and proposes a section through `queue`.
//! 4. `shard` applies the committed entry to the head on every replica.
//! 5. `flush` moves closed windows to the tenants' tables.
//!
//! *Invariants:* a request is acknowledged only when each of its samples is durable on a majority of its shard's
//! replicas or reported as rejected.
//!
//! *Not here:* consensus (`raft`), in-memory storage (`head`), files (`block`). They are independent of each other, and
//! this module connects them.

pub mod admit;
pub mod answer;
pub mod backfill;
pub mod codec;
pub mod decode;
pub mod distributor;
pub mod entry;
pub mod error;
pub mod exposition;
pub mod flush;
pub mod flush_block;
mod flushed;
pub mod gate;
pub mod histogram_codec;
pub mod history;
pub mod ingester;
pub mod metrics;
pub mod outcome;
pub mod pairs;
pub mod pipeline;
pub mod queue;
pub mod rates;
pub mod receive;
mod relief;
pub mod reply;
pub mod rooms;
pub mod route;
pub mod rows;
pub mod senders;
pub mod series_budget;
pub mod shard;
pub mod shards;
pub mod stored;

pub use error::IngestError;
pub use pipeline::Ingest;
pub use shards::Shards;
