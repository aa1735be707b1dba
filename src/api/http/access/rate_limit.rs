//! The section `rate_limit`: one token bucket for all HTTP requests to a node.
//!
//! *Not here:* the rates of tenants (`ingest::limits`).

use std::time::Duration;

use parking_lot::Mutex;
use serde::Deserialize;
use tokio::time::Instant;

use metrolith_model::time::parse_go_duration;

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct RateLimitSection {
    interval: Option<String>,
    burst: Option<i64>,
}

pub(super) struct RateLimit {
    /// The time in which the bucket gains one token.
    interval: Duration,
    burst: f64,
    /// The tokens, and when they were counted.
    bucket: Mutex<(f64, Instant)>,
}

impl RateLimit {
    /// As in Prometheus, a bare number is in nanoseconds, and only a positive interval sets a limit.
    pub(super) fn of(section: &RateLimitSection) -> Result<Option<Self>, String> {
        let text = section.interval.as_deref().unwrap_or("0");
        let unsigned = text.trim_start_matches(['+', '-']);
        let interval = unsigned.parse().ok().map(Duration::from_nanos).or_else(|| parse_go_duration(unsigned));
        let interval = interval.ok_or_else(|| format!("rate_limit.interval: expected a duration, got {text:?}"))?;
        let burst = section.burst.unwrap_or(0) as f64;
        let is_on = !interval.is_zero() && !text.starts_with('-');
        Ok(is_on.then(|| Self { interval, burst, bucket: Mutex::new((burst, Instant::now())) }))
    }

    pub(super) fn admit(&self) -> bool {
        let (mut bucket, now) = (self.bucket.lock(), Instant::now());
        let tokens = self.burst.min(bucket.0 + (now - bucket.1).div_duration_f64(self.interval));
        let is_admitted = tokens >= 1.0;
        *bucket = (tokens - f64::from(is_admitted), now);
        is_admitted
    }
}
