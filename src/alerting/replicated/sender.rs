//! Estimates from the requests of a remote-write sender up to which time its samples have arrived.
//!
//! *Terms:*
//! - *lag*: the age of a request's oldest sample when it is stored.
//! - *advance*: from the sender's newest timestamp to the oldest one of its next request. Parallel shards and slow
//!   scrapes make it negative.
//! - *watermark*: the newest timestamp plus the smallest recent advance. No older sample is expected.
//! - *overdue*: the sender has paused for longer than usual, or sends only samples that are older than a minute.
//! - *named*: reported from level 14 on. Earlier releases report a number, and whether they know the program.
//!
//! *Invariants:* only arrivals move the watermark, so it stands still while a sender stalls. [`Sender::observe`] is part
//! of `apply`: changing its effect needs a protocol level.
//!
//! *Not here:* the senders of all tenants (`arrivals`), telling them apart (`ruler::senders`), waiting (`ruler::waits`).

use crate::messages::{Arrival, Sender, SenderGap, SenderPeriod};
use metrolith_ingest::lag::MAX_LAG_MS;

/// Extremes are remembered for one to two periods, so that they include every target's scrape.
const PERIOD_MS: i64 = 3 * 60_000;
/// Allows for a little more than the extremes seen so far.
const MARGIN_MS: i64 = 500;
/// A sender's first requests may hold a backlog, and are not measured.
const FIRST_BURST_MS: i64 = 2000;

/// Prometheus' default scrape interval, after which a new sender has shown its slowest target.
const WARM_UP_MS: i64 = 60_000;
/// The lag that is assumed until then: Prometheus' default scrape timeout plus its batch deadline.
const WARM_UP_LAG_MS: i64 = 15_000;

/// A sender with this lag has a queue.
const LATE_MS: i64 = 1000;
/// Earlier releases wait for an unknown program after so many arrivals in a row with that lag.
const LATE_ARRIVALS: u32 = 2;

/// Prometheus' default batch deadline.
const BATCH_DEADLINE_MS: i64 = 5000;
/// A sender has stalled if its silence and its lag are both longer than usual by this.
pub(crate) const STALL_MS: i64 = 2000;
/// After a stall the shards of a Prometheus resume one by one, each after a backoff of up to 5 s.
const RESUME_MS: i64 = 6000;
/// A silent sender is remembered for the longest `limits.ruler_sender_outage_tolerance`.
const REMEMBERED_MS: i64 = 3_600_000;

impl Arrival {
    pub(crate) fn merge(&mut self, other: Self) {
        self.at_ms = self.at_ms.max(other.at_ms);
        self.oldest_ms = self.oldest_ms.min(other.oldest_ms);
        self.newest_ms = self.newest_ms.max(other.newest_ms);
        self.lag_ms = self.lag_ms.max(other.lag_ms);
    }
}

impl Sender {
    pub(crate) fn new(is_scraper: bool, first: Arrival) -> Self {
        let Arrival { at_ms, newest_ms, .. } = first;
        Self { is_scraper, first_arrival_ms: at_ms, last_arrival_ms: at_ms, newest_ms, ..Self::default() }
    }

    pub(crate) fn is_named(&self) -> bool {
        !self.name.is_empty()
    }

    /// Takes in requests with current samples.
    pub(crate) fn observe(&mut self, arrival: Arrival) {
        let pause_ms = if self.is_named() { self.observe_gap(arrival) } else { 0 };
        if self.is_outdated(arrival.at_ms) {
            let Self { is_scraper, name, labels, metrics, gap, backlog, late, .. } = std::mem::take(self);
            *self = Self { name, labels, metrics, gap, backlog, late, ..Self::new(is_scraper, arrival) };
        }
        let ends_stall = self.ends_stall(arrival);
        // The backlog of a single stall must not prolong later waits. Frequent stalls are the sender's habit.
        let is_habit = ends_stall && arrival.at_ms - self.resumed_ms < MAX_LAG_MS;
        if ends_stall {
            (self.resumed_ms, self.stalled_watermark_ms) = (arrival.at_ms, self.watermark_ms());
        }
        let is_first = arrival.at_ms < self.first_arrival_ms + FIRST_BURST_MS;
        if is_first && self.is_named() && arrival.lag_ms >= LATE_MS {
            self.late_arrivals = 1;
        }
        let is_backlog = is_first || (self.is_resuming(arrival.at_ms) && arrival.oldest_ms > self.stalled_watermark_ms);
        if is_habit || !is_backlog {
            self.measure(arrival, pause_ms);
        }
        self.last_arrival_ms = self.last_arrival_ms.max(arrival.at_ms);
        self.newest_ms = self.newest_ms.max(arrival.newest_ms);
    }

    /// Notes the end of a gap, and the samples that fill one. Returns the pause, if it counts as usual.
    fn observe_gap(&mut self, arrival: Arrival) -> i64 {
        let pause_ms = (arrival.at_ms - self.last_arrival_ms).max(0);
        let last_gap = self.gap.unwrap_or_default();
        let ends_gap = self.is_overdue(arrival.at_ms);
        let mut gap = last_gap;
        if ends_gap || !self.has_been_current() {
            gap = SenderGap { start_ms: self.newest_ms, closed_ms: arrival.at_ms, skipped_until_ms: 0 };
        }
        let is_returning = gap.start_ms != 0 && arrival.at_ms - gap.closed_ms < RESUME_MS;
        if is_returning && arrival.oldest_ms - self.reached_ms() > self.overdue_after_ms() {
            gap.skipped_until_ms = arrival.oldest_ms - 1;
        } else if ends_gap && !self.has_queue() && pause_ms > 3 * self.overdue_after_ms() {
            // It may have kept only the request that was stuck, and one report joins that with the next. In a shorter
            // gap, the stored samples could not tell that from a backlog.
            gap.skipped_until_ms = arrival.at_ms - self.overdue_after_ms();
        }
        self.gap = Some(gap);
        let is_delayed = arrival.lag_ms > self.lag_ms() + STALL_MS;
        if is_delayed && gap.start_ms != 0 && arrival.oldest_ms < gap.closed_ms {
            merge_into(&mut self.late, arrival);
        }
        let is_habit = last_gap.start_ms != 0 && arrival.at_ms - last_gap.closed_ms < PERIOD_MS;
        if !ends_gap || is_habit { pause_ms.min(PERIOD_MS) } else { 0 }
    }

    /// Takes in requests without a current sample. Some series always have old timestamps, so they count only while
    /// the sender has a gap to fill.
    pub(crate) fn observe_backlog(&mut self, arrival: Arrival) {
        let gap = self.gap.unwrap_or(SenderGap { closed_ms: self.first_arrival_ms, ..SenderGap::default() });
        let active_ms = gap.closed_ms.max(self.backlog.map_or(0, |backlog| backlog.at_ms));
        let fills_gap = (gap.start_ms..gap.closed_ms).contains(&arrival.oldest_ms);
        let is_behind = !self.has_been_current() || self.is_overdue(arrival.at_ms);
        // vmagent backs off for up to a minute with each of its blocks.
        if is_behind || (fills_gap && arrival.at_ms < active_ms + 2 * MAX_LAG_MS) {
            merge_into(&mut self.backlog, arrival);
            merge_into(&mut self.late, arrival);
        }
    }

    /// The samples that have filled a gap, once the sender has caught up. An import by remote write never does.
    pub(crate) fn take_late(&mut self, now_ms: i64) -> Option<Arrival> {
        let is_current = self.is_awaited() && !self.is_overdue(now_ms);
        self.late.take_if(|_| is_current).filter(|late| now_ms - late.at_ms < 2 * PERIOD_MS)
    }

    fn measure(&mut self, arrival: Arrival, pause_ms: i64) {
        let Arrival { at_ms, oldest_ms, newest_ms, lag_ms } = arrival;
        let advance_ms = oldest_ms - self.newest_ms;
        // The node that introduced the sender measured its first pause, unaware of the requests to other nodes. The
        // pauses of a queue vary too much to let one replace another.
        if pause_ms > 0
            && !self.has_queue()
            && let [first] = &mut self.periods[..]
            && first.start_ms == self.last_arrival_ms
        {
            first.max_pause_ms = pause_ms;
        }
        if let Some(period) = self.periods.first_mut().filter(|period| at_ms < period.start_ms + PERIOD_MS) {
            period.max_lag_ms = period.max_lag_ms.max(lag_ms);
            period.min_advance_ms = period.min_advance_ms.min(advance_ms);
            period.max_pause_ms = period.max_pause_ms.max(pause_ms);
        } else {
            self.periods.truncate(1);
            let period = SenderPeriod {
                start_ms: at_ms,
                max_lag_ms: lag_ms,
                min_advance_ms: advance_ms,
                max_pause_ms: pause_ms,
            };
            self.periods.insert(0, period);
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

    /// What to report of an arrival, so that the cluster's own outage, which ended at `resumed_ms`, does not pass for
    /// this sender's lag.
    pub(crate) fn without_outage(&self, arrival: Arrival, resumed_ms: i64, is_flapping: bool) -> Option<Arrival> {
        // Shards elect their leaders and senders end their backoff some time after a start.
        if self.first_arrival_ms >= resumed_ms || arrival.oldest_ms >= resumed_ms + MAX_LAG_MS / 2 {
            return Some(arrival);
        }
        let mut after = self.clone();
        after.observe(arrival);
        let undelayed = Arrival { lag_ms: self.lag_ms(), ..arrival };
        if after.lag_ms() > self.lag_ms() + STALL_MS {
            // In a crash loop there may be nothing but backlogs, so they must move the watermark.
            return is_flapping.then_some(Arrival { oldest_ms: arrival.oldest_ms.max(self.newest_ms), ..undelayed });
        }
        // A retry during a quick restart is too short for a stall, but as late as a request from a queue.
        let is_prompt = !self.periods.is_empty() && !self.has_queue();
        Some(if is_prompt && after.has_queue() { undelayed } else { arrival })
    }

    fn is_resuming(&self, now_ms: i64) -> bool {
        (now_ms - self.resumed_ms).abs() < RESUME_MS
    }

    /// Whether the measurements are too old to be used, or date from before the clock was set back.
    fn is_outdated(&self, now_ms: i64) -> bool {
        !(-MAX_LAG_MS..2 * PERIOD_MS).contains(&(now_ms - self.last_arrival_ms))
    }

    pub(crate) fn is_forgotten(&self, now_ms: i64) -> bool {
        match self.is_named() && self.is_awaited() {
            true => !(-MAX_LAG_MS..REMEMBERED_MS).contains(&(now_ms - self.heard_ms())),
            false => !(-MAX_LAG_MS..2 * PERIOD_MS).contains(&(now_ms - self.heard_ms())),
        }
    }

    /// Whether it has sent current samples more than once.
    pub(crate) fn is_awaited(&self) -> bool {
        match self.is_named() {
            true => !self.periods.is_empty() || self.gap.is_some_and(|gap| gap.start_ms != 0),
            false => self.is_scraper || (self.late_arrivals >= LATE_ARRIVALS && self.has_queue()),
        }
    }

    /// Whether its first requests came out of a queue, and the next one is still expected. It may also be a job that
    /// sends once.
    pub(crate) fn is_starting(&self, now_ms: i64) -> bool {
        self.is_named()
            && !self.is_awaited()
            && self.late_arrivals > 0
            && now_ms < self.last_arrival_ms + WARM_UP_LAG_MS
    }

    fn has_been_current(&self) -> bool {
        self.last_arrival_ms != 0
    }

    pub(crate) fn has_queue(&self) -> bool {
        self.lag_ms() >= LATE_MS
    }

    pub(crate) fn is_overdue(&self, now_ms: i64) -> bool {
        self.is_named() && self.is_awaited() && now_ms - self.last_arrival_ms > self.overdue_after_ms()
    }

    pub(crate) fn overdue_after_ms(&self) -> i64 {
        self.pause_ms() + STALL_MS
    }

    /// When its last request came.
    pub(crate) fn heard_ms(&self) -> i64 {
        self.last_arrival_ms.max(self.backlog.map_or(0, |backlog| backlog.at_ms))
    }

    /// Its newest timestamp, those of a backlog included.
    pub(crate) fn reached_ms(&self) -> i64 {
        self.newest_ms.max(self.backlog.map_or(0, |backlog| backlog.newest_ms))
    }

    pub(crate) fn pause_ms(&self) -> i64 {
        self.periods.iter().map(|period| period.max_pause_ms).max().unwrap_or(0)
    }

    fn advance_ms(&self) -> i64 {
        self.periods.iter().map(|period| period.min_advance_ms).min().unwrap_or(0)
    }

    fn lag_ms(&self) -> i64 {
        self.periods.iter().map(|period| period.max_lag_ms).max().unwrap_or(0)
    }

    pub(crate) fn watermark_ms(&self) -> i64 {
        self.newest_ms + self.advance_ms() - MARGIN_MS
    }

    /// The time up to which its samples have arrived. `is_flapping` leaves out the allowances after a stall or a start,
    /// which a crash loop of the cluster would renew for ever.
    pub(crate) fn complete_ms(&self, now_ms: i64, is_flapping: bool) -> i64 {
        let on_time_ms = now_ms - self.usual_wait_ms(now_ms);
        // It sends whenever it has something, and at once, so a pause says nothing of its samples.
        let is_irregular = !self.has_queue() && self.pause_ms() > self.advance_ms().max(0) + STALL_MS;
        if is_irregular && !is_flapping && !self.is_overdue(now_ms) && !self.is_resuming(now_ms) {
            return on_time_ms;
        }
        let watermark_ms = if self.is_resuming(now_ms) { self.stalled_watermark_ms } else { self.watermark_ms() };
        let bare_ms = if is_flapping { self.watermark_ms().min(now_ms - MARGIN_MS) } else { i64::MIN };
        on_time_ms.min(watermark_ms).max(bare_ms)
    }

    /// How long its samples take while all is well.
    pub(crate) fn usual_wait_ms(&self, now_ms: i64) -> i64 {
        let is_warming_up = self.has_queue() && now_ms < self.first_arrival_ms + WARM_UP_MS;
        (self.lag_ms() + MARGIN_MS).max(if is_warming_up { WARM_UP_LAG_MS } else { 0 })
    }

    /// How long a rule waits for its samples: no longer than it has been sending, and not at all once it is overdue by
    /// that much.
    pub(crate) fn patience_ms(&self, now_ms: i64) -> i64 {
        let patience_ms =
            (self.last_arrival_ms - self.first_arrival_ms).max(self.usual_wait_ms(now_ms)).min(MAX_LAG_MS);
        let has_stopped = now_ms > self.watermark_ms().max(self.last_arrival_ms) + patience_ms;
        if has_stopped || !self.is_awaited() { 0 } else { patience_ms }
    }
}

fn merge_into(all: &mut Option<Arrival>, arrival: Arrival) {
    all.get_or_insert(arrival).merge(arrival);
}

#[cfg(test)]
mod tests;
