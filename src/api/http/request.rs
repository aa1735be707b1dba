//! What a request carries besides its parameters: its client, its user, its dashboard and its tenant header.

use std::net::IpAddr;
use std::sync::Arc;

use axum::body::Bytes;
use axum::http::request::Parts;
use axum::http::{Extensions, HeaderMap, header};
use percent_encoding::percent_decode;

use super::access::caller::Caller;
use super::app::App;
use super::reply::{ApiError, ErrorType};
use metrolith_model::TenantId;
use metrolith_query::Origin;

/// The header that names the tenant.
pub(super) const TENANT_HEADER: &str = "x-scope-orgid";
/// Begins a regular expression in that header. `*` is a valid name of a tenant.
pub(super) const PATTERN_SIGN: &str = "~";
/// Names are cut to this length, because the lists of queries keep them.
const MAX_NAME_BYTES: usize = 128;

/// A query string that hyper would reject, because it is too long or has unescaped characters. `framing` cuts it out of
/// the request line before hyper reads that line.
#[derive(Debug, Clone)]
pub(super) struct ExtractedQuery(pub Bytes);

/// The peer address of a request: the client or a proxy.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClientAddress(pub IpAddr);

/// The name in `ui.user_header`, or else the login. The header wins, because a proxy has one login for all its users.
pub(super) fn user_name(app: &App, request: &Parts) -> Option<String> {
    user_of(app, request).map(|(name, _)| name)
}

/// The name, and whether it is known to be a person's.
fn user_of(app: &App, request: &Parts) -> Option<(String, bool)> {
    // A proxy that adds to the client's header puts its own value last.
    let header = request.headers.get_all(app.config.ui.user_header.as_str()).iter().next_back();
    let login = request.extensions.get::<Arc<Caller>>();
    let is_person = login.is_some_and(|caller| caller.is_person);
    match header.filter(|value| !value.is_empty() && !is_person) {
        Some(value) => Some((shortened(&String::from_utf8_lossy(value.as_bytes())), true)),
        None => Some((shortened(&login?.name), is_person)),
    }
}

/// The user or else the client's address, with the dashboard and panel that Grafana names.
pub(super) fn origin_of(app: &App, request: &Parts) -> Origin {
    let address = || request.extensions.get::<ClientAddress>().map(|client| (client.0.to_string(), false));
    let (caller, is_person) = user_of(app, request).or_else(address).unzip();
    let named = |title, id| match [title, id].map(|name| grafana_header(request, name)) {
        [Some(title), Some(id)] => Some(format!("{title} ({id})").into()),
        [title, id] => title.or(id).map(Arc::from),
    };
    Origin {
        caller: caller.map(Arc::from),
        is_person: is_person.unwrap_or(false),
        dashboard: named("x-dashboard-title", "x-dashboard-uid"),
        panel: named("x-panel-title", "x-panel-id"),
    }
}

/// Grafana percent-encodes titles.
pub(super) fn grafana_header(request: &Parts, name: &str) -> Option<String> {
    let value = request.headers.get(name).filter(|value| !value.is_empty())?;
    Some(shortened(&percent_decode(value.as_bytes()).decode_utf8_lossy()))
}

fn shortened(name: &str) -> String {
    name[..name.floor_char_boundary(MAX_NAME_BYTES)].to_owned()
}

pub(super) fn invalid_tenant(problem: impl std::fmt::Display) -> ApiError {
    ApiError::new(ErrorType::BadData, format!("X-Scope-OrgID: {problem}"))
}

/// The union of the tenants that the pattern in the header has matched.
#[derive(Debug, Clone)]
pub(super) struct MatchedTenants(pub TenantId);

/// The tenant in the header, whether or not the caller may use it.
pub(super) fn named_tenant(headers: &HeaderMap, extensions: &Extensions) -> Result<Option<TenantId>, ApiError> {
    if let Some(MatchedTenants(union)) = extensions.get() {
        return Ok(Some(union.clone()));
    }
    let mut tenant: Option<TenantId> = None;
    for header in headers.get_all(TENANT_HEADER) {
        if header.as_bytes().starts_with(PATTERN_SIGN.as_bytes()) {
            return Err(invalid_tenant("a pattern only serves queries and look-ups: name the tenant"));
        }
        for name in header.to_str().map_err(|_| invalid_tenant("not valid ASCII"))?.split(',') {
            let id = TenantId::one_or_union(name.trim()).map_err(|e| match name.contains(['+', '[', '~']) {
                true => invalid_tenant(format!("{e}. A pattern begins with ~, and is the whole header")),
                false => invalid_tenant(e),
            })?;
            if let Some(other) = tenant.replace(id.clone()).filter(|other| *other != id) {
                return Err(invalid_tenant(format!(
                    "two tenants are named, {other} and {id}. A proxy in front must replace the client's header, not \
                     add to it"
                )));
            }
        }
    }
    Ok(tenant)
}

/// Whether `Accept` names HTML itself. Command-line clients send `*/*`.
pub(super) fn accepts_html(headers: &HeaderMap) -> bool {
    let lists = headers.get_all(header::ACCEPT).iter().filter_map(|value| value.to_str().ok());
    lists.flat_map(|list| list.split(',')).any(|range| {
        let mut parts = range.split(';').map(str::trim);
        let is_refusal = |parameter: &str| parameter.strip_prefix("q=").is_some_and(|q| q.parse() == Ok(0.0_f32));
        parts.next().is_some_and(|media| media.eq_ignore_ascii_case("text/html")) && !parts.any(is_refusal)
    })
}
