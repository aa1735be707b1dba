//! Exemplars of the series a query selects.
//!
//! *Invariants:* responses have Prometheus' shape; a query without a selector returns no data.
//!
//! *Not here:* the look-up (`query::lookups::lookup`).

use std::io::Write;

use std::collections::HashSet;

use axum::extract::State;
use axum::response::Response;
use futures::FutureExt;

use super::evaluate::parse_ast;
use super::text::parse_in_turn;
use crate::http::app::App;
use crate::http::body::JsonList;
use crate::http::params::Params;
use crate::http::reply::{ApiError, ErrorType, enveloped, no_data};
use crate::http::restriction::AsReader;
use crate::http::tenant::Tenants;
use metrolith_model::{Exemplar, Labels, Matcher, TimeRange};
use metrolith_promql::ast::{Ast, Expr};
use metrolith_query::json::{push_labels, push_number, push_time};
use metrolith_query::{JobOutput, QueryJob, QueryKind};

/// `GET|POST /api/v1/query_exemplars`.
pub(super) async fn exemplars(
    State(app): State<App>,
    AsReader(reader): AsReader,
    Tenants(tenant): Tenants,
    params: Params,
) -> Result<Response, ApiError> {
    let all = TimeRange::all();
    let (start, end) = (params.time("start")?, params.time("end")?);
    let range = TimeRange::new(start.unwrap_or(all.start), end.unwrap_or(all.end));
    if range.is_empty() {
        return Err(ApiError::new(ErrorType::BadData, "end timestamp must not be before start timestamp"));
    }
    let own_app = app.clone();
    // Prometheus does not name the parameter here.
    let parse = move |params: &Params| parse_ast(&own_app, params).map_err(|e| ApiError::new(ErrorType::BadData, e));
    let selectors = selectors_of(&parse_in_turn(&app, &tenant, &params, parse).await?);
    if selectors.is_empty() {
        return Ok(no_data());
    }
    if params.get("track") != Some("false") {
        app.queries.record_use(&reader, &tenant, &selectors, None);
    }
    let text = params.get("query").unwrap_or_default().to_owned();
    let job = QueryJob { tenant, kind: QueryKind::Exemplars, text, times: None, reach: Default::default() };
    let lookup = app.queries.look_up(&reader, job, move |querier, active| {
        async move { querier.exemplars(&active.job.tenant, &selectors, range, &active.budget).await }.boxed()
    });
    let JobOutput { value, active } = lookup.await.map_err(|e| ApiError::of(&e))?;
    Ok(enveloped(JsonList::new(value.into_iter(), push_series), &[], &[], active))
}

/// The distinct matcher lists of a query's selectors.
#[allow(clippy::mutable_key_type, reason = "matchers are hashed by name, comparison and value alone")]
fn selectors_of(ast: &Ast) -> Vec<Vec<Matcher>> {
    let (mut selectors, mut seen) = (Vec::new(), HashSet::new());
    for id in ast.post_order(ast.root) {
        if let Expr::Vector(selector) = ast.expr(id)
            && seen.insert(&selector.matchers)
        {
            selectors.push(selector.matchers.clone());
        }
    }
    selectors
}

fn push_series(out: &mut Vec<u8>, (labels, exemplars): (Labels, Vec<Exemplar>)) {
    out.extend_from_slice(b"{\"seriesLabels\":");
    push_labels(out, &labels);
    let mut separator = ",\"exemplars\":[";
    for exemplar in &exemplars {
        let _ = write!(out, "{separator}{{\"labels\":");
        separator = ",";
        push_labels(out, &exemplar.labels);
        out.extend_from_slice(b",\"value\":\"");
        push_number(out, exemplar.value);
        out.extend_from_slice(b"\",\"timestamp\":");
        push_time(out, exemplar.t);
        out.push(b'}');
    }
    out.extend_from_slice(b"]}");
}
