//! Responses to unary gRPC calls on the HTTP port.
//!
//! *Invariants:* the server turns every error into a gRPC status, so handlers and middleware need only know HTTP's.
//! A call is retryable exactly if the HTTP request would be.
//!
//! *Not here:* reading a call's message (`api::http::write`), calls between nodes (`api::grpc`).
//!
//! Source: <https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md>.

use axum::body::{Body, Bytes};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use http_body_util::{BodyExt, Full};
use prost::encoding::{bytes, uint64};
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status};

const CONTENT_TYPE: &str = "application/grpc";
/// Clients refuse more than 8 KiB of headers, in which a message is encoded twice.
const MAX_MESSAGE_BYTES: usize = 1024;
const MAX_ERROR_BODY_BYTES: usize = 1 << 20;

pub(in crate::http) fn is_grpc(headers: &HeaderMap) -> bool {
    headers.get(header::CONTENT_TYPE).is_some_and(|value| value.as_bytes().starts_with(CONTENT_TYPE.as_bytes()))
}

pub(in crate::http) fn success_response(message: &[u8]) -> Response {
    let frame = Bytes::from([&[0][..], &(message.len() as u32).to_be_bytes(), message].concat());
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    let body = Full::new(frame).with_trailers(std::future::ready(Some(Ok(trailers))));
    // A stream has no `Content-Length`, after which a proxy might not wait for the trailers.
    let body = http_body_util::StreamBody::new(http_body_util::BodyStream::new(body));
    ([(header::CONTENT_TYPE, CONTENT_TYPE)], Body::new(body)).into_response()
}

pub(in crate::http) fn code_of(status: StatusCode) -> Code {
    match status {
        StatusCode::UNAUTHORIZED => Code::Unauthenticated,
        StatusCode::FORBIDDEN => Code::PermissionDenied,
        StatusCode::NOT_FOUND | StatusCode::UNSUPPORTED_MEDIA_TYPE => Code::Unimplemented,
        // Not `ResourceExhausted`: some of OpenTelemetry's SDKs always retry that, and others never.
        StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => Code::Unavailable,
        _ if status.is_client_error() => Code::InvalidArgument,
        _ => Code::Internal,
    }
}

/// Encodes a varint as field 1 and bytes as field 2, as in `google.rpc.Status`.
pub(in crate::http) fn number_and_text(number: u64, text: &str) -> Vec<u8> {
    let mut message = Vec::new();
    uint64::encode(1, &number, &mut message);
    [message, field(2, text.into())].concat()
}

/// Encodes a length-delimited field.
pub(in crate::http) fn field(number: u32, value: Vec<u8>) -> Vec<u8> {
    let mut encoded = Vec::new();
    bytes::encode(number, &value, &mut encoded);
    encoded
}

/// Translates an HTTP error.
pub(super) async fn error_response(response: Response) -> Response {
    let (head, body) = response.into_parts();
    let body = axum::body::to_bytes(body, MAX_ERROR_BODY_BYTES).await.unwrap_or_default();
    let json: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
    let text = String::from_utf8_lossy(&body);
    let text = json["error"].as_str().unwrap_or(text.trim());
    let (code, message) = (code_of(head.status), &text[..text.floor_char_boundary(MAX_MESSAGE_BYTES)]);
    let retry_after_s = head.headers.get(header::RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
    let Some(seconds) = retry_after_s else { return Status::new(code, message).into_http() };
    let mut duration = Vec::new();
    uint64::encode(1, &seconds, &mut duration);
    let (retry_info, mut metadata) = (field(1, duration), MetadataMap::new());
    // Python's SDK looks here, the others in the details.
    metadata.insert_bin("google.rpc.retryinfo-bin", MetadataValue::from_bytes(&retry_info));
    let any = [field(1, "type.googleapis.com/google.rpc.RetryInfo".into()), field(2, retry_info)].concat();
    let details = [number_and_text(code as u64, message), field(3, any)].concat();
    Status::with_details_and_metadata(code, message, details.into(), metadata).into_http()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_rate_limit_becomes_a_retryable_status_with_its_delay() {
        let limited = (StatusCode::TOO_MANY_REQUESTS, [(header::RETRY_AFTER, "7")], "über 100 %\n");
        let response = error_response(limited.into_response()).await;
        let status = Status::from_header_map(response.headers()).unwrap();
        assert_eq!(
            (response.status(), status.code(), status.message()),
            (StatusCode::OK, Code::Unavailable, "über 100 %")
        );
        assert!(status.details().ends_with(b"google.rpc.RetryInfo\x12\x04\x0a\x02\x08\x07"));
    }
}
