//! The endpoints of the built-in Alertmanager: API v2, Mimir's configuration API, and those of the web UI.
//!
//! *Invariants:* a request sees and changes only its tenant. Reading, and posting alerts, need no majority.
//!
//! *Not here:* roles and CORS (`api::http`), state and notifications (`alerting::alertmanager`).

mod admission;
mod alerts;
mod configs;
mod context;
mod decode;
mod encode;
mod failure;
mod filter;
mod lists;
mod outcomes;
mod overview;
mod receivers;
mod routing;
mod silences;
mod status;

use axum::Router;
use axum::routing::{any, get, post};

pub(super) use self::admission::Admission;
pub(super) use self::context::Context;
#[cfg(any(test, feature = "testkit"))]
pub use self::decode::decode_arbitrary;
pub(super) use self::overview::Overview;
use super::app::App;
use super::handler::boxed;
use super::paths;
use super::status::prometheus::mimir_buildinfo;

/// API v2, below `ALERTMANAGER_PREFIXES`.
pub(super) fn routes() -> Router<App> {
    Router::new()
        .route("/api/v2/alerts", get(boxed(alerts::list)).post(boxed(alerts::post)).fallback(status::only("GET,POST")))
        .route("/api/v2/alerts/groups", get(boxed(alerts::groups)))
        .route(
            "/api/v2/silences",
            get(boxed(silences::list)).post(boxed(silences::set)).fallback(status::only("GET,POST")),
        )
        .route(
            "/api/v2/silence/{id}",
            get(boxed(silences::one)).delete(boxed(silences::expire)).fallback(status::only("DELETE,GET")),
        )
        .route("/api/v2/receivers", get(boxed(receivers::list)))
        .route("/api/v2/status", get(boxed(status::status)))
        .route("/metrics", get(boxed(status::metrics)))
        .method_not_allowed_fallback(status::only("GET"))
        .route("/api/v2/{*path}", any(boxed(status::unknown_path)))
        .route("/api/v1/{*path}", any(boxed(status::removed_api)))
}

/// Below `ALERTMANAGER_PREFIXES`.
pub(super) fn test_routes() -> Router<App> {
    Router::new()
        .route("/api/v2/receivers/test", post(boxed(receivers::test)))
        .method_not_allowed_fallback(status::only("POST"))
}

/// Below `ALERTMANAGER_PREFIXES`.
pub(super) fn admin_routes() -> Router<App> {
    Router::new()
        // The same as the node's own path, for sidecars that know only Alertmanager's base URL.
        .route("/-/reload", post(boxed(status::reload)).fallback(paths::method_not_allowed))
}

/// Below `ALERTMANAGER_PREFIXES`.
pub(super) fn health_routes() -> Router<App> {
    Router::new()
        .route("/-/healthy", get(boxed(status::healthy)))
        .route("/-/ready", get(boxed(status::ready)))
        .method_not_allowed_fallback(paths::method_not_allowed)
}

/// Mimir's configuration API.
pub(super) fn config_routes(is_on: bool) -> Router<App> {
    let routes = Router::new()
        // Needs a prefix, because `GET /api/v1/alerts` is Prometheus' list of alerts.
        .route(
            "/mimir/api/v1/alerts",
            get(boxed(configs::get)).post(boxed(configs::set)).delete(boxed(configs::delete)),
        );
    if !is_on {
        return routes;
    }
    routes
        // While the Alertmanager is off, these methods get Prometheus' 405.
        .route("/api/v1/alerts", post(boxed(configs::set)).delete(boxed(configs::delete)))
}

pub(super) fn offboarding_routes() -> Router<App> {
    Router::new()
        // Mimir's path.
        .route("/multitenant_alertmanager/delete_tenant_config", post(boxed(configs::delete_tenant)))
}

pub(super) fn probe_routes() -> Router<App> {
    Router::new()
        // Grafana asks for this below the URL of a Mimir data source.
        .route("/mimir/api/v1/status/buildinfo", get(boxed(mimir_buildinfo)))
}

/// Part of the read API.
pub(super) fn read_routes() -> Router<App> {
    Router::new()
        .route("/alertmanager/alerts", get(boxed(lists::alerts)))
        .route("/alertmanager/silences", get(boxed(lists::silences)))
        .route("/alertmanager/routes", get(boxed(routing::tree)))
        .route("/alertmanager/try", get(boxed(routing::try_labels)))
        .route("/alertmanager/story", get(boxed(routing::story)))
}
