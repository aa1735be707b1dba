//! HTTP: Prometheus' API, remote write, health, metrics and the web UI.
//!
//! *Terms:*
//! - *read API*: Prometheus' query, metadata and status endpoints.
//! - *admin API*: the endpoints under `/api/v1/admin`, served only with `enable_admin_api`.
//!
//! *Flow:*
//! 1. `server` accepts the connection, and `access` authenticates the request.
//! 2. Middleware checks the path, origin and role, and `audit` logs a change.
//! 3. The handler extracts tenant and parameters and calls `ingest`, `query`, `alerting` or `meta`.
//! 4. `reply` and `body` encode and stream the response, and `compression` compresses it.
//!
//! *Invariants:* each folder lists its routes, and this file says who may call them. The read API is served under
//! `/api/v1`, `/prometheus/api/v1` (Mimir) and `/api/prom/api/v1` (Cortex).
//!
//! *Not here:* storing samples (`ingest`), evaluating queries (`query`).

mod access;
mod admin;
mod alertmanager;
mod app;
mod audit;
mod body;
mod compression;
mod cors;
mod form;
mod handler;
mod host_names;
mod listing;
mod openapi;
mod params;
mod paths;
mod prefix;
mod query;
mod reply;
mod reported;
mod request;
mod restriction;
mod rules;
mod server;
mod startup;
mod status;
mod switches;
mod team;
mod tenant;
mod tenant_pattern;
mod times;
mod ui;
mod version;
mod write;

use std::sync::Arc;

use self::paths::{ALERTMANAGER_PREFIXES, READ_API_PREFIXES};
use axum::extract::DefaultBodyLimit;
use axum::extract::Request;
use axum::http::header;
use axum::middleware::Next;
use axum::middleware::{from_fn, from_fn_with_state, map_response};
use axum::response::IntoResponse;
use axum::response::Response;
use axum::routing::{any, get, post};
use axum::{Extension, Router};
use reply::{ApiError, ErrorType};
use tower::util::MapRequestLayer;

use self::handler::boxed;
use self::query::{federate, graph};
use self::rules::ruler;
use self::status::{health, session};
use self::switches::Switch;

use params::MAX_FORM_BYTES;

#[cfg(any(test, feature = "testkit"))]
pub use access::read_arbitrary_certificate;
pub use access::{WebConfig, WebError};
#[cfg(any(test, feature = "testkit"))]
pub use alertmanager::decode_arbitrary as decode_arbitrary_alerts;
pub use app::{App, AppState, ProcessInfo, RulerHandles};
pub use rules::ruler::reload_all;
pub use server::serve;
pub use server::{serve_on_machine, serve_with_prefix};
pub use startup::StartupRouter;
pub use status::event_streams::EventStreams;
pub use status::prometheus::REVISION;
pub use status::readiness::Readiness;
pub use write::dumps::MAX_CONCURRENT_IMPORTS;

/// Builds the router with all routes.
pub fn router(app: App) -> Router {
    let config = &app.config;
    let write_routes = unless_read_only(&app, write::routes(config))
        .route_layer(from_fn_with_state(Arc::clone(&app), write::count_refused))
        .route_layer(from_fn_with_state(Arc::clone(&app), audit::imports_and_deletes))
        .layer(from_fn(access::require_push));
    let rule_config_routes = unless_read_only(&app, Switch::Rules.guard(config, rules::config_routes(&app)))
        .layer(from_fn(access::require_role_by_method))
        .layer(DefaultBodyLimit::max(MAX_FORM_BYTES));
    let patterns = from_fn_with_state(tenant_pattern::Patterns::new(&app), tenant_pattern::expand);
    let scrape_routes = Router::new()
        .route("/metrics", get(boxed(health::metrics)).layer(from_fn(access::require_all_tenants)))
        .route("/config", get(boxed(status::prometheus::config_file)).layer(from_fn(access::require_all_tenants)))
        .route("/federate", get(boxed(federate::federate)))
        .route("/prometheus/federate", get(boxed(federate::federate)))
        .layer(from_fn_with_state(Arc::clone(&app), restriction::as_reader))
        .layer(from_fn(compression::compress))
        .layer((patterns.clone(), from_fn(access::require_read)));
    let as_reader = from_fn_with_state(Arc::clone(&app), restriction::as_reader);
    let reading = (patterns.clone(), from_fn(access::require_read), as_reader);
    let admission = Extension(Arc::new(alertmanager::Admission::default()));
    let read_routes = read_routes(&app).route_layer(admission.clone());
    let read_routes = Router::new()
        .nest(READ_API_PREFIXES[0], read_routes.clone())
        .nest(READ_API_PREFIXES[1], read_routes.clone())
        .nest(READ_API_PREFIXES[2], read_routes)
        .layer((from_fn(paths::check), patterns, from_fn(access::require_read)));
    let if_enabled = |routes| {
        if app.admin {
            unless_read_only(&app, routes)
        } else {
            Router::new().fallback(any(boxed(admin::node::disabled)))
        }
    };
    let routes = Router::new()
        .nest("/api/v1/admin", if_enabled(admin_routes()))
        .nest("/compactor", if_enabled(admin::tenant_deletion_routes().layer(from_fn(access::require_tenant_admin))))
        .merge(Switch::Reload.guard(config, reload_routes()))
        .merge(rule_config_routes)
        .merge(scrape_routes)
        .merge(alertmanager_routes(&app).route_layer(admission))
        .route_layer(from_fn_with_state(Arc::clone(&app), restriction::refuse))
        .route_layer(from_fn_with_state(Arc::clone(&app), audit::changes))
        .merge(write_routes)
        .merge(ui_routes())
        // For a proxy that forwards only this prefix.
        .nest("/prometheus", ui_routes())
        .route("/runbook", get(boxed(ui::runbook::page)).layer(from_fn(access::require_read)))
        .route("/-/ready", get(boxed(health::ready)))
        .route("/ready", get(boxed(health::ready)))
        .route("/-/healthy", get(boxed(health::healthy)))
        // vmctl asks for this before it imports.
        .route("/health", get(boxed(health::healthy)))
        .route("/", get(boxed(health::index)).fallback(paths::method_not_allowed_at_root))
        .route("/graph", get(boxed(graph::graph)).layer(reading.clone()))
        // For an `external_url` that includes the API's `/prometheus` prefix.
        .route("/prometheus/graph", get(boxed(graph::graph)).layer(reading))
        .layer(from_fn_with_state(Arc::clone(&app), cors::guard))
        // Merged after the guard, because these routes allow cross-origin reads.
        .merge(read_routes)
        .layer(MapRequestLayer::new(tenant::merge_headers(&app.config.tenant_header)))
        .with_state(Arc::clone(&app));
    let routes = paths::with_path_normalisation(routes, &READ_API_PREFIXES).layer(from_fn(ui::redirect_browsers));
    host_names::guard(config, routes)
}

fn reload_routes() -> Router<App> {
    Router::new()
        .route("/-/reload", post(boxed(ruler::reload)).put(boxed(ruler::reload)).layer(from_fn(access::require_admin)))
}

/// The routes for an import that the node runs by itself. They need no login, so no socket may serve them.
pub fn own_import_router(app: App) -> Router {
    Router::new().nest("/api/v1/admin", admin::tenant_routes()).with_state(app)
}

/// Refuses the changes among `routes` on a read-only node.
fn unless_read_only(app: &App, routes: Router<App>) -> Router<App> {
    let refuse = async |request: Request, next: Next| {
        if request.method().is_safe() || request.uri().path().starts_with("/active_queries/") {
            return next.run(request).await;
        }
        ApiError::new(ErrorType::Forbidden, "this node is read-only: send changes to the cluster that owns its bucket")
            .into_response()
    };
    if app.config.read_only { routes.route_layer(from_fn(refuse)) } else { routes }
}

fn ui_routes() -> Router<App> {
    Router::new()
        .route("/ui", get(boxed(ui::root)))
        .route("/ui/", get(boxed(ui::page)))
        .route("/ui/{screen}", get(boxed(ui::page)))
        .route("/ui/{screen}/", get(boxed(ui::without_trailing_slash)))
        .route("/ui/a/{hash}/{*path}", get(boxed(ui::asset)))
        .layer(from_fn(compression::compress))
        .layer(from_fn(access::require_read))
        .layer(from_fn(ui::explain_missing_role))
}

/// Prometheus' read API.
fn read_routes(app: &App) -> Router<App> {
    Router::new()
        .route("/openapi.yaml", get(boxed(openapi::openapi)))
        .merge(query::routes())
        .merge(rules::routes())
        .merge(alertmanager::read_routes())
        .merge(status::routes())
        .merge(status::all_tenants_routes().route_layer(from_fn(access::require_all_tenants)))
        .method_not_allowed_fallback(paths::method_not_allowed)
        // Outermost first. Each call of `layer` adds a box that clones all layers inside it, in every request.
        .layer((
            from_fn_with_state(cors::Readers::of(app), cors::cors),
            from_fn(compression::compress),
            DefaultBodyLimit::max(MAX_FORM_BYTES),
            from_fn_with_state(Arc::clone(app), restriction::as_reader),
        ))
        // Added after the CORS layer, so that pages of other origins cannot read the names of tenants.
        .route("/status/session", get(boxed(session::session)))
}

/// The Alertmanager. The pages of `cors_origin` may read API v2, but not the configurations, which hold secrets.
fn alertmanager_routes(app: &App) -> Router<App> {
    let nested = alertmanager::routes()
        .route_layer(from_fn_with_state(cors::Readers::of(app), cors::cors))
        .route_layer(from_fn(access::require_role_by_method))
        .merge(alertmanager::test_routes().route_layer(from_fn(access::require_receivers)))
        .merge(alertmanager::admin_routes().route_layer(from_fn(access::require_admin)))
        .merge(alertmanager::health_routes());
    let routes = alertmanager::config_routes(app.config.alertmanager.is_on())
        .route_layer(from_fn(access::require_receivers))
        .merge(alertmanager::offboarding_routes().route_layer(from_fn(access::require_tenant_admin)))
        .merge(alertmanager::probe_routes().route_layer(from_fn(access::require_read)));
    let routes = ALERTMANAGER_PREFIXES.iter().fold(routes, |routes, prefix| routes.nest(prefix, nested.clone()));
    routes.route_layer(map_response(async |response: Response| ([(header::CACHE_CONTROL, "no-store")], response)))
}

/// The admin API. A caller that is restricted to tenants gets only the routes of its tenants.
fn admin_routes() -> Router<App> {
    // A person may have the two roles of a backup for different tenants.
    let read_all = (from_fn(access::require_read), from_fn(access::require_all_tenants));
    admin::routes()
        .merge(admin::backup_routes().route_layer(read_all))
        .layer(from_fn(access::require_admin))
        .merge(admin::tenant_routes().route_layer(from_fn(access::require_tenant_admin)))
}
