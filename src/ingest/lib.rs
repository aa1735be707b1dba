//! Takes a sample from a write request to a compacted block: decoding, limits, shards, flushes and compaction.
//!
//! *Invariants:* a sample is acknowledged only when it is durable.
//!
//! *Not here:* HTTP (`api`), scraping (`scrape`).

pub mod relabel;

pub mod ingest;

pub mod compact;

use metrolith_catalog::{meta, store};
use metrolith_config::{config, telemetry};
use metrolith_model::{chunk, codec, error, model, promql};
use metrolith_raft::{peers, raft};
use metrolith_storage::{block, head};
use metrolith_wire::{env, exposition, memory, problems, proto};
