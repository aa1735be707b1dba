//! Sends the batches of a run. Each worker sends its own series in time order and retries failed requests.
//!
//! *Terms:* a *batch* is the series of one request. The *ack log* is a file that lists the acknowledged requests, so
//! that their samples can be verified afterwards.
//!
//! *Invariants:* a worker sends a batch only after the previous one was acknowledged, refused or abandoned, so a
//! series' samples are sent in order. A fully stored request is in the ack log before its worker sends the next one.
//!
//! *Not here:* request contents (`workload`, `encode`), counters (`stats`).

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use parking_lot::Mutex;
use reqwest::StatusCode;
use reqwest::header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderMap, RETRY_AFTER};
use url::Url;

use super::ack_log::{Ack, AckLog};
use super::stats::LoadStats;
use metrolith_env::{Backoff, Clock};
use metrolith_ingest::decode::WriteProtocol;
use metrolith_ingest::synthetic::{RequestEncoder, Workload};

/// State shared by all workers.
pub(super) struct LoadRun {
    /// Write endpoints; one is used at a time.
    pub urls: Vec<Url>,
    /// Index of the current URL, modulo their number.
    pub url_index: AtomicUsize,
    /// Value of `X-Scope-OrgID`.
    pub tenant: Option<String>,
    pub protocol: WriteProtocol,
    pub workload: Workload,
    /// Number of series.
    pub series: u64,
    /// Series per request.
    pub batch: u64,
    /// Number of workers.
    pub workers: u64,
    /// Timestamp of the first scrape, in milliseconds.
    pub start: i64,
    /// Scrape interval in milliseconds.
    pub interval: i64,
    /// Number of scrapes.
    pub scrapes: u64,
    /// Whether scrapes are paced in real time.
    pub paced: bool,
    /// How long a request is retried.
    pub retry_for: Duration,
    pub client: reqwest::Client,
    pub stats: LoadStats,
    pub acks: Option<Mutex<AckLog>>,
    pub clock: Arc<dyn Clock>,
    /// Set to end the run early.
    pub stop: AtomicBool,
}

enum SendOutcome {
    /// Stored, except for this many rejected samples.
    Acked(u64),
    /// Permanently rejected, with the reason.
    Refused(String),
    /// A retryable failure, with the reason and the server's `Retry-After`.
    Retry(String, Option<Duration>),
}

impl LoadRun {
    /// Runs one worker, which sends its share of each scrape's batches.
    pub(super) async fn work(self: Arc<Self>, worker: u64) -> anyhow::Result<()> {
        let mut encoder = RequestEncoder::new(self.protocol, &self.workload);
        let batches = self.series.div_ceil(self.batch);
        // Stagger the workers over the interval, as Prometheus staggers its scrapes.
        let offset = if self.paced { self.interval * worker as i64 / self.workers as i64 } else { 0 };
        let start_time = self.clock.monotonic();
        for scrape in 0..self.scrapes {
            let elapsed = scrape as i64 * self.interval;
            if self.paced {
                self.wait_until_due(start_time, elapsed + offset).await;
            }
            for batch in (worker..batches).step_by(self.workers as usize) {
                if self.stop.load(Ordering::Relaxed) {
                    return Ok(());
                }
                let range = batch * self.batch..self.series.min((batch + 1) * self.batch);
                let t = self.start + elapsed + offset;
                let body = encoder.encode(&self.workload, range.clone(), t).context("compressing a request")?;
                self.deliver(range, t, Bytes::from(body)).await?;
            }
        }
        Ok(())
    }

    /// Waits until `due_ms` milliseconds after the worker began.
    async fn wait_until_due(&self, start_time: Duration, due_ms: i64) {
        let elapsed = (self.clock.monotonic() - start_time).as_millis() as i64;
        if elapsed > due_ms + self.interval {
            self.stats.record_late();
        }
        // Sleep in short steps to notice `stop` promptly.
        let mut remaining_ms = due_ms - elapsed;
        while remaining_ms > 0 && !self.stop.load(Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_millis(remaining_ms.min(200) as u64)).await;
            remaining_ms = due_ms - (self.clock.monotonic() - start_time).as_millis() as i64;
        }
    }

    /// Sends one request until it is acknowledged, refused or abandoned.
    async fn deliver(&self, series: Range<u64>, t: i64, body: Bytes) -> anyhow::Result<()> {
        let (start_time, samples, size) = (self.clock.monotonic(), series.end - series.start, body.len() as u64);
        let mut backoff = Backoff::doubling(Duration::from_millis(50), Duration::from_secs(5));
        loop {
            let url_index = self.url_index.load(Ordering::Relaxed);
            let (reason, retry_after) = match self.attempt(url_index, samples, body.clone()).await {
                SendOutcome::Acked(rejected) => {
                    self.stats.record_acked(samples, rejected, size, self.clock.monotonic() - start_time);
                    if let Some(acks) = self.acks.as_ref().filter(|_| rejected == 0) {
                        acks.lock().write(&Ack { series, t }).context("writing the ack log")?;
                    }
                    return Ok(());
                }
                SendOutcome::Refused(reason) => {
                    self.stats.record_rejected(samples, &reason);
                    return Ok(());
                }
                SendOutcome::Retry(reason, retry_after) => (reason, retry_after),
            };
            let expired = self.clock.monotonic() - start_time > self.retry_for;
            if expired || self.stop.load(Ordering::Relaxed) {
                self.stats.record_lost(samples, &reason);
                return Ok(());
            }
            self.stats.record_retry(&reason);
            // Try the next server. Workers that fail together advance the index only once; otherwise it could wrap
            // around to the failed server.
            self.url_index.fetch_max(url_index + 1, Ordering::Relaxed);
            tokio::time::sleep(retry_after.unwrap_or(backoff.next_delay()).min(self.retry_for)).await;
        }
    }

    async fn attempt(&self, url_index: usize, samples: u64, body: Bytes) -> SendOutcome {
        let url = self.urls[url_index % self.urls.len()].clone();
        let mut request = self
            .client
            .post(url)
            .header(CONTENT_TYPE, self.protocol.content_type())
            .header(CONTENT_ENCODING, "snappy")
            .header("X-Prometheus-Remote-Write-Version", self.protocol.version())
            .body(body);
        if let Some(tenant) = &self.tenant {
            request = request.header("X-Scope-OrgID", tenant);
        }
        let response = match request.send().await {
            Ok(response) => response,
            Err(error) => return SendOutcome::Retry(root_cause(&error), None),
        };
        let (status, written) = (response.status(), written_samples(response.headers()));
        if status.is_success() {
            return SendOutcome::Acked(samples - written.unwrap_or(samples).min(samples));
        }
        let retry_after =
            response.headers().get(RETRY_AFTER).and_then(|v| v.to_str().ok()?.parse().ok().map(Duration::from_secs));
        let mut text = response.text().await.unwrap_or_default();
        text.truncate(text.floor_char_boundary(500));
        let reason = format!("{status}: {}", text.trim());
        match (status, written) {
            (StatusCode::TOO_MANY_REQUESTS, _) => SendOutcome::Retry(reason, retry_after),
            (status, _) if status.is_server_error() => SendOutcome::Retry(reason, retry_after),
            // A partial write: the server reports how many samples it stored.
            (StatusCode::BAD_REQUEST, Some(written)) if written > 0 => {
                self.stats.record_partial_rejection(&reason);
                SendOutcome::Acked(samples - written.min(samples))
            }
            _ => SendOutcome::Refused(reason),
        }
    }
}

fn written_samples(headers: &HeaderMap) -> Option<u64> {
    headers.get("X-Prometheus-Remote-Write-Samples-Written")?.to_str().ok()?.parse().ok()
}

/// Returns the innermost cause: "connection refused" is more useful than "error sending request".
fn root_cause(error: &reqwest::Error) -> String {
    let mut cause: &dyn std::error::Error = error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    format!("sending: {cause}")
}
