//! Lists and cancels active queries.
//!
//! *Invariants:* a tenant can list and cancel only its own queries. The admin API, if enabled, covers all tenants.
//!
//! *Not here:* the list itself (`query::active`).

use axum::extract::{Path, State};
use axum::response::Response;
use serde_json::{Value, json};

use crate::api::http::App;
use crate::api::http::reply::{ApiError, ErrorType, no_data, success};
use crate::api::http::tenant::Tenant;
use crate::model::{StepGrid, TenantId};
use crate::promql::exec::Times;
use crate::query::{ActiveQuery, QueryId};

/// `GET /api/v1/status/active_queries`.
pub(super) async fn list(State(app): State<App>, Tenant(tenant): Tenant) -> Response {
    list_queries(&app, Some(&tenant))
}

/// `DELETE /api/v1/status/active_queries/{id}`.
pub(super) async fn cancel(
    State(app): State<App>,
    Tenant(tenant): Tenant,
    Path(id): Path<String>,
) -> Result<Response, ApiError> {
    cancel_query(&app, &id, Some(&tenant))
}

/// `GET /api/v1/admin/active_queries`.
pub(in crate::api::http) async fn list_all(State(app): State<App>) -> Response {
    list_queries(&app, None)
}

/// `DELETE /api/v1/admin/active_queries/{id}`.
pub(in crate::api::http) async fn cancel_any(
    State(app): State<App>,
    Path(id): Path<String>,
) -> Result<Response, ApiError> {
    cancel_query(&app, &id, None)
}

fn list_queries(app: &App, tenant: Option<&TenantId>) -> Response {
    let queries = app.queries.active().list(tenant);
    let descriptions: Vec<Value> = queries.iter().map(|active| describe(app, active)).collect();
    success(&descriptions)
}

fn cancel_query(app: &App, id: &str, tenant: Option<&TenantId>) -> Result<Response, ApiError> {
    let found = QueryId::parse(id).and_then(|id| app.queries.active().find(id, tenant));
    let not_found = || ApiError::new(ErrorType::NotFound, format!("no active query has the id {id:?}"));
    found.ok_or_else(not_found)?.cancel();
    Ok(no_data())
}

fn describe(app: &App, active: &ActiveQuery) -> Value {
    let [start, end, step] = range_of(active.job.times);
    let fetched = active.fetched.totals();
    json!({
        "id": active.id.to_string(),
        "tenant": active.job.tenant.as_str(),
        "caller": active.caller,
        "kind": active.job.kind.as_str(),
        "query": active.job.text,
        "start": start,
        "end": end,
        "step": step,
        "since": seconds(active.since_ms),
        "age": app.queries.monotonic().saturating_sub(active.since).as_secs_f64(),
        "heldBytes": active.budget.held(),
        "peakBytes": active.peak_bytes(),
        "bucketBytes": fetched.bytes,
        "bucketRequests": fetched.requests,
        "cacheHits": fetched.cache_hits,
    })
}

/// The start, end and step of a query in seconds, as far as it has them.
pub(super) fn range_of(times: Option<Times>) -> [Option<f64>; 3] {
    let range = match times {
        Some(Times::Instant(t)) => [Some(t), Some(t), None],
        Some(Times::Range(StepGrid { start, end, step })) => [Some(start), Some(end), Some(step)],
        None => [None; 3],
    };
    range.map(|ms| ms.map(seconds))
}

pub(super) fn seconds(ms: i64) -> f64 {
    ms as f64 / 1000.0
}
