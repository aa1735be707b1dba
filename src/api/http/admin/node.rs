//! Admin endpoints of a node.
//!
//! *Invariants:* no endpoint here loses data; `deletes` has those that do. They are served only if `enable_admin_api`
//! is set, because without authentication any client could call them.
//!
//! *Not here:* cluster changes (`cluster`).

use std::sync::Arc;

use axum::Extension;
use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};

use crate::http::app::App;
use crate::http::reply::{ApiError, ErrorType};
use metrolith_env::work::spawn;
use metrolith_ingest::compact::plan::Eligibility;
use metrolith_recovery::Recovery;

/// `POST /api/v1/admin/flush`: closes all windows of the shards this node leads and waits until they are flushed.
pub(super) async fn flush(State(app): State<App>, recovery: Option<Extension<Arc<Recovery>>>) -> Response {
    // Run in a separate task, so that a client disconnect cannot interrupt the flush between steps.
    match spawn(async move { app.ingest.flush_now().await }).await {
        Ok(Ok(_)) => {
            if let Some(recovery) = recovery {
                recovery.prefetch_everywhere().await;
            }
            StatusCode::NO_CONTENT.into_response()
        }
        Ok(Err(e)) => ApiError::of(&e).into_response(),
        Err(e) => ApiError::new(ErrorType::Internal, format!("flush failed: {e}")).into_response(),
    }
}

/// `POST /api/v1/admin/compact`: compacts the blocks of each day, even of the current one, with the history
/// that has been acknowledged. The response reports how many blocks were merged, and how many tables have
/// work that was left to another node.
pub(super) async fn compact(State(app): State<App>) -> Response {
    let work = spawn(async move {
        super::cluster_flush::flush_history(&app).await;
        app.compactor.compact(Eligibility::ALWAYS).await
    });
    match work.await {
        Ok(summary) => Json(serde_json::json!({ "status": "success", "data": summary })).into_response(),
        Err(e) => ApiError::new(ErrorType::Internal, format!("compaction failed: {e}")).into_response(),
    }
}

/// Handles all admin paths while the admin API is disabled.
pub(in crate::http) async fn disabled() -> ApiError {
    ApiError::new(ErrorType::Disabled, "admin APIs disabled (setting enable_admin_api)")
}
