//! Mimir's cardinality and user limits endpoints.
//!
//! *Invariants:* successful responses have no `status`/`data` envelope, as Mimir's clients expect.
//!
//! *Not here:* counting (`query::stats::statistics`), Prometheus' TSDB statistics (`api::http::status::prometheus`).

use std::cmp::Reverse;

use axum::Json;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use futures::FutureExt;
use serde_json::{Value, json};

use super::text::parse_in_turn;
use crate::http::app::App;
use crate::http::params::Params;
use crate::http::reply::{ApiError, ErrorType};
use crate::http::restriction::AsReader;
use crate::http::tenant::{Tenant, Tenants};
use metrolith_model::TenantId;
use metrolith_model::cold::ColdSort;
use metrolith_promql::parse_selector;
use metrolith_query::reader::Reader;
use metrolith_query::stats::statistics::{LabelCounts, LabelValueCounts, highest};
use metrolith_query::{JobOutput, QueryJob, QueryKind};

/// Default and maximum number of entries per list.
const DEFAULT_LIMIT: usize = 20;
const MAX_LIMIT: usize = 500;

/// `GET|POST /api/v1/cardinality/label_names`: label names with the number of their values.
pub(super) async fn label_names(
    State(app): State<App>,
    AsReader(reader): AsReader,
    Tenants(tenant): Tenants,
    params: Params,
) -> Result<Response, ApiError> {
    let limit = parse_limit(&params)?;
    let JobOutput { value: counts, .. } = count_labels(&app, &reader, tenant, &params).await?;
    let value_counts = counts.names.iter().map(|(name, values)| (name, values.len() as u64));
    let list: Vec<Value> = highest(value_counts, limit)
        .into_iter()
        .map(|(name, n)| json!({"label_name": name, "label_values_count": n}))
        .collect();
    let values: usize = counts.names.values().map(LabelValueCounts::len).sum();
    let body =
        json!({"label_values_count_total": values, "label_names_count": counts.names.len(), "cardinality": list});
    Ok(Json(body).into_response())
}

/// `GET|POST /api/v1/cardinality/label_values`: values of some labels with the number of their series.
pub(super) async fn label_values(
    State(app): State<App>,
    AsReader(reader): AsReader,
    Tenants(tenant): Tenants,
    params: Params,
) -> Result<Response, ApiError> {
    let mut seen = std::collections::HashSet::new();
    let names: Vec<&str> = params.all("label_names[]").filter(|name| !name.is_empty() && seen.insert(*name)).collect();
    if names.is_empty() {
        return Err(ApiError::new(ErrorType::BadData, "'label_names[]' param is required"));
    }
    let limit = parse_limit(&params)?;
    let JobOutput { value: counts, .. } = count_labels(&app, &reader, tenant, &params).await?;
    let mut labels: Vec<(u64, Value)> = names.iter().map(|name| describe(name, &counts, limit)).collect();
    labels.cold_sort_by_key(|(series, _)| Reverse(*series));
    let labels: Vec<Value> = labels.into_iter().map(|(_, label)| label).collect();
    Ok(Json(json!({"series_count_total": counts.series, "labels": labels})).into_response())
}

/// Returns a label's series count and its JSON entry.
fn describe(name: &str, counts: &LabelCounts, limit: usize) -> (u64, Value) {
    let values = counts.names.get(name);
    let series = values.map_or(0, |values| values.values().sum());
    let all = values.into_iter().flatten().map(|(value, n)| (value, *n));
    let list: Vec<Value> =
        highest(all, limit).into_iter().map(|(value, n)| json!({"label_value": value, "series_count": n})).collect();
    let label = json!({
        "label_name": name,
        "label_values_count": values.map_or(0, LabelValueCounts::len),
        "series_count": series,
        "cardinality": list,
    });
    (series, label)
}

async fn count_labels(
    app: &App,
    reader: &Reader,
    tenant: TenantId,
    params: &Params,
) -> Result<JobOutput<LabelCounts>, ApiError> {
    let text = params.get("selector").unwrap_or_default().to_owned();
    let parse = |params: &Params| match params.get("selector").unwrap_or_default() {
        "" => Ok(Vec::new()),
        text => parse_selector(text).map_err(|e| ApiError::parameter("selector", e)),
    };
    let matchers = parse_in_turn(app, &tenant, params, parse).await?;
    // Mimir's two methods are accepted, but both count all matching series in the heads.
    match params.get("count_method") {
        None | Some("inmemory" | "active") => {}
        Some(_) => {
            let known = "[inmemory active]";
            return Err(ApiError::new(
                ErrorType::BadData,
                format!("invalid 'count_method' param: must be one of {known}"),
            ));
        }
    }
    let job = QueryJob { tenant, kind: QueryKind::Statistics, text, times: None, reach: Default::default() };
    let lookup = app.queries.look_up(reader, job, move |querier, active| {
        async move { querier.label_counts(&active.job.tenant, &matchers, &active.budget).await }.boxed()
    });
    lookup.await.map_err(|e| ApiError::of(&e))
}

fn parse_limit(params: &Params) -> Result<usize, ApiError> {
    let bad_data = |message: String| ApiError::new(ErrorType::BadData, message);
    let Some(text) = params.get("limit") else { return Ok(DEFAULT_LIMIT) };
    match text.parse::<usize>() {
        Ok(n) if n > MAX_LIMIT => Err(bad_data(format!("'limit' param cannot be greater than '{MAX_LIMIT}'"))),
        Ok(n) => Ok(n),
        Err(_) => Err(bad_data("'limit' param cannot be less than '0'".to_owned())),
    }
}

/// `GET /api/v1/user_limits`: limits under Mimir's names; 0 for limits that Metrolith lacks.
pub(super) async fn user_limits(State(app): State<App>, Tenant(tenant): Tenant) -> Json<Value> {
    let limits = app.config.limits_of(&tenant);
    Json(json!({
        "compactor_blocks_retention_period": limits.retention.as_secs(),
        "ingestion_rate": limits.ingestion_rate,
        "ingestion_burst_size": limits.ingestion_burst_size,
        "ingestion_burst_factor": 0,
        "max_global_series_per_user": limits.max_global_series_per_user,
        "max_global_series_per_metric": limits.max_global_series_per_metric,
        "max_global_exemplars_per_user": 0,
        "max_fetched_chunks_per_query": 0,
        "max_fetched_series_per_query": limits.max_fetched_series_per_query,
        "max_fetched_chunk_bytes_per_query": app.config.query.max_bytes.0,
        "ruler_max_rules_per_rule_group": limits.ruler_max_rules_per_rule_group,
        "ruler_max_rule_groups_per_tenant": limits.ruler_max_rule_groups_per_tenant,
    }))
}
