//! The page that a browser gets instead of a plain 401, if `ui.sign_in_url` is set.
//!
//! *Invariants:* it is a link and no redirect, so a proxy that keeps sending an expired token causes no loop.
//!
//! *Not here:* a login that expires while the web UI is open (`ui/`).

use axum::extract::Request;
use axum::http::{Method, header};
use axum::response::{Html, IntoResponse, Response};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use url::Url;

use crate::http::reply::escape_html;
use crate::http::request::accepts_html;
use metrolith_config::Config;

pub(super) struct SignIn {
    url: String,
    pub(super) sign_out_url: String,
    /// What the browser's path has before the one that is served.
    prefix: String,
}

impl SignIn {
    pub(super) fn of(config: &Config) -> Self {
        let prefix =
            Url::parse(&config.external_url).map_or_else(|_| config.route_prefix.clone(), |url| url.path().to_owned());
        let (url, sign_out_url) = (config.ui.sign_in_url.clone(), config.ui.sign_out_url.clone());
        Self { url, sign_out_url, prefix: prefix.trim_matches('/').to_owned() }
    }

    pub(super) fn page(&self, request: &Request, reason: &str) -> Option<Response> {
        if self.url.is_empty() || request.method() != Method::GET || !accepts_html(request.headers()) {
            return None;
        }
        let path = format!("{}{}", self.prefix, request.uri().path_and_query()?);
        // After two slashes, a path would name another host.
        let path = format!("/{}", path.trim_start_matches(['/', '\\']));
        let link = self.url.replace("{path}", &utf8_percent_encode(&path, NON_ALPHANUMERIC).to_string());
        let (reason, link) = (escape_html(reason), escape_html(&link));
        let page = format!(
            "<!doctype html><html lang=\"en\"><meta name=\"color-scheme\" content=\"light dark\">\
             <meta name=\"viewport\" content=\"width=device-width\"><title>Sign in · Metrolith</title>\
             <main><h1>You are not signed in</h1><p>Reason: {reason}.<p><a href=\"{link}\">Sign in again</a></main></html>\n"
        );
        let headers = [(header::CACHE_CONTROL, "no-store"), (header::CONTENT_SECURITY_POLICY, "default-src 'none'")];
        Some((headers, Html(page)).into_response())
    }
}
