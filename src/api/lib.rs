//! Serves the cluster to its users: HTTP, the peers' gRPC, health checks and the objects of the Prometheus Operator.
//!
//! *Invariants:* only this crate turns an error into a status code.
//!
//! *Not here:* starting and stopping the parts (`metrolith::node`).

pub mod operator;

pub mod health;

pub mod api;

use metrolith_alerting::alerting;
use metrolith_catalog::{meta, store};
use metrolith_config::{config, telemetry, yaml};
use metrolith_ingest::{compact, ingest, relabel};
use metrolith_model::{error, model};
use metrolith_notify::{alertmanager, discovery, http_client, rules};
use metrolith_promql::promql;
use metrolith_query::query;
use metrolith_raft::{peers, raft};
use metrolith_recovery::recovery;
use metrolith_scrape::{scrape, sending};
use metrolith_transfer::transfer;
use metrolith_wire::{env, exposition, problems, proto, tls};
