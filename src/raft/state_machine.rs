//! The interface between consensus and the replicated state.
//!
//! *Invariants:* [`StateMachine::apply`] depends on the entry and the state alone: no clock, no randomness, no
//! configuration. Equal entries in equal order give equal states and equal replies on every replica.
//!
//! *Not here:* what the entries mean (`ingest::shard::machine`, `meta::state`).

use std::io::{self, Read, Write};

use bytes::Bytes;

/// Writes a previously captured state; runs on a blocking thread, in parallel with further applies.
pub type SnapshotWriter = Box<dyn FnOnce(&mut dyn Write) -> io::Result<()> + Send>;

pub trait StateMachine: Send + 'static {
    /// Applies one committed entry and returns the reply for its proposer. Other replicas discard the reply.
    fn apply(&mut self, index: u64, entry: &Bytes) -> Bytes;

    /// Captures a consistent view for the returned writer to write later. Must be fast, as it runs between applies.
    fn snapshot(&mut self) -> io::Result<SnapshotWriter>;

    /// Replaces the state by a snapshot's. On an error the old state is unusable and the node stops.
    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()>;
}
