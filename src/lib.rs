//! Metrolith: a clustered long-term store for Prometheus metrics.
//!
//! This crate assembles a node and the command line from the crates in `src/`, and re-exports their public modules.
//! Only the paths below `metrolith` are offered (`docs/library.md`). `docs/architecture.md` has a picture of the crates,
//! and walks one sample and one query through them.

pub mod node;

pub mod cli;

#[cfg(any(test, feature = "testkit"))]
pub mod testkit;

// Inlined from another crate, a module would also show its hidden re-exports.
#[doc(no_inline)]
pub use {
    metrolith_api::api,
    metrolith_catalog::{meta, store},
    metrolith_config::{config, telemetry},
    metrolith_ingest::ingest,
    metrolith_model::{chunk, error, model},
    metrolith_promql::promql,
    metrolith_query::query,
    metrolith_raft::{peers, raft},
    metrolith_storage::{block, head},
    metrolith_transfer::transfer,
    metrolith_wire::{env, proto},
};

#[doc(hidden)]
pub use metrolith_ingest::compact;

use metrolith_alerting::alerting;
use metrolith_api::{health, operator};
use metrolith_config::{ignored, yaml};
use metrolith_ingest::relabel;
use metrolith_notify::{alertmanager, discovery, http_client, rules, template};
use metrolith_recovery::recovery;
use metrolith_scrape::{scrape, sending};
use metrolith_wire::{memory, problems};
