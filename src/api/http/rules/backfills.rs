//! Backfill jobs, which evaluate recording rules over past data.
//!
//! *Invariants:* a job exists only on the node that received the request. A tenant can list and stop only its own jobs.
//!
//! *Not here:* running a job (`alerting::ruler::backfill`).

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::response::Response;
use serde_json::{Value, json};

use crate::http::app::App;
use crate::http::params::Params;
use crate::http::reply::{ApiError, ErrorType, no_data, success};
use crate::http::tenant::Tenant;
use metrolith_alerting::ruler::backfill::{BackfillJob, BackfillSpec, JobState};
use metrolith_ingest::delete::Deleter;
use metrolith_model::TenantId;
use metrolith_model::time::format_timestamp;

/// `POST /api/v1/backfills`.
pub(super) async fn create(
    State(app): State<App>,
    Tenant(tenant): Tenant,
    params: Params,
) -> Result<Response, ApiError> {
    start(&app, tenant, &params, None).await
}

/// `POST /api/v1/admin/backfills`. It deletes samples, so it takes the rights of a delete.
pub(in crate::http) async fn create_replacing(
    State(app): State<App>,
    Tenant(tenant): Tenant,
    params: Params,
) -> Result<Response, ApiError> {
    start(&app, tenant, &params, Some(Arc::clone(&app.compactor.deleter))).await
}

async fn start(
    app: &App,
    tenant: TenantId,
    params: &Params,
    deleter: Option<Arc<Deleter>>,
) -> Result<Response, ApiError> {
    params.check_well_formed()?;
    let (now, start) = (app.queries.now_ms(), params.required_time("start")?);
    let end = params.time("end")?.unwrap_or(now).min(now);
    if end < start {
        return Err(ApiError::parameter("end", "end timestamp must not be before start timestamp"));
    }
    let text = |name: &str| params.get(name).map(str::to_owned);
    let spec =
        BackfillSpec { tenant, namespace: text("namespace"), group: text("group"), range: [start, end], deleter };
    let job = app.rules.backfills.start(spec).await.map_err(|e| ApiError::of(&e))?;
    Ok(success(&to_json(&job)))
}

/// `GET /api/v1/backfills`.
pub(super) async fn list(State(app): State<App>, Tenant(tenant): Tenant) -> Response {
    success(&app.rules.backfills.jobs_of(&tenant).iter().map(|job| to_json(job)).collect::<Vec<Value>>())
}

/// `DELETE /api/v1/backfills/{id}`.
pub(super) async fn stop(
    State(app): State<App>,
    Tenant(tenant): Tenant,
    Path(id): Path<String>,
) -> Result<Response, ApiError> {
    let stopped = id.parse().ok().and_then(|id| app.rules.backfills.stop(&tenant, id));
    let not_found = || ApiError::new(ErrorType::NotFound, format!("no unfinished job on this node has the id {id:?}"));
    stopped.map(|()| no_data()).ok_or_else(not_found)
}

/// `error` says why the job as a whole failed. `failed` counts single evaluations that failed, and `failure` is the
/// last of their errors. `refused` counts the samples that were rejected, and `existing` those already stored.
fn to_json(job: &BackfillJob) -> Value {
    let progress = job.progress();
    let (state, error) = match &progress.state {
        JobState::Waiting => ("waiting", None),
        JobState::Running => ("running", None),
        JobState::Done => ("done", None),
        JobState::Stopped => ("stopped", None),
        JobState::Failed(reason) => ("failed", Some(reason)),
    };
    let [start, end] = job.spec.range.map(format_timestamp);
    json!({
        "id": job.id.to_string(),
        "state": state,
        "error": error,
        "start": start,
        "end": end,
        "rules": job.rules,
        "rulesDone": progress.rules_done,
        "evaluatedTo": progress.evaluated_to.map(format_timestamp),
        "samples": progress.samples,
        "existing": progress.existing,
        "deletes": progress.deletes,
        "estimated": progress.is_estimated,
        "refused": progress.refused,
        "failed": progress.failed,
        "failure": progress.failure,
    })
}
