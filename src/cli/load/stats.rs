//! Counters and latencies shared by the workers of a load run, and the final report.
//!
//! *Invariants:* a sample is counted once: acknowledged, rejected, or lost.
//!
//! *Not here:* when the report is shown (`load`).

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;

use crate::cli::columns::printable;

/// A log-linear latency histogram in microseconds, with 32 buckets per power of two.
#[derive(Debug, Clone)]
pub(super) struct Latencies {
    buckets: Vec<u64>,
    count: u64,
    max: u64,
}

const SUB_BUCKET_BITS: u32 = 5;

impl Default for Latencies {
    fn default() -> Self {
        Self { buckets: vec![0; 64 << SUB_BUCKET_BITS], count: 0, max: 0 }
    }
}

impl Latencies {
    fn add(&mut self, latency: Duration) {
        let micros = (latency.as_micros() as u64).max(1);
        let power = micros.ilog2();
        let sub_bucket = (if power >= SUB_BUCKET_BITS {
            micros >> (power - SUB_BUCKET_BITS)
        } else {
            micros << (SUB_BUCKET_BITS - power)
        }) & ((1 << SUB_BUCKET_BITS) - 1);
        self.buckets[((power << SUB_BUCKET_BITS) as u64 + sub_bucket) as usize] += 1;
        self.count += 1;
        self.max = self.max.max(micros);
    }

    /// Returns the latency quantile `q` in milliseconds, at most 3 % too high.
    fn quantile_ms(&self, q: f64) -> f64 {
        let rank = (self.count as f64 * q).ceil() as u64;
        let mut seen = 0;
        for (i, n) in self.buckets.iter().enumerate() {
            seen += n;
            if *n > 0 && seen >= rank {
                let (power, sub_bucket) = ((i >> SUB_BUCKET_BITS) as i32, (i & ((1 << SUB_BUCKET_BITS) - 1)) as f64);
                let upper = f64::powi(2.0, power) * (1.0 + (sub_bucket + 1.0) / f64::from(1 << SUB_BUCKET_BITS));
                return upper.min(self.max as f64) / 1e3;
            }
        }
        0.0
    }
}

/// Counters of a run.
#[derive(Debug, Default)]
pub(super) struct LoadStats {
    acked: AtomicU64,
    rejected: AtomicU64,
    lost: AtomicU64,
    requests: AtomicU64,
    retries: AtomicU64,
    bytes: AtomicU64,
    late: AtomicU64,
    latencies: Mutex<Latencies>,
    first_error: Mutex<Option<String>>,
}

impl LoadStats {
    /// Records an acknowledged request of `samples`, of which `rejected` were permanently rejected.
    pub(super) fn record_acked(&self, samples: u64, rejected: u64, bytes: u64, latency: Duration) {
        self.acked.fetch_add(samples - rejected, Ordering::Relaxed);
        self.rejected.fetch_add(rejected, Ordering::Relaxed);
        self.requests.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.latencies.lock().add(latency);
    }

    /// Records an abandoned request of `samples`.
    pub(super) fn record_lost(&self, samples: u64, reason: &str) {
        self.lost.fetch_add(samples, Ordering::Relaxed);
        self.record_first_error(reason);
    }

    /// Counts a request that the server rejected as a whole.
    pub(super) fn record_rejected(&self, samples: u64, reason: &str) {
        self.rejected.fetch_add(samples, Ordering::Relaxed);
        self.record_first_error(reason);
    }

    /// Records a failed request that will be retried.
    pub(super) fn record_retry(&self, reason: &str) {
        self.retries.fetch_add(1, Ordering::Relaxed);
        self.record_first_error(reason);
    }

    /// Records a scrape that began after the next one was due.
    pub(super) fn record_late(&self) {
        self.late.fetch_add(1, Ordering::Relaxed);
    }

    fn record_first_error(&self, reason: &str) {
        self.first_error.lock().get_or_insert_with(|| reason.to_owned());
    }

    /// Records the error message of a partial rejection.
    pub(super) fn record_partial_rejection(&self, reason: &str) {
        self.record_first_error(reason);
    }

    /// Returns the progress line and the acknowledged sample count. `previous_acked` is the count at the previous
    /// call, and `elapsed` the time since that call.
    pub(super) fn progress_line(&self, series: u64, previous_acked: u64, elapsed: Duration) -> (String, u64) {
        let acked = self.acked.load(Ordering::Relaxed);
        let rate = (acked - previous_acked) as f64 / elapsed.as_secs_f64().max(1e-3);
        let p99 = self.latencies.lock().quantile_ms(0.99);
        let [retries, rejected, lost] =
            [&self.retries, &self.rejected, &self.lost].map(|counter| counter.load(Ordering::Relaxed));
        let progress_line = format!(
            "{series} series · {acked} samples acked · {rate:.0}/s · p99 {p99:.1} ms · {retries} retries · {rejected} rejected · {lost} lost"
        );
        (progress_line, acked)
    }

    pub(super) fn report(&self, series: u64, elapsed: Duration) -> LoadReport {
        let load = |n: &AtomicU64| n.load(Ordering::Relaxed);
        let latencies = self.latencies.lock();
        let seconds = elapsed.as_secs_f64();
        LoadReport {
            series,
            seconds,
            samples_acked: load(&self.acked),
            samples_rejected: load(&self.rejected),
            samples_lost: load(&self.lost),
            samples_per_second: load(&self.acked) as f64 / seconds.max(1e-9),
            requests: load(&self.requests),
            retries: load(&self.retries),
            late_scrapes: load(&self.late),
            bytes_sent: load(&self.bytes),
            latency_ms: Quantiles {
                p50: latencies.quantile_ms(0.5),
                p90: latencies.quantile_ms(0.9),
                p99: latencies.quantile_ms(0.99),
                max: latencies.max as f64 / 1e3,
            },
            first_error: self.first_error.lock().clone(),
        }
    }
}

/// Latencies of acknowledged requests in milliseconds, including retries.
#[derive(Debug, Clone, Serialize)]
pub struct Quantiles {
    pub p50: f64,
    pub p90: f64,
    pub p99: f64,
    pub max: f64,
}

/// The result of a load run.
#[derive(Debug, Clone, Serialize)]
pub struct LoadReport {
    pub series: u64,
    /// Duration of the run.
    pub seconds: f64,
    /// Samples the server acknowledged.
    pub samples_acked: u64,
    /// Samples the server rejected permanently.
    pub samples_rejected: u64,
    /// Samples abandoned after retries.
    pub samples_lost: u64,
    /// Acknowledged samples per second.
    pub samples_per_second: f64,
    /// Number of acknowledged requests.
    pub requests: u64,
    /// Number of retries; one request may count several times.
    pub retries: u64,
    /// Scrapes that began after the next one was due, because throughput was below the requested load.
    pub late_scrapes: u64,
    /// Compressed bytes of acknowledged requests.
    pub bytes_sent: u64,
    pub latency_ms: Quantiles,
    /// Text of the first error, if there was any.
    pub first_error: Option<String>,
}

impl fmt::Display for LoadReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let q = &self.latency_ms;
        let per_sample = self.bytes_sent as f64 / self.samples_acked.max(1) as f64;
        writeln!(f, "series             {}", self.series)?;
        writeln!(f, "samples acked      {} in {:.1} s", self.samples_acked, self.seconds)?;
        writeln!(f, "rate               {:.0} samples/s", self.samples_per_second)?;
        writeln!(f, "samples rejected   {}", self.samples_rejected)?;
        writeln!(f, "samples lost       {}", self.samples_lost)?;
        writeln!(
            f,
            "requests           {} ({} retries, {} late scrapes)",
            self.requests, self.retries, self.late_scrapes
        )?;
        writeln!(
            f,
            "request latency    p50 {:.1} ms, p90 {:.1} ms, p99 {:.1} ms, max {:.1} ms",
            q.p50, q.p90, q.p99, q.max
        )?;
        write!(f, "bytes sent         {} ({per_sample:.1} per sample)", self.bytes_sent)?;
        match &self.first_error {
            Some(message) => write!(f, "\nfirst error        {}", printable(message)),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_close_from_microseconds_to_minutes() {
        let mut latencies = Latencies::default();
        for micros in [1u64, 5, 40, 1_000, 77_777, 90_000_000] {
            latencies = Latencies::default();
            (0..10).for_each(|_| latencies.add(Duration::from_micros(micros)));
            latencies.add(Duration::from_secs(1000));
            let median = latencies.quantile_ms(0.5) * 1e3;
            assert!(median >= micros as f64 * 0.999 && median <= micros as f64 * 1.04, "{micros}: {median}");
        }
        assert_eq!(latencies.quantile_ms(1.0), 1e6);
        assert_eq!(Latencies::default().quantile_ms(0.99), 0.0);
    }

    #[test]
    fn every_sample_is_counted_once() {
        let stats = LoadStats::default();
        stats.record_acked(10, 3, 100, Duration::from_millis(1));
        stats.record_lost(5, "gone");
        stats.record_lost(1, "later");
        let report = stats.report(16, Duration::from_secs(2));
        assert_eq!((report.samples_acked, report.samples_rejected, report.samples_lost), (7, 3, 6));
        assert_eq!(report.first_error.as_deref(), Some("gone"));
    }
}
