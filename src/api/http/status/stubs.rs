//! Stubs for Prometheus endpoints that do not apply, because Metrolith scrapes no targets.
//!
//! *Invariants:* responses are empty but have Prometheus' shape, so clients that call every endpoint keep working.
//!
//! *Not here:* endpoints that return data.

use axum::response::Response;
use serde_json::json;

use crate::api::http::reply::success;

/// `GET /api/v1/targets`.
pub(super) async fn targets() -> Response {
    success(&json!({"activeTargets": [], "droppedTargets": [], "droppedTargetCounts": {}}))
}

/// `GET /api/v1/targets/metadata`.
pub(super) async fn targets_metadata() -> Response {
    success(&json!([]))
}

/// `GET /api/v1/scrape_pools`.
pub(super) async fn scrape_pools() -> Response {
    success(&json!({"scrapePools": []}))
}

/// `GET /api/v1/notifications`.
pub(super) async fn notifications() -> Response {
    success(&json!([]))
}
