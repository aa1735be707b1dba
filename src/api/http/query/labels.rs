//! Series, label names, label values and metadata.
//!
//! *Invariants:* lists are sorted and have no duplicates; truncation by `limit` adds a warning, except for metadata.
//!
//! *Not here:* the look-ups (`query::lookups::lookup`).

use std::collections::HashMap;
use std::sync::Arc;

use axum::extract::{FromRequestParts, State};
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use futures::FutureExt;
use percent_encoding::percent_decode_str;
use serde::Serialize;

use super::evaluate::TRUNCATED;
use super::evaluate::is_set;
use super::text::parse_in_turn;
use crate::http::app::App;
use crate::http::body::{BODY_CHUNK_BYTES, ChunkedBody, JsonList};
use crate::http::params::Params;
use crate::http::paths;
use crate::http::reply::{ApiError, ErrorType, enveloped, push_html_safe};
use crate::http::restriction::AsReader;
use crate::http::tenant::Tenants;
use metrolith_model::labels::quote_bytes;
use metrolith_model::{Labels, Matcher, MetadataRow, TenantId, TimeRange};
use metrolith_query::json::{Prefetching, push_labels};
use metrolith_query::reader::Reader;
use metrolith_query::{ActiveQuery, JobOutput, Querier, QueryJob, QueryKind, Reach};

/// `GET|POST /api/v1/series`.
pub(super) async fn series(
    State(app): State<App>,
    AsReader(reader): AsReader,
    Tenants(tenant): Tenants,
    params: Params,
) -> Result<Response, ApiError> {
    params.check_well_formed()?;
    // This check ignores a `match[]` that appears only in a multipart body.
    if !params.has_outside_multipart("match[]") {
        return Err(ApiError::new(ErrorType::BadData, "no match[] parameter provided"));
    }
    let (limit, range) = (params.limit()?, range(&params)?);
    let parse = |params: &Params| params.selectors().map_err(|e| ApiError::parameter("match[]", e));
    let selectors = parse_in_turn(&app, &tenant, &params, parse).await?;
    if params.get("track") != Some("false") {
        app.queries.record_use(&reader, &tenant, &selectors, None);
    }
    let max_listed = if limit == 0 { usize::MAX } else { limit };
    // One more than the limit shows whether the list is truncated.
    let wanted = (range, max_listed.saturating_add(1));
    let job = job(tenant, QueryKind::Series, &params, &selectors);
    let reader = with_partial_response(reader, &params);
    let found = app.queries.look_up_list(&reader, (job, ""), move |querier, active| {
        Box::pin(async move {
            let series = querier.first_series(&active.job.tenant, &selectors, wanted, &active.budget).await?;
            active.budget.check_series(series.len().min(max_listed) as u64)?;
            Ok(Prefetching::new(series, |labels| labels))
        })
    });
    let found = found.await.map_err(|e| ApiError::of(&e))?;
    Ok(list_response(found, limit, |out, labels: Labels| push_labels(out, &labels)))
}

/// `GET|POST /api/v1/labels`.
pub(super) async fn names(
    State(app): State<App>,
    AsReader(reader): AsReader,
    Tenants(tenant): Tenants,
    params: Params,
) -> Result<Response, ApiError> {
    let (limit, range) = (params.limit()?, range(&params)?);
    let selectors = parse_in_turn(&app, &tenant, &params, selectors).await?;
    let job = job(tenant, QueryKind::Labels, &params, &selectors);
    let reader = with_partial_response(reader, &params);
    let found = app.queries.look_up_list(&reader, (job, ""), move |querier, active| {
        async move { querier.label_names(&active.job.tenant, &selectors, range, &active.budget).await }.boxed()
    });
    Ok(list_response(found.await.map_err(|e| ApiError::of(&e))?, limit, |out, text: String| push_text(out, &text)))
}

/// `GET /api/v1/label/<name>/values`.
pub(super) async fn values(
    State(app): State<App>,
    AsReader(reader): AsReader,
    Tenants(tenant): Tenants,
    LabelName(name): LabelName,
    params: Params,
) -> Result<Response, ApiError> {
    let (limit, range) = (params.limit()?, range(&params)?);
    let selectors = parse_in_turn(&app, &tenant, &params, selectors).await?;
    if params.get("track") != Some("false") {
        app.queries.record_use(&reader, &tenant, &selectors, Some(&name));
    }
    let label = name.clone();
    let job = job(tenant, QueryKind::Labels, &params, &selectors);
    let reader = with_partial_response(reader, &params);
    let found = app.queries.look_up_list(&reader, (job, &label), move |querier, active| {
        async move { querier.label_values(&active.job.tenant, &name, &selectors, range, &active.budget).await }.boxed()
    });
    Ok(list_response(found.await.map_err(|e| ApiError::of(&e))?, limit, |out, text: String| push_text(out, &text)))
}

fn with_partial_response(reader: Reader, params: &Params) -> Reader {
    Reader { skips_servers: is_set(params, "partial_response"), ..reader }
}

/// Extracts the label name from the path.
pub(super) struct LabelName(String);

impl<S: Send + Sync> FromRequestParts<S> for LabelName {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Response> {
        // Decode the raw path: axum's extractor would reject invalid UTF-8 with its own error message.
        let path = parts.uri.path().strip_suffix("/values").unwrap_or_default();
        let name: Vec<u8> = percent_decode_str(path.rsplit('/').next().unwrap_or_default()).collect();
        // Prometheus routes on the decoded path.
        if name.contains(&b'/') {
            return Err(paths::not_found().await);
        }
        let invalid = |quoted_name: String| {
            ApiError::new(ErrorType::BadData, format!("invalid label name: {quoted_name}")).into_response()
        };
        let name = std::str::from_utf8(&name).map_err(|_| invalid(quote_bytes(&name)))?;
        let name = unescape(name);
        if name.is_empty() { Err(invalid("\"\"".to_owned())) } else { Ok(Self(name)) }
    }
}

/// Describes a look-up as a job, with its selectors as the text.
fn job(tenant: TenantId, kind: QueryKind, params: &Params, selectors: &[Vec<Matcher>]) -> QueryJob {
    let text = Vec::from_iter(params.all("match[]")).join(", ");
    QueryJob { tenant, kind, text, times: None, reach: Reach::of_look_up(selectors) }
}

/// One metadata entry in a response.
#[derive(Serialize)]
struct MetadataItem<'a> {
    #[serde(rename = "type")]
    kind: &'static str,
    help: &'a str,
    unit: &'a str,
}

/// `GET /api/v1/metadata`.
pub(super) async fn metadata(
    State(app): State<App>,
    AsReader(reader): AsReader,
    Tenants(tenant): Tenants,
    params: Params,
) -> Result<Response, ApiError> {
    let (limit, per_metric) = (integer_parameter(&params, "limit")?, integer_parameter(&params, "limit_per_metric")?);
    let (limit, per_metric) = (limit.filter(|n| *n >= 0), per_metric.filter(|n| *n > 0));
    let metric = params.get("metric").map(str::to_owned);
    let text = metric.clone().unwrap_or_default();
    let job = QueryJob { tenant, kind: QueryKind::Metadata, text, times: None, reach: Default::default() };
    let rows = app.queries.look_up(&reader, job, move |querier: &Querier, active: &ActiveQuery| {
        async move { querier.metadata(&active.job.tenant, metric.as_deref(), &active.budget).await }.boxed()
    });
    let JobOutput { value: mut rows, active } = rows.await.map_err(|e| ApiError::of(&e))?;
    let mut rows_per_metric: HashMap<Arc<str>, i64> = HashMap::new();
    rows.retain(|row| {
        let is_full = limit.is_some_and(|limit| rows_per_metric.len() as i64 >= limit);
        if is_full && !rows_per_metric.contains_key(&row.metric) {
            return false;
        }
        let rows = rows_per_metric.entry(Arc::clone(&row.metric)).or_default();
        *rows += 1;
        per_metric.is_none_or(|max| *rows <= max)
    });
    rows.sort_by(|a, b| a.metric.cmp(&b.metric));
    Ok(enveloped(MetadataEncoder { rows: rows.into_iter(), last: None }, &[], &[], active))
}

/// Encodes metadata as an object of lists, row by row, so that a request never copies all help texts at once.
struct MetadataEncoder {
    /// Sorted by metric.
    rows: std::vec::IntoIter<MetadataRow>,
    /// The metric whose JSON array is still open.
    last: Option<Arc<str>>,
}

impl ChunkedBody for MetadataEncoder {
    fn fill(&mut self, out: &mut Vec<u8>) -> bool {
        while out.len() < BODY_CHUNK_BYTES {
            let Some(MetadataRow { metric, kind, help, unit }) = self.rows.next() else {
                out.extend_from_slice(if self.last.is_some() { b"]}" } else { b"{}" });
                return false;
            };
            if self.last.as_ref() == Some(&metric) {
                out.push(b',');
            } else {
                out.extend_from_slice(if self.last.is_some() { b"]," } else { b"{" });
                push_text(out, &metric);
                out.extend_from_slice(b":[");
            }
            // Writing to a Vec cannot fail.
            let _ = push_html_safe(out, &MetadataItem { kind: kind.as_str(), help: &help, unit: &unit });
            self.last = Some(metric);
        }
        true
    }
}

/// Parses an optional integer parameter of `metadata`.
fn integer_parameter(params: &Params, name: &str) -> Result<Option<i64>, ApiError> {
    let invalid = |_| ApiError::new(ErrorType::BadData, format!("{name} must be a number"));
    params.get(name).map(|text| text.parse().map_err(invalid)).transpose()
}

/// Parses `match[]` for the label endpoints. As in Prometheus, an error omits the parameter name; `series` includes it.
pub(super) fn selectors(params: &Params) -> Result<Vec<Vec<Matcher>>, ApiError> {
    params.selectors().map_err(|e| ApiError::new(ErrorType::BadData, e))
}

/// The range of a look-up, everything by default. An `end` before `start` is allowed, as in Prometheus: it finds series
/// that span both times.
fn range(params: &Params) -> Result<TimeRange, ApiError> {
    let all = TimeRange::all();
    let (start, end) = (params.time("start")?, params.time("end")?);
    Ok(TimeRange::new(start.unwrap_or(all.start), end.unwrap_or(all.end)))
}

fn list_response<T: 'static>(
    found: JobOutput<impl IntoIterator<Item = T, IntoIter: ExactSizeIterator + Send + 'static>>,
    limit: usize,
    write: fn(&mut Vec<u8>, T),
) -> Response {
    let items = found.value.into_iter();
    let is_truncated = limit > 0 && items.len() > limit;
    let warnings = if is_truncated { vec![TRUNCATED.to_owned()] } else { Vec::new() };
    let items = items.take(if is_truncated { limit } else { usize::MAX });
    enveloped(JsonList::new(items, write), &warnings, &[], found.active)
}

fn push_text(out: &mut Vec<u8>, text: &str) {
    // Writing a string to a Vec cannot fail.
    let _ = push_html_safe(out, &text);
}

/// Decodes a label name in the `U__` form: `_` doubled, other characters as `_<hex>_`.
fn unescape(name: &str) -> String {
    let Some(mut rest) = name.strip_prefix("U__") else { return name.to_owned() };
    let mut out = String::new();
    while let Some(at) = rest.find('_') {
        out.push_str(&rest[..at]);
        let after = &rest[at + 1..];
        if let Some(after) = after.strip_prefix('_') {
            out.push('_');
            rest = after;
            continue;
        }
        // A code point has at most six hexadecimal digits.
        let digits = after.split_once('_').filter(|(hex, _)| hex.len() <= 6 && !hex.starts_with('+'));
        let decoded = digits.and_then(|(hex, after)| {
            let c = char::from_u32(u32::from_str_radix(hex, 16).ok()?)?;
            Some((c, after))
        });
        let Some((c, after)) = decoded else { return name.to_owned() };
        out.push(c);
        rest = after;
    }
    out.push_str(rest);
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_model::MetricType;

    #[test]
    fn metadata_is_chunked_and_grouped_by_metric() {
        let help: Arc<str> = "<".repeat(1000).into();
        let row = |n: usize, kind| MetadataRow {
            metric: format!("m{:03}", n / 2).into(),
            kind,
            help: Arc::clone(&help),
            unit: "s".into(),
        };
        for rows in [0, 1, 2, 400] {
            let kinds = [MetricType::Gauge, MetricType::Counter];
            let all: Vec<_> = (0..rows).map(|n| row(n, kinds[n % 2])).collect();
            let mut encoder = MetadataEncoder { rows: all.into_iter(), last: None };
            let (mut body, mut has_more) = (Vec::new(), true);
            while has_more {
                let mut chunk = Vec::new();
                has_more = encoder.fill(&mut chunk);
                assert!(chunk.len() < BODY_CHUNK_BYTES + 8 * help.len());
                body.extend(chunk);
            }
            let parsed: serde_json::Value = serde_json::from_slice(&body).unwrap();
            assert_eq!(parsed.as_object().unwrap().len(), rows.div_ceil(2));
            for n in 0..rows {
                let item = &parsed[format!("m{:03}", n / 2)][n % 2];
                assert_eq!(*item, serde_json::json!({"type": kinds[n % 2].as_str(), "help": *help, "unit": "s"}));
            }
        }
    }

    #[test]
    fn escaped_utf8_names_are_decoded() {
        assert_eq!(unescape("job"), "job");
        assert_eq!(unescape("U__http_2e_status__code"), "http.status_code");
        for name in ["U__bad_zz_", "U__a_000002d_b", "U__a_+2d_b"] {
            assert_eq!(unescape(name), name);
        }
    }
}
