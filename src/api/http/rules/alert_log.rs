//! The log of alert state changes and notifications.
//!
//! *Invariants:* events come from the local replica of the alerting group, newest first. Notifications from below
//! protocol level 11 do not name their alerts, so those of one alert are inferred from times, and marked as such.
//!
//! *Not here:* the log (`alerting::replicated::log`).

use std::collections::{BTreeMap, BTreeSet, HashMap};

use axum::extract::State;
use axum::response::Response;
use serde_json::{Value, json};

use super::alert_list::AlertFilter;
use super::rule_view::{describe_delivery, format_id, groups_of, parse_id, rules_of};
use super::shown_group::ShownGroup;
use super::state::label_map;
use crate::http::app::App;
use crate::http::params::{Params, strconv_error};
use crate::http::reply::{ApiError, success};
use crate::http::team::Team;
use crate::http::tenant::Tenant;
use metrolith_alerting::GroupKey;
use metrolith_alerting::replicated::definition::labels_of;
use metrolith_alerting::replicated::log::{AlertEvent, Delivery, fingerprint};
use metrolith_alerting::replicated::state::RuleGroup;
use metrolith_model::Labels;
use metrolith_model::cold::ColdSort;
use metrolith_model::time::format_timestamp;
use metrolith_rules::alert::{ALERT_NAME, AlertState};
use metrolith_rules::file::Rule;

/// Number of events returned by default.
const DEFAULT_LIMIT: usize = 100;

struct LogFilter<'a> {
    alert: Option<&'a str>,
    rule: Option<u64>,
    fingerprint: Option<u64>,
    labels: AlertFilter,
}

/// `GET /api/v1/alerting/log`.
pub(super) async fn alert_log(
    State(app): State<App>,
    Tenant(tenant): Tenant,
    team: Team,
    params: Params,
) -> Result<Response, ApiError> {
    params.check_well_formed()?;
    let limit = match params.get("limit").map(|text| (text, text.parse::<usize>())) {
        None => DEFAULT_LIMIT,
        Some((_, Ok(limit))) => limit,
        Some((text, Err(e))) => return Err(ApiError::parameter("limit", strconv_error("ParseUint", text, e.kind()))),
    };
    let (rule, fingerprint) = (parse_id(&params, "rule")?, parse_id(&params, "fingerprint")?);
    let filter = LogFilter { alert: params.get("alert"), rule, fingerprint, labels: AlertFilter::of(&app, &params)? };
    let groups = groups_of(&app, &tenant, &team).await?;
    let (mut events, mut is_truncated) = (Vec::new(), false);
    for shown in &groups {
        let Some(found) = filter.events_of(shown) else { continue };
        events.extend(found.into_iter().rev().map(|event| (&shown.keyed.0, event)));
        is_truncated |= shown.is_log_full;
    }
    events.cold_sort_by_key(|(_, event)| std::cmp::Reverse(event.at()));
    let is_of_one_alert = fingerprint.is_some();
    let events: Vec<Value> =
        events.iter().take(limit).map(|(key, event)| describe(key, event, is_of_one_alert)).collect();
    Ok(success(&json!({ "events": events, "truncated": is_truncated })))
}

impl LogFilter<'_> {
    /// Returns a group's matching events, oldest first; `None` if the filter is about another group. A filter by name
    /// or rule keeps all notifications of the group.
    fn events_of<'g>(&self, shown: &'g ShownGroup) -> Option<Vec<&'g AlertEvent>> {
        let (group, mut name, mut required) = (&*shown.keyed.1, None, BTreeMap::new());
        if self.alert.is_some() || self.rule.is_some() {
            let mut rules = rules_of(shown).into_iter().filter(|rule| self.rule.is_none_or(|id| id == rule.id));
            let rule = rules.find(|rule| self.alert.is_none_or(|name| name == rule.rule.name()))?.rule;
            name = Some(rule.name());
            if self.rule.is_some() {
                required = distinguishing_labels(group, rule);
            }
        }
        let is_wanted = |labels: &Labels| {
            name.is_none_or(|name| labels.get(ALERT_NAME) == name)
                && required.iter().all(|(name, value)| labels.get(name) == value.as_str())
                && self.labels.passes(labels, true)
        };
        let mut events: Vec<&AlertEvent> = group.log.iter().collect();
        events.retain(|event| !matches!(event, AlertEvent::Changed { labels, .. } if !is_wanted(labels)));
        if let Some(alert) = self.fingerprint {
            let due = due_times(group, &events, is_wanted)?;
            retain_deliveries(&mut events, alert, &due);
        }
        Some(events)
    }
}

/// The labels that tell a rule's alerts from those of other rules of its name: all that are not templates. A rule with
/// a unique name needs none, and so keeps its history when its labels are edited.
fn distinguishing_labels(group: &RuleGroup, rule: &Rule) -> BTreeMap<String, String> {
    let spec = &group.definition.group;
    let is_ambiguous = spec.rules.iter().filter(|other| other.name() == rule.name()).count() > 1;
    let mut labels = if is_ambiguous { labels_of(spec, rule) } else { BTreeMap::new() };
    labels.retain(|name, value| name.as_str() != ALERT_NAME && !value.contains("{{"));
    labels
}

/// The times at which an alert fired or was resolved, as far as the log reaches back. `events` holds the changes of
/// only this alert. Returns `None` if the group does not know the alert.
fn due_times(group: &RuleGroup, events: &[&AlertEvent], is_wanted: impl Fn(&Labels) -> bool) -> Option<BTreeSet<i64>> {
    let (mut due, mut last_state) = (BTreeSet::new(), None);
    for event in events {
        if let AlertEvent::Changed { at, state, .. } = event {
            if *state == AlertState::Firing || last_state == Some(AlertState::Firing) {
                due.insert(*at);
            }
            last_state = Some(*state);
        }
    }
    // Other changes of the same slot may have displaced that of this alert, while the notifications remain.
    let current = group.rules.iter().flat_map(|rule| &rule.alerts).find(|(labels, _)| is_wanted(labels));
    let oldest = group.log.iter().next().map_or(i64::MAX, AlertEvent::at);
    let times = current.into_iter().flat_map(|(_, alert)| [alert.times.fired_at, alert.times.resolved_at]);
    due.extend(times.flatten().filter(|at| *at >= oldest));
    (current.is_some() || last_state.is_some()).then_some(due)
}

/// Keeps the attempts that name `alert`. Of those without names, it keeps per Alertmanager the attempts
/// from each of the `due` times up to the first success.
fn retain_deliveries<'a>(events: &mut Vec<&'a AlertEvent>, alert: u64, due: &BTreeSet<i64>) {
    let mut delivered: HashMap<&'a str, i64> = HashMap::new();
    events.retain(|event| {
        let AlertEvent::Delivery(Delivery { at, alertmanager, error, fingerprints, .. }) = *event else { return true };
        if !fingerprints.is_empty() {
            return fingerprints.contains(&alert);
        }
        let Some(since) = due.range(..=*at).next_back() else { return false };
        let is_awaited = delivered.get(alertmanager.as_str()) != Some(since);
        if error.is_none() {
            delivered.insert(alertmanager, *since);
        }
        is_awaited
    });
}

fn describe(key: &GroupKey, event: &AlertEvent, is_of_one_alert: bool) -> Value {
    let mut fields = match event {
        AlertEvent::Changed { at, labels, state } => json!({
            "time": format_timestamp(*at),
            "state": state.as_str(),
            "labels": label_map(labels),
            "fingerprint": format_id(fingerprint(labels)),
        }),
        AlertEvent::Delivery(delivery) => describe_delivery(delivery),
    };
    fields["file"] = key.namespace.as_str().into();
    fields["group"] = key.name.as_str().into();
    if is_of_one_alert && let AlertEvent::Delivery(delivery) = event {
        fields["inferred"] = delivery.fingerprints.is_empty().into();
    }
    fields
}
