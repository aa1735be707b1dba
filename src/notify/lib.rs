//! Follows the files of Prometheus and its Alertmanager on one node: rules, templates, routes, receivers and discovery.
//!
//! *Invariants:* it knows no cluster and stores nothing.
//!
//! *Not here:* which node evaluates or notifies, and the state that survives it (`alerting`).

pub mod template;

pub mod http_client;

pub mod discovery;

pub mod rules;

pub mod alertmanager;

use metrolith_config::{config, ignored, yaml};
use metrolith_model::{error, model};
use metrolith_promql::promql;
use metrolith_wire::{env, memory, tls};
