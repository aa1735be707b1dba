//! Remote write, 1.0 and 2.0.
//!
//! *Invariants:* 2xx means that every sample not reported as rejected is durable. The sender must not retry after 400,
//! and should retry after 429 or 503. Response headers count the samples, histograms and exemplars that are known to be
//! stored, also after a failure. `Accept-Encoding` tells senders that this node takes zstd (RFC 7694).
//!
//! *Not here:* decoding, limits, durability (`ingest`).

use std::sync::Arc;

use axum::body::HttpBody;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};

use super::body::{self, header_text};
use super::failure::WriteFailure;
use super::receive::{Push, task_failure};
use crate::http::access::Caller;
use crate::http::app::App;
use crate::http::params::Params;
use crate::http::tenant::Tenant;
use metrolith_config::sending::Sent;
use metrolith_env::work::spawn;
use metrolith_ingest::Origin;
use metrolith_ingest::decode::{ACCEPTED_ENCODINGS, WriteProtocol};
use metrolith_ingest::outcome::WriteOutcome;
use metrolith_model::TenantId;
use metrolith_model::error::Kind;
use metrolith_scrape::sending::{CLUSTER_HEADER, LOOP, MIRROR_HEADER, RELABELLED, VM_HANDSHAKE, WRITTEN_HEADERS};

/// vmagent sets it on the requests that it compresses with zstd.
const VM_VERSION_HEADER: &str = "x-victoriametrics-remote-write-version";

/// `POST /api/v1/write` and its aliases.
pub(super) async fn remote_write(State(app): State<App>, Tenant(tenant): Tenant, request: Request) -> Response {
    if is_vm_handshake(&request) {
        return "1".into_response();
    }
    let is_vm_protocol = request.headers().contains_key(VM_VERSION_HEADER);
    let task = spawn(async move {
        let mut outcome = WriteOutcome::default();
        let result = read_and_store(&app, &tenant, request, &mut outcome).await;
        with_counts(result.map(|()| StatusCode::NO_CONTENT).into_response(), &outcome)
    });
    let mut response = task.await.unwrap_or_else(|e| task_failure(e).into_response());
    // After a 400, even for one old sample, vmagent sends snappy until it restarts. A 409 only ends the request.
    if is_vm_protocol && response.status() == StatusCode::BAD_REQUEST {
        *response.status_mut() = StatusCode::CONFLICT;
    }
    response.headers_mut().insert(header::ACCEPT_ENCODING, HeaderValue::from_static(ACCEPTED_ENCODINGS));
    response
}

/// Older vmagents send zstd only if this request gets the answer `1`. A request with a body is always a write.
fn is_vm_handshake(request: &Request) -> bool {
    request.body().is_end_stream() && Params::of_url(request.uri()).get(VM_HANDSHAKE).is_some()
}

async fn read_and_store(
    app: &App,
    tenant: &TenantId,
    request: Request,
    outcome: &mut WriteOutcome,
) -> Result<(), WriteFailure> {
    let (request, body) = request.into_parts();
    let content_type = header_text(&request.headers, "content-type");
    let encoding = header_text(&request.headers, "content-encoding");
    let (protocol, compression) = WriteProtocol::negotiate(content_type, encoding)?;
    let mirror = header_text(&request.headers, MIRROR_HEADER).filter(|_| has_mirror(app, tenant));
    let mut push = Push::begin(app, mirror.map_or(Origin::RemoteWrite, |_| Origin::MutualMirror), tenant, &request)?;
    let body = match body::read(&request.headers, body, app.ingest.max_body_bytes(), &mut push.write.permit).await {
        // As in Prometheus, whose senders do not split a request.
        Err(e) if e.status == StatusCode::PAYLOAD_TOO_LARGE => return Err(WriteFailure::new(Kind::Invalid, e.message)),
        result => result?,
    };
    let is_this_cluster = |sender| app.cluster.views.current().cluster.is_some_and(|id| id.to_string() == sender);
    if header_text(&request.headers, CLUSTER_HEADER).is_some_and(is_this_cluster) {
        return Err(WriteFailure::new(Kind::Invalid, LOOP));
    }
    if mirror.is_some() && request.extensions.get::<Arc<Caller>>().is_some_and(|caller| !caller.may_mirror(tenant)) {
        // Stored as an ordinary write, the samples would be relabelled and return to their cluster as other series.
        let message =
            "the request is marked as a mirror's, but its caller has no role \"mirror\" (web configuration file)";
        return Err(WriteFailure::with_status(StatusCode::PRECONDITION_FAILED, message));
    }
    if mirror.is_some_and(|labels| labels == RELABELLED || push.adds_labels()) {
        let message = format!(
            "tenant {tenant} has a mirror too, so series could return twice: \
             extra_label, THANOS-TENANT and write_relabel_configs must change no labels"
        );
        // A mirror keeps the samples on this status.
        return Err(WriteFailure::with_status(StatusCode::PRECONDITION_FAILED, message));
    }
    let started_at = app.cluster.clock.monotonic();
    let mut decoded = push.write.decode_remote_write(protocol, compression, &body).await?;
    push.store(&mut decoded, started_at, outcome).await?;
    outcome.rejected.kind().map_or(Ok(()), |kind| Err(WriteFailure::new(kind, outcome.rejected.to_string())))
}

fn has_mirror(app: &App, tenant: &TenantId) -> bool {
    app.config.reloaded().config.scraping.remote_write.sent_of(tenant.as_str()) == Some(Sent::All)
}

fn with_counts(mut response: Response, outcome: &WriteOutcome) -> Response {
    for (name, n) in WRITTEN_HEADERS.into_iter().zip([outcome.samples, outcome.histograms, outcome.exemplars]) {
        response.headers_mut().insert(name, HeaderValue::from(n));
    }
    response
}
