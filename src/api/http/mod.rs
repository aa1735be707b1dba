//! HTTP: Prometheus' API, remote write, health, metrics.
//!
//! *Invariants:* every route is listed in [`router`]; reading routes exist under `/api/v1`, `/prometheus/api/v1`
//! (Mimir) and `/api/prom/api/v1` (Cortex).
//!
//! *Not here:* what the routes do beyond wording (`ingest`, `query`).

mod absent;
mod access;
mod active;
mod admin;
mod alert_log;
mod backfills;
mod body;
mod cardinality;
mod cluster;
mod cluster_flush;
mod cors;
mod exemplars;
mod federate;
mod form;
mod front;
mod graph;
mod health;
mod json;
mod labels;
mod openapi;
mod params;
mod paths;
mod query;
mod read;
mod reply;
mod ruler;
mod rules;
mod search;
mod self_metrics;
mod server;
mod stats;
mod status;
mod tenant;
mod times;
mod write;

use std::sync::Arc;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::middleware::{from_fn, from_fn_with_state};
use axum::routing::{any, delete, get, post};
use tower_http::CompressionLevel;
use tower_http::compression::CompressionLayer;

use crate::compact::Compactor;
use crate::ingest::{Ingest, Shards};
use crate::meta;
use crate::query::Queries;
use crate::telemetry;

/// Largest form a query may be sent in.
const FORM_BYTES: usize = 4 << 20;

/// Where Prometheus' API for reading is found.
const READING: [&str; 3] = ["/api/v1", "/prometheus/api/v1", "/api/prom/api/v1"];

/// What handlers share.
pub struct Shared {
    /// The write path.
    pub ingest: Arc<Ingest>,
    /// Compaction.
    pub compactor: Arc<Compactor>,
    /// The read path.
    pub queries: Arc<Queries>,
    /// The shards with a replica here.
    pub shards: Shards,
    /// The way to meta.
    pub cluster: meta::Client,
    /// Rules and alerts.
    pub rules: Rules,
    /// The metrics registry.
    pub telemetry: telemetry::Metrics,
    /// Whether the node takes requests.
    pub ready: Arc<health::Readiness>,
    /// What the node says of itself.
    pub about: About,
    /// Whether paths for operators are served.
    pub admin: bool,
}

/// What a node says of itself.
#[derive(Debug, Clone, Default)]
pub struct About {
    /// Its name.
    pub node_name: String,
    /// Directory it was started in.
    pub directory: String,
    /// When it was started, milliseconds.
    pub started_ms: i64,
}

/// Handle to what handlers share.
pub type App = Arc<Shared>;

pub use access::{WebConfig, WebError};
pub use front::Front;
pub use health::Readiness;
pub use ruler::Rules;
pub use server::serve;

/// All routes.
pub fn router(app: App) -> Router {
    let writing = Router::new()
        .route("/api/v1/write", post(write::remote_write))
        .route("/api/v1/push", post(write::remote_write))
        .route("/api/v1/receive", post(write::remote_write))
        .route("/api/prom/push", post(write::remote_write))
        .route("/prometheus/api/v1/write", post(write::remote_write))
        .layer(DefaultBodyLimit::disable())
        .layer(from_fn(access::writes));
    let scraped = Router::new()
        .route("/metrics", get(health::metrics).layer(from_fn(access::sees_all)))
        .route("/federate", get(federate::federate))
        .route("/prometheus/federate", get(federate::federate))
        // A client waits for the processor longer than for the network.
        .layer(CompressionLayer::new().quality(CompressionLevel::Fastest))
        .layer(from_fn(access::reads));
    let reading = reading(&app);
    let reading = Router::new()
        .nest(READING[0], reading.clone())
        .nest(READING[1], reading.clone())
        .nest(READING[2], reading)
        .layer(from_fn(access::reads))
        .layer(from_fn(paths::check));
    let routes = Router::new()
        .nest("/api/v1/admin", if app.admin { for_operators() } else { Router::new().fallback(any(admin::disabled)) })
        .route("/-/reload", post(ruler::reload).put(ruler::reload).layer(from_fn(access::administers)))
        .merge(writing)
        .merge(configuring())
        .merge(scraped)
        .route("/-/ready", get(health::ready))
        .route("/ready", get(health::ready))
        .route("/-/healthy", get(health::healthy))
        .route("/", get(health::index))
        .route("/config", get(status::config_file).layer(from_fn(access::sees_all)))
        .route("/graph", get(graph::graph))
        // Of an `external_url` with the path that the API has, too.
        .route("/prometheus/graph", get(graph::graph))
        .layer(from_fn_with_state(Arc::clone(&app), cors::guard))
        // These let pages of other origins read.
        .merge(reading)
        .with_state(app);
    paths::found_by_any_spelling(routes, &READING)
}

/// The configuration API of rules: at the paths of Mimir, and of Cortex.
fn configuring() -> Router<App> {
    Router::new()
        .route("/prometheus/config/v1/rules", get(ruler::list))
        .route("/config/v1/rules", get(ruler::list))
        .route("/config/v1/rules/{namespace}", get(ruler::namespace).post(ruler::set).delete(ruler::clear))
        .route("/config/v1/rules/{namespace}/{group}", get(ruler::group).delete(ruler::delete_group))
        .route("/api/prom/rules", get(ruler::list))
        .route("/prometheus/config/v1/rules/{namespace}", get(ruler::namespace).post(ruler::set).delete(ruler::clear))
        .route("/prometheus/config/v1/rules/{namespace}/{group}", get(ruler::group).delete(ruler::delete_group))
        .route("/api/v1/rules/{namespace}", get(ruler::namespace).post(ruler::set).delete(ruler::clear))
        .route("/api/v1/rules/{namespace}/{group}", get(ruler::group).delete(ruler::delete_group))
        .route("/api/prom/rules/{namespace}", get(ruler::namespace).post(ruler::set).delete(ruler::clear))
        .route("/api/prom/rules/{namespace}/{group}", get(ruler::group).delete(ruler::delete_group))
        .route("/api/v1/backfills", get(backfills::list).post(backfills::begin))
        .route("/api/v1/backfills/{id}", delete(backfills::stop))
        .layer(from_fn(access::reads_or_writes))
        .layer(DefaultBodyLimit::max(FORM_BYTES))
}

/// Prometheus' API for reading.
fn reading(app: &App) -> Router<App> {
    Router::new()
        .route("/query", get(query::instant).post(query::instant))
        .route("/query_range", get(query::range).post(query::range))
        .route("/query_exemplars", get(exemplars::exemplars).post(exemplars::exemplars))
        .route("/series", get(labels::series).post(labels::series))
        .route("/labels", get(labels::names).post(labels::names))
        .route("/label/{name}/values", get(labels::values))
        .route("/metadata", get(labels::metadata))
        .route("/format_query", get(query::format).post(query::format))
        .route("/parse_query", get(query::parse).post(query::parse))
        .route("/openapi.yaml", get(openapi::openapi))
        .route("/features", get(status::features))
        .route("/cluster", get(cluster::status).layer(from_fn(access::sees_all)))
        .route("/status/buildinfo", get(status::buildinfo))
        .route("/status/config", get(status::config).layer(from_fn(access::sees_all)))
        .route("/status/flags", get(status::flags).layer(from_fn(access::sees_all)))
        .route("/status/runtimeinfo", get(status::runtimeinfo))
        .route("/status/walreplay", get(status::walreplay))
        .route("/status/ha_tracker", get(status::ha_tracker))
        .route("/status/tsdb", get(status::tsdb))
        .route("/status/tsdb/blocks", get(status::blocks))
        .route("/status/self_metrics", get(self_metrics::self_metrics))
        .route("/status/active_queries", get(active::list))
        .route("/status/active_queries/{id}", delete(active::cancel))
        .route("/rules", get(rules::rules))
        .route("/alerts", get(rules::alerts))
        .route("/alertmanagers", get(rules::alertmanagers))
        .route("/alerting/log", get(alert_log::alert_log))
        .route("/targets", get(absent::targets))
        .route("/targets/metadata", get(absent::targets_metadata))
        .route("/scrape_pools", get(absent::scrape_pools))
        .route("/notifications", get(absent::notifications))
        .route("/search/metric_names", get(search::metric_names).post(search::metric_names))
        .route("/search/label_names", get(search::label_names).post(search::label_names))
        .route("/search/label_values", get(search::label_values).post(search::label_values))
        .route("/cardinality/label_names", get(cardinality::label_names).post(cardinality::label_names))
        .route("/cardinality/label_values", get(cardinality::label_values).post(cardinality::label_values))
        .route("/user_limits", get(cardinality::user_limits))
        // Answers that are compressed already stay as they are: they name their encoding.
        .route("/read", post(read::read))
        .method_not_allowed_fallback(paths::method_not_allowed)
        .layer(DefaultBodyLimit::max(FORM_BYTES))
        .layer(CompressionLayer::new())
        .layer(from_fn_with_state(Arc::clone(app), cors::cors))
}

/// What only those should reach who run the node.
fn for_operators() -> Router<App> {
    Router::new()
        .route("/flush", post(admin::flush))
        .route("/compact", post(admin::compact))
        .route("/cluster/drain", post(cluster::drain))
        .route("/cluster/activate", post(cluster::activate))
        .route("/cluster/remove", post(cluster::remove))
        .route("/cluster/reshard", post(cluster::reshard))
        .route("/cluster/flush", post(cluster_flush::flush))
        .route("/active_queries", get(active::list_all))
        .route("/active_queries/{id}", delete(active::cancel_any))
        .layer(from_fn(access::administers))
}
