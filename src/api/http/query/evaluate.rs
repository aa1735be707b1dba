//! Instant and range queries; formatting and parsing of PromQL.
//!
//! *Invariants:* checks, limits and error texts are those of Prometheus' API. This module adds only the checks of
//! `resolution`, `explain` and `track`, and a length limit for queries that it parses itself.
//!
//! *Not here:* evaluation (`query`), JSON of values (`query::json`).

use std::time::Duration;

use axum::extract::State;
use axum::response::Response;

use super::blocked;
use super::explain::Explainer;
use super::stats::{self, StatsLevel};
use super::text::parse_text;
use crate::http::app::App;
use crate::http::params::Params;
use crate::http::reply::{ApiError, ErrorType, enveloped, html_safe, success};
use crate::http::restriction;
use crate::http::restriction::AsReader;
use crate::http::tenant::Tenants;
use crate::http::times::parse_duration;
use metrolith_model::error::{HasKind, Kind};
use metrolith_model::time::format_timestamp;
use metrolith_model::{StepGrid, TenantId};
use metrolith_promql::annotations::{API_LIMIT, Severity};
use metrolith_promql::ast::Ast;
use metrolith_promql::exec::Times;
use metrolith_promql::exec::error::Error as EvalError;
use metrolith_promql::exec::result::QueryValue;
use metrolith_query::evaluation::estimated::Precision;
use metrolith_query::evaluation::observers::QueryObservers;
use metrolith_query::evaluation::resolution::align_to_hours;
use metrolith_query::json::QueryData;
use metrolith_query::reader::Reader;
use metrolith_query::{QueryError, QueryOutput, QueryRequest, Resolution};

/// Maximum steps of a range query.
const MAX_STEPS: i128 = 11_000;
const NS_PER_MS: i128 = 1_000_000;

/// Warning added when `limit` truncates a result.
pub(super) const TRUNCATED: &str = "results truncated due to limit";

/// `GET|POST /api/v1/query`.
pub(super) async fn instant(
    State(app): State<App>,
    AsReader(reader): AsReader,
    Tenants(tenant): Tenants,
    params: Params,
) -> Result<Response, ApiError> {
    let (limit, stats_level) = (params.limit()?, StatsLevel::of(&params, app.queries.options().features));
    let t = params.time("time")?.unwrap_or_else(|| app.queries.now_ms());
    let times = Times::Instant(t);
    run(&app, &reader, request_of(tenant, times, &params, stats_level)?, &params, limit, stats_level).await
}

/// `GET|POST /api/v1/query_range`.
pub(super) async fn range(
    State(app): State<App>,
    AsReader(reader): AsReader,
    Tenants(tenant): Tenants,
    params: Params,
) -> Result<Response, ApiError> {
    let (limit, stats_level) = (params.limit()?, StatsLevel::of(&params, app.queries.options().features));
    let (start, end) = (params.required_time("start")?, params.required_time("end")?);
    if end < start {
        return Err(ApiError::parameter("end", "end timestamp must not be before start time"));
    }
    let step_ns = parse_duration(params.get("step").unwrap_or_default()).map_err(|e| ApiError::parameter("step", e))?;
    if step_ns <= 0 {
        let problem = "zero or negative query resolution step widths are not accepted. Try a positive integer";
        return Err(ApiError::parameter("step", problem));
    }
    let span_ns = i128::from(end - start) * NS_PER_MS;
    if span_ns / i128::from(step_ns) > MAX_STEPS {
        let problem = "exceeded maximum resolution of 11,000 points per timeseries. \
                       Try decreasing the query resolution (?step=XX)";
        return Err(ApiError::new(ErrorType::BadData, problem));
    }
    let times = Times::Range(StepGrid { start, end, step: (step_ns / NS_PER_MS as i64).max(1) });
    run(&app, &reader, request_of(tenant, times, &params, stats_level)?, &params, limit, stats_level).await
}

/// `GET|POST /api/v1/format_query`.
pub(super) async fn format(State(app): State<App>, params: Params) -> Result<Response, ApiError> {
    let ast = parse_query_parameter(&app, &params)?;
    Ok(success(&ast.pretty()))
}

/// `GET|POST /api/v1/parse_query`.
pub(super) async fn parse(State(app): State<App>, params: Params) -> Result<Response, ApiError> {
    let ast = parse_query_parameter(&app, &params)?;
    Ok(enveloped(ast.to_json(), &[], &[], None))
}

pub(in crate::http) fn parse_query_parameter(app: &App, params: &Params) -> Result<Ast, ApiError> {
    parse_ast(app, params).map_err(|e| ApiError::parameter("query", e))
}

/// Parses the `query` parameter for endpoints that do not evaluate it.
pub(in crate::http) fn parse_ast(app: &App, params: &Params) -> Result<Ast, String> {
    parse_text(app, params.get("query").unwrap_or_default())
}

fn request_of(tenant: TenantId, times: Times, params: &Params, stats: StatsLevel) -> Result<QueryRequest, ApiError> {
    Ok(QueryRequest {
        sources: Vec::new(),
        tenant,
        text: params.get("query").unwrap_or_default().to_owned(),
        times,
        timeout: timeout(params)?,
        lookback_ms: lookback(params)?,
        count_samples: stats.counts_samples(),
        no_cache: is_set(params, "nocache"),
        partial: is_set(params, "partial_response"),
        resolution: Resolution::Auto,
    })
}

fn timeout(params: &Params) -> Result<Option<Duration>, ApiError> {
    Ok(params.duration("timeout")?.map(|ns| Duration::from_nanos(ns.max(0) as u64)))
}

fn lookback(params: &Params) -> Result<Option<i64>, ApiError> {
    let Some(text) = params.get("lookback_delta") else { return Ok(None) };
    let invalid = |e| ApiError::new(ErrorType::BadData, format!("error parsing lookback delta duration: {e}"));
    // As in Prometheus, a non-positive value selects the default.
    parse_duration(text).map(|ns| (ns > 0).then_some(ns / NS_PER_MS as i64)).map_err(invalid)
}

/// Applies the parameter `resolution`: `auto` and `exact` let the query read hourly rollups, `raw` forbids that, and
/// `1h` aligns the query to whole hours. Returns an info annotation if the query was rewritten.
fn apply_resolution(app: &App, params: &Params, request: &mut QueryRequest) -> Result<Option<String>, ApiError> {
    match params.get("resolution") {
        None | Some("auto" | "exact") => {}
        Some("raw") => request.resolution = Resolution::Raw,
        Some("1h") => {
            let aligned = align_to_hours(parse_query_parameter(app, params)?, request.times);
            (request.text, request.times) = aligned.map_err(|e| ApiError::parameter("query", e))?;
            return Ok(Some(format!("resolution=1h moved steps and windows onto whole hours: {}", request.text)));
        }
        Some(other) => {
            return Err(ApiError::parameter("resolution", format!("expected auto, exact, raw or 1h, got {other:?}")));
        }
    }
    Ok(None)
}

/// Whether a boolean parameter is true.
pub(super) fn is_set(params: &Params, name: &str) -> bool {
    matches!(params.get(name), Some("1" | "true"))
}

async fn run(
    app: &App,
    reader: &Reader,
    mut request: QueryRequest,
    params: &Params,
    limit: usize,
    stats_level: StatsLevel,
) -> Result<Response, ApiError> {
    let grid = matches!(request.times, Times::Range(_)).then(|| request.times.grid());
    blocked::check(app, &request.tenant, &request.text, grid).map_err(|e| ApiError::new(ErrorType::BadData, e))?;
    let info = apply_resolution(app, params, &mut request)?;
    let has_zero_timeout = request.timeout == Some(Duration::ZERO);
    let explainer = params.boolean("explain", false)?.then(|| Explainer::new(app, &request.text)).transpose()?;
    // An explanation counts the series of whole blocks.
    if explainer.is_some() && reader.filter.is_some() {
        return Err(restriction::refusal("explain"));
    }
    let observers = QueryObservers {
        tracks_metrics: params.boolean("track", true)?,
        explanation: explainer.as_ref().map(|explainer| explainer.explanation.clone()),
    };
    let precision = if params.get("resolution") == Some("exact") { Precision::Exact } else { Precision::Estimated };
    let unimported = import_warning(app, &request);
    match app.queries.run(reader, request, observers, precision).await {
        Ok(mut output) => {
            if let Some(warning) = unimported {
                output.result.annotations.storage_warning(warning);
            }
            let explanation = explainer.map(|explainer| html_safe(&explainer.describe(&output.active))).transpose();
            let explanation =
                explanation.map_err(|e| ApiError::new(ErrorType::Internal, format!("encode response: {e}")))?;
            Ok(respond(output, limit, (stats_level, explanation), (stats::warning(params), info)))
        }
        // Prometheus detects a zero timeout before it starts evaluating, and reports it with a different message.
        Err(QueryError::Eval(EvalError::TimedOut)) if has_zero_timeout => {
            Err(ApiError::new(ErrorType::Timeout, "query timed out in query execution"))
        }
        Err(e) => Err(query_error(&e)),
    }
}

/// Call it before the query, which misses what is stored while it runs.
fn import_warning(app: &App, request: &QueryRequest) -> Option<String> {
    let progress = app.rules.context.import.as_ref()?.borrow().clone();
    let is_read = request.tenant == progress.tenant || request.sources.contains(&progress.tenant);
    let until =
        (is_read && progress.missing_until_ms > i64::MIN).then(|| format_timestamp(progress.missing_until_ms))?;
    Some(format!("Prometheus' data is still being imported: samples before {until} may be missing"))
}

fn respond(
    output: QueryOutput,
    limit: usize,
    (stats_level, explanation): (StatsLevel, Option<String>),
    (warning, info): (Option<String>, Option<String>),
) -> Response {
    let QueryOutput { mut result, active } = output;
    let truncated = match &mut result.value {
        QueryValue::Vector(samples) => truncate(samples, limit),
        QueryValue::Matrix(series) => truncate(series, limit),
        _ => false,
    };
    // Add the handler's own warnings as storage warnings, which are rendered verbatim, so that they count towards
    // `API_LIMIT`.
    let api_warnings = truncated.then(|| TRUNCATED.to_owned()).into_iter().chain(warning);
    api_warnings.for_each(|warning| result.annotations.storage_warning(warning));
    let text = &active.job.text;
    let warnings = result.annotations.render(Severity::Warning, text, API_LIMIT);
    let mut infos = result.annotations.render(Severity::Info, text, API_LIMIT);
    infos.extend(info);
    let stats = (stats_level != StatsLevel::None).then(|| stats::to_json(&active, &result.stats, stats_level));
    enveloped(QueryData::new(result.value, stats).with_explanation(explanation), &warnings, &infos, active)
}

fn truncate<T>(items: &mut Vec<T>, limit: usize) -> bool {
    let exceeds_limit = limit > 0 && items.len() > limit;
    if exceeds_limit {
        items.truncate(limit);
    }
    exceeds_limit
}

/// Maps a query error to an API error.
pub(in crate::http) fn query_error(error: &QueryError) -> ApiError {
    let error_type = match error {
        QueryError::Parse(_) => return ApiError::parameter("query", error),
        QueryError::RangeType(_) => return ApiError::parameter("query", error),
        // The query's thread ended without returning a result.
        QueryError::Lost => ErrorType::Internal,
        QueryError::Eval(e) => match e {
            // The message includes the position, as in Prometheus.
            EvalError::Duration(e) => return ApiError::parameter("query", &e.message),
            EvalError::Panicked => ErrorType::Internal,
            EvalError::TimedOut => ErrorType::Timeout,
            EvalError::Cancelled => ErrorType::Canceled,
            EvalError::Storage(e) => match e.kind() {
                Kind::Unavailable => ErrorType::Unavailable,
                Kind::Limited => ErrorType::Execution,
                Kind::Invalid => ErrorType::BadData,
                Kind::Expired => return ApiError::of(error),
                _ => ErrorType::Internal,
            },
            _ => ErrorType::Execution,
        },
    };
    ApiError::new(error_type, error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_expired_samples_add_details_to_a_failed_query() {
        use axum::response::IntoResponse;
        for (kind, details) in [(Kind::Expired, r#","details":{"reason":"raw_samples_expired"}"#), (Kind::Limited, "")]
        {
            let error = QueryError::Eval(EvalError::Storage(metrolith_model::error::Error::new(kind, "no")));
            let body = axum::body::to_bytes(query_error(&error).into_response().into_body(), usize::MAX).await.unwrap();
            assert_eq!(
                body,
                format!(r#"{{"status":"error","errorType":"execution","error":"expanding series: no"{details}}}"#)
            );
        }
    }

    #[test]
    fn a_panic_is_an_internal_error() {
        assert_eq!(query_error(&EvalError::Panicked.into()).error_type, ErrorType::Internal);
    }
}
