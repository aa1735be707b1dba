//! Admission control for writes, by in-flight request bytes, head memory, resident memory, flush backlog and CPU time.
//!
//! *Invariants:* a request is admitted or rejected in full, before any of it is stored. Head statistics are only as
//! fresh as the last [`Gate::observe`], so the limits need headroom. Pushed writes stop first, so that a flood of
//! them leaves room for scrapes and rules.
//!
//! *Not here:* limits of tenants (`ingest::limits::admit`).

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use super::push_window::{PushWindow, Turn};
use crate::IngestError;
use crate::flush::lanes::SERIES_BYTES;
use crate::metrics::Metrics;
use crate::origin::Priority;
use crate::shard::entry::RowKind;
use metrolith_env::memory::{Memory, Need};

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
    /// What the heads may have grown by since they were observed.
    unobserved: AtomicU64,
    backlog: AtomicU64,
    /// What pushes and new series leave free for a flush, beyond the margin.
    flush_room: AtomicUsize,
    is_history_full: AtomicBool,
    pushes: PushWindow,
    closed: AtomicBool,
    /// Whether head memory and backlog, respectively, were last logged as over their limits.
    over_limit: [AtomicBool; 2],
    metrics: Metrics,
}

/// The in-flight bytes of an admitted request, released on drop.
pub struct WritePermit<'a> {
    gate: &'a Gate,
    priority: Priority,
    bytes: u64,
    turn: Option<Turn<'a>>,
}

impl WritePermit<'_> {
    /// Reserves `bytes` more, once the decoded size is known.
    pub fn grow(&mut self, bytes: usize) -> Result<(), IngestError> {
        self.bytes += bytes as u64;
        self.gate.reserve(self.priority, bytes as u64, self.bytes)
    }

    /// Waits until the node has CPU time for a push of the size reserved so far.
    pub async fn wait_for_turn(&mut self, timeout: Duration) -> Result<(), IngestError> {
        let gate = self.gate;
        self.turn = gate.pushes.turn(self.bytes, timeout).await;
        if self.turn.is_none() {
            return gate.reject_overloaded("the node is short of CPU time, and scrapes and rules go first".into());
        }
        Ok(())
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
            unobserved: zero(),
            backlog: zero(),
            flush_room: AtomicUsize::new(0),
            is_history_full: AtomicBool::new(false),
            pushes: PushWindow::default(),
            closed,
            over_limit,
            metrics,
        }
    }

    pub fn within(self, memory: &Memory) -> Self {
        Self { memory: memory.clone(), ..self }
    }

    /// Whether heads may create series. Above their memory limit, they accept only existing series,
    /// so that one tenant's cardinality explosion does not block the others.
    pub fn accepts_new_series(&self) -> bool {
        let flush_room = self.flush_room.load(Ordering::Relaxed);
        self.head.load(Ordering::Relaxed) <= self.options.head_bytes
            && self.memory.admit(flush_room, Need::Growth).is_ok()
    }

    /// Whether resident memory is at or just below the level at which new series are refused.
    pub fn is_short_of_memory(&self) -> bool {
        self.memory.admit(self.flush_room.load(Ordering::Relaxed) + self.memory.margin() / 2, Need::Growth).is_err()
    }

    /// Notes that the heads may grow by `bytes`. Returns whether they may be well past their limit by now, or their
    /// flush past its room.
    pub(crate) fn may_overshoot(&self, bytes: usize) -> bool {
        let (limit, earlier) = (self.options.head_bytes, self.unobserved.fetch_add(bytes as u64, Ordering::Relaxed));
        let unnoticed = |room: u64| room.max(limit / 32).min(self.memory.margin() as u64 / 4);
        limit.checked_sub(self.head.load(Ordering::Relaxed)).is_some_and(|room| earlier > unnoticed(room))
    }

    /// The size of a reserve of new series. It is small, because a replica also holds what its leaders draw from theirs.
    pub(crate) fn series_reserve_bytes(&self) -> usize {
        let (head, limits) = (self.head.load(Ordering::Relaxed), self.limits_of(Priority::Rule));
        let has_room = head <= limits.head_bytes && self.memory.admit(0, Need::Routine).is_ok();
        if has_room { (self.options.head_bytes as usize / 32).min(self.memory.margin() / 8) } else { 0 }
    }

    /// Beyond these, even samples of known series are refused.
    fn limits_of(&self, priority: Priority) -> GateOptions {
        let GateOptions { inflight_bytes: inflight, head_bytes: head, backlog_bytes } = self.options;
        let (more_inflight, more_head) =
            if priority == Priority::Push { (0, head / 4) } else { (inflight / 2, head / 2) };
        GateOptions {
            inflight_bytes: inflight.saturating_add(more_inflight),
            head_bytes: head.saturating_add(more_head),
            backlog_bytes,
        }
    }

    /// Records the current head memory and flush backlog.
    pub fn observe(&self, head_bytes: u64, backlog_bytes: u64) {
        self.head.store(head_bytes, Ordering::Relaxed);
        self.unobserved.store(0, Ordering::Relaxed);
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

    /// Records the series of the largest head. Its flush cannot be refused, and on a small node it outgrows the margin.
    pub(crate) fn observe_largest_head(&self, series: usize) {
        self.flush_room.store((series * SERIES_BYTES).saturating_sub(self.memory.margin()), Ordering::Relaxed);
    }

    pub(crate) fn observe_history(&self, is_full: bool) {
        self.is_history_full.store(is_full, Ordering::Relaxed);
    }

    /// Refuses history while it has no room, which is long before other samples lack any.
    pub(crate) fn admit_kind(&self, kind: RowKind) -> Result<(), IngestError> {
        match kind == RowKind::History && self.is_history_full.load(Ordering::Relaxed) {
            true => Err(IngestError::Overloaded("heads have no room for history".into())),
            false => Ok(()),
        }
    }

    /// Records how late a timer's task has run.
    pub fn observe_delay(&self, delay: Duration) {
        self.pushes.observe(delay, self.options.inflight_bytes);
    }

    /// Rejects all further requests.
    pub fn close(&self) {
        self.closed.store(true, Ordering::Release);
    }

    /// The permit of a write that bypasses the gate.
    pub fn empty_permit(&self) -> WritePermit<'_> {
        WritePermit { gate: self, priority: Priority::Push, bytes: 0, turn: None }
    }

    /// Admits a request with a body of `bytes` before it is read. The error names the exceeded limit.
    pub fn enter(&self, bytes: usize) -> Result<WritePermit<'_>, IngestError> {
        self.enter_as(Priority::Push, bytes)
    }

    pub(crate) fn enter_as(&self, priority: Priority, bytes: usize) -> Result<WritePermit<'_>, IngestError> {
        if self.closed.load(Ordering::Acquire) {
            return Err(IngestError::Stopping);
        }
        let (head, backlog) = (self.head.load(Ordering::Relaxed), self.backlog.load(Ordering::Relaxed));
        let limit = self.options.head_bytes;
        if head > self.limits_of(priority).head_bytes {
            return self.reject_overloaded(format!("heads hold {head} bytes, head.max_memory_bytes is {limit}"));
        }
        if backlog > self.options.backlog_bytes {
            let limit = self.options.backlog_bytes;
            return self
                .reject_overloaded(format!("flush backlog is {backlog} bytes, flush.max_backlog_bytes is {limit}"));
        }
        let permit = WritePermit { gate: self, priority, bytes: bytes as u64, turn: None };
        self.reserve(priority, bytes as u64, bytes as u64)?;
        Ok(permit)
    }

    /// Adds `bytes` to the in-flight count, even if it fails. `permit_bytes` is the total of the request's
    /// `WritePermit`, which must already include `bytes` so that dropping it releases them.
    fn reserve(&self, priority: Priority, bytes: u64, permit_bytes: u64) -> Result<(), IngestError> {
        let inflight_total = self.inflight.fetch_add(bytes, Ordering::Relaxed) + bytes;
        self.metrics.inflight_bytes.set(inflight_total as i64);
        let limit = self.options.inflight_bytes;
        // A request is always admitted if no other is in flight: its size was limited when it was read.
        if inflight_total > self.limits_of(priority).inflight_bytes && inflight_total > permit_bytes {
            return self.reject_overloaded(format!(
                "in-flight requests would hold {inflight_total} bytes, write.max_inflight_bytes is {limit}"
            ));
        }
        // The other requests in flight have yet to be copied into the log and the heads.
        let others = inflight_total.saturating_sub(permit_bytes);
        // Known series make no flush much larger, so a node with one huge shard must not refuse them all.
        let flush_room = self.flush_room.load(Ordering::Relaxed).min(2 * self.memory.margin());
        let (bytes, need) = match priority == Priority::Push {
            true => ((bytes + others) as usize + flush_room, Need::Push),
            false => (bytes as usize, Need::Routine),
        };
        self.memory.admit(bytes, need).or_else(|shortage| self.reject_overloaded(shortage.into()))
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
    fn pushed_writes_leave_room_for_scrapes_at_each_limit() {
        let admits = |gate: &Gate, bytes| [Priority::Push, Priority::Scrape].map(|of| gate.enter_as(of, bytes).is_ok());
        let (busy, full) = (gate(), gate());
        let _flood = busy.enter(1000).unwrap();
        assert_eq!([admits(&busy, 500), admits(&busy, 501)], [[false, true], [false, false]]);
        for (head, need, has_room) in [(150, Need::Push, true), (151, Need::Routine, false)] {
            full.observe(head, 0);
            assert_eq!((admits(&full, 1), full.series_reserve_bytes() > 0), ([false, has_room], has_room));
            assert_eq!(
                admits(&gate().within(&metrolith_env::memory::testing::with_room(0, need)), 1),
                [false, has_room]
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_short_of_cpu_time_refuses_a_push_that_gets_no_turn() {
        let (mut gate, second) = (gate(), Duration::from_secs(1));
        gate.options.inflight_bytes = 1 << 30;
        gate.observe_delay(second);
        gate.observe_delay(second);
        let (mut first, mut next) = (gate.enter(1 << 20).unwrap(), gate.enter(1).unwrap());
        first.wait_for_turn(second).await.unwrap();
        assert!(matches!(next.wait_for_turn(second).await, Err(IngestError::Overloaded(_))));
        assert!(gate.enter_as(Priority::Scrape, 1 << 20).is_ok());
        drop(first);
        next.wait_for_turn(second).await.unwrap();
    }

    #[test]
    fn heads_are_observed_early_only_if_they_may_have_crossed_their_limit() {
        let gate = gate();
        for (head, harmless_writes) in [(0, 11), (80, 3), (101, 20)] {
            gate.observe(head, 0);
            assert_eq!((0..20).filter(|_| !gate.may_overshoot(10)).count(), harmless_writes);
        }
    }

    #[test]
    fn concurrent_pushes_do_not_get_the_same_free_memory() {
        let gate = gate().within(&metrolith_env::memory::testing::with_room(100, Need::Push));
        let first = gate.enter(60).unwrap();
        assert!(gate.enter(40).is_ok() && gate.enter(41).is_err());
        drop(first);
        assert!(gate.enter(100).unwrap().grow(100).is_ok(), "a request's own body is resident already");
    }

    #[test]
    fn pushes_and_new_series_leave_room_for_a_flush_that_outgrows_the_margin() {
        let admits = |series, free_mib: usize| {
            let gate = gate().within(&metrolith_env::memory::testing::with_room(free_mib << 20, Need::Push));
            gate.observe_largest_head(series);
            [gate.accepts_new_series(), gate.enter(1).is_ok(), gate.enter_as(Priority::Scrape, 1).is_ok()]
        };
        assert_eq!(admits(10_000, 31), [true, true, true], "the margin covers it");
        assert_eq!(admits(22_000, 31), [false, true, true]);
        assert_eq!(admits(22_000, 10), [false, false, true]);
        assert_eq!(admits(100_000, 150), [false, true, true], "as a new tenant's only shard in a flood");
    }

    #[test]
    fn a_node_short_of_memory_refuses_new_series_before_known_ones() {
        let gate = gate().within(&metrolith_env::memory::testing::with_room(100, Need::Push));
        assert!(!gate.accepts_new_series() && gate.enter(100).is_ok());
        assert!(matches!(gate.enter(101), Err(IngestError::Overloaded(_))));
        assert_eq!(gate.inflight.load(Ordering::Relaxed), 0);
    }
}
