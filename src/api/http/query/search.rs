//! Fuzzy search endpoints for metric names, label names and label values.
//!
//! *Invariants:* a response is NDJSON: batches of results, then a trailer with `has_more`.
//!
//! *Not here:* matching and scoring (`query::lookups::search`), the statistics of metrics (`api::http::query::metric_stats`).

use std::collections::HashMap;
use std::sync::Arc;

use axum::Extension;
use axum::extract::State;
use axum::http::{HeaderValue, header};
use axum::response::Response;
use futures::FutureExt;
use futures::future::BoxFuture;
use serde::Serialize;

use super::metric_metadata::MetricMetadata;
use super::metric_stats::{MetricStats, StatsKey, StatsRecord, StatsRequest};
use super::text::parse_in_turn;
use crate::http::access::WebConfig;
use crate::http::app::App;
use crate::http::body::{BODY_CHUNK_BYTES, ChunkedBody, response_of};
use crate::http::params::Params;
use crate::http::reply::{ApiError, ErrorType, push_html_safe, with_caveat};
use crate::http::restriction;
use crate::http::restriction::AsReader;
use crate::http::team::Team;
use crate::http::tenant::Tenants;
use crate::http::times::parse_time;
use metrolith_model::error::Error;
use metrolith_model::labels::Quoted;
use metrolith_model::time::format_timestamp;
use metrolith_model::{METRIC_NAME, Matcher, MetadataRow, TimeRange};
use metrolith_query::lookups::search::{Algorithm, Hit, Order, Search};
use metrolith_query::reader::Reader;
use metrolith_query::{ActiveQuery, Querier, QueryJob, QueryKind};

const MAX_TERMS: usize = 32;
/// Maximum term length; scoring time is quadratic in it.
const MAX_TERM_BYTES: usize = 1024;
/// Default for `limit` and `batch_size`.
const DEFAULT_RESULTS: usize = 100;
const MAX_RESULTS: usize = 10_000;
/// How far back a search looks by default.
const DEFAULT_RANGE_MS: i64 = 3_600_000;

#[derive(Debug, Clone)]
enum SearchTarget {
    Names,
    Values(String),
}

/// A validated search request.
#[derive(Clone)]
struct SearchRequest {
    search: Search,
    selectors: Vec<Vec<Matcher>>,
    range: TimeRange,
    order: Order,
    limit: usize,
    batch_size: usize,
    include_scores: bool,
    details: MetricDetails,
    /// The statistic that replaces `order`, and whether it is sorted in descending order.
    stats_order: Option<(StatsKey, bool)>,
}

/// The parts of a request that apply only to metric names.
#[derive(Clone, Default)]
struct MetricDetails {
    metadata: MetricMetadata,
    stats: bool,
    /// If unread labels are wanted: the matchers that grant access.
    label_guards: Option<Vec<Matcher>>,
    /// The number of results to skip; only with `stats`, which gives the total.
    offset: usize,
}

/// `GET|POST /api/v1/search/metric_names`.
pub(super) async fn metric_names(
    State(app): State<App>,
    Extension(web): Extension<WebConfig>,
    team: Team,
    AsReader(reader): AsReader,
    tenant: Tenants,
    params: Params,
) -> Result<Response, ApiError> {
    let stats = params.boolean("include_stats", false)?;
    if stats && reader.filter.is_some() && !team.is_restricted() {
        return Err(restriction::refusal("include_stats"));
    }
    let offset = if stats { params.number_within("offset", 0..=u32::MAX as usize)?.unwrap_or(0) } else { 0 };
    let label_guards = (stats && params.boolean("include_labels", false)?).then(|| web.access_matchers(&tenant.0));
    let details = MetricDetails { metadata: MetricMetadata::of(&params, stats)?, stats, label_guards, offset };
    respond(&app, &reader, tenant, &params, "metric_names", SearchTarget::Values(METRIC_NAME.to_owned()), details).await
}

/// `GET|POST /api/v1/search/label_names`.
pub(super) async fn label_names(
    State(app): State<App>,
    AsReader(reader): AsReader,
    tenant: Tenants,
    params: Params,
) -> Result<Response, ApiError> {
    respond(&app, &reader, tenant, &params, "label_names", SearchTarget::Names, MetricDetails::default()).await
}

/// `GET|POST /api/v1/search/label_values`.
pub(super) async fn label_values(
    State(app): State<App>,
    AsReader(reader): AsReader,
    tenant: Tenants,
    params: Params,
) -> Result<Response, ApiError> {
    let label = params.get("label").ok_or_else(|| bad_data("missing required parameter \"label\""))?;
    respond(
        &app,
        &reader,
        tenant,
        &params,
        "label_values",
        SearchTarget::Values(label.to_owned()),
        MetricDetails::default(),
    )
    .await
}

async fn respond(
    app: &App,
    reader: &Reader,
    Tenants(tenant): Tenants,
    params: &Params,
    endpoint: &'static str,
    target: SearchTarget,
    details: MetricDetails,
) -> Result<Response, ApiError> {
    let now_ms = app.queries.now_ms();
    let parse = move |params: &Params| search_request(params, endpoint, now_ms, details);
    let search_request = parse_in_turn(app, &tenant, params, parse).await?;
    let mut stats = None;
    if search_request.details.stats {
        let guards = search_request.details.label_guards.clone();
        stats = Some(Arc::new(StatsRequest::new(app, reader, &tenant, search_request.stats_order, guards).await?));
    }
    let (batch_size, include_scores) = (search_request.batch_size, search_request.include_scores);
    let text = params.all("search[]").collect::<Vec<_>>().join(", ");
    let job = QueryJob { tenant, kind: QueryKind::Labels, text, times: None, reach: Default::default() };
    let detail = format!("{target:?} {:?} {}", Vec::from_iter(params.all("match[]")), stats.is_some());
    let found = app.queries.look_up_list(reader, (job, &detail), move |querier, active| {
        find(querier, active, search_request, target, stats)
    });
    let found = found.await.map_err(|e| ApiError::of(&e))?;
    let SearchResults { hits, mut trailer, metadata, stats } = found.value;
    let caveat = found.active.caveat.get().copied();
    if let Some(caveat) = caveat {
        trailer["warnings"] = serde_json::json!([caveat]);
    }
    let lines = SearchEncoder {
        rest: hits.into_iter(),
        metadata,
        stats,
        include_scores,
        batch_size,
        trailer,
        has_started: false,
    };
    let mut response = response_of(lines, found.active);
    let content_type = HeaderValue::from_static("application/x-ndjson; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    Ok(with_caveat(response, caveat))
}

struct SearchResults {
    hits: Vec<Hit>,
    /// The last line of the response.
    trailer: serde_json::Value,
    metadata: MetricMetadata,
    stats: HashMap<String, MetricStats>,
}

fn find<'a>(
    querier: &'a Querier,
    active: &'a ActiveQuery,
    search_request: SearchRequest,
    target: SearchTarget,
    stats_request: Option<Arc<StatsRequest>>,
) -> BoxFuture<'a, Result<SearchResults, Error>> {
    async move {
        let (tenant, budget) = (&active.job.tenant, &active.budget);
        let SearchRequest { search, selectors, range, order, limit, details, .. } = search_request;
        let (mut metadata, page) = (details.metadata, details.offset..details.offset + limit);
        if metadata.needs_rows() {
            metadata.extend(querier.metadata(tenant, None, budget).await?);
        }
        let mut names = match target {
            SearchTarget::Names => querier.label_names(tenant, &selectors, range, budget).await?,
            SearchTarget::Values(label) => querier.label_values(tenant, &label, &selectors, range, budget).await?,
        };
        names.retain(|name| metadata.has_wanted_type(name));
        // Statistics may change the order, so they need all matches.
        let max_hits = if stats_request.is_some() { usize::MAX } else { limit };
        let (mut hits, has_more) =
            search.find_matches(names, |name| metadata.has_matching_help(name), order, max_hits, budget)?;
        let mut trailer = serde_json::json!({"status": "success", "has_more": has_more || hits.len() > page.end});
        let mut stats = HashMap::new();
        if let Some(request) = stats_request {
            trailer["total"] = hits.len().into();
            trailer["queried_since"] = format_timestamp(request.metric_use.since_ms(tenant)).into();
            trailer["node"] = request.node.as_str().into();
            (hits, stats) = request.page_of((querier, active), hits, (&selectors, range), page).await?;
        }
        Ok(SearchResults { hits, trailer, metadata, stats })
    }
    .boxed()
}

/// Incremental NDJSON encoder for the results.
struct SearchEncoder {
    rest: std::vec::IntoIter<Hit>,
    metadata: MetricMetadata,
    stats: HashMap<String, MetricStats>,
    include_scores: bool,
    batch_size: usize,
    trailer: serde_json::Value,
    has_started: bool,
}

#[derive(Serialize)]
struct SearchRecord<'a> {
    name: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    score: Option<f64>,
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    kind: Option<&'static str>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    types_differ: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    help: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    unit: Option<&'a str>,
    #[serde(flatten)]
    stats: Option<StatsRecord<'a>>,
}

impl ChunkedBody for SearchEncoder {
    fn fill(&mut self, out: &mut Vec<u8>) -> bool {
        while out.len() < BODY_CHUNK_BYTES {
            let hits: Vec<Hit> = self.rest.by_ref().take(self.batch_size).collect();
            if hits.is_empty() && self.has_started {
                out.extend_from_slice(format!("{}\n", self.trailer).as_bytes());
                return false;
            }
            self.has_started = true;
            let records: Vec<SearchRecord<'_>> = hits.iter().map(|hit| self.record(hit)).collect();
            out.extend_from_slice(b"{\"results\":");
            // Writing strings and finite numbers to a Vec cannot fail.
            let _ = push_html_safe(out, &records);
            out.extend_from_slice(b"}\n");
        }
        true
    }
}

impl SearchEncoder {
    fn record<'a>(&'a self, hit: &'a Hit) -> SearchRecord<'a> {
        let metadata_row = self.metadata.included(&hit.name);
        let text = |field: fn(&MetadataRow) -> &str| metadata_row.map(field).filter(|text| !text.is_empty());
        SearchRecord {
            name: &hit.name,
            score: self.include_scores.then_some(hit.score),
            kind: metadata_row.map(|row| row.kind.as_str()),
            types_differ: metadata_row.is_some_and(|row| self.metadata.types_differ(row)),
            help: text(|row| &row.help),
            unit: text(|row| &row.unit),
            stats: self.stats.get(&hit.name).map(MetricStats::record),
        }
    }
}

fn search_request(
    params: &Params,
    endpoint: &str,
    now: i64,
    details: MetricDetails,
) -> Result<SearchRequest, ApiError> {
    let time = |name: &str, default: i64| match params.get(name) {
        None => Ok(default),
        Some(text) => parse_time(text).map_err(|e| bad_data(format!("invalid time value for '{name}': {e}"))),
    };
    let range = TimeRange::new(time("start", now - DEFAULT_RANGE_MS)?, time("end", now)?);
    let selectors = params.selectors().map_err(bad_data)?;
    let terms: Vec<String> = params.all("search[]").map(str::to_owned).collect();
    if terms.len() > MAX_TERMS {
        return Err(bad_data(format!("too many search[] parameters: {} (maximum {MAX_TERMS})", terms.len())));
    }
    if let Some(long_term) = terms.iter().find(|term| term.len() > MAX_TERM_BYTES) {
        return Err(bad_data(format!("search[] of {} bytes is too long (maximum {MAX_TERM_BYTES})", long_term.len())));
    }
    let threshold = match params.get("fuzz_threshold") {
        None => 0,
        Some(text) => text
            .parse::<u8>()
            .ok()
            .filter(|n| *n <= 100)
            .ok_or_else(|| bad_data(format!("invalid fuzz_threshold {}: must be 0-100", Quoted(text))))?,
    };
    let algorithm = match params.get("fuzz_alg") {
        None | Some("subsequence") => Algorithm::Subsequence,
        Some("jarowinkler") => Algorithm::JaroWinkler,
        Some(text) => {
            let known = "[subsequence jarowinkler]";
            return Err(bad_data(format!("unsupported fuzz_alg {}: must be one of {known}", Quoted(text))));
        }
    };
    let case_sensitive = params.boolean("case_sensitive", true)?;
    let include_scores = params.boolean("include_score", false)?;
    let stats_key = params.get("sort_by").and_then(StatsKey::parse).filter(|_| details.stats);
    let order = order(params, endpoint, terms.is_empty(), stats_key.is_some())?;
    let limit = parse_count(params, "limit")?;
    if limit > MAX_RESULTS {
        return Err(bad_data(format!("limit {limit} exceeds the maximum of {MAX_RESULTS}")));
    }
    let search = Search { terms, algorithm, threshold: f64::from(threshold) / 100.0, case_sensitive };
    Ok(SearchRequest {
        search,
        selectors,
        range,
        order,
        limit,
        batch_size: parse_count(params, "batch_size")?,
        include_scores,
        details,
        stats_order: stats_key.map(|key| (key, params.get("sort_dir") == Some("dsc"))),
    })
}

fn order(params: &Params, endpoint: &str, no_terms: bool, is_by_stats: bool) -> Result<Order, ApiError> {
    let (sort_by, direction) = (params.get("sort_by"), params.get("sort_dir"));
    match (sort_by, direction) {
        (None, Some(_)) => return Err(bad_data("sort_dir is only valid when sort_by is set")),
        (Some("score"), Some(_)) => return Err(bad_data("sort_dir is not supported for sort_by=score")),
        (_, None | Some("asc" | "dsc")) => {}
        (_, Some(other)) => {
            return Err(bad_data(format!("invalid sort_dir {}: must be \"asc\" or \"dsc\"", Quoted(other))));
        }
    }
    match sort_by {
        // Names break the ties of a statistic.
        _ if is_by_stats => Ok(Order::Ascending),
        Some("score") if no_terms => Err(bad_data("sort_by=score requires search[] to be set")),
        Some("score") => Ok(Order::Score),
        Some("alpha") if direction == Some("dsc") => Ok(Order::Descending),
        None | Some("alpha") => Ok(Order::Ascending),
        Some(other) => {
            Err(bad_data(format!("invalid sort_by {} for {endpoint}: must be \"alpha\" or \"score\"", Quoted(other))))
        }
    }
}

/// Parses a result count; absent or 0 selects the default.
fn parse_count(params: &Params, name: &str) -> Result<usize, ApiError> {
    let Some(text) = params.get(name) else { return Ok(DEFAULT_RESULTS) };
    let invalid = |_| bad_data(format!("invalid {name} {}: must be non-negative integer", Quoted(text)));
    text.parse().map_err(invalid).map(|n: usize| if n == 0 { DEFAULT_RESULTS } else { n })
}

fn bad_data(message: impl Into<String>) -> ApiError {
    ApiError::new(ErrorType::BadData, message)
}
