//! Metrolith: a clustered long-term store for Prometheus metrics.
//!
//! Metrolith is a program. To contain it in another, use [`cli::run`], or [`Config`] with [`node::run`] or
//! [`RunningNode`]. Everything else changes in any release.
//!
//! ```
//! use metrolith::telemetry::RootRegistry;
//! use metrolith::{Config, RunningNode};
//!
//! # #[tokio::main]
//! # async fn main() -> anyhow::Result<()> {
//! let dir = tempfile::tempdir()?;
//! let data_dir = dir.path().display().to_string();
//! let flags = [("data_dir", data_dir.as_str()), ("http", "127.0.0.1:0"), ("grpc", "127.0.0.1:0")];
//! let flags = flags.map(|(key, value)| (key.to_owned(), value.to_owned()));
//! let config = Config::load(None, &|_| None, &flags)?.config;
//! let node = RunningNode::start(config, RootRegistry::new()).await?;
//!
//! let url = format!("http://{}/api/v1/query?query=6*7", node.address());
//! let answer = reqwest::Client::builder().no_proxy().build()?.get(url).send().await?.text().await?;
//! assert!(answer.contains(r#""42""#), "{answer}");
//! node.stop().await
//! # }
//! ```
//!
//! `docs/architecture.md` has a picture of the crates, and walks a sample, a query and a rule through them.

pub mod node;

pub mod cli;

#[cfg(any(test, feature = "testkit"))]
pub mod testkit;

pub use config::Config;
pub use node::RunningNode;

// For the tests, benchmarks and fuzz targets.
#[doc(hidden)]
pub use {
    metrolith_api::api,
    metrolith_catalog::{meta, store},
    metrolith_config::{config, telemetry},
    metrolith_ingest::{compact, ingest},
    metrolith_model::{chunk, error, model},
    metrolith_promql::promql,
    metrolith_query::query,
    metrolith_raft::{peers, raft},
    metrolith_storage::{block, head},
    metrolith_transfer::transfer,
    metrolith_wire::{env, proto},
};

use metrolith_alerting::alerting;
use metrolith_api::{health, operator};
use metrolith_config::{ignored, yaml};
use metrolith_ingest::relabel;
use metrolith_notify::{alertmanager, discovery, http_client, rules, template};
use metrolith_recovery::recovery;
use metrolith_scrape::{scrape, sending};
use metrolith_wire::{memory, problems};
