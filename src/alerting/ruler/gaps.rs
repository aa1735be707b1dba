//! What may be missing from the input of a step, and the alerts that follow from that.
//!
//! *Invariants:* nothing is traced or read unless an evaluation changes an alert.
//!
//! *Not here:* outages of the cluster (`grace`) and of senders (`silence`).

use std::collections::BTreeMap;
use std::sync::Arc;

use super::for_state::HANDOVER_MS;
use super::grace::Grace;
use super::silence::{Changes, Silence};
use super::trace::Trace;
use crate::replicated::definition::Definition;
use crate::replicated::state::Alert;
use metrolith_config::scrape::ScrapeConfig;
use metrolith_model::cold::CollectTree;
use metrolith_model::error::Error;
use metrolith_model::{Labels, TimeRange};
use metrolith_rules::alert::{AlertState, AlertTimes, Alerts};
use metrolith_rules::inputs::RuleInputs;
use metrolith_rules::result::RuleSample;

#[derive(Default)]
pub struct Gap {
    pub(super) outages: Vec<TimeRange>,
    /// Lists the silences of senders, if there may be any.
    pub(super) silences: Option<Box<dyn Fn() -> Vec<Silence> + Send + Sync>>,
    /// The jobs and groups that produce the samples.
    pub(super) jobs: Vec<Arc<ScrapeConfig>>,
    pub(super) groups: Vec<Arc<Definition>>,
    pub(super) lookback_ms: i64,
    /// How long new rules have waited for imported history.
    pub(super) waited_ms: i64,
}

impl Gap {
    /// Whether a node may have evaluated rules alone shortly before `slot`.
    pub(super) fn may_have_handover(&self, slot: i64) -> bool {
        self.outages.iter().any(|outage| slot - outage.end < HANDOVER_MS)
    }

    /// The alerts of a rule, if they would be `times` on complete input. `found` has the results of its query, by the
    /// labels of their alerts. An error is transient.
    pub(super) async fn settle(
        &self,
        grace: &Grace<'_>,
        inputs: &RuleInputs,
        mut times: Alerts,
        mut found: BTreeMap<Labels, RuleSample>,
    ) -> Result<BTreeMap<Labels, Alert>, Error> {
        let before = &grace.group.rules[grace.rule].alerts;
        let mut named = BTreeMap::new();
        grace.await_backlog(&mut times, inputs);
        if (self.silences.is_some() || !self.outages.is_empty()) && times != *grace.before {
            let trace = Trace::of(inputs, &self.groups);
            times = grace.amend(times, (inputs, &trace), &self.outages, &self.jobs).await?;
            let changes = changes(before, &times, &found, grace.slot);
            if let Some(list_silences) = self.silences.as_ref().filter(|_| !changes.is_empty()) {
                named = grace.amend_for_senders(&mut times, &changes, &trace, list_silences()).await?;
            }
        }
        let state = |(labels, times): (Labels, AlertTimes)| {
            let old = before.get(&labels);
            let mut alert = match found.remove(&labels) {
                Some(result) => Alert::new(times, result.labels, result.value),
                None => Alert { times, ..old?.clone() },
            };
            let is_same_firing = |old: &&Alert| old.times.fired_at == times.fired_at;
            alert.silent_sender = named.remove(&labels).or_else(|| old.filter(is_same_firing)?.silent_sender.clone());
            Some((labels, alert))
        };
        Ok(times.into_iter().filter_map(state).collect_tree())
    }
}

/// The alerts that begin to fire or end at `slot`. A silence does not keep an alert that it may have raised.
fn changes<'a>(
    before: &'a BTreeMap<Labels, Alert>,
    after: &Alerts,
    found: &'a BTreeMap<Labels, RuleSample>,
    slot: i64,
) -> Changes<'a> {
    let fires = |labels: &Labels| after.get(labels).is_some_and(|times| times.fired_at == Some(slot));
    let ends = |labels: &Labels, alert: &Alert| {
        let is_explained = alert.silent_sender.is_some() && alert.times.state() == AlertState::Firing;
        alert.times.is_active() && !is_explained && !after.get(labels).is_some_and(AlertTimes::is_active)
    };
    let fired = found.iter().filter(|(labels, _)| fires(labels)).map(|(labels, result)| (labels, &result.labels));
    let ended = before.iter().filter(|(labels, alert)| ends(labels, alert));
    fired.chain(ended.map(|(labels, alert)| (labels, &alert.result))).collect()
}
