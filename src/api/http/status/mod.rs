//! The endpoints that describe the node, the cluster and its tenants.
//!
//! *Not here:* roles and CORS (`api::http`), the routes that change them (`api::http::admin`).

pub(super) mod active;
pub(super) mod cluster;
mod cluster_reports;
pub(super) mod event_streams;
mod events;
pub(super) mod health;
pub(super) mod prometheus;
mod prometheus_config;
mod pushed_groups;
mod query_survey;
pub(super) mod readiness;
mod self_metrics;
pub(super) mod session;
mod setting_differences;
mod target_list;
mod targets;
mod tenant_survey;
pub(super) mod tenants;
pub(super) mod top_queries;
pub(super) mod usage;

use axum::Router;
use axum::routing::{delete, get};

use super::app::App;
use super::tenant::Tenants;

/// Part of the read API.
pub(super) fn routes() -> Router<App> {
    Router::new()
        .route("/features", get(prometheus::features))
        .route("/metrics", get(pushed_groups::list))
        .route("/status/buildinfo", get(prometheus::buildinfo))
        .route("/status/runtimeinfo", get(prometheus::runtimeinfo))
        .route("/status/walreplay", get(prometheus::walreplay))
        .route("/status/ha_tracker", get(prometheus::ha_tracker))
        .route("/status/tsdb", get(prometheus::tsdb))
        .route("/status/tsdb/blocks", get(prometheus::blocks))
        .route("/status/usage", get(usage::of_tenant))
        .route("/status/self_metrics", get(self_metrics::self_metrics))
        .route("/status/active_queries", get(active::list::<Tenants>))
        .route("/status/active_queries/{id}", delete(active::cancel::<Tenants>))
        .route("/status/top_queries", get(top_queries::list::<Tenants>))
        .route("/status/tenant", get(tenants::own))
        .route("/events", get(events::events))
        .route("/targets", get(targets::targets))
        .route("/targets/metadata", get(targets::metadata))
        .route("/targets/relabel_steps", get(targets::relabel_steps).post(targets::relabel_steps))
        .route("/status/targets", get(target_list::list))
        .route("/scrape_pools", get(targets::pools))
        .route("/notifications", get(prometheus::notifications))
}

/// The part of the read API that tells of all tenants.
pub(super) fn all_tenants_routes() -> Router<App> {
    Router::new()
        .route("/cluster", get(cluster::status))
        .route("/status/config", get(prometheus_config::config))
        .route("/status/flags", get(prometheus_config::flags))
        .route("/status/settings", get(prometheus::settings))
        .route("/status/settings/differences", get(setting_differences::list))
}
