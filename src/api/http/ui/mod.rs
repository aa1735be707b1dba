//! Serves the web UI: one page for all screens, and its assets.
//!
//! *Invariants:* every file is served with [`CONTENT_POLICY`], because a worker obeys the policy of its own script. An
//! asset's URL contains the hash of all assets, so browsers may keep it for ever and never mix two releases.
//!
//! *Not here:* the UI's sources (`ui/`), redirects from the pages of Prometheus (`old_links`).

mod assets;
#[cfg(any(test, feature = "testkit"))]
mod listing;
mod old_links;
pub(super) mod runbook;

use axum::body::Body;
use axum::extract::{Path, Request};
use axum::http::{StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use super::access::WebConfig;
use super::reply::{ApiError, ForbiddenReason, escape_html};
use super::request::accepts_html;
use assets::Assets;
pub(super) use old_links::redirect_browsers;

/// Allows no inline script or style, no other host, and no HTML from strings: label values are untrusted text.
const CONTENT_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
    img-src 'self' data:; worker-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'self'; \
    require-trusted-types-for 'script'; trusted-types metrolith";

const PAGE: &str = "index.html";
/// Stands for the hash of the assets in [`PAGE`].
const HASH_PLACEHOLDER: &str = "__HASH__";

/// Has no style, because a login without the role cannot load the assets either.
const MISSING_ROLE_HEAD: &str = "<!doctype html><html lang=\"en\"><meta name=\"color-scheme\" content=\"light dark\">\
    <meta name=\"viewport\" content=\"width=device-width\"><title>No access · Metrolith</title>\
    <main><h1>This login cannot use the web UI</h1>\
    <p>The web UI needs the role <code>read</code>. Ask an operator to give it to you under <code>access</code> \
    in the web configuration file.";

/// Middleware that shows a browser a page instead of the JSON error for a missing role.
pub(super) async fn explain_missing_role(request: Request, next: Next) -> Response {
    let is_browser = accepts_html(request.headers());
    let web = request.extensions().get::<WebConfig>().cloned();
    let response = next.run(request).await;
    if !is_browser || response.status() != StatusCode::FORBIDDEN {
        return response;
    }
    let reason = response.extensions().get::<ForbiddenReason>().map_or("no permission", |reason| reason.0.as_str());
    let way_out = match web.as_ref().and_then(WebConfig::sign_out_url) {
        Some(url) => format!("<a href=\"{}\">Sign out</a>", escape_html(url)),
        None => "To log in as another user, open this page in a private window.".to_owned(),
    };
    let text = format!("{MISSING_ROLE_HEAD}<p>Reason: {}.<p>{way_out}</main></html>\n", escape_html(reason));
    let mut page = file_response("text/html; charset=utf-8", "no-store", text.into());
    page.extensions_mut().insert(ForbiddenReason(reason.to_owned()));
    (StatusCode::FORBIDDEN, page).into_response()
}

/// `GET /ui/{screen}/`. The page's relative URLs would resolve below the screen.
pub(super) async fn without_trailing_slash(request: Request) -> Response {
    let screen = request.uri().path().trim_end_matches('/').rsplit('/').next().unwrap_or_default();
    old_links::redirect(&format!("../{screen}"), &request)
}

/// `GET /ui`. The page's relative URLs need the trailing slash.
pub(super) async fn root(request: Request) -> Response {
    old_links::redirect("ui/", &request)
}

/// `GET /ui/` and `/ui/{screen}`. The page itself picks the screen.
pub(super) async fn page() -> Result<Response, ApiError> {
    let assets = Assets::current().await?;
    let Some(page) = assets.get(PAGE) else { return Ok(not_found("the web UI has no index.html\n")) };
    let page = String::from_utf8_lossy(&page).replace(HASH_PLACEHOLDER, &assets.hash);
    Ok(file_response("text/html; charset=utf-8", "no-cache", page.into()))
}

/// `GET /ui/a/{hash}/{path}`.
pub(super) async fn asset(Path((hash, path)): Path<(String, String)>) -> Result<Response, ApiError> {
    let assets = Assets::current().await?;
    if hash != assets.hash {
        return Ok(not_found("this node serves another version of the web UI: reload the page\n"));
    }
    Ok(match content_type(&path).zip(assets.get(&path)) {
        Some((content_type, content)) => file_response(content_type, "max-age=31536000, immutable", content.into()),
        None => not_found("the web UI has no such file\n"),
    })
}

fn content_type(path: &str) -> Option<&'static str> {
    match path.rsplit_once('.')?.1 {
        "js" => Some("text/javascript; charset=utf-8"),
        "css" => Some("text/css; charset=utf-8"),
        "svg" => Some("image/svg+xml"),
        "txt" => Some("text/plain; charset=utf-8"),
        _ => None,
    }
}

fn file_response(content_type: &'static str, cache_control: &'static str, body: Body) -> Response {
    let headers = [
        (header::CONTENT_TYPE, content_type),
        (header::CACHE_CONTROL, cache_control),
        (header::CONTENT_SECURITY_POLICY, CONTENT_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "same-origin"),
    ];
    (headers, body).into_response()
}

/// Caches must not keep this response: during an upgrade, the next node may have the file.
fn not_found(message: &'static str) -> Response {
    (StatusCode::NOT_FOUND, [(header::CACHE_CONTROL, "no-store")], message).into_response()
}
