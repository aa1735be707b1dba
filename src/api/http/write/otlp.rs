//! OTLP metrics, over HTTP and gRPC.
//!
//! *Invariants:* success means that every point is durable, except those that `partialSuccess` counts. A sender drops
//! its batch after any error but 429 and 503, so this node's own failures are all 503.
//!
//! *Not here:* the translation (`ingest::decode::otlp`), gRPC's statuses (`server::grpc`).
//!
//! Source: <https://opentelemetry.io/docs/specs/otlp/>.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::json;

use super::body::header_text;
use super::failure::WriteFailure;
use super::receive::{Received, receive};
use crate::http::app::App;
use crate::http::server::grpc;
use crate::http::tenant::Tenant;
use metrolith_config::Feature;
use metrolith_ingest::Origin;
use metrolith_ingest::decode::otlp::{Encoding, Options, OtlpError, PartialSuccess, decode};
use metrolith_model::TenantId;

const PROTOBUF: &str = "application/x-protobuf";

#[derive(Clone, Copy, PartialEq)]
enum Transport {
    Protobuf,
    Json,
    Grpc,
}

/// `POST /api/v1/otlp/v1/metrics`, its aliases, and gRPC's `MetricsService/Export`.
pub(super) async fn export(
    State(app): State<App>,
    Tenant(tenant): Tenant,
    request: Request,
) -> Result<Response, WriteFailure> {
    let transport = Transport::of(request.headers())?;
    let encoding = if transport == Transport::Json { Encoding::Json } else { Encoding::Protobuf };
    Ok(match store(&app, tenant, encoding, request).await {
        Ok(partial) => transport.success(partial),
        Err(failure) => transport.failure(failure),
    })
}

async fn store(
    app: &App,
    tenant: TenantId,
    encoding: Encoding,
    request: Request,
) -> Result<Option<PartialSuccess>, WriteFailure> {
    let ingest = Arc::clone(&app.ingest);
    let received = receive(app, (Origin::Otlp, tenant), request, move |body, builder, _| {
        let (loaded, query) = (ingest.config.reloaded(), &ingest.config.query);
        let options = Options {
            settings: &loaded.config.otlp,
            type_and_unit_labels: query.features.has(Feature::TypeAndUnitLabels),
            lookback_ms: query.lookback_delta.as_millis() as i64,
            tells_senders_apart: ingest.tells_senders_apart(),
        };
        decode((encoding, body), &options, &ingest.decode_limits, builder).map_err(|e| match e {
            OtlpError::Malformed(_) => WriteFailure::with_status(StatusCode::BAD_REQUEST, e.to_string()),
            OtlpError::TooLarge(_) => WriteFailure::with_status(StatusCode::PAYLOAD_TOO_LARGE, e.to_string()),
        })
    });
    let Received { report, outcome } = received.await?;
    for (reason, points) in &report.refused {
        app.ingest.metrics.record_untranslated(reason, *points);
    }
    Ok(report.partial_success(&outcome.rejected))
}

impl Transport {
    fn of(headers: &HeaderMap) -> Result<Self, WriteFailure> {
        let header = header_text(headers, "content-type").unwrap_or_default();
        match header.split(';').next().unwrap_or_default().trim().to_ascii_lowercase().as_str() {
            PROTOBUF | "application/protobuf" => Ok(Self::Protobuf),
            "application/json" => Ok(Self::Json),
            "application/grpc" | "application/grpc+proto" if grpc::is_grpc(headers) => Ok(Self::Grpc),
            _ => {
                let message = format!("Content-Type is {header:?}: OTLP needs {PROTOBUF} or application/json");
                Err(WriteFailure::with_status(StatusCode::UNSUPPORTED_MEDIA_TYPE, message))
            }
        }
    }

    /// An `ExportMetricsServiceResponse`.
    fn success(self, partial: Option<PartialSuccess>) -> Response {
        let protobuf = |p: PartialSuccess| grpc::field(1, grpc::number_and_text(p.rejected_points, &p.message));
        match (self, partial) {
            (Self::Protobuf, partial) => protobuf_response(partial.map(protobuf).unwrap_or_default()),
            (Self::Grpc, partial) => grpc::success_response(&partial.map(protobuf).unwrap_or_default()),
            (Self::Json, None) => Json(json!({})).into_response(),
            (Self::Json, Some(PartialSuccess { rejected_points, message })) => {
                let partial = json!({"rejectedDataPoints": rejected_points.to_string(), "errorMessage": message});
                Json(json!({"partialSuccess": partial})).into_response()
            }
        }
    }

    /// A `google.rpc.Status`.
    fn failure(self, mut failure: WriteFailure) -> Response {
        if failure.status.is_server_error() {
            failure.status = StatusCode::SERVICE_UNAVAILABLE;
        }
        let code = grpc::code_of(failure.status) as u64;
        match self {
            Self::Protobuf => failure.respond_with(protobuf_response(grpc::number_and_text(code, &failure.message))),
            Self::Json => failure.respond_with(Json(json!({"code": code, "message": failure.message}))),
            Self::Grpc => failure.into_response(),
        }
    }
}

fn protobuf_response(message: Vec<u8>) -> Response {
    ([(header::CONTENT_TYPE, PROTOBUF)], message).into_response()
}
