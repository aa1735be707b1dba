//! Requests and responses.
//!
//! *Not here:* sending (`transport`).

use std::path::PathBuf;

use bytes::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderValue, USER_AGENT};
use hyper::{HeaderMap, Method, StatusCode};
use url::Url;

const AGENT: &str = concat!("Metrolith/", env!("CARGO_PKG_VERSION"));
const DEFAULT_MAX_RESPONSE_BYTES: usize = 1 << 20;
/// How much of a response body an error quotes.
const EXCERPT_CHARS: usize = 512;

pub(crate) struct Request {
    pub method: Method,
    pub url: Url,
    /// A header of the same name in `http_headers` takes precedence.
    pub headers: HeaderMap,
    pub body: Bytes,
    pub max_response_bytes: usize,
    /// Connect here instead of to the URL's host or a proxy.
    pub unix_socket: Option<PathBuf>,
}

impl Request {
    pub(crate) fn get(url: &str) -> Result<Self, String> {
        Ok(Self {
            method: Method::GET,
            url: Url::parse(url).map_err(|e| format!("invalid URL: {e}"))?,
            headers: HeaderMap::from_iter([(USER_AGENT, HeaderValue::from_static(AGENT))]),
            body: Bytes::new(),
            max_response_bytes: DEFAULT_MAX_RESPONSE_BYTES,
            unix_socket: None,
        })
    }

    pub(crate) fn post(url: &str, content_type: &'static str, body: impl Into<Bytes>) -> Result<Self, String> {
        let mut request = Self { method: Method::POST, body: body.into(), ..Self::get(url)? };
        request.headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
        Ok(request)
    }
}

pub(crate) struct Response {
    pub status: StatusCode,
    pub headers: HeaderMap,
    /// An error if the body is too large or breaks off. The status holds nevertheless.
    pub body: Result<Bytes, String>,
    pub is_too_large: bool,
    /// The secrets that the request carried.
    pub(super) secrets: Vec<String>,
}

impl Response {
    /// The status and the start of the body, for an error message. Some servers quote the credentials that they
    /// refuse, so those are redacted.
    pub(crate) fn describe(&self) -> String {
        let body = self.body.as_ref().map_or_else(String::clone, |body| String::from_utf8_lossy(body).into_owned());
        let mut secrets: Vec<&String> = self.secrets.iter().filter(|secret| !secret.is_empty()).collect();
        // Longest first, because one secret may contain another.
        secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        let body = secrets.into_iter().fold(body, |body, secret| body.replace(secret, "<secret>"));
        format!("answered {}: {}", self.status, body.trim().chars().take(EXCERPT_CHARS).collect::<String>())
    }
}
