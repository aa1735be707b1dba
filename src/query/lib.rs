//! Answers queries and look-ups across the cluster, from heads, blocks and caches.
//!
//! *Invariants:* a query is complete or fails, unless it accepts a partial answer.
//!
//! *Not here:* evaluating an expression (`promql`), HTTP (`api`).

pub mod query;

use metrolith_catalog::{meta, store};
use metrolith_config::{config, telemetry};
use metrolith_ingest::{compact, ingest};
use metrolith_model::{chunk, error, model};
use metrolith_notify::http_client;
use metrolith_promql::promql;
use metrolith_raft::{peers, raft};
use metrolith_storage::{block, head};
use metrolith_transfer::transfer;
use metrolith_wire::{env, memory, proto};
