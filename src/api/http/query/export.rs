//! The endpoints that `metrolith export` and `metrolith rename` read.
//!
//! *Not here:* reading (`query::lookups::export`).

use std::collections::BTreeMap;

use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use futures::FutureExt;

use super::blocked;
use crate::http::app::App;
use crate::http::body::response_of;
use crate::http::compression::SERIES_PAGE;
use crate::http::params::Params;
use crate::http::reply::{ApiError, ErrorType, success};
use crate::http::restriction::AsReader;
use crate::http::tenant::Tenant;
use metrolith_model::error::{Error, Kind};
use metrolith_model::{Labels, Matcher, TenantId, TimeRange};
use metrolith_promql::parse_selector;
use metrolith_query::lookups::export::Position;
use metrolith_query::{QueryJob, QueryKind};

/// `GET /api/v1/export/next`.
pub(super) async fn next(
    State(app): State<App>,
    AsReader(reader): AsReader,
    Tenant(tenant): Tenant,
    params: Params,
) -> Result<Response, ApiError> {
    let (job, matchers, range) = parse(tenant, &params)?;
    let found = app.queries.look_up(&reader, job, move |querier, active| {
        async move { querier.export(&active.job.tenant, &matchers, range, &active.budget).await?.next_samples().await }.boxed()
    });
    Ok(success(&found.await.map_err(|e| ApiError::of(&e))?.value))
}

/// `GET /api/v1/export/places`.
pub(super) async fn places(
    State(app): State<App>,
    AsReader(reader): AsReader,
    Tenant(tenant): Tenant,
    params: Params,
) -> Result<Response, ApiError> {
    let (job, matchers, range) = parse(tenant, &params)?;
    let found = app.queries.look_up(&reader, job, move |querier, active| {
        async move { querier.places(&active.job.tenant, (&matchers, range), &active.budget).await }.boxed()
    });
    Ok(success(&found.await.map_err(|e| ApiError::of(&e))?.value))
}

/// `POST /api/v1/export/series`.
pub(super) async fn series(
    State(app): State<App>,
    AsReader(reader): AsReader,
    Tenant(tenant): Tenant,
    params: Params,
) -> Result<Response, ApiError> {
    let (job, matchers, range) = parse(tenant, &params)?;
    if let Some(caveat) = app.queries.querier.tables.caveat(&job.tenant) {
        let message =
            format!("{caveat}. An export must be complete: ask another node, or retry when the bucket is back");
        return Err(ApiError::of(&Error::new(Kind::Unavailable, message)));
    }
    blocked::check(&app, &job.tenant, &job.text, None).map_err(|e| ApiError::new(ErrorType::BadData, e))?;
    let after = params.get("after").map(serde_json::from_str::<BTreeMap<String, String>>).transpose();
    let after =
        after.map_err(|e| ApiError::parameter("after", format!("expected the `next` of the last page: {e}")))?;
    let found = app.queries.look_up(&reader, job, move |querier, active| {
        let after = after.as_ref().map(Labels::from_pairs);
        async move { querier.series_page(&active.job.tenant, (&matchers, range), after.as_ref(), &active.budget).await }
            .boxed()
    });
    let found = found.await.map_err(|e| ApiError::of(&e))?;
    Ok(([(header::CONTENT_TYPE, SERIES_PAGE)], response_of(found.value.into_body(), found.active)).into_response())
}

/// `GET /api/v1/export/rollups`.
pub(super) async fn rollups(
    State(app): State<App>,
    AsReader(reader): AsReader,
    Tenant(tenant): Tenant,
    params: Params,
) -> Result<Response, ApiError> {
    let limits = app.config.limits_of(&tenant);
    let (job, matchers, range) = parse(tenant, &params)?;
    let from = params.get("from").map_or(Ok(Position::at(range.start)), serde_json::from_str);
    let from = from.map_err(|e| ApiError::parameter("from", format!("expected the `next` of the last page: {e}")))?;
    let found = app.queries.look_up(&reader, job, move |querier, active| {
        async move {
            let now = active.budget.now_ms();
            let is_kept = |labels: &Labels, t: i64| !limits.is_expired(labels, true, now.saturating_sub(t));
            querier.export(&active.job.tenant, &matchers, range, &active.budget).await?.rollups(from, &is_kept).await
        }
        .boxed()
    });
    Ok(success(&found.await.map_err(|e| ApiError::of(&e))?.value))
}

fn parse(tenant: TenantId, params: &Params) -> Result<(QueryJob, Vec<Matcher>, TimeRange), ApiError> {
    params.check_well_formed()?;
    let range = TimeRange::new(params.time("start")?.unwrap_or(i64::MIN), params.time("end")?.unwrap_or(i64::MAX));
    if range.is_empty() {
        return Err(ApiError::parameter("end", "must not be before start"));
    }
    let [text] = params.all("match[]").collect::<Vec<_>>()[..] else {
        return Err(ApiError::parameter("match[]", "expected one selector"));
    };
    let matchers = parse_selector(text).map_err(|e| ApiError::parameter("match[]", e.to_string()))?;
    Ok((
        QueryJob { tenant, kind: QueryKind::Series, text: text.to_owned(), times: None, reach: Default::default() },
        matchers,
        range,
    ))
}
