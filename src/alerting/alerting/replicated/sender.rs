//! Estimates from the requests of a remote-write sender up to which time its samples have arrived.
//!
//! *Terms:*
//! - *lag*: the age of a request's oldest sample when it is stored.
//! - *advance*: from the sender's newest timestamp to the oldest one of its next request. Parallel shards and slow
//!   scrapes make it negative.
//! - *watermark*: the newest timestamp plus the smallest recent advance. No older sample is expected.
//! - *scraper*: a program that is known to send continuously, such as Prometheus.
//!
//! *Invariants:* only arrivals move the watermark, so it stands still while a sender stalls. [`Sender::observe`] is part
//! of `apply`: changing its effect needs a protocol level.
//!
//! *Not here:* the senders of all tenants (`arrivals`), measuring and waiting (`waits`).

use crate::alerting::messages::{Arrival, Sender, SenderPeriod};
use crate::ingest::lag::MAX_LAG_MS;

/// Extremes are remembered for one to two periods, so that they include every target's scrape.
const PERIOD_MS: i64 = 3 * 60_000;
/// Allows for a little more than the extremes seen so far.
const MARGIN_MS: i64 = 500;
/// A sender's first requests may hold a backlog, and are not measured.
const FIRST_BURST_MS: i64 = 2000;

/// Prometheus' default scrape interval, after which a new scraper has shown its slowest target.
const WARM_UP_MS: i64 = 60_000;
/// The lag that is assumed until then: Prometheus' default scrape timeout plus its batch deadline.
const WARM_UP_LAG_MS: i64 = 15_000;

/// Any other sender may never write again. Rules wait for it after [`LATE_ARRIVALS`] in a row with this lag.
const LATE_MS: i64 = 1000;
const LATE_ARRIVALS: u32 = 2;

/// Prometheus' default batch deadline.
const BATCH_DEADLINE_MS: i64 = 5000;
/// A sender has stalled if its silence and its lag are both longer than usual by this.
const STALL_MS: i64 = 2000;
/// After a stall the shards of a Prometheus resume one by one, each after a backoff of up to 5 s.
const RESUME_MS: i64 = 6000;

impl Arrival {
    pub(in crate::alerting) fn merge(&mut self, other: Self) {
        self.at_ms = self.at_ms.max(other.at_ms);
        self.oldest_ms = self.oldest_ms.min(other.oldest_ms);
        self.newest_ms = self.newest_ms.max(other.newest_ms);
        self.lag_ms = self.lag_ms.max(other.lag_ms);
    }
}

impl Sender {
    pub(in crate::alerting) fn new(is_scraper: bool, first: Arrival) -> Self {
        let Arrival { at_ms, newest_ms, .. } = first;
        Self { is_scraper, first_arrival_ms: at_ms, last_arrival_ms: at_ms, newest_ms, ..Self::default() }
    }

    pub(in crate::alerting) fn observe(&mut self, arrival: Arrival) {
        if self.is_outdated(arrival.at_ms) {
            *self = Self::new(self.is_scraper, arrival);
        }
        let ends_stall = self.ends_stall(arrival);
        // The backlog of a single stall must not prolong later waits. Frequent stalls are the sender's habit.
        let is_habit = ends_stall && arrival.at_ms - self.resumed_ms < MAX_LAG_MS;
        if ends_stall {
            (self.resumed_ms, self.stalled_watermark_ms) = (arrival.at_ms, self.watermark_ms());
        }
        let is_backlog = arrival.at_ms < self.first_arrival_ms + FIRST_BURST_MS
            || (self.is_resuming(arrival.at_ms) && arrival.oldest_ms > self.stalled_watermark_ms);
        if is_habit || !is_backlog {
            self.measure(arrival);
        }
        self.last_arrival_ms = self.last_arrival_ms.max(arrival.at_ms);
        self.newest_ms = self.newest_ms.max(arrival.newest_ms);
    }

    fn measure(&mut self, arrival: Arrival) {
        let Arrival { at_ms, oldest_ms, newest_ms, lag_ms } = arrival;
        let advance_ms = oldest_ms - self.newest_ms;
        if let Some(period) = self.periods.first_mut().filter(|period| at_ms < period.start_ms + PERIOD_MS) {
            period.max_lag_ms = period.max_lag_ms.max(lag_ms);
            period.min_advance_ms = period.min_advance_ms.min(advance_ms);
        } else {
            self.periods.truncate(1);
            self.periods.insert(0, SenderPeriod { start_ms: at_ms, max_lag_ms: lag_ms, min_advance_ms: advance_ms });
        }
        if self.late_arrivals < LATE_ARRIVALS && newest_ms > self.newest_ms {
            self.late_arrivals = if lag_ms >= LATE_MS { self.late_arrivals + 1 } else { 0 };
        }
    }

    fn ends_stall(&self, arrival: Arrival) -> bool {
        let silence_ms = arrival.at_ms - self.last_arrival_ms;
        self.is_awaited()
            && !self.periods.is_empty()
            && !self.is_resuming(arrival.at_ms)
            && silence_ms > self.lag_ms().min(BATCH_DEADLINE_MS) + STALL_MS
            && arrival.lag_ms > self.lag_ms() + STALL_MS
    }

    /// Whether the backlog of the cluster's own outage, which ended at `resumed_ms`, would pass for this sender's lag.
    pub(in crate::alerting) fn is_misled_by(&self, arrival: Arrival, resumed_ms: i64) -> bool {
        let mut after = self.clone();
        after.observe(arrival);
        // Shards elect their leaders and senders end their backoff some time after a start.
        let is_backlog = self.first_arrival_ms < resumed_ms && arrival.oldest_ms < resumed_ms + MAX_LAG_MS / 2;
        is_backlog && after.lag_ms() > self.lag_ms() + STALL_MS
    }

    /// The arrival with its newest timestamp, but as if it had not been delayed.
    pub(in crate::alerting) fn at_usual_lag(&self, arrival: Arrival) -> Arrival {
        Arrival { lag_ms: self.lag_ms(), oldest_ms: arrival.oldest_ms.max(self.newest_ms), ..arrival }
    }

    fn is_resuming(&self, now_ms: i64) -> bool {
        (now_ms - self.resumed_ms).abs() < RESUME_MS
    }

    /// Whether the measurements are too old to be used, or date from before the clock was set back.
    pub(in crate::alerting) fn is_outdated(&self, now_ms: i64) -> bool {
        !(-MAX_LAG_MS..2 * PERIOD_MS).contains(&(now_ms - self.last_arrival_ms))
    }

    /// Whether the arrivals on all nodes together may show that rules should wait for this sender.
    pub(in crate::alerting) fn may_be_awaited(&self) -> bool {
        self.is_scraper || self.late_arrivals > 0
    }

    fn is_awaited(&self) -> bool {
        self.is_scraper || (self.late_arrivals >= LATE_ARRIVALS && self.lag_ms() >= LATE_MS)
    }

    fn lag_ms(&self) -> i64 {
        self.periods.iter().map(|period| period.max_lag_ms).max().unwrap_or(0)
    }

    fn watermark_ms(&self) -> i64 {
        self.newest_ms + self.periods.iter().map(|period| period.min_advance_ms).min().unwrap_or(0) - MARGIN_MS
    }

    /// How far before `now_ms` the sender's samples are complete, up to [`MAX_LAG_MS`]. It is 0 once the sender is
    /// overdue by that much.
    pub(in crate::alerting) fn wait_ms(&self, now_ms: i64) -> i64 {
        let watermark_ms = if self.is_resuming(now_ms) { self.stalled_watermark_ms } else { self.watermark_ms() };
        if now_ms > self.deadline_ms(watermark_ms) || !self.is_awaited() {
            return 0;
        }
        let is_warming_up = self.is_scraper && now_ms < self.first_arrival_ms + WARM_UP_MS;
        let lag_ms = (self.lag_ms() + MARGIN_MS).max(if is_warming_up { WARM_UP_LAG_MS } else { 0 });
        lag_ms.max(now_ms - watermark_ms).min(MAX_LAG_MS)
    }

    /// The wait without the allowances after a stall or a start, which a crash loop would renew for ever.
    pub(in crate::alerting) fn bare_wait_ms(&self, now_ms: i64) -> i64 {
        self.wait_ms(now_ms).min((now_ms - self.watermark_ms()).max(MARGIN_MS))
    }

    /// The wait of a group that reads these `jobs`. Only a sample of the requests shows the sender's jobs, so other
    /// groups still allow for its usual lag, but not for a stall.
    pub(in crate::alerting) fn wait_for_jobs_ms(&self, jobs: u64, now_ms: i64) -> i64 {
        let is_read = self.jobs == 0 || self.jobs & jobs != 0;
        self.wait_ms(now_ms).min(if is_read { MAX_LAG_MS } else { (self.lag_ms() + MARGIN_MS).min(WARM_UP_LAG_MS) })
    }

    /// Like [`Self::wait_ms`], but where that drops at once, this falls by a second per second.
    pub(in crate::alerting) fn fading_wait_ms(&self, now_ms: i64) -> i64 {
        let resumed_ms = self.resumed_ms + RESUME_MS;
        let drops = [
            (self.first_arrival_ms + WARM_UP_MS, if self.is_scraper { WARM_UP_LAG_MS } else { 0 }),
            (resumed_ms, (resumed_ms - self.stalled_watermark_ms).min(MAX_LAG_MS)),
            (self.deadline_ms(self.watermark_ms()), MAX_LAG_MS),
        ];
        let past = drops.into_iter().filter(|(at_ms, _)| self.is_awaited() && *at_ms <= now_ms);
        past.map(|(at_ms, wait_ms)| wait_ms - (now_ms - at_ms)).fold(self.wait_ms(now_ms), i64::max)
    }

    /// The time after which the sender counts as stopped.
    fn deadline_ms(&self, watermark_ms: i64) -> i64 {
        watermark_ms.max(self.last_arrival_ms) + MAX_LAG_MS
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    fn ms(second: i64) -> i64 {
        (1_700_000_000 + second) * 1000
    }

    fn arrival(at: i64, oldest: i64, newest: i64) -> Arrival {
        Arrival { at_ms: ms(at), oldest_ms: ms(oldest), newest_ms: ms(newest), lag_ms: ms(at) - ms(oldest) }
    }

    #[test]
    fn the_backlogs_of_a_crash_loop_are_no_habit_of_the_sender() {
        let mut sender = Sender::new(true, arrival(0, 0, 0));
        (1..=100).for_each(|at| sender.observe(arrival(at, at, at)));
        assert!(!sender.is_misled_by(arrival(115, 101, 115), ms(114)), "a first backlog counts as a stall");
        sender.observe(arrival(115, 101, 115));
        assert!(sender.is_misled_by(arrival(135, 116, 135), ms(134)));
        assert!(!sender.is_misled_by(arrival(135, 116, 135), ms(80)), "the sender has stalled by itself");
    }

    #[test]
    fn in_a_crash_loop_rules_follow_each_backlog_and_never_overtake_it() {
        let mut sender = Sender::new(true, arrival(0, 0, 0));
        (1..=100).for_each(|at| sender.observe(arrival(at, at, at)));
        for at in [120, 140, 160, 180] {
            assert_eq!(sender.bare_wait_ms(ms(at)), 19_500);
            sender.observe(sender.at_usual_lag(arrival(at, at - 19, at)));
            assert_eq!((sender.bare_wait_ms(ms(at)), sender.lag_ms()), (MARGIN_MS, 0));
        }
    }

    /// Simulates ten minutes of a Prometheus whose three shards each send every 5 s, except during `stall`. A target is
    /// the offset and the duration of its scrapes, which are 15 s apart. Checks that no sample arrives for a time that
    /// was called complete, and returns the wait at each second.
    fn waits(targets: &[(i64, i64)], stall: Range<i64>) -> Vec<i64> {
        let mut queues: [Vec<i64>; 3] = Default::default();
        let (mut sender, mut complete_ms, mut waits) = (None::<Sender>, 0, Vec::new());
        for now in 0..600_i64 {
            for (phase, queue) in [0, 1, 3].into_iter().zip(&mut queues) {
                let scraped = targets.iter().filter(|(offset, duration)| (now - duration) % 15 == *offset);
                queue.extend(scraped.map(|(_, duration)| now - duration));
                if now % 5 == phase && !stall.contains(&now) && !queue.is_empty() {
                    let arrival = arrival(now, *queue.iter().min().unwrap(), *queue.iter().max().unwrap());
                    assert!(arrival.oldest_ms > complete_ms, "{queue:?} arrives at {now}");
                    sender.get_or_insert_with(|| Sender::new(true, arrival)).observe(arrival);
                    queue.clear();
                }
            }
            let wait_ms = sender.as_ref().map_or(MAX_LAG_MS, |sender| sender.wait_ms(ms(now)));
            complete_ms = complete_ms.max(ms(now) - wait_ms);
            waits.push(wait_ms / 1000);
        }
        waits
    }

    fn many_targets() -> Vec<(i64, i64)> {
        (0..15).map(|offset| (offset, 0)).collect()
    }

    #[test]
    fn the_wait_follows_the_lag_and_covers_a_stall() {
        let with_slow_target = [many_targets(), vec![(7, 9)]].concat();
        for (targets, longest) in [(many_targets(), 5), (with_slow_target, 15), (vec![(2, 0)], 19)] {
            for start in 200..215 {
                let waits = waits(&targets, start..start + 20);
                assert!(waits[70..200].iter().chain(&waits[260..]).all(|wait| *wait <= longest), "{start}: {waits:?}");
            }
        }
    }

    #[test]
    fn a_stopped_sender_is_awaited_for_a_minute() {
        let waits = waits(&many_targets(), 200..600);
        assert_eq!((waits.iter().max(), waits[260..].iter().max()), (Some(&60), Some(&0)));
    }

    #[test]
    fn the_fading_wait_does_not_jump_after_a_warm_up_a_stall_or_a_stop() {
        let (mut sender, mut waits) = (Sender::new(true, arrival(0, 0, 0)), Vec::new());
        for now in 1..450 {
            match now {
                100..140 | 300.. => {}
                140 => sender.observe(arrival(now, 100, now)),
                _ => sender.observe(arrival(now, now, now)),
            }
            waits.push([sender.wait_ms(ms(now)), sender.fading_wait_ms(ms(now))]);
        }
        let jumps = |kind: usize| waits.windows(2).filter(|pair| pair[0][kind] - pair[1][kind] > 1000).count();
        assert_eq!((jumps(0), jumps(1)), (3, 0), "{waits:?}");
        assert_eq!((waits[250], waits[440]), ([MARGIN_MS; 2], [0; 2]));
    }

    #[test]
    fn an_unknown_program_is_awaited_only_if_it_keeps_lagging() {
        let wait_ms = |requests: &[(i64, i64)]| {
            let mut sender = Sender::new(false, arrival(0, -59, 0));
            requests.iter().for_each(|(at, oldest)| sender.observe(arrival(*at, *oldest, *at)));
            sender.wait_ms(sender.last_arrival_ms)
        };
        assert_eq!(wait_ms(&[(0, -30), (1, -30), (1, -20)]), 0, "a burst of old samples");
        assert_eq!(wait_ms(&[(5, 5), (10, 8), (15, 15), (20, 18)]), 0);
        assert_eq!(wait_ms(&[(5, 1), (10, 6)]), 4500);
    }
}
