//! Finds the peers whose probes are often slow or lost.
//!
//! *Invariants:* this causes no probe, so it knows only the links that the node depends on.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Peers;
use metrolith_model::NodeId;

/// A probe is slow if it takes this much longer than usual, which is below TCP's shortest retransmission timeout.
const SLOW_PROBE: Duration = Duration::from_millis(100);
/// Of the last 16 probes.
const MIN_BAD_PROBES: u32 = 4;
/// A link is forgotten after this long without a probe.
const MAX_AGE: Duration = Duration::from_secs(5);
/// The longest round trip that distance explains.
const MAX_USUAL: Duration = Duration::from_millis(400);
/// Per probe. A route that has become 100 ms longer is usual after some 4,000 probes.
const USUAL_GROWTH: Duration = Duration::from_micros(25);

#[derive(Default)]
pub(super) struct Links(BTreeMap<NodeId, Link>);

struct Link {
    probed_at: Duration,
    /// One bit per probe, which is set if it was slow or lost.
    history: u16,
    /// About the shortest round trip.
    usual: Duration,
}

impl Links {
    /// `round_trip` is `None` without an answer.
    pub(super) fn record(&mut self, node: NodeId, now: Duration, round_trip: Option<Duration>) {
        let link = self.0.entry(node).or_insert(Link { probed_at: now, history: 0, usual: MAX_USUAL });
        link.usual = round_trip.map_or(link.usual, |time| time.min(link.usual + USUAL_GROWTH).min(MAX_USUAL));
        let is_bad = round_trip.is_none_or(|time| time > link.usual + SLOW_PROBE);
        (link.probed_at, link.history) = (now, link.history << 1 | u16::from(is_bad));
    }

    /// The peers whose last three probes were slow or lost.
    pub(super) fn silent(&self, now: Duration) -> Vec<NodeId> {
        let is_silent = |link: &Link| now.saturating_sub(link.probed_at) < MAX_AGE && link.history.trailing_ones() >= 3;
        self.0.iter().filter(|(_, link)| is_silent(link)).map(|(node, _)| *node).collect()
    }

    fn slow(&mut self, now: Duration) -> Vec<NodeId> {
        self.0.retain(|_, link| now.saturating_sub(link.probed_at) < MAX_AGE);
        self.0.iter().filter(|(_, link)| link.history.count_ones() >= MIN_BAD_PROBES).map(|(node, _)| *node).collect()
    }
}

impl Peers {
    pub fn slow_peers(&self, now: Duration) -> Vec<NodeId> {
        let registry = self.0.read();
        let slow = registry.links.lock().slow(now);
        slow.into_iter().chain(registry.relays.keys().copied()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_slow_if_a_quarter_of_its_recent_probes_are() {
        let mut links = Links::default();
        for probe in 0..32 {
            let round_trips = [
                (probe % 8 > 0).then_some(1),
                (probe % 3 > 0).then_some(1),
                Some(if probe == 0 { 1 } else { 150 }),
                (probe > 16).then_some(1),
                Some(400),
                Some(600),
            ];
            for (node, ms) in (1..).zip(round_trips) {
                links.record(NodeId(node), Duration::ZERO, ms.map(Duration::from_millis));
            }
        }
        assert_eq!(links.slow(Duration::ZERO), [NodeId(2), NodeId(3), NodeId(6)]);
        assert!(links.slow(MAX_AGE).is_empty());
    }
}
