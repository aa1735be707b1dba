//! `metrolith query --bucket`: evaluates a query in this process.

use std::sync::atomic::Ordering;

use anyhow::bail;
use serde_json::{Value, json};

use super::Args;
use super::response::SuccessResponse;
use crate::api::http::query_data;
use crate::cli::bucket::BucketTables;
use crate::promql::annotations::{API_LIMIT, Severity};
use crate::promql::exec::control::{CancelToken, Limits};
use crate::promql::exec::{Engine, EngineOptions, Times};
use crate::promql::value_type::ValueType;
use crate::promql::{ParseOptions, parse};
use crate::query::Resolution;
use crate::query::resolution::align_to_hours;

/// Returns the response that a node would give, with statistics.
pub(super) async fn run(args: &Args, url: &str, mut times: Times) -> anyhow::Result<SuccessResponse> {
    let (mut ast, mut infos) = (parse(&args.expr, ParseOptions::all())?, Vec::new());
    if matches!(times, Times::Range(_)) && !matches!(ast.value_type(ast.root), ValueType::Scalar | ValueType::Vector) {
        bail!("a range query must yield a scalar or an instant vector: leave out --start, --end and --step");
    }
    let resolution = if args.resolution.as_deref() == Some("raw") { Resolution::Raw } else { Resolution::Auto };
    if args.resolution.as_deref() == Some("1h") {
        let text;
        (text, times) = align_to_hours(ast, times)?;
        ast = parse(&text, ParseOptions::all())?;
        infos.push(format!("--resolution 1h moved steps and windows onto whole hours: {text}"));
    }
    let source = BucketTables::new(url)?.source(args.tenant.as_deref(), resolution).await?;
    let limits = Limits { max_samples: usize::MAX / 2, ..Limits::default() };
    let engine =
        Engine::new(EngineOptions { limits, hours_span: resolution.hours_span(times), ..EngineOptions::default() });
    let (plan, cancel) = (engine.plan(&ast, times)?, CancelToken::default());
    let result = engine.evaluate(&plan, engine.fetch(&source, &plan, &cancel).await?, times, &cancel, None)?;
    let mut data: Value = serde_json::from_slice(&query_data(result.value))?;
    let fetched = source.stats.totals();
    data["stats"]["storage"] = json!({
        "seriesRead": result.stats.series_read,
        "samplesRead": result.stats.samples_read,
        "hoursRead": source.stats.hours.load(Ordering::Relaxed),
        "bucketBytes": fetched.bytes,
        "bucketRequests": fetched.requests,
    });
    infos.extend(result.annotations.render(Severity::Info, &ast.text, API_LIMIT));
    Ok(SuccessResponse { data, warnings: result.annotations.render(Severity::Warning, &ast.text, API_LIMIT), infos })
}
