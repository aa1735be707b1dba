//! `metrolith query --bucket`: evaluates a query in this process.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use anyhow::bail;
use serde_json::{Value, json};
use tokio::runtime::Handle;

use super::response::SuccessResponse;
use super::{Args, PROGRESS_INTERVAL, describe_cost};
use crate::cli::bucket::BucketTables;
use crate::cli::progress::Progress;
use metrolith_catalog::store::FetchStats;
use metrolith_env::work::run_blocking;
use metrolith_env::{Clock, SystemClock};
use metrolith_promql::annotations::{API_LIMIT, Severity};
use metrolith_promql::exec::control::Limits;
use metrolith_promql::exec::{Engine, EngineOptions, Times};
use metrolith_promql::value_type::ValueType;
use metrolith_promql::{ParseOptions, parse};
use metrolith_query::Resolution;
use metrolith_query::evaluation::estimated::{self, Precision};
use metrolith_query::evaluation::offline::TableQuery;
use metrolith_query::evaluation::resolution::align_to_hours;
use metrolith_query::json::query_data;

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
    let precision = if args.resolution.as_deref() == Some("exact") { Precision::Exact } else { Precision::Estimated };
    let text = Arc::clone(&ast.text);
    let (stats, runtime) = (Arc::clone(&source.stats), Handle::current());
    // The engine blocks while it waits for a batch, so this thread must stay free to drive the reads.
    let evaluation = run_blocking(move || {
        estimated::evaluate(&mut TableQuery { source, ast: &ast, times, runtime }, (&engine, &ast, times), precision)
    });
    let (mut result, until) = with_progress(&stats, evaluation).await??;
    until.map(estimated::expiry_warning).into_iter().for_each(|warning| result.annotations.storage_warning(warning));
    let mut data: Value = serde_json::from_slice(&query_data(result.value))?;
    let mut storage = reads(&stats);
    storage["seriesRead"] = result.stats.series_read.into();
    storage["samplesRead"] = result.stats.samples_read.into();
    data["stats"]["storage"] = storage;
    infos.extend(result.annotations.render(Severity::Info, &text, API_LIMIT));
    Ok(SuccessResponse { data, warnings: result.annotations.render(Severity::Warning, &text, API_LIMIT), infos })
}

/// Awaits `work`, and shows what it has read so far.
async fn with_progress<T>(stats: &FetchStats, work: impl Future<Output = T>) -> T {
    let (clock, mut progress, mut work) = (SystemClock::new(), Progress::new(), pin!(work));
    let started = clock.monotonic();
    loop {
        match tokio::time::timeout(PROGRESS_INTERVAL, &mut work).await {
            Ok(output) => return output,
            Err(_) => progress.update(None, || describe_cost(&reads(stats), clock.monotonic().saturating_sub(started))),
        }
    }
}

fn reads(stats: &FetchStats) -> Value {
    let fetched = stats.totals();
    json!({
        "hoursRead": stats.hours.load(Ordering::Relaxed),
        "bucketBytes": fetched.bytes,
        "bucketRequests": fetched.requests,
    })
}
