//! Lists the most expensive finished queries of this node.
//!
//! *Invariants:* a tenant sees only its own queries. The admin API, if enabled, covers all tenants.
//!
//! *Not here:* collecting the figures (`query::top`).

use std::cmp::Reverse;

use axum::extract::State;
use axum::response::Response;
use serde_json::{Value, json};

use super::active::{range_of, seconds};
use crate::api::http::App;
use crate::api::http::params::Params;
use crate::api::http::reply::{ApiError, success};
use crate::api::http::tenant::Tenant;
use crate::model::TenantId;
use crate::model::time::HOUR_MS;
use crate::query::top::{Figure, HISTORY_MS, QueryHistory, QueryTotals};

const DEFAULT_LIMIT: usize = 20;
const MAX_LIMIT: usize = 1000;
const SORT_ORDERS: [(&str, Figure); 6] = [
    ("total_time", Figure::TotalTime),
    ("max_time", Figure::MaxTime),
    ("peak_bytes", Figure::PeakBytes),
    ("samples", Figure::Samples),
    ("count", Figure::Count),
    ("failures", Figure::Failures),
];

/// `GET /api/v1/status/top_queries`.
pub(super) async fn list(State(app): State<App>, Tenant(tenant): Tenant, params: Params) -> Result<Response, ApiError> {
    list_queries(&app, Some(&tenant), &params)
}

/// `GET /api/v1/admin/top_queries`.
pub(in crate::api::http) async fn list_all(State(app): State<App>, params: Params) -> Result<Response, ApiError> {
    list_queries(&app, None, &params)
}

fn list_queries(app: &App, tenant: Option<&TenantId>, params: &Params) -> Result<Response, ApiError> {
    let figure = params.choices("sort", &SORT_ORDERS)?.first().copied().unwrap_or(Figure::TotalTime);
    let limit = params.number_within("limit", 1..=MAX_LIMIT)?.unwrap_or(DEFAULT_LIMIT);
    let since_ms = params.duration("since")?.map_or(HOUR_MS, |ns| ns / 1_000_000);
    if !(0..=HISTORY_MS).contains(&since_ms) {
        return Err(ApiError::parameter("since", format!("expected a duration from 0s to {}h", HISTORY_MS / HOUR_MS)));
    }
    let QueryHistory { start_ms, is_complete, mut queries } =
        app.queries.top.since(app.queries.now_ms() - since_ms, tenant);
    queries.sort_by_key(|totals| Reverse((totals.figure(figure), totals.total_time)));
    Ok(success(&json!({
        "node": app.process_info.node_name,
        "start": seconds(start_ms.max(app.process_info.started_ms)),
        "total": queries.len(),
        "complete": is_complete,
        "queries": queries.iter().take(limit).map(describe).collect::<Vec<_>>(),
    })))
}

fn describe(totals: &QueryTotals) -> Value {
    let [start, end, step] = range_of(totals.last_times);
    json!({
        "tenant": totals.tenant.as_str(),
        "kind": totals.kind.as_str(),
        "query": totals.text,
        "truncated": totals.is_truncated,
        "count": totals.count,
        "failures": totals.failures,
        "totalSeconds": totals.total_time.as_secs_f64(),
        "maxSeconds": totals.max_time.as_secs_f64(),
        "peakBytes": totals.peak_bytes,
        "samples": totals.samples,
        "bucketBytes": totals.bucket_bytes,
        "lastRun": seconds(totals.last_run_ms),
        "caller": totals.last_caller,
        "start": start,
        "end": end,
        "step": step,
        "lastError": totals.last_error,
    })
}
