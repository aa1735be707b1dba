//! The endpoints that read samples, series and labels.
//!
//! *Not here:* roles and CORS (`api::http`), evaluation (`query`).

mod advice;
mod blocked;
mod cardinality;
mod dry_run;
pub(super) mod evaluate;
mod exemplars;
mod explain;
mod export;
pub(super) mod federate;
pub(super) mod graph;
pub(super) mod json;
mod labels;
mod metric_metadata;
mod metric_stats;
mod read;
mod search;
mod stats;
pub(super) mod text;

use axum::Router;
use axum::routing::{get, post};

use super::app::App;

/// Part of the read API.
pub(super) fn routes() -> Router<App> {
    Router::new()
        .route("/query", get(evaluate::instant).post(evaluate::instant))
        .route("/query_range", get(evaluate::range).post(evaluate::range))
        .route("/query_exemplars", get(exemplars::exemplars).post(exemplars::exemplars))
        .route("/series", get(labels::series).post(labels::series))
        .route("/labels", get(labels::names).post(labels::names))
        .route("/label/{name}/values", get(labels::values))
        .route("/metadata", get(labels::metadata))
        .route("/format_query", get(evaluate::format).post(evaluate::format))
        .route("/parse_query", get(evaluate::parse).post(evaluate::parse))
        .route("/export/next", get(export::next))
        .route("/export/rollups", get(export::rollups))
        .route("/search/metric_names", get(search::metric_names).post(search::metric_names))
        .route("/search/label_names", get(search::label_names).post(search::label_names))
        .route("/search/label_values", get(search::label_values).post(search::label_values))
        .route("/cardinality/label_names", get(cardinality::label_names).post(cardinality::label_names))
        .route("/cardinality/label_values", get(cardinality::label_values).post(cardinality::label_values))
        .route("/relabel_dry_run", get(dry_run::dry_run).post(dry_run::dry_run))
        .route("/advice/labels", get(advice::labels::advise))
        .route("/advice/sources", get(advice::sources::locate))
        .route("/user_limits", get(cardinality::user_limits))
        // Responses that already have a `Content-Encoding` are not compressed again.
        .route("/read", post(read::read))
}
