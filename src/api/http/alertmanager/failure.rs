//! A failed request to API v2, in the shapes that its generated clients decode.
//!
//! *Invariants:* 429 and 503 mean that retrying helps, and carry `Retry-After`.
//!
//! *Not here:* the errors of the read API, which the web UI's routes use (`api::http::reply`).

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::json;

use crate::http::reply::{ApiError, plain_error, write_status};
use metrolith_alerting::alertmanager::service::SilenceConflict;
use metrolith_model::error::Error;

/// The codes of go-openapi's validation errors.
pub(super) const WRONG_TYPE: u16 = 601;
const MISSING: u16 = 602;
pub(super) const TOO_FEW_ITEMS: u16 = 612;

#[derive(Debug)]
pub(super) struct Failure {
    pub(super) status: StatusCode,
    /// With a code the body is an object. Without one it is a JSON string.
    code: Option<u16>,
    pub(super) message: String,
}

impl Failure {
    pub(super) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, code: None, message: message.into() }
    }

    pub(super) fn invalid(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    /// A request that Alertmanager refuses before it reaches a handler.
    pub(super) fn malformed(status: StatusCode, message: String) -> Self {
        Self { status, code: Some(status.as_u16()), message }
    }

    pub(super) fn against_schema(code: u16, message: String) -> Self {
        Self { status: StatusCode::UNPROCESSABLE_ENTITY, code: Some(code), message }
    }

    pub(super) fn missing(field: &str) -> Self {
        Self::against_schema(MISSING, format!("{field} in body is required"))
    }
}

impl From<Error> for Failure {
    fn from(e: Error) -> Self {
        Self::new(write_status(e.kind), e.message)
    }
}

impl From<SilenceConflict> for Failure {
    fn from(conflict: SilenceConflict) -> Self {
        Self::new(StatusCode::CONFLICT, conflict.to_string())
    }
}

impl From<ApiError> for Failure {
    fn from(e: ApiError) -> Self {
        Self::new(e.error_type.parts().1, e.message)
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let body = match self.code {
            Some(code) => json!({"code": code, "message": self.message}),
            None => self.message.into(),
        };
        plain_error(self.status, Json(body))
    }
}
