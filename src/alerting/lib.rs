//! Evaluates rules and sends notifications across the cluster, with their state in a Raft group.
//!
//! *Invariants:* a duplicate notification is preferred to a missing one.
//!
//! *Not here:* the meaning of rules, routes and receivers (`notify`).

pub mod alerting;

use metrolith_catalog::{meta, store};
use metrolith_config::{config, yaml};
use metrolith_ingest::{ingest, relabel};
use metrolith_model::{codec, error, model};
use metrolith_notify::{alertmanager, discovery, http_client, rules, template};
use metrolith_promql::promql;
use metrolith_query::query;
use metrolith_raft::{peers, raft};
use metrolith_wire::{env, exposition, memory, problems, proto};
