//! Detects a wrong clock in a single-node cluster by comparing it with the senders' timestamps.
//!
//! *Invariants:* a single sender is no evidence, because its own clock may be wrong. Senders are identified by address.
//!
//! *Not here:* comparing clocks between nodes (`node::clocks`), acting on the result (`pipeline`, `backfill`).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;

use metrolith_env::CLOCK_TOLERANCE_MS;

/// How long a sender's last request is taken into account.
const OBSERVATION_TTL: Duration = Duration::from_secs(300);
const MAX_SENDERS: usize = 1000;
/// Smaller offsets, ahead or behind, are ignored: senders batch their samples and catch up after delays.
const MIN_AHEAD_MS: i64 = 60_000;
const MIN_BEHIND_MS: i64 = 600_000;

/// Minimum interval between warnings that a single sender is ahead.
const WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// The newest sample of each sender, and the time of the last warning.
#[derive(Debug, Default)]
pub struct SenderClocks(Mutex<BTreeMap<IpAddr, SenderObservation>>, Mutex<Option<Duration>>);

/// The latest observation of one sender.
#[derive(Debug, Clone, Copy)]
struct SenderObservation {
    at: Duration,
    /// How far the newest sample of its last request was ahead of the local clock, milliseconds.
    ahead_ms: i64,
    /// The newest timestamp that the sender has sent since it was last silent for `OBSERVATION_TTL`, milliseconds.
    newest: i64,
}

/// A clock offset on which all senders agree, which suggests that the local clock is wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SenderClockSkew {
    /// The number of recent senders.
    pub senders: usize,
    /// How far the senders are ahead of the local clock, milliseconds.
    pub ahead_ms: i64,
}

impl SenderClocks {
    /// Records a request's newest timestamp and its offset from the local clock. `now` is monotonic time.
    pub fn record(&self, sender: IpAddr, (newest, ahead_ms): (i64, i64), now: Duration) {
        let mut senders = self.0.lock();
        let is_fresh = |observation: &SenderObservation| now.saturating_sub(observation.at) < OBSERVATION_TTL;
        if senders.len() >= MAX_SENDERS && !senders.contains_key(&sender) {
            senders.retain(|_, observation| is_fresh(observation));
            if senders.len() >= MAX_SENDERS {
                return;
            }
        }
        let previous_newest = senders
            .get(&sender)
            .filter(|observation| is_fresh(observation))
            .map_or(i64::MIN, |observation| observation.newest);
        senders.insert(sender, SenderObservation { at: now, ahead_ms, newest: newest.max(previous_newest) });
    }

    /// Logs a rate-limited warning that a sender's samples are too new. Either clock may be the wrong one.
    pub fn warn_too_new(&self, sender: IpAddr, ahead_ms: i64, now: Duration) {
        let mut last = self.1.lock();
        if last.is_none_or(|last| now.saturating_sub(last) >= WARNING_INTERVAL) {
            *last = Some(now);
            let ahead_s = ahead_ms / 1000;
            tracing::warn!(%sender, ahead_s, "samples rejected as too new: check the local and sender clocks");
        }
    }

    /// The newest timestamp recently received from any sender, milliseconds.
    pub fn newest(&self, now: Duration) -> Option<i64> {
        let senders = self.0.lock();
        senders
            .values()
            .filter(|observation| now.saturating_sub(observation.at) < OBSERVATION_TTL)
            .map(|observation| observation.newest)
            .max()
    }

    /// Returns the skew if there are at least two recent senders and all are off by about the same, large amount.
    pub fn skew(&self, now: Duration) -> Option<SenderClockSkew> {
        let senders = self.0.lock();
        let fresh = senders.values().filter(|observation| now.saturating_sub(observation.at) < OBSERVATION_TTL);
        let ahead: Vec<i64> = fresh.map(|observation| observation.ahead_ms).collect();
        let (min, max) = (ahead.iter().min().copied()?, ahead.iter().max().copied()?);
        let agree = ahead.len() > 1 && max.saturating_sub(min) <= 2 * CLOCK_TOLERANCE_MS;
        (agree && (min > MIN_AHEAD_MS || max < -MIN_BEHIND_MS))
            .then_some(SenderClockSkew { senders: ahead.len(), ahead_ms: min.midpoint(max) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(1000);
    const HOUR: i64 = 3_600_000;

    fn skew(ahead: &[i64]) -> Option<i64> {
        let clocks = SenderClocks::default();
        for (host, ahead_ms) in (1..).zip(ahead) {
            clocks.record(IpAddr::from([10, 0, 0, host]), (0, *ahead_ms), NOW);
        }
        clocks.skew(NOW).map(|skew| skew.ahead_ms)
    }

    #[test]
    fn skew_is_detected_only_if_several_senders_agree() {
        assert_eq!(skew(&[8 * HOUR, 8 * HOUR - 10_000]), Some(8 * HOUR - 5_000));
        assert_eq!(skew(&[-8 * HOUR, -8 * HOUR]), Some(-8 * HOUR));
        assert_eq!(skew(&[8 * HOUR]), None, "a single sender's clock may be the wrong one");
        assert_eq!(skew(&[8 * HOUR, 0]), None);
        assert_eq!(skew(&[8 * HOUR, 8 * HOUR, 0]), None);
        assert_eq!(skew(&[8 * HOUR, 7 * HOUR]), None, "they do not agree");
        assert_eq!(skew(&[-30_000, -35_000]), None, "small delays are normal");
    }

    #[test]
    fn observations_of_idle_senders_expire() {
        let clocks = SenderClocks::default();
        for host in [1, 2] {
            clocks.record(IpAddr::from([10, 0, 0, host]), (i64::from(host), HOUR), NOW * u32::from(host));
        }
        assert!(clocks.skew(NOW).is_some() && clocks.skew(NOW * 2).is_none());
        assert_eq!([1, 2, 3].map(|n| clocks.newest(NOW * n)), [Some(2), Some(2), None]);
        clocks.record(IpAddr::from([10, 0, 0, 2]), (1, 0), NOW * 2);
        assert_eq!(clocks.newest(NOW * 2), Some(2), "earlier requests count too");
    }
}
