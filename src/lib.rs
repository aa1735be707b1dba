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
//! `docs/internals/architecture.md` has a picture of the crates, and walks a sample, a query and a rule through them.

pub mod node;

pub mod cli;

#[cfg(any(test, feature = "testkit"))]
pub mod testkit;

pub use metrolith_config::Config;
pub use node::RunningNode;

// For the tests, benchmarks and fuzz targets.
#[doc(hidden)]
pub use {
    metrolith_api as api,
    metrolith_catalog::{meta, store},
    metrolith_config::{self as config, telemetry},
    metrolith_env as env,
    metrolith_formats::proto,
    metrolith_ingest::{self as ingest, compact},
    metrolith_model::{self as model, chunk, error},
    metrolith_promql as promql, metrolith_query as query,
    metrolith_raft::{self as raft, peers},
    metrolith_storage::{block, head},
    metrolith_transfer as transfer,
};
