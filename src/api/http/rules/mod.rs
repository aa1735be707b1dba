//! The endpoints for rules and alerts.
//!
//! *Not here:* roles and CORS (`api::http`), evaluating rules (`alerting`).

mod alert_list;
mod alert_log;
mod alert_trial;
pub(super) mod backfills;
mod past_alert;
mod rule_fields;
mod rule_list;
pub(super) mod rule_view;
pub(super) mod ruler;
pub(super) mod shown_group;
pub(super) mod state;

use std::sync::Arc;

use axum::Router;
use axum::middleware::from_fn_with_state;
use axum::routing::{delete, get, post};

use super::app::App;
use super::handler::boxed;

/// Part of the read API.
pub(super) fn routes() -> Router<App> {
    Router::new()
        .route("/rules", get(boxed(state::rules)))
        .route("/alerts", get(boxed(state::alerts)))
        .route("/alertmanagers", get(boxed(state::alertmanagers)))
        .route("/alerting/log", get(boxed(alert_log::alert_log)))
        .route("/alerting/alerts", get(boxed(alert_list::by_rule)))
        .route("/alerting/instances", get(boxed(alert_list::instances)))
        .route("/alerting/past_alert", get(boxed(past_alert::labels)))
        .route("/alerting/rules", get(boxed(rule_list::rules)))
        .route("/alerting/groups", get(boxed(rule_list::groups)))
        .route("/alerting/parse_fields", post(boxed(rule_fields::parse_fields)))
        .route("/alerting/try", get(boxed(alert_trial::try_rule)).post(boxed(alert_trial::try_rule)))
}

/// The rule configuration API, at Mimir's and Cortex's paths.
pub(super) fn config_routes(app: &App) -> Router<App> {
    Router::new()
        .route("/prometheus/config/v1/rules", get(boxed(ruler::list)))
        .route("/config/v1/rules", get(boxed(ruler::list)))
        .route(
            "/config/v1/rules/{namespace}",
            get(boxed(ruler::namespace)).post(boxed(ruler::set)).delete(boxed(ruler::clear)),
        )
        .route("/config/v1/rules/{namespace}/{group}", get(boxed(ruler::group)).delete(boxed(ruler::delete_group)))
        .route("/api/prom/rules", get(boxed(ruler::list)))
        .route(
            "/prometheus/config/v1/rules/{namespace}",
            get(boxed(ruler::namespace)).post(boxed(ruler::set)).delete(boxed(ruler::clear)),
        )
        .route(
            "/prometheus/config/v1/rules/{namespace}/{group}",
            get(boxed(ruler::group)).delete(boxed(ruler::delete_group)),
        )
        .route(
            "/api/v1/rules/{namespace}",
            get(boxed(ruler::namespace)).post(boxed(ruler::set)).delete(boxed(ruler::clear)),
        )
        .route("/api/v1/rules/{namespace}/{group}", get(boxed(ruler::group)).delete(boxed(ruler::delete_group)))
        .route(
            "/api/prom/rules/{namespace}",
            get(boxed(ruler::namespace)).post(boxed(ruler::set)).delete(boxed(ruler::clear)),
        )
        .route("/api/prom/rules/{namespace}/{group}", get(boxed(ruler::group)).delete(boxed(ruler::delete_group)))
        .route("/api/v1/backfills", get(boxed(backfills::list)).post(boxed(backfills::create)))
        .route("/api/v1/backfills/{id}", delete(boxed(backfills::stop)))
        .layer(from_fn_with_state(Arc::clone(app), ruler::wait_for_replica))
}
