//! Lists the most expensive finished queries of this node, or of all nodes.
//!
//! *Invariants:* a tenant sees only its own queries. The admin API, if enabled, covers all tenants.
//!
//! *Not here:* collecting the figures (`query::stats::top`).

use axum::extract::State;
use axum::response::Response;
use serde_json::json;

use super::query_survey::QuerySurvey;
use crate::http::app::App;
use crate::http::params::Params;
use crate::http::reply::ApiError;
use crate::http::tenant::Scope;
use crate::query_lists::{Finished, MAX_FINISHED, Question, seconds};
use metrolith_model::time::HOUR_MS;
use metrolith_query::stats::top::{Figure, HISTORY_MS};

const DEFAULT_LIMIT: usize = 20;
const SORT_ORDERS: [(&str, Figure); 7] = [
    ("total_time", Figure::TotalTime),
    ("cpu_time", Figure::CpuTime),
    ("max_time", Figure::MaxTime),
    ("peak_bytes", Figure::PeakBytes),
    ("samples", Figure::Samples),
    ("count", Figure::Count),
    ("failures", Figure::Failures),
];

/// `GET /api/v1/status/top_queries` and `/api/v1/admin/top_queries`.
pub(in crate::http) async fn list<S: Scope>(
    State(app): State<App>,
    scope: S,
    params: Params,
) -> Result<Response, ApiError> {
    let sort = params.choices("sort", &SORT_ORDERS)?.first().copied().unwrap_or(Figure::TotalTime);
    let limit = params.number_within("limit", 1..=MAX_FINISHED)?.unwrap_or(DEFAULT_LIMIT);
    let since_ms = params.duration("since")?.map_or(HOUR_MS, |ns| ns / 1_000_000);
    if !(0..=HISTORY_MS).contains(&since_ms) {
        return Err(ApiError::parameter("since", format!("expected a duration from 0s to {}h", HISTORY_MS / HOUR_MS)));
    }
    let question = Question::Finished { since_ms: app.queries.now_ms() - since_ms, sort };
    let mut survey = QuerySurvey::take(&app, scope.tenant(), &question, &params).await?;
    let (mut all, mut total, mut is_complete) = (Vec::new(), 0, survey.warnings.is_empty());
    let is_merged = survey.answers.len() > 1;
    for (_, answer) in &mut survey.answers {
        is_complete &= answer.is_complete && (!is_merged || answer.total <= MAX_FINISHED);
        total = total.max(answer.total);
        all.append(&mut answer.finished);
    }
    // A node forgets its queries when it restarts.
    let starts = || survey.answers.iter().map(|(_, answer)| answer.start_ms);
    let start_ms = starts().min().unwrap_or_default();
    let all_nodes_since_ms = starts().max().unwrap_or_default();
    Finished::merge(&mut all, sort);
    survey.respond(&json!({
        "node": app.process_info.node_name,
        "start": seconds(start_ms),
        "allNodesSince": seconds(all_nodes_since_ms),
        "total": total.max(all.len()),
        "complete": is_complete && all_nodes_since_ms == start_ms,
        "queries": all[..limit.min(all.len())],
    }))
}
