//! HTTP: Prometheus' API, remote write, health, metrics and the web UI.
//!
//! *Terms:*
//! - *read API*: Prometheus' query, metadata and status endpoints.
//! - *admin API*: the endpoints under `/api/v1/admin`, served only with `enable_admin_api`.
//!
//! *Flow:*
//! 1. `server` accepts the connection, and `access` authenticates the request.
//! 2. Middleware checks the path, origin and role.
//! 3. The handler extracts tenant and parameters and calls `ingest`, `query`, `alerting` or `meta`.
//! 4. `reply` and `body` encode and stream the response.
//!
//! *Invariants:* every route is listed in [`router`]. The read API is served under `/api/v1`, `/prometheus/api/v1`
//! (Mimir) and `/api/prom/api/v1` (Cortex).
//!
//! *Not here:* storing samples (`ingest`), evaluating queries (`query`).

mod access;
mod active;
mod admin;
mod alert_list;
mod alert_log;
mod alert_trial;
mod backfills;
mod body;
mod cardinality;
mod cluster;
mod cluster_flush;
mod cluster_reports;
mod cors;
mod deletes;
mod dumps;
mod event_streams;
mod events;
mod exemplars;
mod explain;
mod federate;
mod form;
mod graph;
mod health;
mod imports;
mod json;
mod labels;
mod listing;
mod metric_metadata;
mod metric_stats;
mod openapi;
mod params;
mod paths;
mod query;
mod read;
mod reply;
mod rule_list;
mod rule_view;
mod ruler;
mod rules;
mod search;
mod self_metrics;
mod server;
mod session;
mod setting_differences;
mod startup;
mod stats;
mod status;
mod stubs;
mod tenant;
mod tenant_limits;
mod tenant_survey;
mod tenants;
mod times;
mod top_queries;
mod ui;
mod usage;
mod write;

use std::sync::Arc;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::middleware::{from_fn, from_fn_with_state};
use axum::routing::{any, delete, get, post, put};
use tower::util::MapRequestLayer;
use tower_http::CompressionLevel;
use tower_http::compression::CompressionLayer;

use crate::compact::Compactor;
use crate::ingest::{Ingest, Shards};
use crate::meta;
use crate::query::Queries;
use crate::raft::Host;
use crate::telemetry;

/// Maximum body size for the read and rule configuration APIs.
const MAX_FORM_BYTES: usize = 4 << 20;

/// Path prefixes of the read API.
const READ_API_PREFIXES: [&str; 3] = ["/api/v1", "/prometheus/api/v1", "/api/prom/api/v1"];

/// State shared by all handlers.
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
    pub ready: Arc<health::Readiness>,
    pub process_info: ProcessInfo,
    /// Whether the admin API is enabled.
    pub admin: bool,
    /// Limits the concurrent requests to the import paths to [`MAX_CONCURRENT_IMPORTS`].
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

pub type App = Arc<AppState>;

pub use access::{WebConfig, WebError};
pub use dumps::MAX_CONCURRENT_IMPORTS;
pub use event_streams::EventStreams;
pub use health::Readiness;
pub(crate) use json::query_data;
pub use ruler::RulerHandles;
pub(crate) use ruler::reload_all;
pub use server::serve;
pub use startup::StartupRouter;

/// Builds the router with all routes.
pub fn router(app: App) -> Router {
    let write_routes = Router::new()
        .route("/api/v1/write", post(write::remote_write))
        .route("/api/v1/push", post(write::remote_write))
        .route("/api/v1/receive", post(write::remote_write))
        .route("/api/prom/push", post(write::remote_write))
        .route("/prometheus/api/v1/write", post(write::remote_write))
        .route("/api/v1/import", post(dumps::json_lines).put(dumps::json_lines))
        .route("/api/v1/import/{format}", post(dumps::import).put(dumps::import))
        .route("/prometheus/api/v1/import", post(dumps::json_lines).put(dumps::json_lines))
        .route("/prometheus/api/v1/import/{format}", post(dumps::import).put(dumps::import))
        .layer(DefaultBodyLimit::disable())
        .layer(from_fn(access::require_push));
    let scrape_routes = Router::new()
        .route("/metrics", get(health::metrics).layer(from_fn(access::require_all_tenants)))
        .route("/config", get(status::config_file).layer(from_fn(access::require_all_tenants)))
        .route("/federate", get(federate::federate))
        .route("/prometheus/federate", get(federate::federate))
        .layer(from_fn_with_state(Arc::clone(&app), session::attribute_queries))
        .layer(fast_compression())
        .layer(from_fn(access::require_read));
    let read_routes = read_routes(&app);
    let read_routes = Router::new()
        .nest(READ_API_PREFIXES[0], read_routes.clone())
        .nest(READ_API_PREFIXES[1], read_routes.clone())
        .nest(READ_API_PREFIXES[2], read_routes)
        .layer(from_fn(access::require_read))
        .layer(from_fn(paths::check));
    let if_enabled = |routes| if app.admin { routes } else { Router::new().fallback(any(admin::disabled)) };
    let routes = Router::new()
        .nest("/api/v1/admin", if_enabled(admin_routes()))
        .nest("/compactor", if_enabled(tenant_deletion_routes()))
        .route("/-/reload", post(ruler::reload).put(ruler::reload).layer(from_fn(access::require_admin)))
        .merge(write_routes)
        .merge(rule_config_routes(&app))
        .merge(scrape_routes)
        .merge(ui_routes())
        // For a proxy that forwards only this prefix.
        .nest("/prometheus", ui_routes())
        .route("/-/ready", get(health::ready))
        .route("/ready", get(health::ready))
        .route("/-/healthy", get(health::healthy))
        // vmctl asks for this before it imports.
        .route("/health", get(health::healthy))
        .route("/", get(health::index))
        .route("/graph", get(graph::graph).layer(from_fn(access::require_read)))
        // For an `external_url` that includes the API's `/prometheus` prefix.
        .route("/prometheus/graph", get(graph::graph).layer(from_fn(access::require_read)))
        .layer(from_fn_with_state(Arc::clone(&app), cors::guard))
        // Merged after the guard, because these routes allow cross-origin reads.
        .merge(read_routes)
        .layer(MapRequestLayer::new(tenant::merge_headers(&app.ingest.config.tenant_header)))
        .with_state(app);
    paths::with_path_normalisation(routes, &READ_API_PREFIXES).layer(from_fn(ui::redirect_browsers))
}

/// Level 1 of gzip, deflate and zstd. At gzip's default level, compressing an answer costs more than computing it.
fn fast_compression() -> CompressionLayer {
    CompressionLayer::new().quality(CompressionLevel::Fastest)
}

/// The web UI. Browsers cache its files, so they are worth the default level of compression.
fn ui_routes() -> Router<App> {
    Router::new()
        .route("/ui", get(ui::root))
        .route("/ui/", get(ui::page))
        .route("/ui/{screen}", get(ui::page))
        .route("/ui/{screen}/", get(ui::without_trailing_slash))
        .route("/ui/a/{hash}/{*path}", get(ui::asset))
        .layer(CompressionLayer::new())
        .layer(from_fn(access::require_read))
        .layer(from_fn(ui::explain_missing_role))
}

/// The rule configuration API, at Mimir's and Cortex's paths.
fn rule_config_routes(app: &App) -> Router<App> {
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
        .route("/api/v1/backfills", get(backfills::list).post(backfills::create))
        .route("/api/v1/backfills/{id}", delete(backfills::stop))
        .layer(from_fn_with_state(Arc::clone(app), ruler::wait_for_replica))
        .layer(from_fn(access::require_role_by_method))
        .layer(DefaultBodyLimit::max(MAX_FORM_BYTES))
}

/// Prometheus' read API.
fn read_routes(app: &App) -> Router<App> {
    let all_tenants = from_fn(access::require_all_tenants);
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
        .route("/cluster", get(cluster::status).layer(all_tenants.clone()))
        .route("/status/buildinfo", get(status::buildinfo))
        .route("/status/config", get(status::config).layer(all_tenants.clone()))
        .route("/status/flags", get(status::flags).layer(all_tenants.clone()))
        .route("/status/settings", get(status::settings).layer(all_tenants.clone()))
        .route("/status/settings/differences", get(setting_differences::list).layer(all_tenants))
        .route("/status/runtimeinfo", get(status::runtimeinfo))
        .route("/status/walreplay", get(status::walreplay))
        .route("/status/ha_tracker", get(status::ha_tracker))
        .route("/status/tsdb", get(status::tsdb))
        .route("/status/tsdb/blocks", get(status::blocks))
        .route("/status/usage", get(usage::of_tenant))
        .route("/status/raw_gaps", get(read::raw_gaps))
        .route("/status/self_metrics", get(self_metrics::self_metrics))
        .route("/status/active_queries", get(active::list))
        .route("/status/active_queries/{id}", delete(active::cancel))
        .route("/status/top_queries", get(top_queries::list))
        .route("/status/tenant", get(tenants::own))
        .route("/events", get(events::events))
        .route("/rules", get(rules::rules))
        .route("/alerts", get(rules::alerts))
        .route("/alertmanagers", get(rules::alertmanagers))
        .route("/alerting/log", get(alert_log::alert_log))
        .route("/alerting/alerts", get(alert_list::by_rule))
        .route("/alerting/instances", get(alert_list::instances))
        .route("/alerting/rules", get(rule_list::rules))
        .route("/alerting/groups", get(rule_list::groups))
        .route("/alerting/try", get(alert_trial::try_rule).post(alert_trial::try_rule))
        .route("/targets", get(stubs::targets))
        .route("/targets/metadata", get(stubs::targets_metadata))
        .route("/scrape_pools", get(stubs::scrape_pools))
        .route("/notifications", get(stubs::notifications))
        .route("/search/metric_names", get(search::metric_names).post(search::metric_names))
        .route("/search/label_names", get(search::label_names).post(search::label_names))
        .route("/search/label_values", get(search::label_values).post(search::label_values))
        .route("/cardinality/label_names", get(cardinality::label_names).post(cardinality::label_names))
        .route("/cardinality/label_values", get(cardinality::label_values).post(cardinality::label_values))
        .route("/user_limits", get(cardinality::user_limits))
        // Responses that already have a `Content-Encoding` are not compressed again.
        .route("/read", post(read::read))
        .method_not_allowed_fallback(paths::method_not_allowed)
        .layer(DefaultBodyLimit::max(MAX_FORM_BYTES))
        .layer(from_fn_with_state(Arc::clone(app), session::attribute_queries))
        .layer(fast_compression())
        .layer(from_fn_with_state(Arc::clone(app), cors::cors))
        // Added after the CORS layer, so that pages of other origins cannot read the names of tenants.
        .route("/status/session", get(session::session))
}

/// Mimir's tenant deletion, which counts as part of the admin API.
fn tenant_deletion_routes() -> Router<App> {
    Router::new()
        .route("/delete_tenant", post(deletes::delete_tenant))
        .route("/delete_tenant_status", get(deletes::delete_tenant_status))
        .layer(from_fn(access::require_admin))
}

/// Routes of the admin API.
fn admin_routes() -> Router<App> {
    let large_body = DefaultBodyLimit::max(imports::MAX_BODY_BYTES);
    Router::new()
        .route("/flush", post(admin::flush))
        .route("/compact", post(admin::compact))
        .route("/usage", get(usage::of_all_tenants).layer(from_fn(access::require_all_tenants)))
        .route("/tsdb/delete_series", post(deletes::delete_series).put(deletes::delete_series))
        .route("/tsdb/clean_tombstones", post(deletes::clean_tombstones).put(deletes::clean_tombstones))
        .route("/tsdb/deletes", get(deletes::status))
        .route("/deletes", get(deletes::status).post(deletes::delete_series))
        .route("/imports/{id}", get(imports::status).post(imports::register))
        .route("/imports/{id}/files/{block}/{kind}/{min_ts}", put(imports::upload).layer(large_body))
        .route("/imports/{id}/commit", post(imports::commit).layer(large_body))
        .route("/cluster/drain", post(cluster::drain))
        .route("/cluster/activate", post(cluster::activate))
        .route("/cluster/remove", post(cluster::remove))
        .route("/cluster/reshard", post(cluster::reshard))
        .route("/cluster/flush", post(cluster_flush::flush))
        .route("/active_queries", get(active::list_all).layer(from_fn(access::require_all_tenants)))
        .route("/active_queries/{id}", delete(active::cancel_any).layer(from_fn(access::require_all_tenants)))
        .route("/top_queries", get(top_queries::list_all).layer(from_fn(access::require_all_tenants)))
        .route("/tenants", get(tenants::list).layer(from_fn(access::require_all_tenants)))
        .merge(tenant_limit_routes())
        .layer(from_fn(access::require_admin))
}

/// Part of the admin API. A caller that is restricted to tenants must not raise their limits.
fn tenant_limit_routes() -> Router<App> {
    Router::new()
        .route("/tenants/{tenant}/limits", get(tenant_limits::get).put(tenant_limits::set).delete(tenant_limits::clear))
        .layer(DefaultBodyLimit::max(tenant_limits::MAX_BODY_BYTES))
        .layer(from_fn(access::require_all_tenants))
}

#[doc(hidden)]
pub use crate::api::compat::in_http::*;
