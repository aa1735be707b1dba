//! The endpoints that receive samples.
//!
//! *Not here:* roles and CORS (`api::http`), decoding and storing (`ingest`).

mod body;
pub(super) mod dumps;
mod failure;
mod influx;
mod losses;
mod otlp;
mod pushgateway;
mod receive;
mod remote;
mod thanos;
mod upload;

use std::sync::Arc;

use axum::extract::DefaultBodyLimit;
use axum::routing::{get, post};
use axum::{Extension, Router};
use parking_lot::Mutex;

pub(super) use self::failure::count_refused;
use self::pushgateway::change_group;
use super::app::App;
use super::handler::boxed;
use super::switches::Switch;
use super::team::metadata::Verdicts;
use metrolith_config::Config;

pub(super) fn routes(config: &Config) -> Router<App> {
    Switch::Push
        .guard(config, push_routes())
        .merge(Switch::Otlp.guard(config, otlp_routes()))
        .layer((DefaultBodyLimit::disable(), Extension(Arc::<Mutex<Verdicts>>::default())))
}

fn otlp_routes() -> Router<App> {
    Router::new()
        .route("/api/v1/otlp/v1/metrics", post(boxed(otlp::export)))
        .route("/otlp/v1/metrics", post(boxed(otlp::export)))
        .route("/v1/metrics", post(boxed(otlp::export)))
        .route("/opentelemetry/v1/metrics", post(boxed(otlp::export)))
        .route("/opentelemetry.proto.collector.metrics.v1.MetricsService/Export", post(boxed(otlp::export)))
}

fn push_routes() -> Router<App> {
    let small = DefaultBodyLimit::max(influx::MAX_QUERY_BYTES);
    Router::new()
        .route("/ping", get(boxed(influx::ping)))
        .route("/query", get(boxed(influx::query)).post(boxed(influx::query)).layer(small))
        .route("/write", post(boxed(influx::write_v1)))
        .route("/api/v2/write", post(boxed(influx::write_v2)))
        .route("/influx/ping", get(boxed(influx::ping)))
        .route("/influx/query", get(boxed(influx::query)).post(boxed(influx::query)).layer(small))
        .route("/influx/write", post(boxed(influx::write_v1)))
        .route("/influx/api/v2/write", post(boxed(influx::write_v2)))
        .route("/api/v1/push/influx/write", post(boxed(influx::write_v2)))
        .route("/api/v1/write", post(boxed(remote::remote_write)))
        .route("/api/v1/push", post(boxed(remote::remote_write)))
        .route("/api/v1/receive", post(boxed(remote::remote_write)))
        .route("/api/prom/push", post(boxed(remote::remote_write)))
        .route("/prometheus/api/v1/write", post(boxed(remote::remote_write)))
        .route("/api/v1/import", post(boxed(dumps::json_lines)).put(boxed(dumps::json_lines)))
        .route("/api/v1/import/{format}", post(boxed(dumps::import)).put(boxed(dumps::import)))
        .route("/prometheus/api/v1/import", post(boxed(dumps::json_lines)).put(boxed(dumps::json_lines)))
        .route("/prometheus/api/v1/import/{format}", post(boxed(dumps::import)).put(boxed(dumps::import)))
        .route("/metrics/job/{*key}", post(boxed(change_group)).put(boxed(change_group)).delete(boxed(change_group)))
        .route(
            "/metrics/job@base64/{*key}",
            post(boxed(change_group)).put(boxed(change_group)).delete(boxed(change_group)),
        )
}
