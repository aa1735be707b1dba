//! A quota coordinator's counts of one tenant's groups of series, and its decisions.
//!
//! *Terms:* a metric's *growth* is its new series of the last minutes. It *explodes* if as much again would not fit
//! into the tenant's limit. It is then kept out of the *reserve*, the last part of that limit.
//!
//! *Invariants:* a count is the last poll plus the grants since, so a limit holds for concurrent requests. A metric that
//! keeps being refused keeps its growth. The nodes that ask remember it too, and tell a new coordinator.
//!
//! *Not here:* polls and requests (`group_quota`).

use std::collections::BTreeMap;
use std::time::Duration;

use crate::model::METRIC_NAME;
use crate::model::labels::LabelIter;
use crate::proto::v1::{GroupReply, SeriesGroup};

/// The key of the group of all series.
pub(super) const TENANT: &str = "";
/// How old a count may be for a refusal, and for a grant.
const MAX_AGES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// Granted series are in the heads after this time.
const APPLY_TIME: Duration = Duration::from_secs(2);
const HALF_LIFE: Duration = Duration::from_secs(300);
/// Less growth than this, or than a hundredth of the limit, is no explosion.
const MIN_GROWTH: u64 = 100;
/// The reserve is at most so many times the other metrics' series, so a tenant with one metric has its whole limit.
const RESERVE_PER_OTHER: u64 = 100;
/// A metric that is not the fastest is kept out of the reserve divided by this.
const RUNNER_UP_DIVISOR: u64 = 10;
const MAX_GROUPS: usize = 100_000;
/// What the reserve is for.
const EXEMPT: [&str; 3] = ["up", "ALERTS", "ALERTS_FOR_STATE"];

#[derive(Default)]
struct Count {
    series: u64,
    polled_at: Option<Duration>,
    recent_grants: Vec<(Duration, u64)>,
    granted_since_poll: u64,
    growth: f64,
    asked_at: Duration,
    is_exploding: bool,
}

impl Count {
    fn growth(&self, now: Duration) -> f64 {
        let age = now.saturating_sub(self.asked_at + if self.is_exploding { HALF_LIFE } else { Duration::ZERO });
        self.growth * 0.5f64.powf(age.div_duration_f64(HALF_LIFE))
    }

    fn grant(&mut self, reply: &GroupReply, now: Duration) {
        self.recent_grants.retain(|(at, _)| now.saturating_sub(*at) < APPLY_TIME);
        self.recent_grants.push((now, reply.series));
        self.series += reply.series;
        self.granted_since_poll += reply.series;
        (self.growth, self.asked_at, self.is_exploding) =
            (self.growth(now) + reply.series as f64, now, reply.is_exploding);
    }
}

/// The tenant's limit and its reserve, in series.
#[derive(Clone, Copy)]
pub(super) struct Room {
    pub limit: u64,
    pub reserve: u64,
}

impl Room {
    fn min_growth(self) -> u64 {
        MIN_GROWTH.max(self.limit / 100)
    }
}

/// The metric whose series a group is.
pub(super) fn metric_of(key: &str) -> Option<&str> {
    let mut labels = LabelIter::over(key);
    labels.next().filter(|(name, _)| *name == METRIC_NAME && labels.rest().is_empty()).map(|(_, value)| value)
}

#[derive(Default)]
pub(super) struct GroupLedger {
    counts: BTreeMap<String, Count>,
    /// The key of the metric that was last seen to grow fastest.
    fastest: String,
}

impl GroupLedger {
    /// Forgets idle groups, and returns whether any are left.
    pub(super) fn sweep(&mut self, now: Duration) -> bool {
        self.counts.retain(|_, count| {
            now.saturating_sub(count.asked_at.max(count.polled_at.unwrap_or_default())) < 4 * HALF_LIFE
        });
        !self.counts.is_empty()
    }

    fn series(&self, key: &str) -> u64 {
        self.counts.get(key).map_or(0, |count| count.series)
    }

    pub(super) fn growth(&self, key: &str, now: Duration) -> u64 {
        self.counts.get(key).map_or(0, |count| count.growth(now).round() as u64)
    }

    fn is_suspect(&self, group: &SeriesGroup, room: Room, now: Duration) -> bool {
        room.reserve > 0
            && metric_of(&group.key).is_some_and(|metric| !EXEMPT.contains(&metric))
            && self.growth(&group.key, now) + group.wanted > room.min_growth()
    }

    /// The keys that must be polled before a decision.
    pub(super) fn stale(&self, groups: &[SeriesGroup], room: Room, now: Duration) -> Vec<String> {
        let mut needed = BTreeMap::new();
        // A poll misses the series in flight that needed no grant, and a burst can reach the reserve before the next.
        let is_burst = self.counts.get(TENANT).is_some_and(|count| count.granted_since_poll > room.min_growth());
        let tenant_age = if is_burst { Duration::ZERO } else { MAX_AGES.0 };
        for group in groups {
            if self.is_suspect(group, room, now) {
                needed.extend([(TENANT, tenant_age), (&group.key, MAX_AGES.0)]);
            } else if group.limit > 0 {
                needed.insert(
                    &group.key,
                    if self.series(&group.key) + group.wanted > group.limit { MAX_AGES.0 } else { MAX_AGES.1 },
                );
            }
        }
        needed.retain(|key, max_age| {
            self.counts.get(*key).and_then(|count| count.polled_at).is_none_or(|at| now >= at + *max_age)
        });
        needed.into_keys().map(str::to_owned).collect()
    }

    /// Records a poll that began at `at`, and may or may not have seen the latest grants.
    pub(super) fn record(&mut self, key: String, polled: u64, at: Duration) {
        let count = self.counts.entry(key).or_default();
        let recent = count.recent_grants.iter().filter(|(granted_at, _)| *granted_at + APPLY_TIME > at);
        count.series = count.series.clamp(polled, polled + recent.map(|(_, series)| series).sum::<u64>());
        (count.polled_at, count.granted_since_poll) = (Some(at), 0);
    }

    /// Takes over what another node knows of a group's growth.
    pub(super) fn learn(&mut self, key: &str, growth: u64, now: Duration) {
        if growth > self.growth(key, now).max(MIN_GROWTH) {
            let count = self.counts.entry(key.to_owned()).or_default();
            (count.growth, count.asked_at) = (growth as f64, now);
        }
    }

    pub(super) fn decide(&mut self, groups: &[SeriesGroup], room: Room, now: Duration) -> Vec<GroupReply> {
        // The slower metrics of a request take their room first.
        let mut order = Vec::from_iter(groups.iter().enumerate());
        order.sort_by_cached_key(|(_, group)| self.growth(&group.key, now) + group.wanted);
        let mut replies = vec![GroupReply::default(); groups.len()];
        for (at, group @ SeriesGroup { key, wanted, limit, .. }) in order {
            let allowed = if *limit == 0 { *wanted } else { limit.saturating_sub(self.series(key)).min(*wanted) };
            let series = if self.is_suspect(group, room, now) {
                self.outside_reserve(group, room, now).min(allowed)
            } else {
                allowed
            };
            replies[at] = GroupReply {
                series,
                is_exploding: series < allowed,
                growth: self.growth(key, now) + series,
                ..GroupReply::default()
            };
            for key in [key.as_str()].into_iter().chain(metric_of(key).map(|_| TENANT)) {
                self.counts.entry(key.to_owned()).or_default().grant(&replies[at], now);
            }
        }
        if self.counts.len() > MAX_GROUPS {
            self.counts.retain(|_, count| count.growth(now) >= MIN_GROWTH as f64);
        }
        replies
    }

    /// How many more series a metric may have before it both explodes and reaches the reserve.
    fn outside_reserve(&mut self, group: &SeriesGroup, room: Room, now: Duration) -> u64 {
        let (total, growth) = (self.series(TENANT), self.growth(&group.key, now));
        if self.fastest == TENANT || growth + group.wanted > self.growth(&self.fastest, now) {
            self.fastest.clone_from(&group.key);
        }
        let reserve = room.reserve.min(total.saturating_sub(self.series(&group.key)) * RESERVE_PER_OTHER);
        let was_refused = self.counts.get(&group.key).is_some_and(|count| count.is_exploding);
        let reserve = if self.fastest == group.key || was_refused { reserve } else { reserve / RUNNER_UP_DIVISOR };
        if reserve == 0 {
            // The tenant's own limit decides, which is exact.
            return u64::MAX;
        }
        let free = room.limit.saturating_sub(total);
        free.saturating_sub(reserve).max(free.saturating_sub(growth) / 2).max(room.min_growth().saturating_sub(growth))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Labels;

    fn ask(ledger: &mut GroupLedger, metric: &str, wanted: u64, minute: u64) -> u64 {
        let group = SeriesGroup {
            key: Labels::from_pairs([(METRIC_NAME, metric)]).canonical().into(),
            wanted,
            ..SeriesGroup::default()
        };
        ledger.decide(&[group], Room { limit: 100_000, reserve: 20_000 }, Duration::from_secs(60 * minute))[0].series
    }

    #[test]
    fn an_explosion_stays_out_of_the_reserve_for_hours() {
        let ledger = &mut GroupLedger::default();
        assert_eq!(ask(ledger, "old", 30_000, 0), 30_000);
        assert_eq!((60..600).map(|minute| ask(ledger, "bad", 10_000, minute)).sum::<u64>(), 50_000);
        assert_eq!(ask(ledger, "old", 15_000, 600), 15_000);
        assert_eq!(ask(ledger, "second", 9000, 600), 3000);
        assert_eq!(ask(ledger, "up", 2000, 600), 2000);
    }

    #[test]
    fn slow_growth_gets_the_whole_limit() {
        let ledger = &mut GroupLedger::default();
        assert!((0..1000).all(|minute| ask(ledger, "a", 70, minute) + ask(ledger, "b", 30, minute) == 100));
    }

    #[test]
    fn a_burst_is_counted_again_at_once() {
        let (ledger, room) = (&mut GroupLedger::default(), Room { limit: 100_000, reserve: 20_000 });
        let key = Labels::from_pairs([(METRIC_NAME, "bad")]).canonical().into();
        let groups = [SeriesGroup { key, wanted: 5000, ..SeriesGroup::default() }];
        for (granted, is_stale) in [(5000, true), (500, false)] {
            ledger.record(TENANT.into(), 10_000, Duration::ZERO);
            ask(ledger, "bad", granted, 0);
            assert_eq!(ledger.stale(&groups, room, Duration::ZERO).contains(&TENANT.into()), is_stale);
        }
    }
}
