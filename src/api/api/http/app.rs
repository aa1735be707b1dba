//! The state that all handlers share.

use std::sync::Arc;

use super::status::event_streams::EventStreams;
use super::status::readiness::Readiness;
use crate::alerting::ruler::backfill::Backfills;
use crate::alerting::ruler::group_task::RulerContext;
use crate::alerting::ruler::rule_files::RuleFiles;
use crate::compact::Compactor;
use crate::ingest::{Ingest, Shards};
use crate::meta;
use crate::query::Queries;
use crate::raft::Host;
use crate::telemetry;

pub type App = Arc<AppState>;

/// State shared by all handlers.
#[derive(metrolith_macros::SendSync)]
pub struct AppState {
    pub ingest: Arc<Ingest>,
    pub compactor: Arc<Compactor>,
    pub queries: Arc<Queries>,
    /// Shards with a local replica.
    pub shards: Shards,
    /// All Raft groups with a local replica.
    pub host: Host,
    pub cluster: meta::Client,
    pub rules: RulerHandles,
    pub telemetry: telemetry::Metrics,
    pub ready: Arc<Readiness>,
    pub process_info: ProcessInfo,
    /// Whether the admin API is enabled.
    pub admin: bool,
    /// Limits the concurrent requests to the import paths to `MAX_CONCURRENT_IMPORTS`.
    pub import_permits: Arc<tokio::sync::Semaphore>,
    pub event_streams: EventStreams,
}

/// Process details for `status/runtimeinfo`.
#[derive(Debug, Clone, Default)]
pub struct ProcessInfo {
    pub node_name: String,
    /// Working directory at start-up.
    pub directory: String,
    /// Start time in Unix milliseconds.
    pub started_ms: i64,
}

/// Ruler components used by the handlers.
pub struct RulerHandles {
    pub context: Arc<RulerContext>,
    pub files: RuleFiles,
    pub backfills: Backfills,
}
