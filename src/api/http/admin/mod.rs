//! The admin API.
//!
//! *Not here:* roles and CORS (`api::http`), whether it is enabled (`api::http::router`).

mod cluster_flush;
mod deletes;
mod imports;
pub(super) mod node;
mod recovery;
pub(super) mod tenant_limits;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::routing::{delete, get, post, put};

use super::app::App;
use super::status::{active, cluster, tenants, top_queries, usage};
use super::tenant::AllTenants;

/// Below `/api/v1/admin`: what affects only the tenant of the request.
pub(super) fn tenant_routes() -> Router<App> {
    let large_body = DefaultBodyLimit::max(imports::MAX_BODY_BYTES);
    Router::new()
        .route("/tsdb/delete_series", post(deletes::delete_series).put(deletes::delete_series))
        .route("/tsdb/clean_tombstones", post(deletes::clean_tombstones).put(deletes::clean_tombstones))
        .route("/tsdb/deletes", get(deletes::status))
        .route("/deletes", get(deletes::status).post(deletes::delete_series))
        .route("/imports/{id}", get(imports::status).post(imports::register))
        .route("/imports/{id}/files/{block}/{kind}/{min_ts}", put(imports::upload).layer(large_body))
        .route("/imports/{id}/stored", post(imports::stored).layer(large_body))
        .route("/imports/{id}/uncounted", post(imports::uncounted))
        .route("/imports/{id}/commit", post(imports::commit).layer(large_body))
}

/// Below `/api/v1/admin`.
pub(super) fn routes() -> Router<App> {
    Router::new()
        .route("/flush", post(node::flush))
        .route("/compact", post(node::compact))
        .route("/cluster/drain", post(cluster::drain))
        .route("/cluster/activate", post(cluster::activate))
        .route("/cluster/remove", post(cluster::remove))
        .route("/cluster/reshard", post(cluster::reshard))
        .route("/cluster/replication", post(cluster::replication))
        .route("/cluster/promote", post(cluster::promote))
        .route("/cluster/flush", post(cluster_flush::flush))
}

/// Below `/api/v1/admin`, for callers that are not restricted to tenants.
pub(super) fn all_tenants_routes() -> Router<App> {
    let large_body = DefaultBodyLimit::max(imports::MAX_BODY_BYTES);
    Router::new()
        .route("/tenants/{tenant}/limits", get(tenant_limits::get).put(tenant_limits::set).delete(tenant_limits::clear))
        .layer(DefaultBodyLimit::max(tenant_limits::MAX_BODY_BYTES))
        .route("/usage", get(usage::of_all_tenants))
        .route("/active_queries", get(active::list::<AllTenants>))
        .route("/active_queries/{id}", delete(active::cancel::<AllTenants>))
        .route("/top_queries", get(top_queries::list::<AllTenants>))
        .route("/tenants", get(tenants::list))
        .route("/backups", post(recovery::record_backup).delete(recovery::forget_backups))
        .route("/tables", get(recovery::tables))
        .route("/tables/{tenant}/removals", get(recovery::removals))
        .route("/tables/{tenant}/restore", post(recovery::undo))
        .route("/tables/{tenant}/missing", post(recovery::plan_refill).layer(large_body))
        .route("/tables/{tenant}/missing/{id}", post(recovery::refill).layer(large_body))
        .route("/tables/{tenant}/accept_loss", post(recovery::accept_loss))
        .route("/archive/imports/{id}", post(recovery::replay).layer(large_body))
        .route("/archive/imports/{id}/files/{group}/{name}", put(recovery::upload).layer(large_body))
}

/// Like [`all_tenants_routes`], for callers that may also read samples and rules.
pub(super) fn backup_routes() -> Router<App> {
    let large_body = DefaultBodyLimit::max(imports::MAX_BODY_BYTES);
    Router::new()
        .route("/tables/{tenant}/checkpoint", get(recovery::checkpoint))
        .route("/tables/{tenant}/file", get(recovery::file))
        .route("/archive/settings", get(recovery::settings).post(recovery::restore_settings).layer(large_body))
        .route("/archive/settings/{tenant}", post(recovery::restore_settings_as).layer(large_body))
        .route("/archive/settings/{tenant}/missing", post(recovery::missing_settings).layer(large_body))
}

/// Mimir's tenant deletion, below `/compactor`.
pub(super) fn tenant_deletion_routes() -> Router<App> {
    Router::new()
        .route("/delete_tenant", post(deletes::delete_tenant))
        .route("/delete_tenant_status", get(deletes::delete_tenant_status))
}
