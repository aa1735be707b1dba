//! Replays an alerting rule over past query results, and records when its alerts were pending and firing.
//!
//! *Terms:* a *slot* is an evaluation time. A *period* lasts from the slot at which an alert becomes pending or firing
//! to the first slot at which it is neither.
//!
//! *Invariants:* states change through `alert::advance`, as in live evaluation, and a failed evaluation leaves them
//! unchanged. The rule starts without alerts. A trial holds at most [`MAX_ALERTS`] label sets, each with its newest
//! [`MAX_PERIODS`] periods.
//!
//! *Not here:* running the queries (`api::http::rules::alert_trial`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use crate::alert::{AlertState, AlertTimes, Alerts, advance};
use crate::compiled::{CompiledAlert, CompiledRule, TemplateEnv};
use crate::result::RuleSample;
use crate::template::{NeedsQuery, TemplateQueryResults};
use metrolith_model::error::{Error, Kind};
use metrolith_model::{Labels, StepGrid};
use metrolith_promql::ast::{Ast, At, DurationOp, Expr, Shift};
use metrolith_promql::exec::column::{RangeSeries, Sample};
use metrolith_promql::signature::FunctionName;

const MAX_ALERTS: usize = 5_000;
const MAX_PERIODS: usize = 100;

/// Charges bytes to a budget; also fails once the trial is cancelled.
pub type Admit<'a> = &'a dyn Fn(usize) -> Result<(), Error>;

#[derive(Debug, Clone, Copy)]
pub struct Period {
    pub active_at: i64,
    /// `None` if the alert was only pending.
    pub fired_at: Option<i64>,
    /// `None` if the alert was still active at the last slot.
    pub ended_at: Option<i64>,
}

/// The periods of one alert.
#[derive(Debug, Default)]
pub struct AlertHistory {
    /// Oldest first.
    pub periods: VecDeque<Period>,
    /// The number of older periods. The totals include them.
    pub omitted: u64,
    /// The number of periods in which the alert fired.
    pub firings: u64,
    pub firing_ms: i64,
}

impl AlertHistory {
    /// Follows the alert to its state at `slot`, which is `elapsed_ms` after the previous slot.
    fn update(&mut self, times: Option<&AlertTimes>, slot: i64, elapsed_ms: i64) {
        let times = times.filter(|times| times.is_active());
        let is_open = self.periods.back().is_some_and(|period| period.ended_at.is_none());
        match (is_open, times) {
            (true, _) => {}
            (false, None) => return,
            (false, Some(times)) => {
                if self.periods.len() == MAX_PERIODS {
                    self.periods.pop_front();
                    self.omitted += 1;
                }
                self.periods.push_back(Period { active_at: times.active_at, fired_at: None, ended_at: None });
            }
        }
        let Some(period) = self.periods.back_mut() else { return };
        if period.fired_at.is_some() {
            self.firing_ms += elapsed_ms;
        } else if times.is_some_and(|times| times.state() == AlertState::Firing) {
            period.fired_at = Some(slot);
            self.firings += 1;
        }
        period.ended_at = times.is_none().then_some(slot);
    }
}

pub struct Trial {
    name: Box<str>,
    alert: CompiledAlert,
    /// Whether the labels of an alert can depend on the value or the time.
    has_templates: bool,
    template_env: TemplateEnv,
    alerts: Alerts,
    /// The memory of `history`, at most.
    bytes: usize,
    pub history: BTreeMap<Labels, AlertHistory>,
    pub failed_evaluations: u64,
    pub last_error: Option<String>,
    /// Rollups stood in for expired samples in some evaluation.
    pub is_estimated: bool,
}

impl Trial {
    /// Fails with the reason if the rule cannot be replayed.
    pub fn new(rule: CompiledRule, template_env: TemplateEnv) -> Result<Self, String> {
        if depends_on_range(&rule.inputs.query) {
            return Err("start(), end(), range() and step() cannot be tried over a range of time".into());
        }
        Ok(Self {
            has_templates: rule.labels.values().any(|text| text.contains("{{")),
            alert: rule.alert.ok_or("only alerting rules can be tried")?,
            name: rule.name,
            template_env,
            alerts: Alerts::new(),
            bytes: 0,
            history: BTreeMap::new(),
            failed_evaluations: 0,
            last_error: None,
            is_estimated: false,
        })
    }

    /// Evaluates `slots`, which must follow those of the previous call. `results` is the result of the rule's query
    /// over these slots, shifted into the past by `offset_ms`.
    pub fn run(
        &mut self,
        results: &[RangeSeries],
        (slots, offset_ms): (StepGrid, i64),
        admit: Admit<'_>,
    ) -> Result<(), Error> {
        admit(self.bytes)?;
        let mut cursors: Vec<_> =
            results.iter().map(|s| (s, s.floats.iter().peekable(), s.histograms.iter().peekable(), None)).collect();
        for slot in slots.iter() {
            admit(0)?;
            let (t, mut present, mut is_unique) = (slot - offset_ms, BTreeSet::new(), true);
            for (series, floats, histograms, known_labels) in &mut cursors {
                let float = floats.next_if(|(at, _)| *at == t).map(|(_, v)| Sample::Float(*v));
                let histogram = histograms.next_if(|(at, _)| *at == t).map(|(_, h)| Sample::Histogram(Arc::clone(h)));
                let Some(value) = float.or(histogram) else { continue };
                let labels: Labels = match known_labels.take().filter(|_| !self.has_templates) {
                    Some(labels) => labels,
                    None => self.add_alert(RuleSample { labels: series.labels.clone(), value }, slot, admit)?,
                };
                is_unique &= present.insert(labels.clone());
                *known_labels = Some(labels);
            }
            let outcome = match is_unique {
                true => advance(&mut self.alerts, &present, slot, self.alert.timing),
                false => Err("vector contains metrics with the same labelset after applying alert labels".to_owned()),
            };
            if let Err(reason) = outcome {
                self.failed_evaluations += 1;
                self.last_error = Some(reason);
            }
            for (labels, history) in &mut self.history {
                history.update(self.alerts.get(labels), slot, slots.step);
            }
        }
        Ok(())
    }

    /// Returns the labels of the alert for a query result, and makes room for its history.
    fn add_alert(&mut self, result: RuleSample, slot: i64, admit: Admit<'_>) -> Result<Labels, Error> {
        let present = self.alert.present(&self.name, &[result], slot, &self.template_env, &TemplateQueryResults::new());
        let needs_query =
            |NeedsQuery(_)| Error::new(Kind::Invalid, "a label template that calls query cannot be tried");
        let alert = present.map_err(needs_query)?.map_err(|reason| Error::new(Kind::Internal, reason))?.pop();
        let labels = alert.ok_or_else(|| Error::new(Kind::Internal, "BUG: a result has no alert"))?.labels;
        let mut bytes = 0;
        if !self.history.contains_key(&labels) {
            if self.history.len() == MAX_ALERTS {
                let message = format!("the rule has more than {MAX_ALERTS} alerts: narrow the query or the range");
                return Err(Error::new(Kind::Limited, message));
            }
            bytes = labels.heap_bytes() + MAX_PERIODS.next_power_of_two() * size_of::<Period>();
            self.history.insert(labels.clone(), AlertHistory::default());
        }
        self.bytes += bytes;
        admit(bytes).map(|()| labels)
    }
}

/// Whether a range query would give other values than instant queries at its steps.
fn depends_on_range(query: &Ast) -> bool {
    use FunctionName as F;
    let is_at_an_end = |shift: &Shift| matches!(shift.at, Some(At::Start | At::End));
    query.nodes.iter().any(|node| match &node.expr {
        Expr::Vector(selector) => is_at_an_end(&selector.shift),
        Expr::Subquery(subquery) => is_at_an_end(&subquery.shift),
        Expr::Call(call) => matches!(call.function.id, F::Start | F::End | F::Range | F::Step),
        Expr::Duration(duration) => matches!(duration.op, DurationOp::Step | DurationOp::Range),
        _ => false,
    })
}
