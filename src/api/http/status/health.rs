//! Health, readiness, metrics and the index page.
//!
//! *Invariants:* a ready node has started, is not stopping and is not cut off from all other nodes. Some shards may
//! still be unavailable.
//!
//! *Not here:* metric definitions (each module's `Metrics`).

use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{Html, IntoResponse, Response};

use crate::http::app::App;
use crate::http::reply::ApiError;
use metrolith_config::telemetry::Exposition;
use metrolith_env::{CLOCK_TOLERANCE_MS, Clock};
use metrolith_ingest::limits::sender_clocks::SenderClockSkew;

/// Distinguishes a stopping node from a starting one, as in Prometheus.
pub(in crate::http) const STOPPING_HEADER: &str = "x-prometheus-stopping";

/// `GET /-/ready`.
pub(in crate::http) async fn ready(State(app): State<App>) -> Response {
    // In a larger cluster, a full disk counts only while another node has none (`node::fitness`).
    let is_disk_full = app.cluster.group.is_stalled() && app.cluster.views.current().has_single_stateful_node();
    if app.ready.is_ready() && !is_disk_full {
        let sender_warning =
            app.ingest.senders.skew(app.cluster.clock.monotonic()).map_or_else(String::new, sender_clock_warning);
        return format!("Metrolith is ready.\n{}{sender_warning}", clock_warning(&*app.cluster.clock)).into_response();
    }
    let is_stopping = app.ready.is_stopping();
    let me = app.cluster.peers.me().map(|me| me.node);
    let is_removed = me.is_some_and(|me| !app.cluster.views.current().has_node(me));
    let problem = match (is_removed, is_stopping) {
        (true, _) => Some("this node was removed from its cluster".to_owned()),
        (false, true) => None,
        (false, false) if app.host.is_hung() => Some("the disk of data_dir does not answer".to_owned()),
        (false, false) if app.ready.impairment().is_some() => app.ready.impairment().map(str::to_owned),
        (false, false) if is_disk_full => {
            Some("the disk of data_dir is full, and writes wait for free space".to_owned())
        }
        (false, false) => app.cluster.quorum_loss().await,
    };
    let message =
        problem.map_or_else(|| "Service Unavailable\n".to_owned(), |reason| format!("Service Unavailable: {reason}\n"));
    let mut response = (StatusCode::SERVICE_UNAVAILABLE, message).into_response();
    let value = HeaderValue::from_static(if is_stopping { "true" } else { "false" });
    response.headers_mut().insert(STOPPING_HEADER, value);
    response
}

/// Returns a warning line if this machine's clock is off. The node stays ready: it uses the time the nodes agree on.
fn clock_warning(clock: &dyn Clock) -> String {
    let offset_ms = clock.deviation_ms(clock.machine_ms());
    if offset_ms.abs() <= CLOCK_TOLERANCE_MS {
        return String::new();
    }
    let direction = if offset_ms > 0 { "ahead of" } else { "behind" };
    format!("The clock of this machine is {} s {direction} those of the other nodes: set it.\n", offset_ms.abs() / 1000)
}

/// Returns the clock warning for a single-node cluster, which can compare its clock only with sample timestamps.
fn sender_clock_warning(skew: SenderClockSkew) -> String {
    let (senders, seconds) = (skew.senders, skew.ahead_ms.abs() / 1000);
    let direction = if skew.ahead_ms > 0 { "ahead of" } else { "behind" };
    format!("The samples of all {senders} senders are {seconds} s {direction} the clock of this machine: check it.\n")
}

/// `GET /-/healthy`.
pub(in crate::http) async fn healthy() -> &'static str {
    "Metrolith is healthy.\n"
}

/// `GET /metrics`: Prometheus text, or OpenMetrics where the caller accepts it.
pub(in crate::http) async fn metrics(State(app): State<App>, headers: HeaderMap) -> Response {
    let format = Exposition::from_accept(headers.get(header::ACCEPT).and_then(|v| v.to_str().ok()));
    app.ingest.observe();
    match app.telemetry.encode(format) {
        Ok(text) => ([(header::CONTENT_TYPE, format.content_type())], text).into_response(),
        Err(e) => ApiError::of(&e).into_response(),
    }
}

/// `GET /`: links to the main endpoints.
pub(in crate::http) async fn index() -> Html<&'static str> {
    Html(
        "<!doctype html><title>Metrolith</title><h1>Metrolith</h1><ul>\
         <li>remote-write: <code>POST /api/v1/write</code>\
         <li>PromQL: <a href=\"api/v1/query?query=up\"><code>/api/v1/query?query=up</code></a>\
         <li>metric names: <a href=\"api/v1/label/__name__/values\"><code>/api/v1/label/__name__/values</code></a>\
         <li>this node: <a href=\"metrics\"><code>/metrics</code></a>, \
         <a href=\"-/ready\"><code>/-/ready</code></a></ul>\n",
    )
}
