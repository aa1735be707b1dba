//! One target's scrapes: each turns a tick into a batch and a status.
//!
//! *Flow:*
//! 1. `fetch` gets the `body` before the timeout.
//! 2. On another thread, `samples` parses it. Only series that the last scrape lacked (`cache`) go through `labels`.
//! 3. `state` adds the `report`, markers for the series that have gone (`stale`), and `metadata` if it is due.
//!
//! *Invariants:*
//! - A failed scrape yields its report and stale markers, and nothing of its body.
//! - No value that arrived after tick + timeout is used, and a pause of this node is not blamed on the target.
//! - A scrape holds nothing shared while it waits for its target. Small bodies never queue behind large ones, or
//!   behind the backlog of another job.
//!
//! *Not here:* ticks, ownership and writing (`scrape`), the formats (`exposition`).

mod body;
mod cache;
mod fetch;
mod histogram;
mod interner;
mod labels;
mod metadata;
mod metrics;
mod report;
mod room;
mod samples;
mod stale;
mod state;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;

use crate::job::Job;
use crate::target::Target;
pub use body::{Body, FetchError};
pub use fetch::{Fetch, HttpFetch};
pub use metrics::Metrics;
use metrolith_env::memory::{Memory, Need};
use metrolith_env::warm_threads::WarmThreads;
use metrolith_env::{Clock, rng};
use metrolith_model::Labels;
use metrolith_model::time::format_duration_ms;
pub(crate) use report::copy_statistics;
use samples::Scrape;
pub(crate) use stale::stale_markers;
pub(crate) use state::{Scraped, Status};
use state::{Shared, State};

/// The task, connection and report of a target, without its series.
pub(crate) const TARGET_BYTES: usize = 32 << 10;
/// A body of this size takes some tens of milliseconds.
const LARGE_BODY_BYTES: usize = 4 << 20;
/// The timeout is waited for in this many steps. A node that is paused or starts late misses some of them.
const TIMEOUT_STEPS: u32 = 10;
/// After fewer steps than this, the target has not had its chance to answer.
const MIN_STEPS_OF_A_TIMEOUT: u32 = 7;

static THREADS: WarmThreads = WarmThreads::new("scrape", Duration::from_secs(90));

/// What the scrapers of a node have in common.
pub struct Scrapers {
    clock: Arc<dyn Clock>,
    shared: Shared,
    /// These bound the threads, and the memory of decompressed bodies.
    small_bodies: Semaphore,
    large_bodies: Semaphore,
}

impl Scrapers {
    pub fn new(clock: Arc<dyn Clock>, metrics: Metrics, memory: &Memory) -> Arc<Self> {
        let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get());
        Arc::new(Self {
            clock,
            shared: Shared { metrics, memory: memory.clone(), ..Shared::default() },
            small_bodies: Semaphore::new(cores),
            large_bodies: Semaphore::new(cores.div_ceil(4)),
        })
    }

    pub(crate) fn metrics(&self) -> &Metrics {
        &self.shared.metrics
    }
}

/// Scrapes one target. A scrape that is cancelled makes it forget the target's series.
pub(crate) struct Scraper {
    node: Arc<Scrapers>,
    job: Arc<Job>,
    target: Arc<Target>,
    fetch: Arc<dyn Fetch>,
    state: State,
    /// Until the target has been up.
    pub(crate) first_need: Need,
}

impl Scraper {
    pub(crate) fn new(node: &Arc<Scrapers>, job: Arc<Job>, target: Arc<Target>, fetch: Arc<dyn Fetch>) -> Self {
        Self { node: Arc::clone(node), job, target, fetch, state: State::default(), first_need: Need::Extra }
    }

    /// Returns `None` if this node is too late for the tick.
    pub(crate) async fn scrape(&mut self, tick_ms: i64) -> Option<Scraped> {
        let started_at = self.node.clock.monotonic();
        let Some(body) = self.fetch_in_time(tick_ms).await else {
            self.node.shared.metrics.late.inc();
            return None;
        };
        let duration = self.node.clock.monotonic().saturating_sub(started_at);
        self.convert(tick_ms, duration, body).await
    }

    /// Takes new settings for the same tenant. The next scrape marks the series that they no longer yield.
    pub(crate) fn reconfigure(&mut self, job: Arc<Job>, target: Arc<Target>, fetch: Arc<dyn Fetch>) {
        (self.job, self.target, self.fetch) = (job, target, fetch);
        self.state.invalidate_cache();
    }

    /// The series that need a marker if the target is removed, those of the report included.
    pub(crate) fn series(&self) -> Vec<Labels> {
        self.state.series(&self.job)
    }

    /// Makes the next scrape repeat metadata and exemplars, because a batch was not written.
    pub(crate) fn resend_metadata(&mut self) {
        self.state.forget_sent();
    }

    async fn fetch_in_time(&self, tick_ms: i64) -> Option<Result<Body, FetchError>> {
        // A target that has never been up would add a connection and a cache.
        if self.state.list.bytes() == 0
            && let Err(shortage) = self.node.shared.memory.admit(TARGET_BYTES, self.first_need)
        {
            return Some(Err(shortage.into()));
        }
        let timeout_ms = self.target.timeout.as_millis() as i64;
        let time_left = || u64::try_from(tick_ms.saturating_add(timeout_ms) - self.node.clock.now_ms()).ok();
        let (mut fetching, mut steps) = (self.fetch.fetch(&self.job, &self.target), 0);
        while let Some(left_ms) = time_left().filter(|left_ms| *left_ms > 0 && steps < TIMEOUT_STEPS) {
            let step = Duration::from_millis(left_ms).min(self.target.timeout / TIMEOUT_STEPS);
            match tokio::time::timeout(step, &mut fetching).await {
                Ok(body) if time_left().is_some() => return Some(body),
                Ok(_) => break,
                Err(_) => steps += 1,
            }
        }
        let error = format!("timed out after {} (scrape_timeout)", format_duration_ms(timeout_ms));
        (steps >= MIN_STEPS_OF_A_TIMEOUT).then_some(Err(FetchError::Unanswered(error)))
    }

    async fn convert(&mut self, tick_ms: i64, duration: Duration, body: Result<Body, FetchError>) -> Option<Scraped> {
        // The last size counts too: its series may need markers, and gzip's trailer can understate this one.
        let bytes = body.as_ref().map_or(0, Body::size_hint).max(self.state.body_bytes);
        let (_turn, queue) = match bytes < LARGE_BODY_BYTES {
            true => (self.job.parse_turns.acquire().await.ok(), &self.node.small_bodies),
            false => (None, &self.node.large_bodies),
        };
        let _permit = queue.acquire().await;
        let (node, job, target) = (Arc::clone(&self.node), Arc::clone(&self.job), Arc::clone(&self.target));
        let mut state = std::mem::take(&mut self.state);
        let work = move || {
            let scrape = Scrape { job: &job, target: &target, tick_ms, duration };
            (state.advance(&node.shared, scrape, body), state)
        };
        let result = if rng::is_seeded() { Ok(work()) } else { THREADS.run(work).await };
        let log = |error: &std::io::Error| {
            tracing::error!(job = self.job.name, labels = %self.target.labels, %error, "a scrape was lost");
        };
        let (scraped, state) = result.inspect_err(log).ok()?;
        self.state = state;
        Some(scraped)
    }
}
