//! When a group ticks, and what its alerts were at a tick.
//!
//! *Terms:* a resolved alert *leaves* its group with the first flush that succeeds. The group *ends* with its last alert.
//!
//! *Invariants:* all times come from the alerts and the record, so a restart or a new owner waits for nothing twice.
//!
//! *Not here:* timers (`schedule`), what is sent (`plan`).

use std::sync::Arc;

use crate::alertmanager::messages as proto;
use crate::alertmanager::messages::{Flush, Group, Notified};
use metrolith_env::CLOCK_TOLERANCE_MS;
use metrolith_rules::alertmanager::alert::Alert;
use metrolith_rules::alertmanager::receivers::Integration;
use metrolith_rules::alertmanager::route::Route;

/// A group's past, as seen at `now`.
#[derive(Clone, Copy)]
pub(super) struct Timeline<'a> {
    pub route: &'a Route,
    pub record: &'a Group,
    pub now: i64,
}

impl<'a> Timeline<'a> {
    pub(super) fn flush(&self) -> Flush {
        self.record.flush.unwrap_or_default()
    }

    fn log(&self) -> impl Iterator<Item = &'a Notified> + use<'a> {
        self.record.integrations.iter().filter_map(|integration| integration.notified.as_ref())
    }

    /// A time that a clock wrote before it was set back counts as long ago. Waiting for it would silence the group.
    pub(super) fn past(&self, ms: i64) -> i64 {
        if ms > self.now + CLOCK_TOLERANCE_MS { 0 } else { ms }
    }

    /// When the alert's end became known, which is later than the end that its sender gives.
    pub(super) fn end_of(&self, alert: &Alert) -> i64 {
        alert.ends_at.max(self.past(alert.updated_at))
    }

    /// Whether a receiver may take some alert of the group to be firing.
    pub(super) fn is_open(&self) -> bool {
        self.log().any(|entry| !entry.firing.is_empty())
            || self.record.integrations.iter().any(|log| !log.unconfirmed.is_empty())
    }

    /// Whether the last attempt to notify an integration failed, and was before `ms`.
    pub(super) fn has_failed_before(&self, integration: &Integration, ms: i64) -> bool {
        let last = record_of(&self.record.integrations, integration).and_then(|record| record.attempts.first());
        last.is_some_and(|attempt| !attempt.ok && attempt.at_ms < ms && ms <= self.now)
    }

    fn is_notified_after(&self, alert: &Alert, ms: i64) -> bool {
        self.log().any(|entry| self.past(entry.at_ms) > ms && entry.firing.binary_search(&alert.fingerprint).is_ok())
    }

    pub(super) fn has_left(&self, alert: &Alert) -> bool {
        let Flush { settled_ms, settled_index, .. } = self.flush();
        // A node without a majority may have reported it as firing after the others had resolved it.
        self.end_of(alert) <= self.past(settled_ms)
            && alert.version <= settled_index
            && !self.is_notified_after(alert, settled_ms)
    }

    pub(super) fn is_member_at(&self, alert: &Alert, tick: i64) -> bool {
        !self.has_left(alert) && (self.past(alert.received_at) <= tick || self.is_notified_after(alert, 0))
    }

    /// The tick from which the later ones count: the last recorded one, or else the first. `None` if the group has ended.
    pub(super) fn anchor(&self, alerts: impl Iterator<Item = &'a Arc<Alert>>, configured_ms: i64) -> Option<i64> {
        if self.past(self.flush().tick_ms) > 0 {
            return Some(self.flush().tick_ms);
        }
        let arrivals =
            alerts.filter(|alert| !self.has_left(alert)).map(|alert| (self.past(alert.received_at), alert.starts_at));
        let ((received_at, starts_at), wait) = (arrivals.min()?, self.route.group_wait_ms);
        let first = if starts_at.saturating_add(wait) < received_at { received_at } else { received_at + wait };
        let history = self.log().map(|entry| entry.at_ms).chain([self.flush().settled_ms, configured_ms]);
        Some(history.fold(first, |first, ms| first.max(self.past(ms) + 1)))
    }

    /// The first tick after `ms`.
    pub(super) fn tick_after(&self, anchor: i64, ms: i64) -> i64 {
        let interval = self.route.group_interval_ms;
        if ms < anchor { anchor } else { ms - (ms - anchor) % interval + interval }
    }

    /// The tick to flush, given that those up to `flushed` are done. Of several missed ticks it is the last, unless an
    /// alert came and went in between.
    pub(super) fn due_tick(
        &self,
        alerts: impl Iterator<Item = &'a Arc<Alert>>,
        anchor: i64,
        flushed: i64,
    ) -> Option<i64> {
        let (first, last) =
            (self.tick_after(anchor, flushed), self.tick_after(anchor, self.now) - self.route.group_interval_ms);
        if first >= last {
            return (first <= self.now).then_some(first);
        }
        let brief = alerts.filter(|alert| alert.received_at > flushed && self.end_of(alert) <= last);
        let ticks = brief.filter_map(|alert| {
            Some(self.tick_after(anchor, alert.received_at - 1)).filter(|tick| *tick < self.end_of(alert))
        });
        ticks.min().or(Some(last))
    }
}

pub fn record_of<'a>(log: &'a [proto::Integration], integration: &Integration) -> Option<&'a proto::Integration> {
    log.iter().find(|entry| entry.name == integration.kind.name() && entry.index as usize == integration.index)
}
