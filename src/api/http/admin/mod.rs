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
use super::handler::boxed;
use super::rules::backfills;
use super::status::{active, cluster, tenants, top_queries, usage};
use super::tenant::AllTenants;

/// Below `/api/v1/admin`: what affects only the tenant of the request.
pub(super) fn tenant_routes() -> Router<App> {
    let large_body = DefaultBodyLimit::max(imports::MAX_BODY_BYTES);
    Router::new()
        .route("/tsdb/delete_series", post(boxed(deletes::delete_series)).put(boxed(deletes::delete_series)))
        .route("/tsdb/clean_tombstones", post(boxed(deletes::clean_tombstones)).put(boxed(deletes::clean_tombstones)))
        .route("/tsdb/deletes", get(boxed(deletes::status)))
        .route("/deletes", get(boxed(deletes::status)).post(boxed(deletes::delete_series)))
        .route("/backfills", post(boxed(backfills::create_replacing)))
        .route("/imports/{id}", get(boxed(imports::status)).post(boxed(imports::register)))
        .route("/imports/{id}/files/{block}/{kind}/{min_ts}", put(boxed(imports::upload)).layer(large_body))
        .route("/imports/{id}/stored", post(boxed(imports::stored)).layer(large_body))
        .route("/imports/{id}/metadata", post(boxed(imports::metadata)).layer(large_body))
        .route("/imports/{id}/uncounted", post(boxed(imports::uncounted)))
        .route("/imports/{id}/commit", post(boxed(imports::commit)).layer(large_body))
}

/// Below `/api/v1/admin`, for an admin of all tenants.
pub(super) fn routes() -> Router<App> {
    cluster_routes().merge(all_tenants_routes())
}

fn cluster_routes() -> Router<App> {
    Router::new()
        .route("/flush", post(boxed(node::flush)))
        .route("/compact", post(boxed(node::compact)))
        .route("/cluster/drain", post(boxed(cluster::drain)))
        .route("/cluster/activate", post(boxed(cluster::activate)))
        .route("/cluster/remove", post(boxed(cluster::remove)))
        .route("/cluster/reshard", post(boxed(cluster::reshard)))
        .route("/cluster/replication", post(boxed(cluster::replication)))
        .route("/cluster/promote", post(boxed(cluster::promote)))
        .route("/cluster/flush", post(boxed(cluster_flush::flush)))
}

fn all_tenants_routes() -> Router<App> {
    let large_body = DefaultBodyLimit::max(imports::MAX_BODY_BYTES);
    Router::new()
        .route(
            "/tenants/{tenant}/limits",
            get(boxed(tenant_limits::get)).put(boxed(tenant_limits::set)).delete(boxed(tenant_limits::clear)),
        )
        .layer(DefaultBodyLimit::max(tenant_limits::MAX_BODY_BYTES))
        .route("/usage", get(boxed(usage::of_all_tenants)))
        .route("/active_queries", get(active::list::<AllTenants>))
        .route("/active_queries/{id}", delete(active::cancel::<AllTenants>))
        .route("/top_queries", get(top_queries::list::<AllTenants>))
        .route("/tenants", get(boxed(tenants::list)))
        .route("/backups", post(boxed(recovery::record_backup)).delete(boxed(recovery::forget_backups)))
        .route("/tables", get(boxed(recovery::tables)))
        .route("/tables/{tenant}/removals", get(boxed(recovery::removals)))
        .route("/tables/{tenant}/restore", post(boxed(recovery::undo)))
        .route("/tables/{tenant}/missing", post(boxed(recovery::plan_refill)).layer(large_body))
        .route("/tables/{tenant}/missing/{id}", post(boxed(recovery::refill)).layer(large_body))
        .route("/tables/{tenant}/accept_loss", post(boxed(recovery::accept_loss)))
        .route("/archive/imports/{id}", post(boxed(recovery::replay)).layer(large_body))
        .route("/archive/imports/{id}/files/{group}/{name}", put(boxed(recovery::upload)).layer(large_body))
}

/// Like [`routes`], for callers that may also read samples and rules.
pub(super) fn backup_routes() -> Router<App> {
    let large_body = DefaultBodyLimit::max(imports::MAX_BODY_BYTES);
    Router::new()
        .route("/tables/{tenant}/checkpoint", get(boxed(recovery::checkpoint)))
        .route("/tables/{tenant}/file", get(boxed(recovery::file)))
        .route(
            "/archive/settings",
            get(boxed(recovery::settings)).post(boxed(recovery::restore_settings)).layer(large_body),
        )
        .route("/archive/settings/{tenant}", post(boxed(recovery::restore_settings_as)).layer(large_body))
        .route("/archive/settings/{tenant}/missing", post(boxed(recovery::missing_settings)).layer(large_body))
}

/// Mimir's tenant deletion, below `/compactor`.
pub(super) fn tenant_deletion_routes() -> Router<App> {
    Router::new()
        .route("/delete_tenant", post(boxed(deletes::delete_tenant)))
        .route("/delete_tenant_status", get(boxed(deletes::delete_tenant_status)))
}
