//! Admission control for writes, by in-flight request bytes, head memory, resident memory and flush backlog.
//!
//! *Invariants:* a request is admitted or rejected in full, before any of it is stored. Head statistics are only as
//! fresh as the last [`Gate::observe`], so the limits need headroom.
//!
//! *Not here:* limits of tenants (`ingest::limits::admit`).

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::ingest::IngestError;
use crate::ingest::metrics::Metrics;
use crate::memory::{Memory, Need};

/// The node's admission limits.
#[derive(Debug, Clone, Copy)]
pub struct GateOptions {
    /// Maximum bytes of in-flight requests, counting both bodies and their decoded form.
    pub inflight_bytes: u64,
    /// Maximum memory of all heads.
    pub head_bytes: u64,
    /// Maximum bytes of closed windows that are not in the bucket yet.
    pub backlog_bytes: u64,
}

/// Admits write requests while the node is within its limits.
pub struct Gate {
    options: GateOptions,
    memory: Memory,
    inflight: AtomicU64,
    head: AtomicU64,
    backlog: AtomicU64,
    closed: AtomicBool,
    /// Whether head memory and backlog, respectively, were last logged as over their limits.
    over_limit: [AtomicBool; 2],
    metrics: Metrics,
}

/// The in-flight bytes of an admitted request, released on drop.
pub struct WritePermit<'a> {
    gate: &'a Gate,
    bytes: u64,
}

impl WritePermit<'_> {
    /// Reserves `bytes` more, once the decoded size is known.
    pub fn grow(&mut self, bytes: usize) -> Result<(), IngestError> {
        self.bytes += bytes as u64;
        self.gate.reserve(bytes as u64, self.bytes)
    }
}

impl Gate {
    pub fn new(options: GateOptions, metrics: Metrics) -> Self {
        let zero = || AtomicU64::new(0);
        let (closed, over_limit) = (AtomicBool::new(false), Default::default());
        Self {
            options,
            memory: Memory::default(),
            inflight: zero(),
            head: zero(),
            backlog: zero(),
            closed,
            over_limit,
            metrics,
        }
    }

    pub(crate) fn within(self, memory: &Memory) -> Self {
        Self { memory: memory.clone(), ..self }
    }

    /// Whether heads may create series. Between 100% and 125% of their memory limit, they accept only existing series,
    /// so that one tenant's cardinality explosion does not block the others.
    pub fn accepts_new_series(&self) -> bool {
        self.head.load(Ordering::Relaxed) <= self.options.head_bytes && self.memory.admit(0, Need::Growth).is_ok()
    }

    /// Records the current head memory and flush backlog.
    pub fn observe(&self, head_bytes: u64, backlog_bytes: u64) {
        self.head.store(head_bytes, Ordering::Relaxed);
        self.backlog.store(backlog_bytes, Ordering::Relaxed);
        let (heads, backlog) = (self.options.head_bytes, self.options.backlog_bytes);
        log_limit_change(&self.over_limit[0], (head_bytes, heads), "head.max_memory_bytes", "new series are refused");
        log_limit_change(
            &self.over_limit[1],
            (backlog_bytes, backlog),
            "flush.max_backlog_bytes",
            "all writes are refused",
        );
    }

    /// Rejects all further requests.
    pub fn close(&self) {
        self.closed.store(true, Ordering::Release);
    }

    /// The permit of a write that bypasses the gate.
    pub(crate) fn empty_permit(&self) -> WritePermit<'_> {
        WritePermit { gate: self, bytes: 0 }
    }

    /// Admits a request with a body of `bytes` before it is read. The error names the exceeded limit.
    pub fn enter(&self, bytes: usize) -> Result<WritePermit<'_>, IngestError> {
        if self.closed.load(Ordering::Acquire) {
            return Err(IngestError::Stopping);
        }
        let (head, backlog) = (self.head.load(Ordering::Relaxed), self.backlog.load(Ordering::Relaxed));
        let limit = self.options.head_bytes;
        if head > limit.saturating_add(limit / 4) {
            return self.reject_overloaded(format!("heads hold {head} bytes, head.max_memory_bytes is {limit}"));
        }
        if backlog > self.options.backlog_bytes {
            let limit = self.options.backlog_bytes;
            return self
                .reject_overloaded(format!("flush backlog is {backlog} bytes, flush.max_backlog_bytes is {limit}"));
        }
        let permit = WritePermit { gate: self, bytes: bytes as u64 };
        self.reserve(bytes as u64, bytes as u64)?;
        Ok(permit)
    }

    /// Adds `bytes` to the in-flight count, even if it fails. `permit_bytes` is the total of the request's
    /// `WritePermit`, which must already include `bytes` so that dropping it releases them.
    fn reserve(&self, bytes: u64, permit_bytes: u64) -> Result<(), IngestError> {
        let inflight_total = self.inflight.fetch_add(bytes, Ordering::Relaxed) + bytes;
        self.metrics.inflight_bytes.set(inflight_total as i64);
        let limit = self.options.inflight_bytes;
        // A request is always admitted if no other is in flight: its size was limited when it was read.
        if inflight_total > limit && inflight_total > permit_bytes {
            return self.reject_overloaded(format!(
                "in-flight requests would hold {inflight_total} bytes, write.max_inflight_bytes is {limit}"
            ));
        }
        self.memory.admit(bytes as usize, Need::Routine).or_else(|shortage| self.reject_overloaded(shortage.into()))
    }

    fn reject_overloaded<T>(&self, message: String) -> Result<T, IngestError> {
        self.metrics.overloaded.inc();
        Err(IngestError::Overloaded(message))
    }
}

/// Logs once when usage exceeds a limit, and again when it falls to seven eighths of it.
fn log_limit_change(is_over: &AtomicBool, (held, limit): (u64, u64), setting: &str, effect: &str) {
    if held > limit && !is_over.swap(true, Ordering::Relaxed) {
        tracing::warn!(held, limit, setting, effect, "the node is over a capacity limit");
    } else if held <= limit / 8 * 7 && is_over.swap(false, Ordering::Relaxed) {
        tracing::info!(held, limit, setting, "the node is back under a capacity limit");
    }
}

impl Drop for WritePermit<'_> {
    fn drop(&mut self) {
        if self.bytes == 0 {
            return;
        }
        let before = self.gate.inflight.fetch_sub(self.bytes, Ordering::Relaxed);
        self.gate.metrics.inflight_bytes.set(before.saturating_sub(self.bytes) as i64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gate() -> Gate {
        let options = GateOptions { inflight_bytes: 1000, head_bytes: 100, backlog_bytes: 50 };
        Gate::new(options, Metrics::register(&mut prometheus_client::registry::Registry::default()))
    }

    #[test]
    fn limits_and_releases_inflight_bytes() {
        let gate = gate();
        let mut first = gate.enter(200).unwrap();
        first.grow(600).unwrap();
        assert!(gate.enter(201).is_err());
        let mut second = gate.enter(150).unwrap();
        assert!(second.grow(100).is_err());
        drop((first, second));
        assert_eq!(gate.inflight.load(Ordering::Relaxed), 0, "rejected requests release their bytes");
        assert!(gate.enter(10_000).is_ok(), "a single large request passes");
        assert!(gate.enter(600).unwrap().grow(600).is_ok(), "a single request may also grow beyond the limit");
        gate.close();
        assert!(matches!(gate.enter(1), Err(IngestError::Stopping)));
    }

    #[test]
    fn rejects_requests_while_memory_or_backlog_is_over_its_limit() {
        let gate = gate();
        gate.observe(126, 0);
        assert!(gate.enter(1).is_err());
        gate.observe(125, 0);
        assert!(gate.enter(1).is_ok() && !gate.accepts_new_series(), "existing series are still accepted");
        let over_limit = || gate.over_limit.each_ref().map(|over_limit| over_limit.load(Ordering::Relaxed));
        assert_eq!(over_limit(), [true, false]);
        gate.observe(100, 51);
        assert!(gate.accepts_new_series());
        assert!(gate.enter(1).is_err());
        gate.observe(100, 50);
        assert!(gate.enter(1).is_ok());
        assert_eq!(over_limit(), [true, true], "still above seven eighths of the limits");
        gate.observe(80, 40);
        assert_eq!(over_limit(), [false, false]);
    }

    #[test]
    fn a_node_short_of_memory_refuses_new_series_before_known_ones() {
        let gate = gate().within(&crate::memory::tests::with_room(100, Need::Routine));
        assert!(!gate.accepts_new_series() && gate.enter(100).is_ok());
        assert!(matches!(gate.enter(101), Err(IngestError::Overloaded(_))));
        assert_eq!(gate.inflight.load(Ordering::Relaxed), 0);
    }
}
