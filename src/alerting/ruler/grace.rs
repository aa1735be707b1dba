//! Keeps the samples that an outage has cost from resolving alerts, and from raising false ones at once.
//!
//! A firing alert stays until its series have two new samples, or, if the hole fills a quarter of its range, until the
//! range has passed the hole. While senders deliver the backlog of a long outage, all alerts stay for five minutes.
//!
//! *Invariants:* a rule that lacks no sample is left alone. A new alert waits for at most two scrapes. Each limit counts
//! from a time in the alert's replicated state, so a further outage renews none.
//!
//! *Not here:* what missing samples do to a query (`rules::gap`), skipping the slots of an outage (`group_task`),
//! silent senders (`silence`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::queries::GroupQuerier;
use super::trace::Trace;
use crate::replicated::state::{LONG_OUTAGE_MS, RuleGroup};
use metrolith_config::scrape::{DEFAULT_INTERVAL, ScrapeConfig};
use metrolith_ingest::lag::MAX_LAG_MS;
use metrolith_model::cold::CollectTree;
use metrolith_model::error::Error;
use metrolith_model::{Labels, TimeRange};
use metrolith_promql::exec::result::QueryValue;
use metrolith_rules::alert::{ALERT_NAME, AlertState, AlertTimes, Alerts};
use metrolith_rules::gap::{Bias, Hole};
use metrolith_rules::inputs::{Carried, RuleInputs, Selector};

/// No outage matters for longer.
const MAX_HOLD_MS: i64 = 3_600_000;

/// The outages that matter at `slot`: the one that ended at `resumed_ms`, and the last one that skipped slots.
pub(super) fn outages(group: &RuleGroup, resumed_ms: i64, slot: i64) -> Vec<TimeRange> {
    // An outage skips no slot if it is short, or lies between two.
    let unrecorded_ms = MAX_LAG_MS + group.definition.interval_ms;
    let last = TimeRange::new(resumed_ms - unrecorded_ms, resumed_ms);
    let mut all = match group.gap {
        Some(gap) if gap.to >= last.start => vec![TimeRange::new(gap.from, gap.to.max(resumed_ms))],
        Some(gap) => vec![TimeRange::new(gap.from, gap.to + unrecorded_ms), last],
        None => vec![last],
    };
    all.retain(|outage| (outage.start..outage.end + MAX_HOLD_MS).contains(&(slot - group.definition.query_offset_ms)));
    all
}

/// What an outage has cost a query.
struct Loss {
    hole: Hole,
    /// The series that could be read, and whether each is complete.
    series: Vec<(Labels, bool)>,
}

/// The selectors of a rule, each with the longest interval that its series may have.
struct Inputs {
    selectors: BTreeMap<String, i64>,
    /// How much later their samples reach the rule.
    lag_ms: i64,
    /// The longest interval of the series that are scraped or sent.
    scrape_interval_ms: i64,
}

impl Inputs {
    fn new(trace: &Trace, jobs: &[Arc<ScrapeConfig>], lookback_ms: i64) -> Self {
        let interval_ms = |selector: &Selector| {
            // If the selector names no job, relabelling may have changed the label of any.
            let is_named = |job: &str| selector.matchers.iter().all(|m| &*m.name != "job" || m.matches(job));
            let slowest = jobs.iter().map(|job| (is_named(&job.job_name), job.scrape_interval)).max();
            (slowest.map_or(DEFAULT_INTERVAL, |(_, interval)| interval).as_millis() as i64).min(lookback_ms)
        };
        let selectors: BTreeMap<String, i64> =
            trace.selectors.iter().map(|(text, one)| (text.clone(), interval_ms(one))).collect_tree();
        let scrape_interval_ms = selectors.values().copied().max().unwrap_or(lookback_ms);
        Self { selectors, lag_ms: trace.bias.lag_ms, scrape_interval_ms }
    }

    /// The recorded series through which the rule reads these.
    fn recorded(&self, trace: &Trace, lookback_ms: i64) -> Self {
        let selectors = trace.recorded.iter().map(|(text, ms)| (text.clone(), lookback_ms.min(*ms))).collect_tree();
        Self { selectors, lag_ms: 0, scrape_interval_ms: self.scrape_interval_ms }
    }

    fn largest_hole(&self, outage: TimeRange) -> Option<Hole> {
        self.selectors.values().max().map(|ms| Hole::open(outage.start - 2 * ms, outage, *ms))
    }

    async fn loss(&self, querier: GroupQuerier<'_>, outage: TimeRange, t: i64) -> Result<Option<Loss>, Error> {
        let (mut series, start) = (Vec::new(), outage.start.max(outage.end - MAX_HOLD_MS));
        for (selector, &ms) in &self.selectors {
            let end = t.min(Hole::open(start - 2 * ms, outage, ms).settled_ms);
            match querier.timelines(selector, TimeRange::new(start.min(end) - 2 * ms, end)).await? {
                Some(found) => series.extend(found.into_iter().map(|line| (line, ms))),
                None => return Ok(self.largest_hole(outage).map(|hole| Loss { hole, series: Vec::new() })),
            }
        }
        // As after the first start, all earlier samples are missing.
        if series.iter().all(|(line, ms)| line.times.first().is_none_or(|first| first + ms > outage.end)) {
            series.iter_mut().for_each(|(line, ms)| line.times.insert(0, outage.start - 3 * *ms));
        }
        let holes = series.iter().filter_map(|(line, ms)| Hole::find(line, *ms, outage, t));
        let hole = if series.is_empty() { self.largest_hole(outage) } else { holes.reduce(Hole::join) };
        let series = series.iter().map(|(line, ms)| (line.labels.clone(), line.is_complete(*ms, outage, t)));
        Ok(hole.map(|hole| Loss { hole, series: series.collect() }))
    }
}

/// One evaluation of an alerting rule, whose query has returned the alerts `present`.
pub(super) struct Grace<'a> {
    pub group: &'a RuleGroup,
    pub rule: usize,
    pub slot: i64,
    pub before: &'a Alerts,
    pub present: &'a BTreeSet<Labels>,
    pub querier: GroupQuerier<'a>,
    /// The rule's `for`.
    pub hold_ms: i64,
    pub lookback_ms: i64,
}

impl Grace<'_> {
    /// Keeps all alerts while senders deliver the backlog of a long outage, oldest samples first.
    pub(super) fn await_backlog(&self, after: &mut Alerts, rule: &RuleInputs) {
        if self.group.may_miss_samples(self.slot) && !rule.selectors.is_empty() {
            self.hold(after, 0, LONG_OUTAGE_MS);
        }
    }

    /// Takes back those changes in `after` that the `outages` may have caused. An error is transient.
    pub(super) async fn amend(
        &self,
        mut after: Alerts,
        (rule, trace): (&RuleInputs, &Trace),
        outages: &[TimeRange],
        jobs: &[Arc<ScrapeConfig>],
    ) -> Result<Alerts, Error> {
        let sources = Inputs::new(trace, jobs, self.lookback_ms);
        // Senders and lone nodes deliver the samples of an outage, but the results recorded from them come later.
        let recorded = sources.recorded(trace, self.lookback_ms);
        for &outage in outages {
            after = self.amend_for(after, (rule, trace), &sources, outage).await?;
            after = self.amend_for(after, (rule, trace), &recorded, outage).await?;
        }
        Ok(after)
    }

    async fn amend_for(
        &self,
        mut after: Alerts,
        (rule, trace): (&RuleInputs, &Trace),
        inputs: &Inputs,
        outage: TimeRange,
    ) -> Result<Alerts, Error> {
        let t = self.slot - self.group.definition.query_offset_ms;
        let mut bias = trace.bias.clone();
        bias.lag_ms = inputs.lag_ms;
        let matters = |hole: Hole| self.with_hole(after.clone(), &bias, outage, hole) != after;
        // Samples are read only if they can make a difference.
        if inputs.largest_hole(outage).is_some_and(matters)
            && let Some(Loss { mut hole, series }) = inputs.loss(self.querier, outage, t).await?
        {
            hole.interval_ms = hole.interval_ms.min(inputs.scrape_interval_ms);
            // From the second scrape on, the fresh samples decide.
            if let Some(fresh) = hole.without(&rule.query, outage, t).filter(|_| bias.adds_results) {
                let found = self.querier.query(&fresh, t).await?;
                bias.adds_results = found.is_ok_and(|found| found.value == QueryValue::Vector(Vec::new()));
            }
            // Among many targets, even the shortest restart costs some a scrape. The others' alerts need not wait.
            let is_traceable = bias.adds_results && trace.bias.lag_ms == 0;
            let certain = if is_traceable { self.fired_on_complete(&after, trace, &series) } else { Alerts::new() };
            after = self.with_hole(after, &bias, outage, hole);
            after.extend(certain);
        }
        Ok(after)
    }

    /// The alerts that begin to fire now, and all of whose own series are complete.
    fn fired_on_complete(&self, alerts: &Alerts, trace: &Trace, series: &[(Labels, bool)]) -> Alerts {
        let carried =
            trace.selectors.values().fold(Carried::all_but([ALERT_NAME]), |all, one| all.intersection(&one.carried));
        let spec = &self.group.definition.group;
        let is_added = |name: &str| spec.labels.contains_key(name) || spec.rules[self.rule].labels.contains_key(name);
        let is_from_series = |name: &&str| carried.contains(name) && !name.starts_with("__") && !is_added(name);
        // A rule's alerts nearly always have the same label names, so the series are indexed once.
        let (mut indexes, mut certain) = (BTreeMap::new(), Alerts::new());
        for (labels, alert) in alerts.iter().filter(|(_, alert)| alert.fired_at == Some(self.slot)) {
            let names = Vec::from_iter(labels.iter().map(|(name, _)| name).filter(is_from_series));
            let key = |labels: &Labels| Labels::from_pairs(names.iter().map(|name| (*name, labels.get(name))));
            let is_complete = indexes.entry(names.clone()).or_insert_with(|| {
                let mut index = BTreeMap::new();
                for (labels, is_complete) in series {
                    *index.entry(key(labels)).or_insert(true) &= *is_complete;
                }
                index
            });
            if is_complete.get(&key(labels)) == Some(&true) {
                certain.insert(labels.clone(), *alert);
            }
        }
        certain
    }

    fn with_hole(&self, mut alerts: Alerts, bias: &Bias, outage: TimeRange, hole: Hole) -> Alerts {
        let t = self.slot - self.group.definition.query_offset_ms;
        if t < outage.end {
            // Nothing was scraped then, so neither a wait nor a hold begins.
            let is_credible = |key: &Labels| !bias.adds_results || self.before.get(key).is_some_and(|a| a.is_active());
            let found = alerts.into_iter().filter(|(labels, _)| self.present.contains(labels) && is_credible(labels));
            alerts = self.before.clone().into_iter().chain(found).collect();
        } else if t < bias.ends_ms(hole) {
            self.hold(&mut alerts, t - hole.settled_ms, bias.ends_ms(hole) - outage.end);
        }
        for (labels, alert) in alerts.iter_mut().filter(|(_, alert)| alert.fired_at == Some(self.slot)) {
            if bias.adds_results && t < bias.ends_ms(hole) && self.slot - alert.active_at < 2 * hole.interval_ms {
                self.postpone(labels, alert);
            }
        }
        alerts
    }

    /// Leaves an alert pending that would fire now.
    pub(super) fn postpone(&self, labels: &Labels, alert: &mut AlertTimes) {
        let old = self.before.get(labels).copied().unwrap_or_default();
        (alert.fired_at, alert.resolved_at) = (old.fired_at, old.resolved_at);
    }

    fn hold(&self, alerts: &mut Alerts, since_ms: i64, hold_ms: i64) {
        for labels in self.before.keys().filter(|labels| !self.present.contains(labels)) {
            self.hold_one(alerts, labels, since_ms, hold_ms);
        }
    }

    /// Keeps an absent alert if it is older than `since_ms`, until it has been absent for `hold_ms`.
    pub(super) fn hold_one(&self, alerts: &mut Alerts, labels: &Labels, since_ms: i64, hold_ms: i64) {
        let Some(mut alert) = self.before.get(labels).copied() else { return };
        let last = self.group.rules[self.rule].evaluated_at.max(self.group.gap.map(|gap| gap.to)).unwrap_or(self.slot);
        let is_old = alert.keep_firing_since.is_some() || self.slot - alert.active_at > since_ms;
        let absent_ms = self.slot - *alert.keep_firing_since.get_or_insert(self.slot);
        // A pending one makes no progress. Held for longer, separate spikes would add up to its `for`.
        let is_pending = alert.state() == AlertState::Pending && since_ms < self.lookback_ms;
        if is_old && absent_ms < hold_ms && (is_pending || alert.state() == AlertState::Firing) {
            alert.active_at += if is_pending { self.slot - last } else { 0 };
            alerts.insert(labels.clone(), alert);
        }
    }
}

#[cfg(test)]
pub(super) mod tests;
