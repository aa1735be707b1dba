//! Responses of the Prometheus HTTP API: the envelope, and error types with their status codes.
//!
//! *Invariants:* a JSON error body always has `status`, `errorType` and `error`. The default mapping from [`Kind`] to a
//! status is here; queries and `/-/reload` have their own.
//!
//! *Not here:* the shapes inside `data` (`query::json`).

use std::sync::Arc;

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;

use super::body::{ChunkedBody, response_of};
use metrolith_model::error::{Error, HasKind, Kind};
use metrolith_query::ActiveQuery;

/// `Retry-After` for 429 and 503 responses.
const RETRY_AFTER_SECONDS: &str = "5";

/// `errorType` of the Prometheus API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ErrorType {
    /// The request is invalid.
    BadData,
    /// The query could not be evaluated.
    Execution,
    /// The query was cancelled or the client disconnected.
    Canceled,
    /// The query took too long.
    Timeout,
    Internal,
    /// A temporary failure; the client may retry.
    Unavailable,
    /// The endpoint is disabled by configuration.
    Disabled,
    NotFound,
    /// The caller lacks permission.
    Forbidden,
    /// A limit is reached; the client may retry later.
    TooManyRequests,
    /// The request names a version that is no longer stored.
    Conflict,
}

impl ErrorType {
    pub(super) fn parts(self) -> (&'static str, StatusCode) {
        match self {
            Self::BadData => ("bad_data", StatusCode::BAD_REQUEST),
            Self::Execution => ("execution", StatusCode::UNPROCESSABLE_ENTITY),
            // nginx's "client closed request", which Prometheus also uses.
            Self::Canceled => ("canceled", StatusCode::from_u16(499).unwrap_or(StatusCode::REQUEST_TIMEOUT)),
            Self::Timeout => ("timeout", StatusCode::SERVICE_UNAVAILABLE),
            Self::Internal => ("internal", StatusCode::INTERNAL_SERVER_ERROR),
            Self::Unavailable => ("unavailable", StatusCode::SERVICE_UNAVAILABLE),
            // Prometheus returns 500 for a disabled API: retrying does not help.
            Self::Disabled => ("unavailable", StatusCode::INTERNAL_SERVER_ERROR),
            Self::NotFound => ("not_found", StatusCode::NOT_FOUND),
            Self::TooManyRequests => ("too_many_requests", StatusCode::TOO_MANY_REQUESTS),
            Self::Forbidden => ("forbidden", StatusCode::FORBIDDEN),
            Self::Conflict => ("conflict", StatusCode::CONFLICT),
        }
    }
}

/// The field `details` of an error that a client can react to without reading its message.
#[derive(Debug, Clone, Serialize)]
#[serde(tag = "reason", rename_all = "snake_case", rename_all_fields = "camelCase")]
pub(super) enum ErrorDetails {
    RawSamplesExpired,
    /// The request names several tenants on a route that takes one.
    SingleTenantRoute,
    TooManyEvaluations {
        /// In seconds.
        interval: f64,
        max_evaluations: usize,
    },
    InvalidLimit {
        limit: String,
    },
}

/// An error response of the JSON API.
#[derive(Debug, Clone)]
pub(crate) struct ApiError {
    pub(super) error_type: ErrorType,
    pub message: String,
    details: Option<ErrorDetails>,
}

impl ApiError {
    pub(super) fn new(error_type: ErrorType, message: impl Into<String>) -> Self {
        Self { error_type, message: message.into(), details: None }
    }

    pub(super) fn with_details(self, details: ErrorDetails) -> Self {
        Self { details: Some(details), ..self }
    }

    /// An error for an invalid parameter.
    pub(super) fn parameter(name: &str, problem: impl std::fmt::Display) -> Self {
        Self::new(ErrorType::BadData, format!("invalid parameter \"{name}\": {problem}"))
    }

    /// Maps a storage or ingestion error to an API error.
    pub(super) fn of(error: &(impl HasKind + std::fmt::Display)) -> Self {
        let error_type = match error.kind() {
            Kind::Invalid => ErrorType::BadData,
            Kind::NotFound => ErrorType::NotFound,
            Kind::Limited | Kind::Expired => ErrorType::Execution,
            Kind::Unavailable => ErrorType::Unavailable,
            Kind::Cancelled => ErrorType::Canceled,
            Kind::Corrupt | Kind::Internal => ErrorType::Internal,
        };
        let details = (error.kind() == Kind::Expired).then_some(ErrorDetails::RawSamplesExpired);
        Self { error_type, message: error.to_string(), details }
    }
}

/// The message of a 403, as an extension of its response, for the log of refusals.
#[derive(Clone)]
pub(super) struct ForbiddenReason(pub String);

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let (type_name, status) = self.error_type.parts();
        // Serialising a string or the details cannot fail.
        let details = self.details.and_then(|details| html_safe(&details).ok());
        let details = details.map_or_else(String::new, |details| format!(",\"details\":{details}"));
        let message = html_safe(&self.message).unwrap_or_default();
        let body = format!("{{\"status\":\"error\",\"errorType\":\"{type_name}\",\"error\":{message}{details}}}");
        let mut response = as_json((status, body).into_response());
        if status == StatusCode::FORBIDDEN {
            response.extensions_mut().insert(ForbiddenReason(self.message));
        }
        if matches!(status, StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS) {
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static(RETRY_AFTER_SECONDS));
        }
        response
    }
}

/// Builds the response to a failed write, in the plain text that remote write senders expect.
pub(super) fn write_error(kind: Kind, message: String) -> Response {
    plain_error(write_status(kind), message)
}

pub(super) fn write_status(kind: Kind) -> StatusCode {
    match kind {
        Kind::Invalid => StatusCode::BAD_REQUEST,
        Kind::Limited | Kind::Expired => StatusCode::TOO_MANY_REQUESTS,
        Kind::Unavailable | Kind::Cancelled => StatusCode::SERVICE_UNAVAILABLE,
        Kind::NotFound => StatusCode::NOT_FOUND,
        Kind::Corrupt | Kind::Internal => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

pub(super) fn plain_error(status: StatusCode, body: impl IntoResponse) -> Response {
    let mut response = (status, body).into_response();
    if matches!(status, StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS) {
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static(RETRY_AFTER_SECONDS));
    }
    response
}

/// Builds a plain-text error response for read endpoints outside the JSON API.
pub(super) fn read_error(error: &Error) -> Response {
    let api_error = ApiError::of(error);
    let (_, status) = api_error.error_type.parts();
    plain_error(status, api_error.message)
}

/// `{"status":"success","data":…}` around serialisable data.
pub(super) fn success(data: &impl Serialize) -> Response {
    success_of(data, None)
}

/// Like [`success`], for data that `query` has found.
pub(super) fn success_of(data: &impl Serialize, query: impl Into<Option<Arc<ActiveQuery>>>) -> Response {
    match html_safe(data) {
        Ok(data) => enveloped(data, &[], &[], query),
        Err(e) => ApiError::new(ErrorType::Internal, format!("encode response: {e}")).into_response(),
    }
}

/// A success response without a body (204).
pub(super) fn no_data() -> Response {
    StatusCode::NO_CONTENT.into_response()
}

/// Wraps incrementally encoded `data` in the envelope. `query` stays active until the response is sent, and its
/// caveat joins the warnings.
pub(super) fn enveloped(
    data: impl ChunkedBody,
    warnings: &[String],
    infos: &[String],
    query: impl Into<Option<Arc<ActiveQuery>>>,
) -> Response {
    let query: Option<Arc<ActiveQuery>> = query.into();
    let caveat = query.as_ref().and_then(|query| query.caveat.get().copied());
    let of_servers = query.iter().flat_map(|query| query.budget.warnings());
    let warnings: Vec<String> = warnings.iter().cloned().chain(of_servers).chain(caveat.map(str::to_owned)).collect();
    let mut tail = String::new();
    for (key, list) in [("warnings", &warnings[..]), ("infos", infos)] {
        // Serialising a list of strings cannot fail.
        if let (false, Ok(list)) = (list.is_empty(), html_safe(&list)) {
            tail.push_str(&format!(",\"{key}\":{list}"));
        }
    }
    tail.push('}');
    let head = "{\"status\":\"success\",\"data\":".to_owned();
    with_caveat(as_json(response_of(Envelope { head, data, tail }, query)), caveat)
}

/// Keeps a response that has a caveat out of the caches of proxies and query frontends.
pub(super) fn with_caveat(mut response: Response, caveat: Option<&str>) -> Response {
    if caveat.is_some() {
        response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    }
    response
}

struct Envelope<P> {
    head: String,
    data: P,
    tail: String,
}

impl<P: ChunkedBody> ChunkedBody for Envelope<P> {
    fn fill(&mut self, out: &mut Vec<u8>) -> bool {
        self.head.fill(out);
        self.data.fill(out) || self.tail.fill(out)
    }
}

fn as_json(mut response: Response) -> Response {
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// Encodes JSON like Go, which escapes `<`, `>`, `&`, U+2028 and U+2029 for use in HTML.
pub(super) fn html_safe(data: &impl Serialize) -> serde_json::Result<String> {
    let mut out = Vec::new();
    push_html_safe(&mut out, data)?;
    // The serializer writes nothing but UTF-8.
    Ok(String::from_utf8(out).unwrap_or_default())
}

/// Like [`html_safe`], but appends to `out`.
pub(super) fn push_html_safe(out: &mut Vec<u8>, data: &impl Serialize) -> serde_json::Result<()> {
    data.serialize(&mut serde_json::Serializer::with_formatter(out, HtmlSafe))
}

struct HtmlSafe;

impl serde_json::ser::Formatter for HtmlSafe {
    fn write_string_fragment<W: ?Sized + std::io::Write>(&mut self, writer: &mut W, text: &str) -> std::io::Result<()> {
        // Bytes are tested several times as fast as characters. Both separators begin with 0xe2.
        if !text.bytes().fold(false, |found, byte| found | matches!(byte, b'<' | b'>' | b'&' | 0xe2)) {
            return writer.write_all(text.as_bytes());
        }
        let mut rest = text;
        while let Some(at) = rest.find(['<', '>', '&', '\u{2028}', '\u{2029}']) {
            let c = rest[at..].chars().next().unwrap_or_default();
            writer.write_all(&rest.as_bytes()[..at])?;
            write!(writer, "\\u{:04x}", u32::from(c))?;
            rest = &rest[at + c.len_utf8()..];
        }
        writer.write_all(rest.as_bytes())
    }
}

pub(super) fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&#34;").replace('\'', "&#39;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_are_escaped_for_html() {
        assert_eq!(html_safe(&"a<b>&c\u{2028}\"é").unwrap(), r#""a\u003cb\u003e\u0026c\u2028\"é""#);
    }

    #[tokio::test]
    async fn warnings_follow_the_data() {
        let response = enveloped("[1]".to_owned(), &["w".into()], &[], None);
        let body = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
        assert_eq!(&body[..], br#"{"status":"success","data":[1],"warnings":["w"]}"#);
    }
}
