//! The import that a node runs by itself on the data directory of the Prometheus that it replaces.
//!
//! *Invariants:* the sources are those of `metrolith import DIR`, so neither repeats the other's work. The newest come
//! first, and one that cannot be read does not hold up the others.
//!
//! *Not here:* whether a node imports (`serve::swap`), what its rules wait for (`alerting::ruler::awaited_history`).

use std::cmp::Reverse;
use std::time::Duration;

use anyhow::Context;
use clap::{Args as _, Command, FromArgMatches as _};
use reqwest::Method;
use tokio::runtime::Runtime;

use super::source::ImportSource;
use super::{Args, SourceGone, import, tsdb};
use crate::cli::server::{OwnNode, Refusal, RetryingClient, ServerArgs};
use crate::env::{Clock, SystemClock};
use crate::ingest::import::Registration;
use crate::model::TenantId;

const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Blocks until every source of `dir` is done or has failed, and returns how many have failed. Tells `advance` the
/// newest time that is still to come.
pub(in crate::cli) fn run(dir: &str, tenant: &TenantId, node: OwnNode, advance: &dyn Fn(i64)) -> anyhow::Result<usize> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("starting the runtime")?;
    // The URL is never called. It overrides the environment's, which may be invalid.
    let line = ["import", "--url=http://localhost", "--", dir];
    let args = Args::from_arg_matches(&Args::augment_args(Command::new("import")).try_get_matches_from(line)?)?;
    let server = ServerArgs { url: args.server.url.clone(), tenant: Some(tenant.as_str().to_owned()) };
    let client = RetryingClient::within(node, &server, &runtime)?;
    loop {
        match import_all(&args, &runtime, &client, advance) {
            Err(e) if is_temporary(&e) => {
                tracing::warn!(error = format!("{e:#}"), "the import of Prometheus' data is held up, and tries again");
            }
            result => return result,
        }
    }
}

/// The client has already paused before it reports a temporary refusal.
fn is_temporary(error: &anyhow::Error) -> bool {
    error.is::<SourceGone>() || error.downcast_ref::<Refusal>().is_some_and(Refusal::is_temporary)
}

fn import_all(
    args: &Args,
    runtime: &Runtime,
    client: &RetryingClient<'_>,
    advance: &dyn Fn(i64),
) -> anyhow::Result<usize> {
    let (clock, mut losses) = (SystemClock::new(), Vec::new());
    let mut sources = tsdb::sources(args, &args.sources[0], true, runtime, &mut losses)?;
    log_losses(&args.sources[0], &losses);
    sources.sort_by_key(|source| Reverse(source.newest_ms()));
    let weight: u64 = sources.iter().map(|source| source.weight()).sum();
    let (mut weight_done, mut failed, mut logged_at) = (0_u64, 0, clock.monotonic());
    for (index, source) in sources.iter().enumerate() {
        let mut report = |part: f64| {
            if clock.monotonic().saturating_sub(logged_at) >= LOG_INTERVAL {
                logged_at = clock.monotonic();
                let percent = 100 * (weight_done + (part * source.weight() as f64) as u64) / weight.max(1);
                tracing::info!(percent, source = source.name(), "importing Prometheus' data");
            }
        };
        match import_once(client, &**source, &mut report) {
            Ok(()) => {}
            Err(e) if is_temporary(&e) => return Err(e),
            Err(e) => {
                failed += 1;
                tracing::error!(
                    source = source.name(),
                    error = format!("{e:#}"),
                    "cannot import a part of Prometheus' data"
                );
            }
        }
        weight_done += source.weight();
        advance(sources.get(index + 1).map_or(i64::MIN, |next| next.newest_ms()));
    }
    Ok(failed)
}

fn import_once(
    client: &RetryingClient<'_>,
    source: &dyn ImportSource,
    report: &mut dyn FnMut(f64),
) -> anyhow::Result<()> {
    let path = format!("admin/imports/{}", source.id());
    let is_done = || client.data::<Registration>(Method::GET, &path).map(|state| state.is_done);
    if !is_done()? {
        match import(client, source, false, report) {
            Ok((counts, _)) => log_losses(&source.name(), &[counts.counted_losses(), counts.problems].concat()),
            // `metrolith import` was faster.
            Err(e) if !is_temporary(&e) && is_done()? => {}
            Err(e) => return Err(e),
        }
    }
    Ok(())
}

fn log_losses(source: &str, losses: &[String]) {
    for loss in losses {
        tracing::warn!(source, %loss, "the import of Prometheus' data leaves something out");
    }
}
