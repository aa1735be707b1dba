//! Remote write, 1.0 and 2.0.
//!
//! *Invariants:* 2xx means that every sample not reported as rejected is durable. The sender must not retry after 400,
//! and should retry after 429 or 503. Response headers count the samples, histograms and exemplars that are known to be
//! stored, also after a failure.
//!
//! *Not here:* decoding, limits, durability (`ingest`).

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Extension, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::BytesMut;
use futures::StreamExt;

use crate::alerting::waits::SenderId;
use crate::api::http::App;
use crate::api::http::reply::write_error;
use crate::api::http::server::ClientAddress;
use crate::api::http::tenant::Tenant;
use crate::env::work::spawn;
use crate::error::{HasKind, Kind};
use crate::ingest::IngestError;
use crate::ingest::decode::WriteProtocol;
use crate::ingest::outcome::WriteOutcome;
use crate::model::{TenantId, TimeRange};

/// Timeout for receiving the request body.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

const SAMPLES_WRITTEN_HEADER: &str = "x-prometheus-remote-write-samples-written";
const HISTOGRAMS_WRITTEN_HEADER: &str = "x-prometheus-remote-write-histograms-written";
const EXEMPLARS_WRITTEN_HEADER: &str = "x-prometheus-remote-write-exemplars-written";

/// `POST /api/v1/write` and its aliases.
pub(super) async fn remote_write(
    State(app): State<App>,
    Tenant(tenant): Tenant,
    client: Option<Extension<ClientAddress>>,
    headers: HeaderMap,
    body: Body,
) -> Response {
    let response = respond(&app, tenant, client, &headers, body).await;
    if !response.status().is_success() {
        app.ingest.metrics.record_refused(response.status().as_u16());
    }
    response
}

async fn respond(
    app: &App,
    tenant: TenantId,
    client: Option<Extension<ClientAddress>>,
    headers: &HeaderMap,
    body: Body,
) -> Response {
    let header_value = |name: header::HeaderName| headers.get(name).and_then(|v| v.to_str().ok());
    let protocol =
        match WriteProtocol::negotiate(header_value(header::CONTENT_TYPE), header_value(header::CONTENT_ENCODING)) {
            Ok(protocol) => protocol,
            Err(e) => return (StatusCode::UNSUPPORTED_MEDIA_TYPE, e.to_string()).into_response(),
        };
    let length = header_value(header::CONTENT_LENGTH).and_then(|v| v.parse::<usize>().ok());
    // Run in a separate task, so that a client disconnect cannot cancel the write before its accounting is complete.
    let sender = client.map(|Extension(ClientAddress(address))| address);
    let (app, sender_id) = (Arc::clone(app), identify_sender(sender, headers));
    let work = spawn(async move {
        let mut outcome = WriteOutcome::default();
        let result = read_and_write(&app, (sender, &tenant), protocol, length, body, &mut outcome).await;
        // The rest of a partly stored request is still on its way if the sender is told to retry.
        let is_final = matches!(outcome.rejected.kind(), None | Some(Kind::Invalid));
        if let (Ok(Some(times)), true) = (&result, is_final) {
            app.rules.context.senders.record(&tenant, sender_id, *times);
        }
        with_counts(result.map_or_else(IntoResponse::into_response, |_| reply(&outcome)), &outcome)
    });
    work.await.unwrap_or_else(|e| write_error(Kind::Internal, format!("write request failed: {e}")))
}

/// The headers need not be trusted: they only affect how long the rules that read the sender's tenant wait.
fn identify_sender(address: Option<IpAddr>, headers: &HeaderMap) -> SenderId {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let forwarded = text("x-forwarded-for").and_then(|list| list.split(',').next()).map(str::trim);
    // Some proxies append the port.
    let parse = |text: &str| text.parse::<IpAddr>().or_else(|_| text.parse::<SocketAddr>().map(|a| a.ip())).ok();
    let address = forwarded.and_then(parse).or(address).map(|address| address.to_canonical().to_string());
    SenderId::new(&address.unwrap_or_default(), text("user-agent").unwrap_or_default())
}

/// A failed write; some of its samples may still have been stored.
struct WriteFailure {
    kind: Kind,
    message: String,
    /// Seconds until capacity is available, if known.
    retry_after_s: Option<u64>,
}

impl From<(Kind, String)> for WriteFailure {
    fn from((kind, message): (Kind, String)) -> Self {
        Self { kind, message, retry_after_s: None }
    }
}

impl From<IngestError> for WriteFailure {
    fn from(e: IngestError) -> Self {
        Self { kind: e.kind(), message: e.to_string(), retry_after_s: e.retry_after_s() }
    }
}

impl IntoResponse for WriteFailure {
    fn into_response(self) -> Response {
        let mut response = write_error(self.kind, self.message);
        if let Some(seconds) = self.retry_after_s {
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        }
        response
    }
}

async fn read_and_write(
    app: &App,
    (sender, tenant): (Option<IpAddr>, &TenantId),
    protocol: WriteProtocol,
    length: Option<usize>,
    body: Body,
    outcome: &mut WriteOutcome,
) -> Result<Option<TimeRange>, WriteFailure> {
    let limit = app.ingest.max_body_bytes();
    let too_long =
        || WriteFailure::from((Kind::Invalid, format!("read body: longer than write.max_body_bytes ({limit})")));
    if length.is_some_and(|n| n > limit) {
        return Err(too_long());
    }
    // The gate limits the bytes of all requests in flight (`write.max_inflight_bytes`).
    let mut write_permit = app.ingest.gate.enter(length.unwrap_or(0))?;
    let read_body = async {
        let read_error = |e: axum::Error| WriteFailure::from((Kind::Invalid, format!("read body: {e}")));
        if length.is_some() {
            return axum::body::to_bytes(body, limit).await.map_err(read_error);
        }
        // The length is unknown, so reserve capacity as the chunks arrive.
        let (mut chunks, mut buffer) = (body.into_data_stream(), BytesMut::new());
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk.map_err(read_error)?;
            if buffer.len() + chunk.len() > limit {
                return Err(too_long());
            }
            write_permit.grow(chunk.len())?;
            buffer.extend_from_slice(&chunk);
        }
        Ok(buffer.freeze())
    };
    let timed_out =
        |_| WriteFailure::from((Kind::Unavailable, format!("read body: timed out after {} s", BODY_TIMEOUT.as_secs())));
    let body = tokio::time::timeout(BODY_TIMEOUT, read_body).await.map_err(timed_out)??;
    match app.ingest.write_counting(write_permit, (sender, tenant), protocol, &body, outcome).await {
        Err(e @ IngestError::AppendTimeout { .. }) => {
            // The request has already waited for `write.timeout`, so a short delay to diagnose the cause is acceptable.
            let quorum_loss =
                app.cluster.quorum_loss().await.map_or_else(String::new, |quorum_loss| format!("; {quorum_loss}"));
            Err((e.kind(), format!("{e}{quorum_loss}")).into())
        }
        result => result.map_err(WriteFailure::from),
    }
}

fn reply(outcome: &WriteOutcome) -> Response {
    match outcome.rejected.kind() {
        None => StatusCode::NO_CONTENT.into_response(),
        Some(kind) => write_error(kind, outcome.rejected.to_string()),
    }
}

fn with_counts(mut response: Response, outcome: &WriteOutcome) -> Response {
    let counts = [
        (SAMPLES_WRITTEN_HEADER, outcome.samples),
        (HISTOGRAMS_WRITTEN_HEADER, outcome.histograms),
        (EXEMPLARS_WRITTEN_HEADER, outcome.exemplars),
    ];
    for (name, n) in counts {
        response.headers_mut().insert(name, HeaderValue::from(n));
    }
    response
}
