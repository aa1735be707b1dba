//! Sends browsers from the pages of Prometheus and Alertmanager, which notifications link to, to the web UI.
//!
//! *Invariants:* a redirect is relative, so it works behind any proxy prefix, and it keeps the query string. Clients
//! that do not ask for HTML get the response of the path's own route.
//!
//! *Not here:* translating parameters such as `g0.expr` and fragments such as `#/silences`, which the page does.

use axum::extract::Request;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};

use crate::http::request::{ExtractedQuery, accepts_html};
use metrolith_model::TenantId;

/// Each page of Prometheus, and the screen that replaces it.
const SCREENS: [(&str, &str); 11] = [
    ("/", ""),
    ("/graph", "explore"),
    ("/query", "explore"),
    ("/alerts", "alerts"),
    ("/rules", "rules"),
    ("/targets", "targets"),
    ("/service-discovery", "targets"),
    ("/tsdb-status", "storage"),
    ("/status", "cluster"),
    ("/config", "config"),
    ("/flags", "config"),
];

/// Links have this prefix if `external_url` includes it. The UI is served below it too.
const API_PREFIX: &str = "/prometheus";

/// Prometheus 2 has its older pages below this prefix, and Debian's package has only those.
const CLASSIC_PREFIX: &str = "/classic";

/// Characters that would end the query string of a `Location`, or make the header invalid.
const INVALID_QUERY_CHARS: &AsciiSet = &CONTROLS.add(b' ').add(b'#');

/// Middleware that redirects requests for an HTML page of Prometheus.
pub(crate) async fn redirect_browsers(request: Request, next: Next) -> Response {
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
    let Some(target) = is_read.then(|| target_of(request.uri().path())).flatten() else {
        return next.run(request).await;
    };
    let mut response = match accepts_html(request.headers()) {
        true => redirect(&target, &request),
        false => next.run(request).await,
    };
    response.headers_mut().append(header::VARY, HeaderValue::from_static("Accept"));
    response
}

/// The URL of the screen that replaces `path`, relative to `path`.
fn target_of(path: &str) -> Option<String> {
    let page = path.strip_prefix(API_PREFIX).unwrap_or(path);
    if let Some(rest) = page.strip_prefix("/alertmanager") {
        return alertmanager_target(rest);
    }
    let (page, parent) = page.strip_prefix(CLASSIC_PREFIX).map_or((page, ""), |page| (page, "../"));
    SCREENS.iter().find(|(old, _)| *old == page).map(|(_, screen)| format!("{parent}ui/{screen}"))
}

/// Alertmanager has one page, whose fragment the browser keeps. A link for a tenant has `/t/NAME` before it.
fn alertmanager_target(path: &str) -> Option<String> {
    let parents = "../".repeat(path.matches('/').count());
    match path.strip_suffix('/').unwrap_or(path) {
        "" => Some(format!("{parents}ui/alerts")),
        path => {
            let name = percent_decode_str(path.strip_prefix("/t/")?).decode_utf8().ok()?;
            Some(format!("{parents}ui/alerts?t={}", TenantId::new(&name).ok()?))
        }
    }
}

/// Redirects to `target` with the query string of `request`.
pub(super) fn redirect(target: &str, request: &Request) -> Response {
    let query = match request.extensions().get::<ExtractedQuery>() {
        Some(ExtractedQuery(query)) => &query[..],
        None => request.uri().query().unwrap_or_default().as_bytes(),
    };
    let separator = if query.is_empty() {
        ""
    } else if target.contains('?') {
        "&"
    } else {
        "?"
    };
    let location = format!("{target}{separator}{}", percent_encode(query, INVALID_QUERY_CHARS));
    (StatusCode::FOUND, [(header::LOCATION, location)]).into_response()
}
