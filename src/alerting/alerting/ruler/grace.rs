//! Keeps the samples that an outage has cost from resolving alerts, and from raising false ones at once.
//!
//! *Invariants:* a rule that lacks no sample is left alone. A new alert waits for at most two scrapes. Each limit counts
//! from a time in the alert's replicated state, so a further outage renews none.
//!
//! *Not here:* what missing samples do to a query (`rules::gap`), skipping the slots of an outage (`group_task`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::queries::GroupQuerier;
use crate::alerting::replicated::definition::Definition;
use crate::alerting::replicated::state::RuleGroup;
use crate::config::scrape::{DEFAULT_INTERVAL, ScrapeConfig};
use crate::error::Error;
use crate::ingest::lag::MAX_LAG_MS;
use crate::model::time::LOOKBACK_MS;
use crate::model::{Labels, TimeRange};
use crate::promql::ast::{Ast, VectorSelector};
use crate::promql::exec::result::QueryValue;
use crate::promql::{ParseOptions, parse};
use crate::rules::alert::{ALERT_NAME, AlertState, Alerts};
use crate::rules::file::RuleKind;
use crate::rules::gap::{Bias, Hole, keeps_labels};

/// No outage matters for longer.
const MAX_HOLD_MS: i64 = 3_600_000;
/// The recorded metrics that are followed for one query. This bounds the recursion.
const MAX_RECORDED: usize = 64;

/// The recent outages of a group, and the jobs and groups that produce its samples.
#[derive(Default)]
pub struct Gap {
    pub(super) outages: Vec<TimeRange>,
    pub(super) jobs: Vec<Arc<ScrapeConfig>>,
    pub(super) groups: Vec<Arc<Definition>>,
    pub(super) parse: ParseOptions,
    /// How long new rules have waited for imported history.
    pub(super) waited_ms: i64,
}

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

/// What a query reads, through the recording rules in between.
#[derive(Default)]
struct Inputs {
    recorded: BTreeMap<Arc<str>, Bias>,
    /// Each with the longest interval that its series may have.
    selectors: BTreeMap<String, i64>,
}

impl Inputs {
    fn add(&mut self, gap: &Gap, selector: &VectorSelector) -> Bias {
        let name = selector.name.clone().unwrap_or_default();
        if let Some(known) = self.recorded.get(&name) {
            return known.clone();
        }
        for group in if self.recorded.len() < MAX_RECORDED { &gap.groups[..] } else { &[] } {
            let rules = group.group.rules.iter().filter(|r| matches!(&r.kind, RuleKind::Record(n) if **n == *name));
            // A rule that this node cannot parse is reported by its own group.
            for query in rules.filter_map(|rule| parse(&rule.expr, gap.parse).ok()) {
                // Inserted first, because a rule may read itself.
                let known = self.recorded.entry(Arc::clone(&name)).or_default().clone();
                let mut bias = Bias::of(&query, &mut |selector| self.add(gap, selector));
                bias.lag_ms += group.interval_ms;
                self.recorded.insert(Arc::clone(&name), bias.join(&known));
            }
        }
        self.recorded.get(&name).cloned().unwrap_or_else(|| {
            // If the selector names no job, relabelling may have changed the label of any.
            let is_named = |job: &str| selector.matchers.iter().all(|m| &*m.name != "job" || m.matches(job));
            let slowest = gap.jobs.iter().map(|job| (is_named(&job.job_name), job.scrape_interval)).max();
            let interval_ms = slowest.map_or(DEFAULT_INTERVAL, |(_, interval)| interval).as_millis() as i64;
            let matchers = Vec::from_iter(selector.matchers.iter().map(ToString::to_string));
            self.selectors.insert(format!("{{{}}}", matchers.join(",")), interval_ms.min(LOOKBACK_MS));
            Bias::default()
        })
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
}

impl Grace<'_> {
    /// Takes back those changes in `after` that missing samples may have caused. An error is transient.
    pub(super) async fn amend(&self, mut after: Alerts, query: &Ast, gap: &Gap) -> Result<Alerts, Error> {
        let (t, mut inputs) = (self.slot - self.group.definition.query_offset_ms, Inputs::default());
        let reads_samples = || query.post_order(query.root).into_iter().any(|id| query.selector(id).is_some());
        if self.group.may_miss_samples(self.slot) && reads_samples() {
            self.hold(&mut after, 0, LOOKBACK_MS);
        }
        for &outage in if after == *self.before { &[][..] } else { &gap.outages } {
            let mut bias = Bias::of(query, &mut |selector| inputs.add(gap, selector));
            // Samples are read only if they can make a difference.
            if inputs.largest_hole(outage).is_some_and(|all| self.with_hole(after.clone(), &bias, outage, all) != after)
                && let Some(Loss { hole, series }) = inputs.loss(self.querier, outage, t).await?
            {
                // From the second scrape on, the fresh samples decide.
                if let Some(fresh) = hole.without(query, outage, t).filter(|_| bias.adds_results) {
                    let found = self.querier.query(&fresh, t).await?;
                    bias.adds_results = found.is_ok_and(|found| found.value == QueryValue::Vector(Vec::new()));
                }
                // Among many targets, even the shortest restart costs some a scrape. The others' alerts need not wait.
                let is_traceable = bias.adds_results && inputs.recorded.is_empty() && keeps_labels(query);
                let certain = if is_traceable { self.fired_on_complete(&after, &series) } else { Alerts::new() };
                after = self.with_hole(after, &bias, outage, hole);
                after.extend(certain);
            }
        }
        Ok(after)
    }

    /// The alerts that begin to fire now, and all of whose own series are complete.
    fn fired_on_complete(&self, alerts: &Alerts, series: &[(Labels, bool)]) -> Alerts {
        let spec = &self.group.definition.group;
        let is_added = |name: &str| spec.labels.contains_key(name) || spec.rules[self.rule].labels.contains_key(name);
        let is_from_series = |name: &&str| *name != ALERT_NAME && !name.starts_with("__") && !is_added(name);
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
                let old = self.before.get(labels).copied().unwrap_or_default();
                (alert.fired_at, alert.resolved_at) = (old.fired_at, old.resolved_at);
            }
        }
        alerts
    }

    /// Keeps the alerts that are older than `since_ms`, until they have been absent for `hold_ms`.
    fn hold(&self, alerts: &mut Alerts, since_ms: i64, hold_ms: i64) {
        let last = self.group.rules[self.rule].evaluated_at.max(self.group.gap.map(|gap| gap.to)).unwrap_or(self.slot);
        for (labels, &(mut alert)) in self.before.iter().filter(|(labels, _)| !self.present.contains(labels)) {
            let is_old = alert.keep_firing_since.is_some() || self.slot - alert.active_at > since_ms;
            let absent_ms = self.slot - *alert.keep_firing_since.get_or_insert(self.slot);
            // A pending one makes no progress. Held for longer, separate spikes would add up to its `for`.
            let is_pending = alert.state() == AlertState::Pending && since_ms < LOOKBACK_MS;
            if is_old && absent_ms < hold_ms && (is_pending || alert.state() == AlertState::Firing) {
                alert.active_at += if is_pending { self.slot - last } else { 0 };
                alerts.insert(labels.clone(), alert);
            }
        }
    }
}

#[cfg(test)]
mod tests;
