//! Finds the peers whose probes are often slow or lost.
//!
//! *Invariants:* this causes no probe, so it knows only the links that the node depends on.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Peers;
use crate::model::NodeId;

/// Far above a round trip between zones, and below TCP's shortest retransmission timeout.
const SLOW_PROBE: Duration = Duration::from_millis(100);
/// Of the last 16 probes.
const MIN_BAD_PROBES: u32 = 4;
/// A link is forgotten after this long without a probe.
const MAX_AGE: Duration = Duration::from_secs(5);

/// For each peer, the time of its last probe, and one bit per probe that is set if it was slow or lost.
#[derive(Default)]
pub(super) struct Links(BTreeMap<NodeId, (Duration, u16)>);

impl Links {
    /// `round_trip` is `None` without an answer.
    pub(super) fn record(&mut self, node: NodeId, now: Duration, round_trip: Option<Duration>) {
        let (probed_at, history) = self.0.entry(node).or_default();
        (*probed_at, *history) = (now, *history << 1 | u16::from(round_trip.is_none_or(|time| time > SLOW_PROBE)));
    }

    /// The peers whose last three probes were slow or lost.
    pub(super) fn silent(&self, now: Duration) -> Vec<NodeId> {
        let is_silent =
            |(at, history): &(Duration, u16)| now.saturating_sub(*at) < MAX_AGE && history.trailing_ones() >= 3;
        self.0.iter().filter(|(_, link)| is_silent(link)).map(|(node, _)| *node).collect()
    }

    fn slow(&mut self, now: Duration) -> Vec<NodeId> {
        self.0.retain(|_, (probed_at, _)| now.saturating_sub(*probed_at) < MAX_AGE);
        self.0
            .iter()
            .filter(|(_, (_, history))| history.count_ones() >= MIN_BAD_PROBES)
            .map(|(node, _)| *node)
            .collect()
    }
}

impl Peers {
    pub(crate) fn slow_peers(&self, now: Duration) -> Vec<NodeId> {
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
            let round_trips =
                [(probe % 8 > 0).then_some(1), (probe % 3 > 0).then_some(1), Some(150), (probe > 16).then_some(1)];
            for (node, ms) in (1..).zip(round_trips) {
                links.record(NodeId(node), Duration::ZERO, ms.map(Duration::from_millis));
            }
        }
        assert_eq!(links.slow(Duration::ZERO), [NodeId(2), NodeId(3)]);
        assert!(links.slow(MAX_AGE).is_empty());
    }
}
