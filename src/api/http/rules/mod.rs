//! The endpoints for rules and alerts.
//!
//! *Not here:* roles and CORS (`api::http`), evaluating rules (`alerting`).

mod alert_list;
mod alert_log;
mod alert_trial;
mod backfills;
mod rule_list;
pub(super) mod rule_view;
pub(super) mod ruler;
pub(super) mod shown_group;
pub(super) mod state;

use std::sync::Arc;

use axum::Router;
use axum::middleware::from_fn_with_state;
use axum::routing::{delete, get};

use super::app::App;

/// Part of the read API.
pub(super) fn routes() -> Router<App> {
    Router::new()
        .route("/rules", get(state::rules))
        .route("/alerts", get(state::alerts))
        .route("/alertmanagers", get(state::alertmanagers))
        .route("/alerting/log", get(alert_log::alert_log))
        .route("/alerting/alerts", get(alert_list::by_rule))
        .route("/alerting/instances", get(alert_list::instances))
        .route("/alerting/rules", get(rule_list::rules))
        .route("/alerting/groups", get(rule_list::groups))
        .route("/alerting/try", get(alert_trial::try_rule).post(alert_trial::try_rule))
}

/// The rule configuration API, at Mimir's and Cortex's paths.
pub(super) fn config_routes(app: &App) -> Router<App> {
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
}
