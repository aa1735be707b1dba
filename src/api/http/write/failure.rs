//! A failed write as its sender sees it, in every protocol.
//!
//! *Invariants:* 429 and 503 mean that retrying helps, and carry `Retry-After`. Any other 4xx means that it does not.
//!
//! *Not here:* the error bodies of the protocols (their handlers).

use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use crate::http::app::App;
use crate::http::reply::{plain_error, write_status};
use metrolith_ingest::IngestError;
use metrolith_ingest::decode::{DecodeError, UnsupportedMedia};
use metrolith_model::error::{HasKind, Kind};

/// A failed write; some of its samples may still have been stored.
#[derive(Debug)]
pub(super) struct WriteFailure {
    pub(super) status: StatusCode,
    pub(super) message: String,
    /// Seconds until capacity is available, if known.
    pub(super) retry_after_s: Option<u64>,
}

impl WriteFailure {
    pub(super) fn new(kind: Kind, message: impl Into<String>) -> Self {
        Self::with_status(write_status(kind), message)
    }

    pub(super) fn with_status(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, message: message.into(), retry_after_s: None }
    }

    pub(super) fn respond_with(&self, body: impl IntoResponse) -> Response {
        let mut response = plain_error(self.status, body);
        if let Some(seconds) = self.retry_after_s {
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        }
        response
    }
}

impl From<IngestError> for WriteFailure {
    fn from(e: IngestError) -> Self {
        Self { retry_after_s: e.retry_after_s(), ..Self::new(e.kind(), e.to_string()) }
    }
}

impl From<DecodeError> for WriteFailure {
    fn from(e: DecodeError) -> Self {
        match e {
            DecodeError::TooLarge { .. } => Self::with_status(StatusCode::PAYLOAD_TOO_LARGE, e.to_string()),
            _ => Self::new(e.kind(), e.to_string()),
        }
    }
}

impl From<UnsupportedMedia> for WriteFailure {
    fn from(e: UnsupportedMedia) -> Self {
        Self::with_status(StatusCode::UNSUPPORTED_MEDIA_TYPE, e.to_string())
    }
}

impl IntoResponse for WriteFailure {
    fn into_response(self) -> Response {
        self.respond_with(self.message.clone())
    }
}

/// Middleware that counts the writes that are answered with an error.
pub(in crate::http) async fn count_refused(State(app): State<App>, request: Request, next: Next) -> Response {
    let is_write = !request.method().is_safe();
    let response = next.run(request).await;
    if is_write && !response.status().is_success() {
        app.ingest.metrics.record_refused(response.status().as_u16());
    }
    response
}
