//! The write APIs of InfluxDB 1 and 2, and what their clients ask before they write.
//!
//! *Invariants:* after "partial write" all valid lines are stored. No retryable error has those words or "unable to
//! parse", because Telegraf drops its batch on them. `db`, `org` and `bucket` never choose the tenant.
//!
//! *Not here:* the lines (`ingest::decode::influx`), `Authorization: Token` (`api::http::access`).

use axum::Json;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use serde_json::json;

use super::dumps::extra_labels;
use super::failure::WriteFailure;
use super::receive::{Received, receive};
use crate::http::app::App;
use crate::http::params::Params;
use crate::http::tenant::Tenant;
use metrolith_ingest::Origin;
use metrolith_ingest::decode::influx::{Options, decode, unit_ns};
use metrolith_model::TenantId;
use metrolith_model::error::Kind;

/// The first version of InfluxDB that had both write APIs.
const VERSION: &str = "1.8.0";
const VERSION_HEADER: [(&str, &str); 1] = [("x-influxdb-version", VERSION)];
/// Maximum body size of `/query`.
pub(super) const MAX_QUERY_BYTES: usize = 64 << 10;
/// Proxies refuse responses with long headers.
const MAX_HEADER_CHARS: usize = 1024;

/// `POST /write`.
pub(super) async fn write_v1(State(app): State<App>, Tenant(tenant): Tenant, request: Request) -> Response {
    let Err(mut failure) = store(&app, tenant, request).await else { return no_content() };
    // Clients of version 1 drop their batch on any 4xx.
    if failure.status == StatusCode::TOO_MANY_REQUESTS {
        failure.status = StatusCode::SERVICE_UNAVAILABLE;
    }
    error_v1(&failure)
}

/// `POST /api/v2/write`, and Mimir's path.
pub(super) async fn write_v2(State(app): State<App>, Tenant(tenant): Tenant, request: Request) -> Response {
    let Err(failure) = store(&app, tenant, request).await else { return no_content() };
    let code = match failure.status {
        StatusCode::BAD_REQUEST => "invalid",
        StatusCode::PAYLOAD_TOO_LARGE => "request too large",
        StatusCode::UNSUPPORTED_MEDIA_TYPE => "unsupported media type",
        StatusCode::TOO_MANY_REQUESTS => "too many requests",
        StatusCode::SERVICE_UNAVAILABLE => "unavailable",
        _ => "internal error",
    };
    failure.respond_with((VERSION_HEADER, Json(json!({"code": code, "message": failure.message}))))
}

/// `GET /ping`.
pub(super) async fn ping(params: Params) -> Response {
    match params.get("verbose") {
        None | Some("" | "0" | "false") => no_content(),
        Some(_) => (VERSION_HEADER, Json(json!({"version": VERSION}))).into_response(),
    }
}

/// `/query`, for clients that make sure of their database before they write.
pub(super) async fn query(params: Params) -> Response {
    let statement = params.get("q").unwrap_or_default().to_ascii_uppercase();
    let mut words = statement.split([' ', '\t', '\r', '\n', ';']).filter(|word| !word.is_empty());
    let result = match (words.next(), words.next()) {
        (Some("CREATE"), Some("DATABASE")) => json!({"statement_id": 0}),
        (Some("SHOW"), Some("DATABASES")) => {
            let values = [[params.get("db").unwrap_or("_internal")]];
            json!({"statement_id": 0, "series": [{"name": "databases", "columns": ["name"], "values": values}]})
        }
        _ => {
            let message = "only CREATE DATABASE and SHOW DATABASES are answered here: send PromQL to /api/v1/query";
            return error_v1(&WriteFailure::new(Kind::Invalid, message));
        }
    };
    (VERSION_HEADER, Json(json!({"results": [result]}))).into_response()
}

async fn store(app: &App, tenant: TenantId, request: Request) -> Result<(), WriteFailure> {
    let params = Params::of_url(request.uri());
    params.check_well_formed().map_err(|e| WriteFailure::new(Kind::Invalid, e.message))?;
    let tells_senders_apart = app.ingest.tells_senders_apart();
    let options = Options {
        destination: destination(&params, &app.config.write.influx_bucket_label, tells_senders_apart),
        tells_senders_apart,
        unit_ns: params.get("precision").and_then(unit_ns),
        now_ms: app.cluster.clock.now_ms(),
        extra_labels: extra_labels(&params).map_err(|message| WriteFailure::new(Kind::Invalid, message))?,
        has_bare_value: app.config.write.influx_bare_value,
        limits: app.ingest.decode_limits.clone(),
        cache: app.ingest.series_cache.of(&tenant),
    };
    let received = receive(app, (Origin::Influx, tenant), request, move |body, builder, _| {
        decode(body, &options, builder).map_err(|e| WriteFailure::with_status(StatusCode::PAYLOAD_TOO_LARGE, e))
    });
    let Received { report, outcome } = received.await?;
    app.ingest.metrics.influx_text_fields.inc_by(report.text_fields);
    let mut faults: Vec<String> = report.examples.iter().map(|example| format!("unable to parse {example}")).collect();
    faults.extend(report.first_collapsed.map(|series| {
        format!("points of {series} share a millisecond, so only one is kept: add them up, or give them a tag")
    }));
    faults.extend(outcome.rejected.kind().map(|_| outcome.rejected.to_string()));
    if faults.is_empty() {
        return Ok(());
    }
    let (stored, dropped) = (
        outcome.samples.saturating_sub(report.collapsed),
        report.invalid_lines + report.collapsed + outcome.rejected.total(),
    );
    Err(WriteFailure::new(
        Kind::Invalid,
        format!("partial write: {}; stored={stored} dropped={dropped}", faults.join("; ")),
    ))
}

/// The labels for what InfluxDB keeps apart: databases and their retention policies, organisations and their buckets.
fn destination(params: &Params, bucket_label: &str, tells_senders_apart: bool) -> Vec<(String, String)> {
    let mut labels = vec![("db", params.get("db"))];
    if !bucket_label.is_empty() {
        labels.push((bucket_label, params.get("bucket")));
    } else if tells_senders_apart {
        labels.push(("bucket", params.get("bucket")));
    }
    if tells_senders_apart {
        let org = params.get("org").filter(|org| !org.is_empty()).or_else(|| params.get("orgID"));
        labels.extend([("rp", params.get("rp")), ("org", org)]);
    }
    labels.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?.to_owned()))).collect()
}

fn no_content() -> Response {
    (StatusCode::NO_CONTENT, VERSION_HEADER).into_response()
}

fn error_v1(failure: &WriteFailure) -> Response {
    let mut response = failure.respond_with((VERSION_HEADER, Json(json!({"error": failure.message}))));
    let ascii = failure.message.chars().map(|c| if matches!(c, ' '..='~') { c } else { '?' });
    if let Ok(value) = HeaderValue::try_from(ascii.take(MAX_HEADER_CHARS).collect::<String>()) {
        response.headers_mut().insert("x-influxdb-error", value);
    }
    response
}
