//! Metrolith: a clustered long-term store for Prometheus metrics.
//!
//! This file is the table of contents, in the order of dependencies: a module imports only from modules above its own
//! (`tests/tidy/layering.rs` checks it). `docs/architecture.md` walks one sample and one query through them.

// Basic types, the query language, configuration and the environment.
pub mod error;

pub(crate) mod codec;

pub mod model;

pub(crate) mod yaml;

pub(crate) mod template;

pub mod promql;

pub(crate) mod memory;

pub mod config;

pub mod telemetry;

pub mod env;

// Wire formats, connections and pure computation.
pub mod proto;

pub(crate) mod problems;

pub(crate) mod exposition;

pub mod peers;

pub(crate) mod http_client;

pub(crate) mod relabel;

pub(crate) mod discovery;

pub mod chunk;

pub(crate) mod rules;

pub(crate) mod alertmanager;

// Node-local state. These modules never import each other.
pub mod raft;

pub mod head;

pub mod block;

// The formats of other systems.
pub mod transfer;

// State shared by the cluster.
pub mod store;

pub mod meta;

// Roles.
pub mod ingest;

#[doc(hidden)]
pub mod compact;

pub mod query;

pub(crate) mod alerting;

pub(crate) mod scrape;

pub(crate) mod operator;

pub(crate) mod recovery;

pub(crate) mod sending;

pub(crate) mod health;

// Entry points.
pub mod api;

pub mod node;

pub mod cli;

#[cfg(any(test, feature = "testkit"))]
pub mod testkit;
