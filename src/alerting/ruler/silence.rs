//! Treats a silent sender as an outage of its own series.
//!
//! *Terms:* a series is *cut off* if it has the sender's labels, no stale marker, and no sample after the sender's last,
//! or only old ones. An alert *depends* on it unless a label that its query carries differs. A *stall* is a silence that
//! has ended within the time that rules wait.
//!
//! *Invariants:* an alert that depends on no such series is left alone. Any other is resolved at most the tolerance late,
//! and fires at most a minute late, or two intervals of a sender that has skipped samples. A node that crashes loses its
//! last report, which looks like a stall, so a stall cuts off only the series whose stored samples have a hole.
//!
//! *Not here:* outages of the cluster (`grace`), waiting (`waits`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::grace::Grace;
use super::queries::GroupQuerier;
use super::trace::Trace;
use crate::messages::Sender;
use crate::replicated::elected::ElectedReplica;
use crate::replicated::sender::STALL_MS;
use metrolith_config::scrape::DEFAULT_INTERVAL;
use metrolith_ingest::lag::MAX_LAG_MS;
use metrolith_ingest::stranded::StrandedHead;
use metrolith_model::cold::{ColdSort, CollectTree};
use metrolith_model::error::Error;
use metrolith_model::time::format_time;
use metrolith_model::{Labels, METRIC_NAME, TimeRange};
use metrolith_rules::alert::Alerts;
use metrolith_rules::gap::Hole;
use metrolith_rules::inputs::Selector;

/// A request is stored before its report arrives, so the newest samples of an open silence may end it unannounced.
const UNREPORTED_MS: i64 = 5000;
/// While its sender seems silent, a series that has an alert kept is back only with a sample as recent as this.
const RETURNED_MS: i64 = 15_000;

/// A time for which a sender has delivered nothing.
#[derive(Debug, Clone)]
pub(super) struct Silence {
    sender: Arc<Sender>,
    /// The series have no sample after this time.
    start_ms: i64,
    /// `None` while it lasts.
    end_ms: Option<i64>,
    /// Rules would still wait for the sender, if no page were due.
    is_awaited: bool,
    tolerance_ms: i64,
}

impl Sender {
    /// The start of each silence that may still matter, and its end if it has one.
    pub(super) fn silences(&self, now_ms: i64, tolerance_ms: i64) -> impl Iterator<Item = (i64, Option<i64>)> {
        // Some shards of a sender are current long before the others.
        let is_catching_up = self.backlog.is_some_and(|backlog| now_ms - backlog.at_ms < MAX_LAG_MS);
        let behind_ms = if self.is_overdue(now_ms) {
            Some(self.reached_ms())
        } else {
            is_catching_up.then_some(now_ms - MAX_LAG_MS)
        };
        let gap = self.gap.filter(|gap| gap.skipped_until_ms > 0 && now_ms - gap.closed_ms < tolerance_ms);
        let skipped = gap.map(|gap| (gap.start_ms, Some(gap.skipped_until_ms)));
        behind_ms.map(|start_ms| (start_ms, None)).into_iter().chain(skipped)
    }
}

impl Silence {
    pub(super) fn all_of(sender: &Sender, now_ms: i64, is_awaited: bool, tolerance_ms: i64) -> Vec<Self> {
        let is_overdue = sender.is_overdue(now_ms);
        let of_period = |(start_ms, end_ms): (i64, Option<i64>)| {
            let is_awaited = is_awaited && is_overdue && end_ms.is_none();
            Self { sender: Arc::new(sender.clone()), start_ms, end_ms, is_awaited, tolerance_ms }
        };
        sender.silences(now_ms, tolerance_ms).map(of_period).collect()
    }

    /// For a node that takes no more requests.
    pub(super) fn from_now_on(sender: &Sender) -> Self {
        let start_ms = sender.reached_ms();
        Self { sender: Arc::new(sender.clone()), start_ms, end_ms: None, is_awaited: false, tolerance_ms: 0 }
    }

    pub(super) fn feeds(&self, trace: &Trace) -> bool {
        trace.selectors.values().any(|selector| self.may_feed(selector))
    }

    pub(super) fn may_feed(&self, selector: &Selector) -> bool {
        self.sender.may_feed(selector)
    }

    /// Whether the sender was current at `t`, and has yet to deliver later samples.
    pub(super) fn begins_after(&self, t: i64) -> bool {
        self.end_ms.is_none() && self.start_ms + MAX_LAG_MS.max(self.sender.overdue_after_ms()) >= t
    }

    /// The samples that an HA pair lost in its last failover, unless the predecessor has delivered them since.
    pub(super) fn of_failover(labels: &Labels, elected: &ElectedReplica, tolerance_ms: i64) -> Option<Self> {
        let sender = Sender { name: "of an HA pair".into(), labels: labels.canonical().into(), ..Sender::default() };
        let start_ms = elected.predecessor_until_ms.filter(|until_ms| *until_ms < elected.since_ms)?;
        let end_ms = Some(elected.since_ms - 1);
        Some(Self { sender: Arc::new(sender), start_ms, end_ms, is_awaited: false, tolerance_ms })
    }

    /// The time at which its series are looked at, for an evaluation at `t`.
    fn probe_ms(&self, t: i64) -> i64 {
        self.end_ms.unwrap_or(t - UNREPORTED_MS)
    }

    /// The times at which the last sample of a series that it has cut off may lie. Queries had lost sight of an older
    /// series before, and one that is `behind_ms` at `probe_ms` may still be catching up.
    fn last_samples(&self, lookback_ms: i64, probe_ms: i64, behind_ms: i64) -> RangeInclusive<i64> {
        // The request that was stuck may have been stored after all, even if no report tells of it yet.
        let overdue_ms = self.sender.overdue_after_ms();
        let stuck_ms = self.start_ms + overdue_ms;
        let until_ms = match self.end_ms {
            None => stuck_ms.min(probe_ms - overdue_ms).max(self.start_ms).max(probe_ms - behind_ms),
            Some(end_ms) => stuck_ms.min(self.start_ms.midpoint(end_ms)),
        };
        self.start_ms - lookback_ms..=until_ms
    }

    fn stall(&self) -> Option<TimeRange> {
        self.end_ms.filter(|end_ms| end_ms - self.start_ms < MAX_LAG_MS).map(|end| TimeRange::new(self.start_ms, end))
    }

    /// The hole that it has left, once it has ended.
    fn hole(&self, t: i64) -> Option<Hole> {
        let end_ms = self.end_ms.filter(|end_ms| *end_ms < t)?;
        // The requests of a sender with a queue say nothing of its scrapes.
        let least_ms = if self.sender.has_queue() { DEFAULT_INTERVAL.as_millis() as i64 } else { 0 };
        let interval_ms = self.sender.pause_ms().max(least_ms);
        Some(Hole { length_ms: end_ms - self.start_ms, interval_ms, settled_ms: end_ms + 2 * interval_ms })
    }

    /// Whether an evaluation at `t` can be off because of it.
    fn matters(&self, trace: &Trace, t: i64) -> bool {
        self.start_ms < t && self.hole(t).is_none_or(|hole| t < trace.bias.ends_ms(hole)) && self.feeds(trace)
    }

    fn describe(&self) -> Arc<str> {
        let (sender, start) = (self.sender.describe(), format_time(self.start_ms));
        match self.end_ms.map(format_time) {
            None => format!("The sender {sender} has delivered no sample after {start}.").into(),
            Some(end) => format!("The sender {sender} has delivered no sample from {start} to {end}.").into(),
        }
    }
}

/// Things with labels, found by a label set that has the same values.
struct LabelIndex<T>(BTreeMap<Vec<String>, BTreeMap<Labels, Vec<T>>>);

impl<T> LabelIndex<T> {
    fn new<'a, L: Iterator<Item = (&'a str, &'a str)>>(all: impl Iterator<Item = (L, T)>) -> Self {
        let mut index = Self(BTreeMap::new());
        for (labels, thing) in all {
            let labels = Labels::from_sorted(labels);
            let names = labels.iter().map(|(name, _)| name.to_owned()).collect();
            index.0.entry(names).or_default().entry(labels).or_default().push(thing);
        }
        index
    }

    fn among<'a>(&'a self, labels: &'a Labels) -> impl Iterator<Item = &'a T> {
        let found = self.0.iter().filter_map(|(names, things)| {
            things.get(&Labels::from_pairs(names.iter().map(|name| (name, labels.get(name)))))
        });
        found.flatten()
    }
}

/// The alerts whose state an evaluation changes, each with the labels of its query's result.
pub(super) type Changes<'a> = Vec<(&'a Labels, &'a Labels)>;

/// Finds the series that a stranded node lacks, because a sender may have sent them.
pub(super) struct PushedSeries<'a> {
    pub querier: GroupQuerier<'a>,
    pub silences: &'a [&'a Silence],
    /// Has the series that are scraped instead.
    pub head: &'a StrandedHead,
    /// The last sample of such a series lies in these times.
    pub times: RangeInclusive<i64>,
    /// Whether the node lacks shards, so that it must take a selector without scraped series to have pushed ones.
    pub is_blind: bool,
}

impl PushedSeries<'_> {
    /// `None` if they cannot be listed. An error is transient.
    pub(super) async fn of(&self, selector: &Selector) -> Result<Option<Vec<Labels>>, Error> {
        let feeding = self.silences.iter().filter(|silence| silence.may_feed(selector));
        let labels = Vec::from_iter(feeding.map(|silence| silence.sender.common_labels()));
        if labels.is_empty() {
            return Ok(Some(Vec::new()));
        }
        let found = self.querier.last_times(&selector.text(), self.times.clone(), *self.times.end()).await?;
        let Some(found) = found else { return Ok(None) };
        // The result of a query lacks the metric's name.
        let name = selector.required(METRIC_NAME).unwrap_or_default();
        let is_scraped = |series: &Labels| {
            self.head.has_series(self.querier.tenant, &series.to_builder().set(METRIC_NAME, name).build())
        };
        let (scraped, mut others): (Vec<_>, Vec<_>) = found.into_iter().map(|(series, _)| series).partition(is_scraped);
        let senders = LabelIndex::new(labels.iter().map(|labels| (labels.iter(), ())));
        others.retain(|series| senders.among(series).next().is_some());
        Ok(Some(others).filter(|_| !(self.is_blind && scraped.is_empty())))
    }

    /// Those of `alerts` that depend on one. An error is transient.
    pub(super) async fn dependants(&self, alerts: &Changes<'_>, trace: &Trace) -> Result<BTreeSet<Labels>, Error> {
        let mut found = BTreeSet::new();
        for selector in trace.selectors.values() {
            let Some(pushed) = self.of(selector).await? else {
                return Ok(alerts.iter().map(|(alert, _)| (*alert).clone()).collect_tree());
            };
            if !pushed.is_empty() {
                let alerts = by_carried_labels(alerts, selector);
                found.extend(pushed.iter().flat_map(|labels| alerts.among(labels)).map(|alert| (*alert).clone()));
            }
        }
        Ok(found)
    }
}

fn by_carried_labels<'a>(alerts: &Changes<'a>, selector: &Selector) -> LabelIndex<&'a Labels> {
    let carried = |(name, _): &(&str, &str)| selector.carried.contains(name);
    LabelIndex::new(alerts.iter().map(|(alert, result)| (result.iter().filter(carried), *alert)))
}

impl Grace<'_> {
    /// Takes back those `changes` in `after` that a silent sender may have caused. Returns the alerts that fire although
    /// it may have, each with a description of the sender. An error is transient.
    pub(super) async fn amend_for_senders(
        &self,
        after: &mut Alerts,
        changes: &Changes<'_>,
        trace: &Trace,
        mut silences: Vec<Silence>,
    ) -> Result<BTreeMap<Labels, Arc<str>>, Error> {
        let t = self.slot - self.group.definition.query_offset_ms;
        silences.retain(|silence| silence.matters(trace, t));
        let mut named = BTreeMap::new();
        let is_kept = |labels: &Labels| self.before.get(labels).is_some_and(|alert| alert.keep_firing_since.is_some());
        let (kept, others): (Changes<'_>, Changes<'_>) = changes.iter().partition(|(labels, _)| is_kept(labels));
        let mut dependent = self.dependencies(&kept, trace, &silences, RETURNED_MS).await?;
        dependent.extend(self.dependencies(&others, trace, &silences, MAX_LAG_MS).await?);
        for (labels, silences) in dependent {
            if !self.present.contains(labels) {
                let lasts = |one: &&&Silence| t - one.end_ms.unwrap_or(one.sender.heard_ms()) < one.tolerance_ms;
                // Until its last values leave the lookback, it changes no other query. They may be a scrape older.
                let shows =
                    |one: &&&Silence| trace.is_timed || one.end_ms.unwrap_or(t) - one.start_ms > self.lookback_ms / 2;
                if let Some(tolerance_ms) =
                    silences.iter().filter(lasts).filter(shows).map(|one| one.tolerance_ms).max()
                {
                    self.hold_one(after, labels, 0, tolerance_ms);
                }
                continue;
            }
            let Some(alert) = after.get_mut(labels) else { continue };
            let age_ms = self.slot - alert.active_at;
            let may_have_caused = |one: &Silence| trace.bias.adds_results && t - age_ms > one.start_ms;
            let delays = |one: &&Silence| match one.hole(t) {
                _ if one.stall().is_some() => may_have_caused(one) && age_ms - self.hold_ms < MAX_LAG_MS,
                None => one.is_awaited && age_ms - self.hold_ms < MAX_LAG_MS,
                Some(hole) => may_have_caused(one) && age_ms < 2 * hole.interval_ms,
            };
            if silences.iter().any(delays) {
                self.postpone(labels, alert);
            } else if let Some(cause) =
                silences.iter().filter(|one| may_have_caused(one)).max_by_key(|one| one.start_ms)
            {
                named.insert(labels.clone(), cause.describe());
            }
        }
        Ok(named)
    }

    /// The silences that have cut off a series on which an alert depends. A series that is `behind_ms` counts too.
    async fn dependencies<'a, 's>(
        &self,
        changes: &Changes<'a>,
        trace: &Trace,
        silences: &'s [Silence],
        behind_ms: i64,
    ) -> Result<BTreeMap<&'a Labels, Vec<&'s Silence>>, Error> {
        let mut found: BTreeMap<&Labels, Vec<&Silence>> = BTreeMap::new();
        let t = self.slot - self.group.definition.query_offset_ms;
        for selector in trace.selectors.values().filter(|_| !changes.is_empty()) {
            let alerts = by_carried_labels(changes, selector);
            let own = Vec::from_iter(silences.iter().filter(|silence| silence.sender.may_feed(selector)));
            for (probe_ms, batch) in batches(own, t) {
                let Some(mut series) = self.cut_off(selector, &batch, probe_ms, behind_ms).await? else {
                    changes.iter().for_each(|(alert, _)| found.entry(alert).or_default().extend(&batch));
                    continue;
                };
                series.retain(|(labels, _)| alerts.among(labels).next().is_some());
                self.drop_unbroken(selector, &mut series, t).await?;
                for (labels, silence) in &series {
                    for alert in alerts.among(labels) {
                        let known = found.entry(alert).or_default();
                        if !known.last().is_some_and(|last| std::ptr::eq(*last, *silence)) {
                            known.push(silence);
                        }
                    }
                }
            }
        }
        Ok(found)
    }

    /// The series of a selector that are cut off at `probe_ms`; `None` if they cannot be read.
    async fn cut_off<'s>(
        &self,
        selector: &Selector,
        silences: &[&'s Silence],
        probe_ms: i64,
        behind_ms: i64,
    ) -> Result<Option<Vec<(Labels, &'s Silence)>>, Error> {
        let alive = |one: &Silence| one.last_samples(self.lookback_ms, probe_ms, behind_ms);
        let from_ms = silences.iter().map(|one| *alive(one).start()).min().unwrap_or(probe_ms);
        let until_ms = silences.iter().map(|one| *alive(one).end()).max().unwrap_or(probe_ms);
        let found = self.querier.last_times(&selector.text(), from_ms..=until_ms, probe_ms).await?;
        let labels = Vec::from_iter(silences.iter().map(|one| one.sender.common_labels()));
        let senders = LabelIndex::new(labels.iter().map(Labels::iter).zip(silences.iter().copied()));
        let cut_off = |(series, last_ms): &(Labels, i64)| {
            let own = senders.among(series).filter(|one| alive(one).contains(last_ms));
            // The first to fall silent after the last sample is the likeliest to have sent it.
            Some((series.clone(), *own.min_by_key(|one| one.start_ms)?))
        };
        Ok(found.map(|series| series.iter().filter_map(cut_off).collect()))
    }

    /// Removes the `series` that have kept their pace through their stall. An error is transient.
    async fn drop_unbroken(
        &self,
        selector: &Selector,
        series: &mut Vec<(Labels, &Silence)>,
        t: i64,
    ) -> Result<(), Error> {
        let stalls = series.iter().filter_map(|(_, silence)| silence.stall());
        let Some(all) = stalls.reduce(|a, b| TimeRange::new(a.start.min(b.start), a.end.max(b.end))) else {
            return Ok(());
        };
        // Two earlier samples show the pace, and a later one ends the hole.
        let interval_ms = DEFAULT_INTERVAL.as_millis() as i64 + STALL_MS;
        let read = TimeRange::new(all.start - 2 * interval_ms, t.clamp(all.end, all.end + interval_ms));
        let timelines = self.querier.timelines(&selector.text(), read).await?.unwrap_or_default();
        let unnamed = |labels: &Labels| labels.to_builder().remove(METRIC_NAME).build();
        let times: BTreeMap<Labels, Vec<i64>> =
            timelines.into_iter().map(|line| (unnamed(&line.labels), line.times)).collect_tree();
        series.retain(|(labels, silence)| {
            !silence.stall().zip(times.get(labels)).is_some_and(|(stall, times)| keeps_pace(times, stall, read.end))
        });
        Ok(())
    }
}

/// Whether a series, whose samples until `until_ms` have these `times`, makes no longer pause in `stall` than before it.
fn keeps_pace(times: &[i64], stall: TimeRange, until_ms: i64) -> bool {
    let pauses = || times.iter().zip(times.iter().skip(1).chain([&until_ms]));
    let usual_ms = pauses().filter(|(_, to)| **to <= stall.start).map(|(from, to)| to - from).min();
    let mut during = pauses().filter(|(from, to)| **to > stall.start && **from < stall.end);
    usual_ms.is_some_and(|usual_ms| during.all(|(from, to)| to - from <= usual_ms + STALL_MS))
}

/// Joins the silences that can be looked at together, at a time in the second half of each.
fn batches(mut silences: Vec<&Silence>, t: i64) -> Vec<(i64, Vec<&Silence>)> {
    silences.cold_sort_by_key(|silence| silence.probe_ms(t));
    let mut batches: Vec<(i64, Vec<&Silence>)> = Vec::new();
    for silence in silences {
        let own_ms = silence.probe_ms(t);
        let shows_ms = silence.start_ms.midpoint(own_ms) + silence.sender.overdue_after_ms();
        let earliest_ms = if silence.end_ms.is_none() { own_ms } else { shows_ms.min(own_ms) };
        match batches.last_mut().filter(|(probe_ms, _)| *probe_ms >= earliest_ms) {
            Some((_, batch)) => batch.push(silence),
            None => batches.push((own_ms, vec![silence])),
        }
    }
    batches
}

#[cfg(test)]
mod tests;
