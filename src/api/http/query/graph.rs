//! The current result of a query as a page without scripts, for clients other than browsers that follow the link in a
//! notification.
//!
//! *Invariants:* untrusted input (the query and labels) is HTML-escaped.
//!
//! *Not here:* the web UI, to which browsers are redirected (`ui`).

use std::fmt::Write;

use axum::extract::State;
use axum::http::HeaderValue;
use axum::http::header::CONTENT_SECURITY_POLICY;
use axum::response::{Html, IntoResponse, Response};

use super::blocked;
use crate::http::app::App;
use crate::http::params::Params;
use crate::http::reply::{ApiError, ErrorType, escape_html};
use crate::http::restriction::AsReader;
use crate::http::tenant::Tenants;
use metrolith_model::histogram;
use metrolith_promql::exec::Times;
use metrolith_promql::exec::column::Sample;
use metrolith_promql::exec::result::QueryValue;
use metrolith_query::QueryRequest;
use metrolith_query::evaluation::estimated::Precision;
use metrolith_query::evaluation::observers::QueryObservers;

/// Maximum number of series shown.
const MAX_SERIES: usize = 1000;

/// `GET /graph`.
pub(in crate::http) async fn graph(
    State(app): State<App>,
    AsReader(reader): AsReader,
    Tenants(tenant): Tenants,
    params: Params,
) -> Response {
    let text = params.get("g0.expr").unwrap_or_default().to_owned();
    if let Err(message) = blocked::check(&app, &tenant, &text, None) {
        return ApiError::new(ErrorType::BadData, message).into_response();
    }
    let mut page = format!(
        "<!doctype html><meta charset=utf-8><title>Metrolith</title><h1><code>{}</code></h1>",
        escape_html(&text)
    );
    let request = QueryRequest {
        resolution: Default::default(),
        sources: Vec::new(),
        tenant,
        text: text.clone(),
        times: Times::Instant(app.queries.now_ms()),
        timeout: None,
        lookback_ms: None,
        count_samples: false,
        no_cache: true,
        partial: false,
    };
    match app.queries.run(&reader, request, QueryObservers::default(), Precision::Exact).await {
        _ if text.is_empty() => page.push_str("<p>No query is given."),
        Ok(output) => render_table(&mut page, &output.result.value),
        Err(e) => page.push_str(&format!("<p>{}", escape_html(&e.to_string()))),
    }
    page.push('\n');
    let mut response = Html(page).into_response();
    response.headers_mut().insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static("default-src 'none'"));
    response
}

fn render_table(page: &mut String, value: &QueryValue) {
    let rows: Vec<(String, String)> = match value {
        QueryValue::Vector(samples) => samples
            .iter()
            .map(|item| match &item.sample {
                Sample::Float(v) => (item.labels.to_string(), v.to_string()),
                Sample::Histogram(h) => (item.labels.to_string(), histogram::text(h)),
            })
            .collect(),
        QueryValue::Scalar(_, v) => vec![(String::new(), v.to_string())],
        QueryValue::String(_, text) => vec![(String::new(), String::from_utf8_lossy(text).into_owned())],
        QueryValue::Matrix(series) => series.iter().map(|item| (item.labels.to_string(), String::new())).collect(),
    };
    let (shown, total) = (rows.len().min(MAX_SERIES), rows.len());
    page.push_str("<table>");
    for (labels, value) in &rows[..shown] {
        let _ = write!(page, "<tr><td><code>{}</code><td>{}", escape_html(labels), escape_html(value));
    }
    let _ = write!(page, "</table><p>{shown} of {total} series now.");
}

#[cfg(test)]
mod tests {
    use super::escape_html;

    #[test]
    fn untrusted_text_is_escaped() {
        assert_eq!(escape_html("a{b=\"<i>&'\"}"), "a{b=&#34;&lt;i&gt;&amp;&#39;&#34;}");
    }
}
