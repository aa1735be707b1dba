//! Lists and cancels active queries.
//!
//! *Invariants:* a tenant can list and cancel only its own queries. The admin API, if enabled, covers all tenants.
//!
//! *Not here:* the list itself (`query::jobs::active`).

use axum::extract::{Path, State};
use axum::response::Response;

use super::query_survey::{QuerySurvey, ask};
use crate::http::app::App;
use crate::http::params::Params;
use crate::http::reply::{ApiError, ErrorType, no_data};
use crate::http::tenant::Scope;
use crate::query_lists::Question;

/// `GET /api/v1/status/active_queries` and `/api/v1/admin/active_queries`.
pub(in crate::http) async fn list<S: Scope>(
    State(app): State<App>,
    scope: S,
    params: Params,
) -> Result<Response, ApiError> {
    let (mut survey, mut all) =
        (QuerySurvey::take(&app, scope.tenant(), &Question::Running, &params).await?, Vec::new());
    for (node, answer) in &mut survey.answers {
        answer.running.iter_mut().for_each(|query| query["node"] = node.as_str().into());
        all.append(&mut answer.running);
    }
    survey.respond(&all.into())
}

/// `DELETE /api/v1/status/active_queries/{id}` and `/api/v1/admin/active_queries/{id}`.
pub(in crate::http) async fn cancel<S: Scope>(
    State(app): State<App>,
    scope: S,
    Path(id): Path<String>,
    params: Params,
) -> Result<Response, ApiError> {
    let node = params.get("node").unwrap_or(&app.process_info.node_name);
    if ask(&app, node, scope.tenant(), &Question::Cancel { id: id.clone() }).await?.running.is_empty() {
        return Err(ApiError::new(ErrorType::NotFound, format!("no active query has the id {id:?}")));
    }
    Ok(no_data())
}
