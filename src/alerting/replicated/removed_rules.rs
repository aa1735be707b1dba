//! Removed rules whose series still need stale markers: which series end, and the rules' replicated form.
//!
//! *Invariants:* no series ends that a rule of the tenant produces, or may be about to produce. A marker would hide it
//! from queries, and displace a sample with the same timestamp.
//!
//! *Not here:* writing the markers (`stale_markers`), series that a remaining rule stops producing (`evaluation`).

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use super::codec::read_message;
use super::command::{Command, message_command, reply};
use super::definition::{GroupKey, labels_of};
use super::state::{RemovedRule, RuleGroup, State};
use crate::messages::{self as proto, ForgetRules};
use metrolith_model::codec::{ByteReader, Malformed};
use metrolith_model::cold::CollectTree;
use metrolith_model::{Labels, METRIC_NAME, TenantId};
use metrolith_rules::alert::{ALERT_NAME, ALERTS, ALERTS_FOR_STATE};

/// The series of removed rules that no other rule produces.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Orphans {
    pub ended: Vec<Labels>,
    /// Those that a rule may yet take over, because it has not reached the slot of the markers.
    pub uncertain: Vec<Labels>,
}

impl Orphans {
    /// Sorts out `series`, whose markers belong to `slot`. `is_rival` selects rules by group and index.
    pub(crate) fn among(
        series: &[Labels],
        slot: i64,
        groups: &BTreeMap<GroupKey, Arc<RuleGroup>>,
        is_rival: impl Fn(&GroupKey, usize) -> bool,
    ) -> Self {
        let names: HashSet<&str> = series.iter().map(rule_name).collect();
        let (mut produced, mut uncertain) = (HashSet::<Labels>::new(), HashSet::<&Labels>::new());
        for (key, group) in groups {
            let rules = group.definition.group.rules.iter().enumerate();
            for (index, rule) in rules.filter(|(index, rule)| is_rival(key, *index) && names.contains(rule.name())) {
                let state = &group.rules[index];
                if state.written_t.is_some() {
                    produced.extend(group.samples_of(index).into_iter().map(|(labels, _)| labels));
                }
                if state.evaluated_at < Some(slot) {
                    let rule_labels = labels_of(&group.definition.group, rule);
                    uncertain.extend(series.iter().filter(|labels| may_produce(rule.name(), &rule_labels, labels)));
                }
            }
        }
        let orphans = series.iter().filter(|labels| !produced.contains(*labels)).cloned();
        let (uncertain, ended) = orphans.partition(|labels: &Labels| uncertain.contains(labels));
        Self { ended, uncertain }
    }
}

/// The name of the rule that produced a series.
fn rule_name(series: &Labels) -> &str {
    match series.get(METRIC_NAME) {
        ALERTS | ALERTS_FOR_STATE => series.get(ALERT_NAME),
        name => name,
    }
}

fn may_produce(name: &str, rule_labels: &BTreeMap<String, String>, series: &Labels) -> bool {
    // A template can expand to anything.
    let has_labels = rule_labels.iter().all(|(label, text)| text.contains("{{") || series.get(label) == text.as_str());
    rule_name(series) == name && has_labels
}

message_command!(15 ForgetRules -> ());

pub(super) fn apply(state: &mut State, _: u64, r: &mut ByteReader<'_>) -> Result<Vec<u8>, Malformed> {
    for id in read_message::<ForgetRules>(r)?.ids {
        state.removed.rules.remove(&id);
    }
    Ok(reply(Ok(())))
}

pub(crate) fn collect(state: &State) -> Option<proto::RemovedRules> {
    let encode = |rule: &RemovedRule| proto::RemovedRule {
        tenant: rule.tenant.as_str().to_owned(),
        slot: rule.slot,
        t: rule.t,
        series: rule.series.iter().map(|labels| labels.canonical().to_owned()).collect(),
    };
    let rules = state.removed.rules.iter().map(|(id, rule)| (*id, encode(rule))).collect_tree();
    (state.removed.next_id > 0).then_some(proto::RemovedRules { next_id: state.removed.next_id, rules })
}

pub(crate) fn restore(state: &mut State, section: Option<&proto::RemovedRules>) -> Result<(), Malformed> {
    let Some(section) = section else { return Ok(()) };
    let decode = |rule: &proto::RemovedRule| {
        let series = rule.series.iter().map(|text| Labels::from_canonical(text.as_str())).collect::<Option<_>>()?;
        Some(RemovedRule { tenant: TenantId::new(&rule.tenant).ok()?, slot: rule.slot, t: rule.t, series })
    };
    state.removed.next_id = section.next_id;
    for (id, rule) in &section.rules {
        let rule = decode(rule).ok_or_else(|| ByteReader::new(&[]).malformed("removed rule"))?;
        state.removed.rules.insert(*id, Arc::new(rule));
    }
    Ok(())
}
