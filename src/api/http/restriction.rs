//! Finds who reads, and to which series a gateway or the login restricts the request.
//!
//! A read with a misspelt filter, such as `extra_labels`, is refused, because ignoring it would show all series.
//!
//! *Invariants:* a series must pass each source of selectors, so a client cannot widen what a gateway has added in
//! another way. A route that is not listed here refuses a restricted request. A handler that reads takes [`AsReader`]
//! as an argument, and is not called unless a middleware of this module has found one.
//!
//! *Not here:* applying the filter (`query::storage::federated`), what a team owns besides series (`team`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};

use axum::body::{Body, Bytes};
use axum::extract::{FromRequest, FromRequestParts, MatchedPath, Request, State};
use axum::http::request::Parts;
use axum::http::{Method, header};
use axum::middleware::Next;
use axum::response::Response;
use memchr::memmem;
use percent_encoding::percent_decode_str;

use super::access::selectors::parse_selectors;
use super::access::{Caller, IfRestricted};
use super::app::App;
use super::params::{MAX_FORM_BYTES, Params};
use super::paths::{ALERTMANAGER_PREFIXES, READ_API_PREFIXES};
use super::reply::{ApiError, ErrorType};
use super::request::{ExtractedQuery, grafana_header, origin_of};
use super::tenant::Tenants;
use metrolith_model::cold::Tree;
use metrolith_model::{LabelFilter, Matcher, Selectors, TenantId};
use metrolith_query::reader::Reader;
use metrolith_query::servers::SERVER_HEADER;
use metrolith_query::with_origin;

const POLICY_HEADER: &str = "x-prom-label-policy";
const PARAMETERS: [&str; 3] = ["extra_label", "extra_filters[]", "extra_filters"];
const MAX_EXTRA_LABELS: usize = 64;
/// The routes that apply a filter, or tell nothing of any series.
const ROUTES: [&str; 23] = [
    "/query",
    "/query_range",
    "/query_exemplars",
    "/series",
    "/labels",
    "/label/{name}/values",
    "/metadata",
    "/search/metric_names",
    "/search/label_names",
    "/search/label_values",
    "/cardinality/label_names",
    "/cardinality/label_values",
    "/read",
    "/federate",
    "/graph",
    "/format_query",
    "/parse_query",
    "/alerting/parse_fields",
    "/alerting/past_alert",
    "/features",
    "/openapi.yaml",
    "/status/buildinfo",
    "/mimir/api/v1/status/buildinfo",
];
/// The routes whose GET shows a team only what is its own.
const TEAM_READS: [&str; 21] = [
    "/rules",
    "/alerts",
    "/alerting/alerts",
    "/alerting/instances",
    "/alerting/rules",
    "/alerting/groups",
    "/alerting/log",
    "/alertmanager/alerts",
    "/alertmanager/silences",
    "/alertmanager/story",
    "/api/v2/alerts",
    "/api/v2/alerts/groups",
    "/api/v2/receivers",
    "/api/v2/status",
    "/targets",
    "/targets/metadata",
    "/scrape_pools",
    "/status/targets",
    "/status/tenant",
    "/metrics",
    "/events",
];
/// The routes that serve a team with every method.
const TEAM_ROUTES: [&str; 3] = ["/alerting/try", "/api/v2/silences", "/api/v2/silence/{id}"];
/// What Grafana says about the origin of a query.
const ORIGIN_HEADERS: [(&str, &str); 3] =
    [("x-dashboard-title", "dashboard"), ("x-dashboard-uid", "dashboard"), ("x-rule-uid", "Grafana rule")];

/// Extracts the reader that [`as_reader`] has found.
pub(super) struct AsReader(pub Reader);

impl<S: Send + Sync> FromRequestParts<S> for AsReader {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let unknown = || ApiError::new(ErrorType::Internal, "BUG: this route does not find out who reads");
        parts.extensions.get().cloned().map(Self).ok_or_else(unknown)
    }
}

/// Middleware for the routes that read.
pub(super) async fn as_reader(State(app): State<App>, request: Request, next: Next) -> Result<Response, ApiError> {
    let (mut parts, mut body) = request.into_parts();
    let mut filters = filters_of(&app, &mut parts).await?;
    let content_type = parts.headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    if parts.method == Method::POST && content_type.is_some_and(|name| name.to_ascii_lowercase().contains("form")) {
        let bytes = axum::body::to_bytes(body, MAX_FORM_BYTES).await;
        let bytes = bytes.map_err(|e| invalid(format!("read form: Failed to buffer the request body: {e}")))?;
        if names_filter(&bytes) {
            filters.extend(of_params(&form_of(&parts, bytes.clone()).await?)?);
        }
        body = bytes.into();
    }
    check_route(&parts, &filters)?;
    filters.extend(selectors_of(&parts).map(|selectors| selectors.filter().clone()));
    let filter = filters.pop().map(|last| filters.iter().try_fold(last, |all, other| all.and(other)));
    let filter = filter.transpose().map_err(invalid)?.map(Arc::new);
    let origin = origin_of(&app, &parts);
    let named = |(header, kind): &(&str, &str)| Some(format!("{kind} {}", grafana_header(&parts, header)?).into());
    let name = ORIGIN_HEADERS.iter().find_map(named).or_else(|| origin.caller.clone());
    let reader = Reader { name, filter, is_server: parts.headers.contains_key(SERVER_HEADER), skips_servers: false };
    parts.extensions.insert(reader);
    Ok(with_origin(Arc::new(origin), next.run(Request::from_parts(parts, body))).await)
}

/// Middleware for the routes of rules, alerts and administration. It runs before their roles are checked.
pub(super) async fn refuse(State(app): State<App>, request: Request, next: Next) -> Result<Response, ApiError> {
    let (mut parts, body) = request.into_parts();
    let filters = filters_of(&app, &mut parts).await?;
    check_route(&parts, &filters)?;
    if let Err(refusal) = check_route_for_selectors(&parts) {
        parts.extensions.insert(IfRestricted(refusal));
        parts.extensions.get_or_insert(Reader::UNRESTRICTED);
    }
    Ok(next.run(Request::from_parts(parts, body)).await)
}

/// The matched path, and the same without the prefix of its API.
fn route_of(request: &Parts) -> (&str, &str) {
    let path = request.extensions.get::<MatchedPath>().map_or("", MatchedPath::as_str);
    let below = ALERTMANAGER_PREFIXES.iter().chain(&READ_API_PREFIXES).find_map(|prefix| path.strip_prefix(prefix));
    (path, below.unwrap_or_else(|| path.trim_start_matches("/prometheus")))
}

fn selectors_of(request: &Parts) -> Option<&Selectors> {
    request.extensions.get::<Arc<Caller>>()?.selectors.as_deref()
}

fn check_route(request: &Parts, of_gateway: &[LabelFilter]) -> Result<(), ApiError> {
    let (path, route) = route_of(request);
    if !of_gateway.is_empty() && !ROUTES.contains(&route) {
        return Err(refusal(path));
    }
    selectors_of(request).map_or(Ok(()), |_| check_route_for_selectors(request))
}

fn check_route_for_selectors(request: &Parts) -> Result<(), ApiError> {
    let (path, route) = route_of(request);
    if ROUTES.contains(&route) {
        return Ok(());
    }
    // The node's own `/metrics` must not pass for the list of pushed groups.
    let is_team_read = request.method.is_safe() && path != route && TEAM_READS.contains(&route);
    if is_team_read || TEAM_ROUTES.contains(&route) { Ok(()) } else { Err(refusal(path)) }
}

pub(super) fn refusal(subject: &str) -> ApiError {
    ApiError::new(
        ErrorType::Forbidden,
        format!("this request is restricted to some series, and {subject} needs access to the whole tenant"),
    )
}

fn invalid(message: String) -> ApiError {
    ApiError::new(ErrorType::BadData, message)
}

/// Whether the URL or the headers restrict the request. A malformed restriction is one too.
pub(super) async fn is_set_by_gateway(app: &App, request: &mut Parts) -> bool {
    !filters_of(app, request).await.is_ok_and(|filters| filters.is_empty())
}

/// The filters of the URL and the headers.
async fn filters_of(app: &App, request: &mut Parts) -> Result<Vec<LabelFilter>, ApiError> {
    let mut filters = Vec::new();
    let query = request
        .extensions
        .get()
        .map_or(request.uri.query().unwrap_or_default().as_bytes(), |ExtractedQuery(query)| query);
    if names_filter(query) {
        filters.extend(of_params(&Params::of_query(query))?);
    }
    if request.headers.contains_key(POLICY_HEADER) {
        let Tenants(tenant) = Tenants::from_request_parts(request, app).await?;
        filters.push(of_policy(request, &tenant.members()).map_err(|e| invalid(format!("X-Prom-Label-Policy: {e}")))?);
    }
    Ok(filters)
}

/// Spares nearly all requests a second decoding.
fn names_filter(encoded: &[u8]) -> bool {
    static PREFIX: LazyLock<memmem::Finder> = LazyLock::new(|| memmem::Finder::new("extra"));
    let is_filter =
        |at: usize| resembles_filter(&Vec::from_iter(percent_encoding::percent_decode(&encoded[at..]).take(16)));
    PREFIX.find_iter(encoded).any(is_filter)
}

fn resembles_filter(name: &[u8]) -> bool {
    name.starts_with(b"extra_label") || name.starts_with(b"extra_filter")
}

async fn form_of(request: &Parts, body: Bytes) -> Result<Params, ApiError> {
    let mut alone = Request::from_parts(request.clone(), Body::from(body));
    alone.extensions_mut().insert(ExtractedQuery(Bytes::new()));
    Params::from_request(alone, &()).await
}

fn of_params(params: &Params) -> Result<Vec<LabelFilter>, ApiError> {
    // A malformed pair is skipped, and may have been a filter.
    params.check_well_formed()?;
    if let Some(name) = params.names().find(|name| resembles_filter(name.as_bytes()) && !PARAMETERS.contains(name)) {
        return Err(invalid(format!("unknown parameter {name:.100}; expected {}", PARAMETERS.join(", "))));
    }
    if params.all("extra_label").count() > MAX_EXTRA_LABELS {
        return Err(ApiError::parameter("extra_label", format!("more than {MAX_EXTRA_LABELS} values")));
    }
    let mut filters = Vec::new();
    for label in params.all("extra_label") {
        let pair = label.split_once('=').filter(|(name, _)| !name.is_empty());
        let (name, value) = pair.ok_or_else(|| ApiError::parameter("extra_label", "expected name=value"))?;
        filters.push(LabelFilter::any_of(&[vec![Matcher::equal(name, value)]]).map_err(invalid)?);
    }
    for name in ["extra_filters[]", "extra_filters"].into_iter().filter(|name| params.all(name).next().is_some()) {
        filters.push(parse_filter(params.all(name)).map_err(|e| ApiError::parameter(name, e))?);
    }
    Ok(filters)
}

fn parse_filter<'a>(selectors: impl Iterator<Item = &'a str>) -> Result<LabelFilter, String> {
    Ok(parse_selectors(selectors)?.filter().clone())
}

fn of_policy(request: &Parts, tenants: &[TenantId]) -> Result<LabelFilter, String> {
    let mut by_tenant: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for value in request.headers.get_all(POLICY_HEADER) {
        for policy in value.to_str().map_err(|e| e.to_string())?.split(',') {
            let (tenant, selector) =
                policy.trim().split_once(':').ok_or("expected TENANT:SELECTOR, with the selector percent-encoded")?;
            by_tenant.entry(tenant).or_default().insert(percent_decode_str(selector).decode_utf8_lossy().into_owned());
        }
    }
    let mut policies = BTreeSet::of(tenants.iter().map(|tenant| by_tenant.get(tenant.as_str())));
    let selectors = policies.pop_first().flatten().filter(|_| policies.is_empty());
    parse_filter(
        selectors.ok_or("each tenant of the request needs a policy, and all the same one")?.iter().map(String::as_str),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_request_has_no_reader_until_one_is_found() {
        let (mut parts, _) = Request::new(Body::empty()).into_parts();
        assert!(AsReader::from_request_parts(&mut parts, &()).await.is_err());
        parts.extensions.insert(Reader::UNRESTRICTED);
        assert!(AsReader::from_request_parts(&mut parts, &()).await.is_ok());
    }
}
