//! Filtered pages of alerts, singly or grouped by rule, with totals.
//!
//! *Invariants:* alerts are sorted by urgency: firing before pending before inactive, then by severity. Annotation
//! templates are expanded only for the page. The counts ignore the filters on state and severity, so that a client can
//! show what each of them would select.
//!
//! *Not here:* rules without alerts (`rule_list`), Prometheus' format (`state`).

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::Hash;

use axum::extract::State;
use axum::response::Response;
use serde::Serialize;
use serde_json::{Value, json};

use super::rule_view::{RuleView, StateCounts, describe_delivery, format_id, parse_id, rules_of};
use super::shown_group::{ShownGroup, shown_groups};
use super::state::{format_value, label_map};
use crate::http::alertmanager::{Context, Overview};
use crate::http::app::App;
use crate::http::listing::{Page, TextSearch, choices, is_chosen};
use crate::http::params::Params;
use crate::http::reply::{ApiError, ErrorType, success_of};
use crate::http::restriction::AsReader;
use crate::http::team::Team;
use crate::http::tenant::Tenant;
use metrolith_alerting::replicated::log::{AlertEvent, Delivery, fingerprint};
use metrolith_alerting::replicated::state::{Alert, RuleGroup};
use metrolith_model::labels::Quoted;
use metrolith_model::time::format_timestamp;
use metrolith_model::{Labels, MatchOp, Matcher};
use metrolith_rules::alert::AlertState;
use metrolith_rules::compiled::CompiledRule;

const PARAMETERS: [&str; 8] =
    ["match[]", "grouped_as", "state", "severity", "search", "rule", "fingerprint", "alertmanager"];

/// The class of an alert's `severity` label, most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Severity {
    Critical,
    Warning,
    /// An unknown word or no label. Reported as `info`, but it may mean more, so it sorts first.
    Unknown,
    Info,
}

impl Severity {
    fn of(labels: &Labels) -> Self {
        match labels.get("severity").to_ascii_lowercase().as_str() {
            "critical" | "page" | "error" | "emergency" | "fatal" | "p0" | "p1" => Self::Critical,
            "warning" | "warn" | "p2" | "p3" => Self::Warning,
            "info" | "none" | "debug" => Self::Info,
            _ => Self::Unknown,
        }
    }

    fn as_str(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
            Self::Unknown | Self::Info => "info",
        }
    }
}

#[derive(Debug, Default, Serialize)]
struct SeverityCounts {
    critical: u64,
    warning: u64,
    info: u64,
}

impl SeverityCounts {
    fn add(&mut self, severity: Severity) {
        match severity {
            Severity::Critical => self.critical += 1,
            Severity::Warning => self.warning += 1,
            Severity::Unknown | Severity::Info => self.info += 1,
        }
    }
}

/// An alert with its rule.
struct AlertView<'a> {
    rule: &'a RuleView<'a>,
    labels: &'a Labels,
    alert: &'a Alert,
    state: AlertState,
    severity: Severity,
}

pub(super) struct AlertFilter {
    selectors: Vec<Vec<Matcher>>,
    /// The selectors see these in place of the labels that an alert lacks, as routes and silences do.
    external_labels: Labels,
    /// The value of the label by which a list is grouped. It is the alert's own, never an external one.
    grouped_as: Option<Matcher>,
    search: TextSearch,
    rule: Option<u64>,
    fingerprint: Option<u64>,
    states: Vec<&'static str>,
    severities: Vec<&'static str>,
}

impl AlertFilter {
    pub(super) fn of(app: &App, params: &Params) -> Result<Self, ApiError> {
        let grouped_as = params.get("grouped_as").map(|text| match text.split_once('=') {
            Some((name, value)) => Ok(Matcher::equal(name, value)),
            None => Err(ApiError::parameter("grouped_as", format!("expected name=value, got {}", Quoted(text)))),
        });
        let states = choices(params, "state", &["firing", "pending", "inactive"])?;
        Ok(Self {
            selectors: params.label_filters().map_err(|e| ApiError::parameter("match[]", e))?,
            external_labels: Labels::from_pairs(&app.config.reloaded().config.external_labels),
            grouped_as: grouped_as.transpose()?,
            search: TextSearch::of(params),
            rule: parse_id(params, "rule")?,
            fingerprint: parse_id(params, "fingerprint")?,
            states: if states.is_empty() { vec!["firing", "pending"] } else { states },
            severities: choices(params, "severity", &["critical", "warning", "info"])?,
        })
    }

    /// `is_local` says that a rule of this cluster made the alert. No other alert gets our external labels.
    fn counts(&self, labels: &Labels, is_local: bool) -> bool {
        let accepts = |matcher: &Matcher| match labels.get(&matcher.name) {
            "" if is_local => matcher.matches(self.external_labels.get(&matcher.name)),
            own => matcher.matches(own),
        };
        let matches = |selector: &Vec<Matcher>| selector.iter().all(accepts);
        self.fingerprint.is_none_or(|wanted| wanted == fingerprint(labels))
            && self.grouped_as.as_ref().is_none_or(|group| group.matches(labels.get(&group.name)))
            && (self.selectors.is_empty() || self.selectors.iter().any(matches))
            && self.search.matches(labels.iter().map(|(_, value)| value))
    }

    /// Whether an alert passes all filters that depend only on its labels.
    pub(super) fn passes(&self, labels: &Labels, is_local: bool) -> bool {
        self.counts(labels, is_local) && is_chosen(&self.severities, Severity::of(labels).as_str())
    }

    /// The matchers that select the same alerts as `matcher` among the series `ALERTS`, which lack the external labels.
    fn for_series(&self, matcher: &Matcher) -> Vec<Value> {
        let describe = |op: MatchOp, value: &str| json!({"name": &*matcher.name, "op": op.as_str(), "value": value});
        let unchanged = describe(matcher.op, &matcher.value);
        match (matcher.matches(self.external_labels.get(&matcher.name)), matcher.matches(""), matcher.op) {
            (true, true, _) | (false, false, _) => vec![unchanged],
            (false, true, _) => vec![unchanged, describe(MatchOp::NotEqual, "")],
            (true, false, MatchOp::Equal) => {
                vec![describe(MatchOp::Regex, &format!("{}|", regex::escape(&matcher.value)))]
            }
            (true, false, MatchOp::Regex) => vec![describe(MatchOp::Regex, &format!("(?:{})|", matcher.value))],
            // A negation cannot be widened by the empty value, so the history may show further alerts.
            (true, false, MatchOp::NotEqual | MatchOp::NotRegex) => Vec::new(),
        }
    }

    /// Returns the counts, and the listed alerts by urgency.
    fn apply<'a>(&self, rules: &'a [RuleView<'a>]) -> (StateCounts<SeverityCounts>, Vec<AlertView<'a>>) {
        let (mut counts, mut listed) = (StateCounts::<SeverityCounts>::default(), Vec::new());
        for rule in rules.iter().filter(|rule| self.rule.is_none_or(|wanted| wanted == rule.id)) {
            let is_local = rule.reported.is_none();
            for (labels, alert) in rule.state.alerts.iter().filter(|(labels, _)| self.counts(labels, is_local)) {
                let (state, severity) = (alert.times.state(), Severity::of(labels));
                counts.get_mut(state).add(severity);
                if is_chosen(&self.states, state.as_str()) && is_chosen(&self.severities, severity.as_str()) {
                    listed.push(AlertView { rule, labels, alert, state, severity });
                }
            }
        }
        // The sort is stable, so the alerts of a rule stay in label order.
        listed.sort_by_key(|alert| (Reverse(alert.state), alert.severity, alert.rule.rule.name()));
        (counts, listed)
    }
}

fn alerting_rules(groups: &[ShownGroup]) -> Vec<RuleView<'_>> {
    groups.iter().flat_map(rules_of).filter(|rule| rule.alert().is_some()).collect()
}

/// The view of the built-in Alertmanager, if the request asks for it. Its failure must not hide the alerts of rules.
async fn overview(
    context: Result<Context, ApiError>,
    params: &Params,
    rules: &[RuleView<'_>],
) -> Result<Option<Overview>, ApiError> {
    if !params.boolean("alertmanager", false)? {
        return Ok(None);
    }
    let of_rules = rules.iter().flat_map(|rule| rule.state.alerts.keys()).cloned().collect();
    Ok(Some(Overview::take(context, of_rules).await))
}

/// Counts the muted alerts among `listed`, and lists the first firing alerts that no rule has.
fn describe_overview(overview: &Overview, filter: &AlertFilter, listed: &[AlertView<'_>], limit: usize) -> Value {
    let mut others = Vec::from_iter(overview.others().filter(|(labels, ..)| filter.counts(labels, false)));
    let mut counts = SeverityCounts::default();
    others.iter().for_each(|(labels, ..)| counts.add(Severity::of(labels)));
    others.retain(|(labels, ..)| filter.passes(labels, false));
    others.sort_by_cached_key(|(labels, is_muted, _)| (*is_muted, Severity::of(labels)));
    json!({
        "error": overview.error,
        "muted": count_muted(overview, listed) + others.iter().filter(|(_, is_muted, _)| *is_muted).count(),
        "total": others.len(),
        "counts": counts,
        "alerts": Vec::from_iter(others.iter().take(limit).map(|(.., alert)| alert)),
    })
}

fn add_overview(row: &mut Value, overview: &Overview, alerts: &[AlertView<'_>]) {
    row["muted"] = count_muted(overview, alerts).into();
    overview.add_outcomes(row, alerts.iter().map(|alert| alert.labels));
}

fn count_muted(overview: &Overview, alerts: &[AlertView<'_>]) -> usize {
    alerts.iter().filter(|alert| alert.state == AlertState::Firing && overview.is_muted(alert.labels)).count()
}

/// `GET /api/v1/alerting/alerts`.
pub(super) async fn by_rule(
    State(app): State<App>,
    AsReader(reader): AsReader,
    Tenant(tenant): Tenant,
    team: Team,
    context: Result<Context, ApiError>,
    params: Params,
) -> Result<Response, ApiError> {
    let (page, filter) = (Page::of(&params, &[&PARAMETERS[..], &["by"]].concat())?, AlertFilter::of(&app, &params)?);
    let (rule_groups, job) = shown_groups(&app, (&reader, &tenant, &team), |_, _| true).await?;
    let rules = alerting_rules(&rule_groups);
    let (counts, alerts) = filter.apply(&rules);
    let overview = overview(context, &params, &rules).await?;
    let others = overview.as_ref().map(|overview| describe_overview(overview, &filter, &alerts, page.limit));
    let label = params.get("by");
    let by_value = group_by(alerts, |alert| label.map(|label| alert.labels.get(label)));
    let all: Vec<_> = by_value.into_iter().flat_map(|alerts| group_by(alerts, |alert| alert.rule.id)).collect();
    let mut groups = Vec::new();
    for alerts in page.slice(&all) {
        let Some(first) = alerts.first() else { continue };
        let annotations = annotations(&app, first).await?;
        let mut group = describe_group(first, alerts, &annotations);
        if let Some(label) = label {
            group["value"] = first.labels.get(label).into();
        }
        if let Some(overview) = &overview {
            add_overview(&mut group, overview, alerts);
        }
        groups.push(group);
    }
    let summary = json!({
        "total": rules.len(),
        "failing": rules.iter().filter(|rule| rule.state.error.is_some()).count(),
        "lastEvaluation": rules.iter().filter_map(|rule| rule.state.evaluated_at).max().map(format_timestamp),
    });
    let for_series = |selector: &Vec<Matcher>| Value::from_iter(selector.iter().flat_map(|m| filter.for_series(m)));
    let answer = json!({
        "total": all.len(),
        "counts": counts,
        "rules": summary,
        "groups": groups,
        "alertmanager": others,
        "seriesMatchers": Value::from_iter(filter.selectors.iter().map(for_series)),
    });
    Ok(success_of(&answer, job))
}

/// Groups alerts by `key`. The groups are in the order of their first alerts.
fn group_by<'a, K: Eq + Hash>(
    alerts: Vec<AlertView<'a>>,
    key: impl Fn(&AlertView<'a>) -> K,
) -> Vec<Vec<AlertView<'a>>> {
    let (mut groups, mut positions) = (Vec::new(), HashMap::new());
    for alert in alerts {
        let at = *positions.entry(key(&alert)).or_insert(groups.len());
        if at == groups.len() {
            groups.push(Vec::new());
        }
        groups[at].push(alert);
    }
    groups
}

fn describe_group(first: &AlertView<'_>, alerts: &[AlertView<'_>], annotations: &BTreeMap<String, String>) -> Value {
    let in_same_state = alerts.iter().filter(|alert| alert.state == first.state);
    json!({
        "rule": first.rule.describe(),
        "state": first.state.as_str(),
        "severity": first.severity.as_str(),
        "alerts": StateCounts::of(alerts.iter().map(|alert| alert.state)),
        "activeAt": in_same_state.map(|view| view.alert.times.active_at).min().map(format_timestamp),
        "commonLabels": common_labels(alerts),
        "annotations": annotations,
        "notifications": last_deliveries(first.rule.group),
        "deliveries": deliveries(first.rule.group, alerts),
    })
}

/// The last attempts of some alerts at one Alertmanager.
struct Attempts<'a> {
    /// The newest failure, or else the newest attempt.
    shown: &'a Delivery,
    alerts: HashSet<u64>,
    failed: usize,
}

/// Counts, per Alertmanager, the alerts whose last logged attempt since they fired succeeded or failed.
fn deliveries(group: &RuleGroup, alerts: &[AlertView<'_>]) -> Vec<Value> {
    let fired = alerts.iter().filter(|view| view.state != AlertState::Pending);
    let fired: HashMap<u64, i64> =
        fired.filter_map(|view| Some((fingerprint(view.labels), view.alert.times.fired_at?))).collect();
    let mut found = BTreeMap::new();
    for event in group.log.iter().rev() {
        let AlertEvent::Delivery(shown) = event else { continue };
        for alert in shown.fingerprints.iter().filter(|alert| fired.get(alert).is_some_and(|at| *at <= shown.at)) {
            let attempts = found.entry(&shown.alertmanager).or_insert_with(|| Attempts {
                shown,
                alerts: HashSet::new(),
                failed: 0,
            });
            if attempts.alerts.insert(*alert) && shown.error.is_some() {
                attempts.shown = if attempts.failed == 0 { shown } else { attempts.shown };
                attempts.failed += 1;
            }
        }
    }
    let describe = |Attempts { shown, alerts, failed }| {
        let mut described = describe_delivery(shown);
        described["alerts"] = alerts.len().into();
        described["failed"] = failed.into();
        described
    };
    found.into_values().map(describe).collect()
}

/// The newest recorded attempt of a rule group to notify each Alertmanager.
fn last_deliveries(group: &RuleGroup) -> Vec<Value> {
    let mut newest = BTreeMap::new();
    for event in group.log.iter() {
        if let AlertEvent::Delivery(delivery) = event {
            newest.insert(&delivery.alertmanager, delivery);
        }
    }
    newest.into_values().map(describe_delivery).collect()
}

/// `GET /api/v1/alerting/instances`.
pub(super) async fn instances(
    State(app): State<App>,
    AsReader(reader): AsReader,
    Tenant(tenant): Tenant,
    team: Team,
    context: Result<Context, ApiError>,
    params: Params,
) -> Result<Response, ApiError> {
    let (page, filter) = (Page::of(&params, &PARAMETERS)?, AlertFilter::of(&app, &params)?);
    let (rule_groups, job) = shown_groups(&app, (&reader, &tenant, &team), |_, _| true).await?;
    let rules = alerting_rules(&rule_groups);
    let (_, all) = filter.apply(&rules);
    let (overview, mut alerts) = (overview(context, &params, &rules).await?, Vec::new());
    for alert in page.slice(&all) {
        let annotations = annotations(&app, alert).await?;
        let mut described = describe_alert(alert, &annotations);
        if let Some(overview) = &overview {
            add_overview(&mut described, overview, std::slice::from_ref(alert));
        }
        alerts.push(described);
    }
    Ok(success_of(&json!({"total": all.len(), "commonLabels": common_labels(&all), "alerts": alerts}), job))
}

fn describe_alert(view: &AlertView<'_>, annotations: &BTreeMap<String, String>) -> Value {
    let times = view.alert.times;
    // An alert that is pending again still has the times of its previous period.
    let unless_pending = |at: Option<i64>| at.filter(|_| view.state != AlertState::Pending).map(format_timestamp);
    json!({
        "fingerprint": format_id(fingerprint(view.labels)),
        "rule": format_id(view.rule.id),
        "state": view.state.as_str(),
        "severity": view.severity.as_str(),
        "labels": label_map(view.labels),
        "annotations": annotations,
        "value": format_value(&view.alert.value),
        "activeAt": format_timestamp(times.active_at),
        "firedAt": unless_pending(times.fired_at),
        "keepFiringSince": times.keep_firing_since.filter(|_| view.state == AlertState::Firing).map(format_timestamp),
        "resolvedAt": unless_pending(times.resolved_at),
        "deliveries": deliveries(view.rule.group, std::slice::from_ref(view)),
    })
}

fn common_labels<'a>(alerts: &[AlertView<'a>]) -> BTreeMap<&'a str, &'a str> {
    let mut common = alerts.first().map(|alert| label_map(alert.labels)).unwrap_or_default();
    common.retain(|name, value| alerts.iter().all(|alert| alert.labels.get(name) == *value));
    common
}

async fn annotations(app: &App, view: &AlertView<'_>) -> Result<BTreeMap<String, String>, ApiError> {
    if let Some(reported) = view.rule.reported {
        return Ok(reported.get(view.labels).cloned().unwrap_or_default());
    }
    let (context, RuleView { key, group, rule, state, .. }) = (&app.rules.context, *view.rule);
    let compiled = CompiledRule::compile(&group.definition.group, rule, context.parse);
    let compiled = compiled.map_err(|reason| ApiError::new(ErrorType::Internal, reason))?;
    let alert_and_slot = (view.alert, state.evaluated_at.unwrap_or(0));
    let description = context.evaluator.describe(&key.tenant, &group.definition, &compiled, alert_and_slot).await;
    Ok(description.map_err(|e| ApiError::of(&e))?.annotations)
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_model::LabelsBuilder;

    #[test]
    fn an_unknown_severity_counts_as_info_but_sorts_before_it() {
        let severities = ["Fatal", "warn", "sev1", "none"].map(|word| {
            let mut labels = LabelsBuilder::new();
            labels.set("severity", word);
            Severity::of(&labels.build())
        });
        assert_eq!(severities.map(Severity::as_str), ["critical", "warning", "info", "info"]);
        assert!(severities.is_sorted_by(|a, b| a < b));
    }
}
