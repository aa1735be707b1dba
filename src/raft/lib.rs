//! Replicates logs between nodes: the connections to peers, and many Raft groups over one log on disk.
//!
//! *Invariants:* an entry is opaque bytes. Only `raft` names the types of openraft.
//!
//! *Not here:* the state machines (`catalog`, `ingest`, `alerting`).

pub mod peers;

pub mod raft;

use metrolith_config::{config, telemetry};
use metrolith_model::{error, model};
use metrolith_wire::{env, proto, tls};
