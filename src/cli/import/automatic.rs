//! The import that a node runs by itself on the data directory of the Prometheus that it replaces.
//!
//! *Invariants:* the sources are those of `metrolith import DIR`, so neither repeats the other's work. The newest come
//! first, and one that cannot be read does not hold up the others. It holds no series while it pauses for memory.
//!
//! *Not here:* whether a node imports (`serve::swap`), what its rules wait for (`alerting::ruler::awaited_history`).

use std::cmp::Reverse;
use std::time::Duration;

use anyhow::Context;
use clap::{Args as _, Command, FromArgMatches as _};
use reqwest::Method;
use tokio::runtime::Runtime;
use tokio::sync::watch;

use super::source::ImportSource;
use super::{Args, SourceGone, firing, import, tsdb};
use crate::cli::server::{OwnNode, Refusal, RequestEvent, RetryingClient, ServerArgs};
use crate::cli::units;
use metrolith_alerting::ruler::awaited_history::ImportProgress;
use metrolith_env::memory::{Memory, Shortage};
use metrolith_env::problems::kinds::IMPORT_INCOMPLETE;
use metrolith_env::problems::{Problem, Register};
use metrolith_env::{Clock, SystemClock};
use metrolith_ingest::import::Registration;
use metrolith_model::TimeRange;
use metrolith_model::cold::ColdSort;
use metrolith_model::time::HOUR_MS;

const REPORT_INTERVAL: Duration = Duration::from_secs(10);
const MEMORY_PAUSE: Duration = Duration::from_secs(30);
/// The import is held up once a request takes this long, which leaves time for a large upload.
const REQUEST_PATIENCE_MS: i64 = 60_000;
/// Or this long after its first failure, which leaves time for three retries.
const RETRY_PATIENCE_MS: i64 = 10_000;

pub(in crate::cli) struct AutomaticImport<'a> {
    pub dir: &'a str,
    pub progress: &'a watch::Sender<ImportProgress>,
    pub problems: &'a Register,
    pub memory: &'a Memory,
}

impl AutomaticImport<'_> {
    /// Blocks until every source is done or has failed, and returns how many have failed.
    pub(in crate::cli) fn run(&self, node: OwnNode) -> anyhow::Result<usize> {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build().context("starting the runtime")?;
        // The URL is never called. It overrides the environment's, which may be invalid.
        let line = ["import", "--url=http://localhost", "--", self.dir];
        let args = Args::from_arg_matches(&Args::augment_args(Command::new("import")).try_get_matches_from(line)?)?;
        let tenant = Some(self.progress.borrow().tenant.as_str().to_owned());
        let server = ServerArgs { url: args.server.url.clone(), tenant };
        let progress = self.progress;
        let observe = move |event: RequestEvent| {
            progress.send_modify(|progress| time_request(progress, event, SystemClock::new().now_ms()));
        };
        let client = RetryingClient::within(node, &server, &runtime, &observe)?;
        self.show("has begun");
        loop {
            let error = match self.import_all(&args, &runtime, &client) {
                Err(e) if is_temporary(&e) => e,
                result => return result,
            };
            tracing::warn!(error = format!("{error:#}"), "the import of Prometheus' data is held up, and tries again");
            progress.send_modify(|progress| progress.is_repeating |= !error.is::<SourceGone>());
            if is_shortage(&error) {
                self.show("waits for memory (memory_limit_bytes)");
                std::thread::sleep(MEMORY_PAUSE);
            } else {
                self.show("is held up");
            }
        }
    }

    /// Updates the finding.
    fn show(&self, state: &str) {
        let until = units::time(self.progress.borrow().missing_until_ms);
        let text = format!("The import of Prometheus' data {state}. Samples before {until} UTC are still to come.");
        self.problems.report(Problem::new(&IMPORT_INCOMPLETE, text), Duration::MAX);
    }

    fn import_all(&self, args: &Args, runtime: &Runtime, client: &RetryingClient<'_>) -> anyhow::Result<usize> {
        let (clock, mut losses) = (SystemClock::new(), Vec::new());
        let mut sources = tsdb::sources(args, self.dir, true, runtime, &mut losses)?;
        log_losses(self.dir, &losses);
        self.find_alerts(&sources, clock.now_ms());
        sources.cold_sort_by_key(|source| Reverse(source.newest_ms()));
        let weight: u64 = sources.iter().map(|source| source.weight()).sum();
        let (mut weight_done, mut failed, mut reported_at) = (0_u64, 0, clock.monotonic());
        for (index, source) in sources.iter().enumerate() {
            let percent_at =
                move |part: f64| 100 * (weight_done + (part * source.weight() as f64) as u64) / weight.max(1);
            self.show(&format!("is at {} %", percent_at(0.0)));
            let mut report = |part: f64| {
                if clock.monotonic().saturating_sub(reported_at) >= REPORT_INTERVAL {
                    reported_at = clock.monotonic();
                    let percent = percent_at(part);
                    tracing::info!(percent, source = source.name(), "importing Prometheus' data");
                    self.show(&format!("is at {percent} %"));
                }
            };
            match self.import_once(client, &**source, &mut report) {
                Ok(()) => {}
                Err(e) if is_temporary(&e) => return Err(e),
                Err(e) => {
                    failed += 1;
                    let error = format!("{e:#}");
                    tracing::error!(source = source.name(), error, "cannot import a part of Prometheus' data");
                }
            }
            weight_done += source.weight();
            let next_ms = sources.get(index + 1).map_or(i64::MIN, |next| next.newest_ms());
            self.progress.send_modify(|progress| progress.missing_until_ms = progress.missing_until_ms.min(next_ms));
        }
        Ok(failed)
    }

    fn find_alerts(&self, sources: &[Box<dyn ImportSource + '_>], now_ms: i64) {
        if self.progress.borrow().firing.is_some() {
            return;
        }
        let range = TimeRange::new(now_ms - HOUR_MS, self.progress.borrow().started_ms);
        match firing::find(sources, range, self.memory.clone()) {
            Ok(alerts) => {
                tracing::info!(alerts = alerts.len(), "found the alerts that were firing in Prometheus");
                self.progress.send_modify(|progress| progress.firing = Some(alerts.into()));
            }
            // The import meets the same fault, and then tries again or fails.
            Err(e) => tracing::warn!(error = format!("{e:#}"), "cannot read which alerts were firing in Prometheus"),
        }
    }

    fn import_once(
        &self,
        client: &RetryingClient<'_>,
        source: &dyn ImportSource,
        report: &mut dyn FnMut(f64),
    ) -> anyhow::Result<()> {
        let path = format!("admin/imports/{}", source.id());
        let is_done = || client.data::<Registration>(Method::GET, &path).map(|state| state.is_done);
        if !is_done()? {
            match import(client, source, None, self.memory.clone(), report) {
                Ok((counts, _)) => log_losses(&source.name(), &[counts.counted_losses(), counts.problems].concat()),
                // `metrolith import` was faster.
                Err(e) if !is_temporary(&e) && is_done()? => {}
                Err(e) => return Err(e),
            }
            self.progress.send_modify(|progress| progress.is_repeating = false);
        }
        Ok(())
    }
}

fn time_request(progress: &mut ImportProgress, event: RequestEvent, now_ms: i64) {
    progress.request_due_ms = match event {
        RequestEvent::Begun => Some(now_ms + REQUEST_PATIENCE_MS),
        RequestEvent::Failed => progress.request_due_ms.min(Some(now_ms + RETRY_PATIENCE_MS)),
        RequestEvent::Ended => None,
    };
}

/// The client has already paused before it reports a temporary refusal.
fn is_temporary(error: &anyhow::Error) -> bool {
    error.is::<SourceGone>() || is_shortage(error) || error.downcast_ref::<Refusal>().is_some_and(Refusal::is_temporary)
}

fn is_shortage(error: &anyhow::Error) -> bool {
    error.is::<Shortage>() || tsdb::passes::is_refused(error)
}

fn log_losses(source: &str, losses: &[String]) {
    for loss in losses {
        tracing::warn!(source, %loss, "the import of Prometheus' data leaves something out");
    }
}

#[cfg(test)]
mod tests {
    use super::RequestEvent::{Begun, Ended, Failed};
    use super::*;
    use metrolith_model::TenantId;

    #[test]
    fn only_a_request_that_hangs_or_keeps_failing_holds_the_import_up() {
        let held_up_from = |events: &[(RequestEvent, i64)]| {
            let mut progress = ImportProgress::new(TenantId::anonymous(), 0);
            for (event, second) in events {
                time_request(&mut progress, *event, *second * 1000);
            }
            (0..3600_i64).find(|second| progress.is_held_up(*second * 1000))
        };
        assert_eq!(held_up_from(&[(Begun, 0)]), Some(61));
        assert_eq!(held_up_from(&[(Begun, 0), (Failed, 1), (Failed, 8)]), Some(12));
        assert_eq!(held_up_from(&[(Begun, 0), (Failed, 1), (Ended, 2)]), None, "it reads a large block");
    }
}
