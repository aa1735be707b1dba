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
mod external_labels;
pub(super) mod federate;
pub(super) mod graph;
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
use super::handler::boxed;

/// Part of the read API.
pub(super) fn routes() -> Router<App> {
    Router::new()
        .route("/query", get(boxed(evaluate::instant)).post(boxed(evaluate::instant)))
        .route("/query_range", get(boxed(evaluate::range)).post(boxed(evaluate::range)))
        .route("/query_exemplars", get(boxed(exemplars::exemplars)).post(boxed(exemplars::exemplars)))
        .route("/series", get(boxed(labels::series)).post(boxed(labels::series)))
        .route("/labels", get(boxed(labels::names)).post(boxed(labels::names)))
        .route("/label/{name}/values", get(boxed(labels::values)))
        .route("/metadata", get(boxed(labels::metadata)))
        .route("/format_query", get(boxed(evaluate::format)).post(boxed(evaluate::format)))
        .route("/parse_query", get(boxed(evaluate::parse)).post(boxed(evaluate::parse)))
        .route("/export/next", get(boxed(export::next)))
        .route("/export/series", post(boxed(export::series)))
        .route("/export/places", get(boxed(export::places)))
        .route("/export/rollups", get(boxed(export::rollups)))
        .route("/search/metric_names", get(boxed(search::metric_names)).post(boxed(search::metric_names)))
        .route("/search/label_names", get(boxed(search::label_names)).post(boxed(search::label_names)))
        .route("/search/label_values", get(boxed(search::label_values)).post(boxed(search::label_values)))
        .route("/cardinality/label_names", get(boxed(cardinality::label_names)).post(boxed(cardinality::label_names)))
        .route(
            "/cardinality/label_values",
            get(boxed(cardinality::label_values)).post(boxed(cardinality::label_values)),
        )
        .route("/relabel_dry_run", get(boxed(dry_run::dry_run)).post(boxed(dry_run::dry_run)))
        .route("/advice/labels", get(boxed(advice::labels::advise)))
        .route("/advice/sources", get(boxed(advice::sources::locate)))
        .route("/user_limits", get(boxed(cardinality::user_limits)))
        // Responses that already have a `Content-Encoding` are not compressed again.
        .route("/read", post(boxed(read::read)))
}
