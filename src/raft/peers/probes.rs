//! The last successful probe of each other node, and its clock offset.
//!
//! *Terms:* a node is *watched*, and probed often, while callers ask whether it is alive, and while it does not answer.
//! It is *followed*, and probed once a second, while it only leads quiesced groups of this node.
//! Otherwise it is presumed alive. So traffic grows with the pairs of nodes that depend on each other, not with all.
//!
//! *Invariants:* probe times come from this node's monotonic clock, so a peer's response cannot shift them.
//!
//! *Not here:* scheduling probes (`node::prober`), acting on them (`node::quiesce`, `node::clocks`,
//! `ingest::forward::distributor`).

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::FusedFuture;
use parking_lot::RwLock;
use tokio::time::Instant;

use super::exchange::response_result;
use super::{Lane, Peers, Timing};
use metrolith_env::Clock;
pub use metrolith_env::durations::PROBE_INTERVAL;
use metrolith_formats::proto::v1::{ExchangeResponse, RequestPayload, StatusRequest};
use metrolith_model::NodeId;

const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
const LATE_PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a node stays watched after a caller has asked about it.
const WATCH_DURATION: Duration = Duration::from_secs(5);

/// A followed node is probed at the first tick after this time.
const MAX_FOLLOWED_AGE: Duration = Duration::from_millis(900);

/// The result of a successful probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerProbe {
    /// When the probe was sent.
    pub at: Duration,
    /// The peer's wall clock minus this node's monotonic clock; `None` if the peer's release does not report its clock.
    pub ahead_ms: Option<i64>,
}

/// The last successful probe of each node; clones share the map.
#[derive(Debug, Clone, Default)]
pub struct PeerProbes {
    nodes: Arc<RwLock<BTreeMap<NodeId, ProbedNode>>>,
    pub timing: Timing,
}

#[derive(Debug)]
struct ProbedNode {
    probe: PeerProbe,
    /// When the node was last known or presumed to be alive; `None` while it is not watched.
    alive_at: Option<Duration>,
    is_answer_missing: bool,
    /// Whether a caller has asked about the node since the last [`PeerProbes::begin_probe`].
    is_asked_about: AtomicBool,
    watched_until: Duration,
    /// The same, for a caller that follows it.
    is_followed: AtomicBool,
}

impl PeerProbes {
    pub fn record(&self, node: NodeId, probe: PeerProbe) {
        let mut nodes = self.nodes.write();
        let interest = nodes.remove(&node).map(|known| (known.is_asked_about, known.watched_until, known.is_followed));
        let ((is_asked_about, watched_until, is_followed), alive_at) = (interest.unwrap_or_default(), Some(probe.at));
        let known =
            ProbedNode { probe, alive_at, is_answer_missing: false, is_asked_about, watched_until, is_followed };
        nodes.insert(node, known);
    }

    /// Returns whether to probe a node now: if it is watched, or its last probe is older than `max_age`. Call this every
    /// [`PROBE_INTERVAL`].
    pub fn begin_probe(&self, node: NodeId, now: Duration, max_age: Duration) -> bool {
        let mut nodes = self.nodes.write();
        let Some(known) = nodes.get_mut(&node) else { return true };
        if std::mem::take(known.is_asked_about.get_mut()) {
            known.watched_until = now + WATCH_DURATION;
        }
        let max_age = if std::mem::take(known.is_followed.get_mut()) { max_age.min(MAX_FOLLOWED_AGE) } else { max_age };
        let is_due =
            known.is_answer_missing || now < known.watched_until || now.saturating_sub(known.probe.at) > max_age;
        known.alive_at = is_due.then_some(known.alive_at.unwrap_or(now.saturating_sub(PROBE_INTERVAL)));
        known.is_answer_missing = is_due;
        is_due
    }

    /// Watches a node, and returns for how long it has not answered; `None` if it never has. Two round trips do not
    /// count: one that an answer needs, and one by which it may vary.
    pub fn silence(&self, node: NodeId, now: Duration) -> Option<Duration> {
        self.watch(node);
        self.follow(node, now)
    }

    /// Like [`Self::silence`], but does not watch the node. A silence may then be noticed up to a second later.
    pub fn follow(&self, node: NodeId, now: Duration) -> Option<Duration> {
        let nodes = self.nodes.read();
        let known = nodes.get(&node)?;
        known.is_followed.store(true, Ordering::Relaxed);
        Some(now.saturating_sub(known.alive_at.unwrap_or(now) + self.timing.last_round_trip(node) * 2))
    }

    pub fn watch(&self, node: NodeId) {
        if let Some(known) = self.nodes.read().get(&node) {
            known.is_asked_about.store(true, Ordering::Relaxed);
        }
    }

    /// Drops the probes of removed nodes.
    pub fn retain(&self, is_member: impl Fn(NodeId) -> bool) {
        self.nodes.write().retain(|node, _| is_member(*node));
        self.timing.retain(is_member);
    }

    /// The last successful probe of a node.
    pub fn of(&self, node: NodeId) -> Option<PeerProbe> {
        self.nodes.read().get(&node).map(|known| known.probe)
    }

    /// Watches a node, and returns whether it has been silent for less than `max_age`.
    pub fn is_alive(&self, node: NodeId, now: Duration, max_age: Duration) -> bool {
        self.silence(node, now).is_some_and(|silence| silence < max_age)
    }

    /// How many milliseconds a node's clock is ahead (positive) or behind (negative). `clock` knows the current time
    /// only as a range, and any time in that range gives 0. `None` if no probe has succeeded, or if the last one did
    /// not return the node's clock.
    pub fn clock_deviation_ms(&self, node: NodeId, clock: &dyn Clock) -> Option<i64> {
        // Watch the node, so that a caller who asks again sees a clock that was set meanwhile.
        self.watch(node);
        let ahead = self.of(node)?.ahead_ms?;
        Some(clock.deviation_ms(clock.monotonic().as_millis() as i64 + ahead))
    }

    /// The clock offsets (`ahead_ms`) of all probes more recent than `max_age`.
    pub fn clocks(&self, now: Duration, max_age: Duration) -> Vec<i64> {
        let fresh = |probe: &&PeerProbe| now.saturating_sub(probe.at) < max_age;
        self.nodes.read().values().map(|known| &known.probe).filter(fresh).filter_map(|probe| probe.ahead_ms).collect()
    }
}

impl Peers {
    /// Probes a node, and records the result if it answers.
    #[metrolith_macros::boxed]
    pub async fn probe(&self, node: NodeId, clock: &dyn Clock) {
        self.await_probe(node, clock, self.send_probe(node)).await;
    }

    /// Like [`Self::probe`], but goes on to measure an answer that is late. The timeout could otherwise never grow.
    #[metrolith_macros::boxed]
    pub async fn probe_patiently(&self, node: NodeId, clock: &dyn Clock) {
        let mut answer = pin!(self.send_probe(node).fuse());
        self.await_probe(node, clock, &mut answer).await;
        if !answer.is_terminated() {
            answer.await;
        }
    }

    /// Measures any response, even the refusal of a node that is starting.
    async fn send_probe(&self, node: NodeId) -> Option<ExchangeResponse> {
        let (request, sent_at) = (RequestPayload::Statuses(StatusRequest::default()), Instant::now());
        let response = self.send(node, Lane::Control, request, LATE_PROBE_TIMEOUT);
        let response = tokio::time::timeout(LATE_PROBE_TIMEOUT, response).await.ok()?.ok()?;
        self.timing().record_answer(node, sent_at, Duration::from_micros(response.fsync_us));
        Some(response)
    }

    async fn await_probe(
        &self,
        node: NodeId,
        clock: &dyn Clock,
        answer: impl Future<Output = Option<ExchangeResponse>>,
    ) {
        let (probes, sent_at) = (self.probes(), clock.monotonic());
        // No margin, because half of the wait may go into the clock's offset.
        let timeout = PROBE_TIMEOUT + probes.timing.last_round_trip(node);
        let (response, now) = (tokio::time::timeout(timeout, answer).await.ok().flatten(), clock.monotonic());
        if response.is_none() {
            probes.timing.record_missed_probe(node);
        }
        let wall_ms = response.and_then(|response| response_result(response).ok()).map(|response| response.wall_ms);
        self.0.read().links.lock().record(node, now, wall_ms.map(|_| now.saturating_sub(sent_at)));
        let is_newest = probes.of(node).is_none_or(|last| last.at <= sent_at);
        if let Some(wall_ms) = wall_ms.filter(|_| is_newest) {
            // Assume that the remote clock was read halfway through the round trip.
            let read_at = (sent_at + now) / 2;
            // An older release reports no clock, which reads as 0.
            let ahead_ms = (wall_ms != 0).then(|| wall_ms - read_at.as_millis() as i64);
            probes.record(node, PeerProbe { at: sent_at, ahead_ms });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;
    use crate::peers::simulated_grpc as grpc;
    use metrolith_env::SystemClock;
    use metrolith_formats::proto::v1::ResponsePayload;

    const NODE: NodeId = NodeId(1);

    /// Runs the prober's `ticks`, and returns the number of probes.
    fn run(probes: &PeerProbes, ticks: Range<u32>, answers: bool, max_age: Duration) -> usize {
        let mut sent = 0;
        for at in ticks.map(|tick| PROBE_INTERVAL * tick).filter(|at| probes.begin_probe(NODE, *at, max_age)) {
            sent += 1;
            if answers {
                probes.record(NODE, PeerProbe { at, ahead_ms: None });
            }
        }
        sent
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_refusal_is_measured_and_distance_is_no_silence() {
        const ROUND_TRIP: Duration = Duration::from_millis(700);
        let peers = Peers::simulated(Arc::new(|_, _| {
            Box::pin(async {
                tokio::time::sleep(ROUND_TRIP).await;
                let payload = Some(ResponsePayload::Refusal("starting".into()));
                Ok(grpc::response(&ExchangeResponse { payload, fsync_us: 50_000, ..ExchangeResponse::default() }))
            })
        }));
        peers.probe_patiently(NODE, &SystemClock::default()).await;
        assert_eq!(peers.timing().commit_time().as_millis(), 800);
        assert_eq!((peers.probes().of(NODE), peers.timing().is_silent(NODE)), (None, false));
        peers.probes().record(NODE, PeerProbe { at: Duration::ZERO, ahead_ms: None });
        assert_eq!(peers.probes().silence(NODE, ROUND_TRIP * 3), Some(ROUND_TRIP));
    }

    #[test]
    fn a_node_is_probed_only_while_it_matters_or_is_silent() {
        let probes = PeerProbes::default();
        let silence = |tick: u32| probes.silence(NODE, PROBE_INTERVAL * tick);
        assert_eq!(silence(0), None);
        assert_eq!(run(&probes, 0..100, true, Duration::MAX), 1);
        assert_eq!(silence(100), Some(Duration::ZERO), "it is presumed alive");
        assert_eq!(run(&probes, 100..200, true, Duration::MAX), 20);
        assert_eq!(run(&probes, 200..300, true, PROBE_INTERVAL * 3), 25);
        assert_eq!(silence(300), Some(Duration::ZERO));
        assert_eq!(run(&probes, 300..400, false, Duration::MAX), 100);
        assert_eq!(silence(400), Some(PROBE_INTERVAL * 101), "the time without probes does not count");
    }

    #[test]
    fn a_followed_node_is_probed_each_second_until_it_is_silent() {
        let probes = PeerProbes::default();
        probes.record(NODE, PeerProbe { at: Duration::ZERO, ahead_ms: None });
        let tick = |n: u32| {
            let silence = probes.follow(NODE, PROBE_INTERVAL * n).unwrap();
            (silence.as_millis(), probes.begin_probe(NODE, PROBE_INTERVAL * n, Duration::MAX))
        };
        assert_eq!(
            [1, 2, 3, 4, 5, 6].map(tick),
            [(250, false), (0, false), (0, false), (0, true), (500, true), (750, true)]
        );
    }
}
