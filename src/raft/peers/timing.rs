//! Measured round trips, fsync times and queued bytes, and the deadlines that follow from them.
//!
//! *Terms:* a *floor* is a deadline that suits a fast network and fast disks.
//!
//! *Invariants:*
//! - A deadline is its floor plus a bounded allowance, so deadlines of one kind keep the order of their floors.
//! - Only completed probes and fsyncs are measured, and a single slow one is ignored.
//! - Deadlines serve progress only. Nodes measure different times, so they cannot agree on a lease by them.
//!
//! *Not here:* taking the measurements (`probes`, `raft::context`).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use tokio::time::Instant;

use metrolith_model::NodeId;

/// How many times the measured duration a deadline allows.
const MARGIN: u32 = 4;
const SAMPLES: usize = 8;
/// Anything slower is a fault, for which no deadline should wait.
const MAX_ROUND_TRIP: Duration = Duration::from_secs(1);
const MAX_FSYNC: Duration = Duration::from_secs(2);
/// A link that carries less, 128 kbit/s, makes no progress.
const MIN_BYTES_PER_MS: usize = 16;
/// A peer without an answer for so long no longer counts.
const MAX_AGE: Duration = Duration::from_secs(2);
const DISK_IDLE_AFTER: Duration = Duration::from_secs(30);

/// The measurements of one node; clones share them. Without any, each deadline is its floor.
#[derive(Debug, Clone, Default)]
pub struct Timing(Arc<RwLock<Measurements>>);

#[derive(Debug, Default)]
struct Measurements {
    fsync: Estimate,
    synced_at: Option<Instant>,
    peers: BTreeMap<NodeId, PeerMeasurements>,
}

#[derive(Debug, Default)]
struct PeerMeasurements {
    round_trip: Estimate,
    /// When the last probe that counts for `round_trip` ended.
    sampled_at: Option<Instant>,
    answered_at: Option<Instant>,
    /// Whether a probe has failed since the last answer.
    has_missed_probe: bool,
    /// As the peer reports it.
    fsync: Duration,
    /// The size of the requests that await an answer.
    queued_bytes: usize,
}

/// The second longest of the last durations.
#[derive(Debug, Default)]
struct Estimate {
    samples: VecDeque<Duration>,
    value: Duration,
}

/// Counts a request as queued until it is dropped.
pub(super) struct Queued {
    timing: Timing,
    node: NodeId,
    bytes: usize,
}

impl Timing {
    /// The deadline of work that may involve any node and its disk, such as a proposal or a read barrier.
    pub fn deadline(&self, floor: Duration) -> Duration {
        floor + self.commit_time() * MARGIN
    }

    /// The deadline of a small request that `node` answers from memory.
    pub fn reply_deadline(&self, node: NodeId, floor: Duration) -> Duration {
        floor + self.last_round_trip(node) * MARGIN
    }

    /// The deadline of a request of `bytes`, which waits behind all that is queued for `node`. It is meant for a peer
    /// that answers probes: give up earlier if it [is silent](Self::is_silent).
    pub fn transfer_deadline(&self, node: NodeId, floor: Duration, bytes: usize) -> Duration {
        let queued_bytes = self.0.read().peers.get(&node).map_or(0, |peer| peer.queued_bytes);
        self.deadline(floor) + Duration::from_millis(((queued_bytes + bytes) / MIN_BYTES_PER_MS) as u64)
    }

    /// How long a commit takes over the slowest link and disk: a round trip, the running fsync and its own.
    pub fn commit_time(&self) -> Duration {
        self.commit_time_among(|_| true)
    }

    /// Like [`Self::commit_time`], for this node and some of its peers.
    pub(crate) fn commit_time_among(&self, takes_part: impl Fn(NodeId) -> bool) -> Duration {
        let (measured, now) = (self.0.read(), Instant::now());
        let (mut round_trip, mut fsync) = (Duration::ZERO, measured.fsync(now));
        for (_, peer) in measured.peers.iter().filter(|(node, peer)| peer.is_current(now) && takes_part(**node)) {
            (round_trip, fsync) = (round_trip.max(peer.round_trip.value), fsync.max(peer.fsync));
        }
        round_trip + fsync * 2
    }

    /// The round trip to a node; `None` if it has not answered a probe lately.
    pub fn round_trip(&self, node: NodeId) -> Option<Duration> {
        self.0.read().peers.get(&node).filter(|peer| peer.is_current(Instant::now())).map(|peer| peer.round_trip.value)
    }

    /// The round trip to a node when it last answered; zero if it never has.
    pub(super) fn last_round_trip(&self, node: NodeId) -> Duration {
        self.0.read().peers.get(&node).map_or(Duration::ZERO, |peer| peer.round_trip.value)
    }

    /// How long an fsync of this node's log takes.
    pub fn fsync(&self) -> Duration {
        self.0.read().fsync(Instant::now())
    }

    /// Whether a node leaves probes unanswered. The refusal of a starting or stopping node counts as an answer.
    pub(crate) fn is_silent(&self, node: NodeId) -> bool {
        self.0.read().peers.get(&node).is_some_and(|peer| peer.has_missed_probe && !peer.is_current(Instant::now()))
    }

    pub fn record_fsync(&self, took: Duration) {
        let mut measured = self.0.write();
        measured.fsync.add(took.min(MAX_FSYNC));
        measured.synced_at = Some(Instant::now());
    }

    /// Records the answer to a probe, with the fsync time that it reports.
    pub(super) fn record_answer(&self, node: NodeId, sent_at: Instant, fsync: Duration) {
        let (mut measured, now) = (self.0.write(), Instant::now());
        let peer = measured.peers.entry(node).or_default();
        (peer.answered_at, peer.has_missed_probe, peer.fsync) = (Some(now), false, fsync.min(MAX_FSYNC));
        // One stall delays all probes that are under way, and must count once.
        if Some(sent_at) >= peer.sampled_at {
            peer.sampled_at = Some(now);
            peer.round_trip.add((now - sent_at).min(MAX_ROUND_TRIP));
        }
    }

    pub(super) fn record_missed_probe(&self, node: NodeId) {
        self.0.write().peers.entry(node).or_default().has_missed_probe = true;
    }

    pub(super) fn enqueue(self, node: NodeId, bytes: usize) -> Queued {
        self.0.write().peers.entry(node).or_default().queued_bytes += bytes;
        Queued { timing: self, node, bytes }
    }

    /// Forgets removed nodes.
    pub(super) fn retain(&self, is_member: impl Fn(NodeId) -> bool) {
        self.0.write().peers.retain(|node, peer| peer.queued_bytes > 0 || is_member(*node));
    }
}

impl Measurements {
    /// An idle disk gives no samples that would displace those of a bad moment, so its best one counts.
    fn fsync(&self, now: Instant) -> Duration {
        let is_idle = self.synced_at.is_some_and(|at| now.saturating_duration_since(at) >= DISK_IDLE_AFTER);
        if is_idle { self.fsync.samples.iter().copied().min().unwrap_or_default() } else { self.fsync.value }
    }
}

impl PeerMeasurements {
    fn is_current(&self, now: Instant) -> bool {
        self.answered_at.is_some_and(|at| now.saturating_duration_since(at) < MAX_AGE)
    }
}

impl Estimate {
    fn add(&mut self, took: Duration) {
        self.samples.truncate(SAMPLES - 1);
        self.samples.push_front(took);
        let (mut longest, mut second) = (None, None);
        for sample in self.samples.iter().copied().map(Some) {
            (longest, second) = (sample.max(longest), sample.min(longest).max(second));
        }
        self.value = second.unwrap_or(took);
    }
}

impl Drop for Queued {
    fn drop(&mut self) {
        if let Some(peer) = self.timing.0.write().peers.get_mut(&self.node) {
            peer.queued_bytes -= self.bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const NODE: NodeId = NodeId(1);
    const FLOOR: Duration = Duration::from_secs(1);

    /// Answers `count` probes at once.
    async fn answer(timing: &Timing, count: usize, round_trip_ms: u64, fsync_ms: u64) {
        let sent_at = Instant::now();
        advance(Duration::from_millis(round_trip_ms)).await;
        (0..count).for_each(|_| timing.record_answer(NODE, sent_at, Duration::from_millis(fsync_ms)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_disk_counts_and_one_slow_fsync_does_not() {
        let timing = Timing::default();
        assert_eq!(timing.deadline(FLOOR), FLOOR);
        for (took_ms, times, expected_ms) in [(5, 1, 5), (900, 1, 5), (800, 1, 800), (5, 7, 5), (60_000, 2, 2000)] {
            (0..times).for_each(|_| timing.record_fsync(Duration::from_millis(took_ms)));
            assert_eq!(timing.fsync().as_millis(), expected_ms);
        }
        advance(DISK_IDLE_AFTER).await;
        assert_eq!(timing.fsync().as_millis(), 5);
    }

    #[tokio::test(start_paused = true)]
    async fn a_far_peer_counts_and_a_stalled_or_dead_one_does_not() {
        let timing = Timing::default();
        answer(&timing, 1, 1, 0).await;
        answer(&timing, 8, 3000, 0).await;
        assert_eq!(timing.deadline(FLOOR).as_millis(), 1004);
        answer(&timing, 1, 400, 100).await;
        assert_eq!([timing.reply_deadline(NODE, FLOOR).as_millis(), timing.deadline(FLOOR).as_millis()], [2600, 3400]);
        assert_eq!(timing.commit_time_among(|node| node != NODE), Duration::ZERO);
        advance(MAX_AGE).await;
        assert_eq!((timing.deadline(FLOOR), timing.round_trip(NODE)), (FLOOR, None));
        assert!(!timing.is_silent(NODE), "it was not asked");
        timing.record_missed_probe(NODE);
        assert!(timing.is_silent(NODE));
    }

    #[test]
    fn a_transfer_has_time_for_the_bytes_before_it() {
        let timing = Timing::default();
        let queued = timing.clone().enqueue(NODE, 160_000);
        assert_eq!(timing.transfer_deadline(NODE, FLOOR, 16_000).as_secs(), 12);
        drop(queued);
        assert_eq!(timing.transfer_deadline(NODE, FLOOR, 16_000).as_secs(), 2);
    }
}
