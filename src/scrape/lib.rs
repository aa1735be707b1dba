//! Moves samples on the cluster's own initiative: it scrapes targets, and sends samples on by remote write.
//!
//! *Invariants:* scraped samples take the same write path as pushed ones.
//!
//! *Not here:* finding targets (`notify`), parsing their answers (`wire`).

pub mod scrape;

pub mod sending;

use metrolith_alerting::alerting;
use metrolith_catalog::{meta, store};
use metrolith_config::{config, telemetry};
use metrolith_ingest::{ingest, relabel};
use metrolith_model::{codec, error, model};
use metrolith_notify::{discovery, http_client};
use metrolith_promql::promql;
use metrolith_query::query;
use metrolith_raft::{peers, raft};
use metrolith_storage::head;
use metrolith_wire::{env, exposition, memory, problems, proto};
