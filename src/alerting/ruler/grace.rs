//! The grace period after a gap in time: a restart, a suspend, a clock step or an outage.
//!
//! *Invariants:* while a rule may lack results, its alerts from before the gap go on firing. While it may have spurious
//! ones, they stay pending. That time counts towards `for`, so a true one with a long enough `for` pages on time.
//!
//! *Not here:* which rules are in doubt (`rules::gap`), skipping the gap's slots (`group_task`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::alerting::replicated::definition::Definition;
use crate::alerting::replicated::state::RuleGroup;
use crate::config::scrape::Jobs;
use crate::ingest::lag::MAX_LAG_MS;
use crate::model::{Labels, Matcher, TenantId, TimeRange};
use crate::promql::ast::Ast;
use crate::promql::{ParseOptions, parse};
use crate::rules::alert::{AlertState, AlertTiming, Alerts, advance};
use crate::rules::file::RuleKind;
use crate::rules::gap::{Cadence, Doubt, MAX_DOUBT_MS, Sources};

/// The time for discovery after a start, and for storing buffered scrapes.
const SETTLING_MS: i64 = 15_000;
/// Prometheus' defaults, for samples that are pushed.
const SENDER_CADENCE: Cadence = Cadence { interval_ms: 60_000, delay_ms: SETTLING_MS };
/// Samples that are further apart do not last from one to the next even without a gap.
const MAX_INTERVAL_MS: i64 = 5 * 60_000;
/// A pending alert is held no longer, or separate spikes would add up to its `for`.
const MAX_PENDING_HOLD_MS: i64 = 5 * 60_000;

/// The recorded metrics that are followed for one query. This bounds the recursion.
const MAX_RECORDED: usize = 64;

/// A recent time without samples.
pub(crate) struct Gap {
    period: TimeRange,
    /// The scrape jobs of the tenants that the group reads.
    jobs: Vec<(String, Cadence)>,
    /// Their rule groups.
    pub(super) groups: Vec<Arc<Definition>>,
    pub(super) parse: ParseOptions,
}

impl Gap {
    /// The last gap of a group that reads `tenants`, whose samples have been stored without a break since `resumed_ms`.
    pub(super) fn of(group: &RuleGroup, resumed_ms: i64, jobs: &Jobs, tenants: &[TenantId]) -> Option<Self> {
        let jobs = jobs.iter().filter(|job| tenants.iter().any(|tenant| tenant.as_str() == job.tenant));
        let jobs = Vec::from_iter(jobs.map(|job| {
            let interval_ms = (job.scrape_interval.as_millis() as i64).min(MAX_INTERVAL_MS);
            (
                job.job_name.clone(),
                Cadence { interval_ms, delay_ms: job.scrape_timeout.as_millis() as i64 + SETTLING_MS },
            )
        }));
        // An outage skips no slot if it is short, or lies between two.
        let unrecorded_from = resumed_ms - MAX_LAG_MS - group.definition.interval_ms;
        let period = match group.gap.filter(|gap| gap.to >= unrecorded_from) {
            Some(gap) => TimeRange::new(gap.from, gap.to.max(resumed_ms)),
            None => TimeRange::new(unrecorded_from, resumed_ms),
        };
        // Senders deliver the samples of a short outage, and rules wait for them.
        let is_long = group.gap.is_some_and(|gap| gap.from == period.start && gap.to - gap.from > MAX_LAG_MS);
        let is_recent =
            group.position.is_none_or(|last| last.slot - group.definition.query_offset_ms < period.end + MAX_DOUBT_MS);
        (is_recent && (is_long || !jobs.is_empty())).then(|| Self {
            period,
            jobs,
            groups: Vec::new(),
            parse: ParseOptions::default(),
        })
    }
}

/// Follows a query through the recording rules that it reads.
struct Inputs<'a> {
    gap: &'a Gap,
    recorded: BTreeMap<String, Doubt>,
}

impl Inputs<'_> {
    fn doubt(&mut self, query: &Ast) -> Doubt {
        Doubt::of(query, self.gap.period.end - self.gap.period.start, self)
    }
}

impl Sources for Inputs<'_> {
    fn recorded(&mut self, metric: &str) -> Doubt {
        let (gap, mut doubt) = (self.gap, Doubt::default());
        if self.recorded.contains_key(metric) || self.recorded.len() >= MAX_RECORDED {
            return self.recorded.get(metric).copied().unwrap_or(doubt);
        }
        // A rule may read itself.
        self.recorded.insert(metric.to_owned(), doubt);
        for group in &gap.groups {
            let rules = group
                .group
                .rules
                .iter()
                .filter(|rule| rule.name() == metric && matches!(rule.kind, RuleKind::Record(_)));
            // A rule that this node cannot parse is reported by its own group.
            for query in rules.filter_map(|rule| parse(&rule.expr, gap.parse).ok()) {
                doubt = doubt.or(self.doubt(&query).delayed(group.interval_ms + SETTLING_MS));
            }
        }
        self.recorded.insert(metric.to_owned(), doubt);
        doubt
    }

    /// That of the jobs that the selector names, or else of all: relabelling may have changed the label.
    fn cadence(&self, matchers: &[Matcher]) -> Cadence {
        let is_named = |job: &str| matchers.iter().all(|matcher| &*matcher.name != "job" || matcher.matches(job));
        let slowest =
            self.gap.jobs.iter().max_by_key(|(job, cadence)| (is_named(job), cadence.interval_ms + cadence.delay_ms));
        slowest.map_or(SENDER_CADENCE, |(_, cadence)| *cadence)
    }
}

/// What one evaluation of a rule must not conclude.
#[derive(Default)]
pub(super) struct Grace {
    /// Firing alerts that became active up to this time are kept without a result.
    keeps_firing_until: Option<i64>,
    keeps_pending: bool,
    defers_firing: bool,
    /// The time since the last evaluation, without skipped slots.
    elapsed_ms: i64,
}

impl Grace {
    pub(super) fn of(group: &RuleGroup, rule: usize, query: &Ast, slot: i64, gap: Option<&Gap>) -> Self {
        let last = group.rules[rule].evaluated_at.max(group.gap.map(|gap| gap.to));
        let mut grace = Self { elapsed_ms: slot - last.unwrap_or(slot), ..Self::default() };
        let t = slot - group.definition.query_offset_ms;
        if let Some(gap) = gap.filter(|gap| (gap.period.start..gap.period.end + MAX_DOUBT_MS).contains(&t)) {
            let doubt = Inputs { gap, recorded: BTreeMap::new() }.doubt(query);
            let since_ms = (t - gap.period.end).max(0);
            grace.keeps_firing_until = (since_ms < doubt.missing_ms).then_some(slot - since_ms);
            grace.keeps_pending = since_ms < doubt.missing_ms.min(MAX_PENDING_HOLD_MS);
            grace.defers_firing = since_ms < doubt.spurious_ms;
        }
        if group.may_miss_samples(slot) {
            (grace.keeps_firing_until, grace.keeps_pending) = (Some(slot), true);
        }
        grace
    }

    /// Like [`advance`]. A pending alert that is kept without a result makes no progress towards `for`.
    pub(super) fn advance(
        &self,
        alerts: &mut Alerts,
        mut present: BTreeSet<Labels>,
        slot: i64,
        timing: AlertTiming,
    ) -> Result<(), String> {
        let mut deferred = Vec::new();
        if self.defers_firing {
            deferred
                .extend(present.iter().map(|labels| (labels.clone(), alerts.get(labels).copied().unwrap_or_default())));
        }
        for (labels, alert) in alerts.iter_mut() {
            let is_kept = match alert.state() {
                AlertState::Firing => Some(alert.active_at) <= self.keeps_firing_until,
                AlertState::Pending => self.keeps_pending,
                AlertState::Inactive => false,
            };
            if is_kept && present.insert(labels.clone()) && alert.state() == AlertState::Pending {
                alert.active_at += self.elapsed_ms;
                deferred.push((labels.clone(), *alert));
            }
        }
        advance(alerts, &present, slot, timing)?;
        for (labels, before) in deferred {
            if let Some(alert) = alerts.get_mut(&labels).filter(|alert| alert.fired_at == Some(slot)) {
                (alert.fired_at, alert.resolved_at) = (before.fired_at, before.resolved_at);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
