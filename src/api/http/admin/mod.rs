//! The admin API.
//!
//! *Not here:* roles and CORS (`api::http`), whether it is enabled (`api::http::router`).

mod cluster_flush;
mod deletes;
mod imports;
pub(super) mod node;
pub(super) mod tenant_limits;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::routing::{delete, get, post, put};

use super::app::App;
use super::status::{active, cluster, tenants, top_queries, usage};
use super::tenant::AllTenants;

/// Below `/api/v1/admin`.
pub(super) fn routes() -> Router<App> {
    let large_body = DefaultBodyLimit::max(imports::MAX_BODY_BYTES);
    Router::new()
        .route("/flush", post(node::flush))
        .route("/compact", post(node::compact))
        .route("/tsdb/delete_series", post(deletes::delete_series).put(deletes::delete_series))
        .route("/tsdb/clean_tombstones", post(deletes::clean_tombstones).put(deletes::clean_tombstones))
        .route("/tsdb/deletes", get(deletes::status))
        .route("/deletes", get(deletes::status).post(deletes::delete_series))
        .route("/imports/{id}", get(imports::status).post(imports::register))
        .route("/imports/{id}/files/{block}/{kind}/{min_ts}", put(imports::upload).layer(large_body))
        .route("/imports/{id}/stored", post(imports::stored).layer(large_body))
        .route("/imports/{id}/uncounted", post(imports::uncounted))
        .route("/imports/{id}/commit", post(imports::commit).layer(large_body))
        .route("/cluster/drain", post(cluster::drain))
        .route("/cluster/activate", post(cluster::activate))
        .route("/cluster/remove", post(cluster::remove))
        .route("/cluster/reshard", post(cluster::reshard))
        .route("/cluster/flush", post(cluster_flush::flush))
}

/// Below `/api/v1/admin`, for callers that are not restricted to tenants.
pub(super) fn all_tenants_routes() -> Router<App> {
    Router::new()
        .route("/tenants/{tenant}/limits", get(tenant_limits::get).put(tenant_limits::set).delete(tenant_limits::clear))
        .layer(DefaultBodyLimit::max(tenant_limits::MAX_BODY_BYTES))
        .route("/usage", get(usage::of_all_tenants))
        .route("/active_queries", get(active::list::<AllTenants>))
        .route("/active_queries/{id}", delete(active::cancel::<AllTenants>))
        .route("/top_queries", get(top_queries::list::<AllTenants>))
        .route("/tenants", get(tenants::list))
}

/// Mimir's tenant deletion, below `/compactor`.
pub(super) fn tenant_deletion_routes() -> Router<App> {
    Router::new()
        .route("/delete_tenant", post(deletes::delete_tenant))
        .route("/delete_tenant_status", get(deletes::delete_tenant_status))
}
