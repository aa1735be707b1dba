//! Filtered pages of the Alertmanager's alerts and silences, with totals.
//!
//! *Invariants:* the counts ignore the filter on state. `filter` selects exactly the alerts that a silence with these
//! matchers would mute.
//!
//! *Not here:* the alerts of rules (`api::http::rules`), the whole lists of API v2 (`alerts`, `silences`).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use axum::response::Response;
use serde_json::{Value, json};

use super::context::{Context, Snapshot};
use super::encode::{ListedAlert, ListedMatcher, ListedSilence, Object};
use super::outcomes::{Outcomes, WithOutcomes};
use super::{filter, silences};
use crate::http::listing::{Page, TextSearch, choices};
use crate::http::params::Params;
use crate::http::reply::{ApiError, ErrorType, success};
use metrolith_alerting::alertmanager::dispatch::View;
use metrolith_rules::alertmanager::alert::Alert;
use metrolith_rules::alertmanager::match_index::MatchIndex;
use metrolith_rules::alertmanager::matcher::{Matcher, all_match};
use metrolith_rules::alertmanager::silence::{Silence, SilenceMatcher};

const ALERTS_PER_GROUP: usize = 3;

/// The parameter `state`, and the number of items in each state.
struct States {
    chosen: Vec<&'static str>,
    counts: BTreeMap<&'static str, usize>,
}

impl States {
    /// The last of `all` is the state of what is over, which is listed only on request.
    fn of(params: &Params, all: [&'static str; 3]) -> Result<Self, ApiError> {
        let chosen = choices(params, "state", &all)?;
        let chosen = if chosen.is_empty() { all[..2].to_vec() } else { chosen };
        Ok(Self { chosen, counts: all.map(|state| (state, 0)).into() })
    }

    /// Counts an item, and returns whether it is listed.
    fn count(&mut self, state: &'static str) -> bool {
        *self.counts.entry(state).or_default() += 1;
        self.chosen.contains(&state)
    }
}

/// `GET /api/v1/alertmanager/alerts`.
pub(super) async fn alerts(context: Context, params: Params) -> Result<Response, ApiError> {
    Ok(context.read(move |snapshot| alert_page(snapshot, &params)).await?.0)
}

fn alert_page(snapshot: &Snapshot, params: &Params) -> Result<Response, ApiError> {
    let page = Page::of(params, &["filter", "receiver", "state", "search", "grouped"])?;
    let mut states = States::of(params, ["active", "suppressed", "resolved"])?;
    let (matchers, search) = (filter::matchers(params, "filter")?, TextSearch::of(params));
    let (receiver, intervals) = (params.get("receiver"), snapshot.muting_intervals());
    let listed = |alert: &Arc<Alert>| {
        let routes = snapshot.routes(&alert.labels);
        let is_received = receiver.is_none_or(|name| routes.iter().any(|route| *route.receiver == *name));
        is_received.then(|| snapshot.listed(alert, &routes).with_intervals(&routes, &intervals))
    };
    let mut all = Vec::from_iter(snapshot.state.alerts.values().filter(|alert| {
        all_match(&matchers, &alert.labels)
            && search.matches(alert.labels.iter().map(|(_, value)| value))
            && listed(alert).is_some_and(|listed| states.count(listed.state()))
    }));
    all.sort_by_cached_key(|alert| Reverse(alert.starts_at));
    let view = snapshot.view.as_deref();
    if params.boolean("grouped", false)? {
        let alerts = Vec::from_iter(all.into_iter().filter_map(listed));
        let (total, groups) = view.map(|view| group_page(view, &alerts, receiver, &page)).unwrap_or_default();
        return Ok(success(&json!({"total": total, "counts": states.counts, "groups": groups})));
    }
    let shown = Vec::from_iter(page.slice(&all).iter().copied().filter_map(listed));
    Ok(success(&json!({
        "total": all.len(),
        "counts": states.counts,
        "matchers": Value::from_iter(matchers.iter().map(|matcher| json!(ListedMatcher(&filter::stored(matcher))))),
        "alerts": Vec::from_iter(shown.iter().map(|listed| WithOutcomes(view, listed))),
    })))
}

/// Returns the number of the alerts' groups, and one page of them, each with its first few alerts.
fn group_page(view: &View, alerts: &[ListedAlert], receiver: Option<&str>, page: &Page) -> (usize, Vec<Value>) {
    let (routes, mut groups) = (&view.compiled.config.routes, BTreeMap::<_, Vec<&ListedAlert>>::new());
    for listed in alerts {
        let taken = routes.matching(&listed.alert.labels).into_iter();
        for route in taken.filter(|route| receiver.is_none_or(|name| *route.receiver == *name)) {
            groups.entry((route.index, route.group_labels(&listed.alert.labels))).or_default().push(listed);
        }
    }
    let groups = Vec::from_iter(groups);
    let shown = page.slice(&groups).iter().map(|((route, labels), members)| {
        let (route, mut outcomes) = (&routes.all()[*route], Outcomes::default());
        members.iter().for_each(|listed| outcomes.add(view, listed, &[route]));
        json!({
            "route": route.index.to_string(),
            "receiver": route.receiver,
            "labels": Object(labels.iter()),
            "total": members.len(),
            "outcomes": outcomes,
            "alerts": members[..members.len().min(ALERTS_PER_GROUP)],
        })
    });
    (groups.len(), shown.collect())
}

/// `GET /api/v1/alertmanager/silences`.
pub(super) async fn silences(context: Context, params: Params) -> Result<Response, ApiError> {
    Ok(context.read(move |snapshot| silence_page(snapshot, &params)).await?.0)
}

fn silence_page(snapshot: &Snapshot, params: &Params) -> Result<Response, ApiError> {
    let page = Page::of(params, &["filter", "id", "state", "search"])?;
    let mut states = States::of(params, ["active", "pending", "expired"])?;
    let (id, search) = (params.get("id"), TextSearch::of(params));
    let mut all = silences::select(snapshot, params)?;
    all.retain(|ListedSilence { silence, state }| {
        id.is_none_or(|id| id.parse() == Ok(silence.id))
            && is_found(&search, silence)
            && (states.count(state.as_str()) || id.is_some())
    });
    let shown = page.slice(&all);
    let shown = shown.iter().zip(count_alerts(snapshot, shown)?).map(|(listed, alerts)| {
        let mut silence = json!(listed);
        silence["alerts"] = alerts.into();
        silence
    });
    Ok(success(&json!({"total": all.len(), "counts": states.counts, "silences": Value::from_iter(shown)})))
}

fn is_found(search: &TextSearch, silence: &Silence) -> bool {
    let matchers = silence.matchers.iter().flat_map(|matcher| [&*matcher.name, &*matcher.value]);
    search.matches(matchers.chain([&*silence.comment, &*silence.created_by]))
        || search.matches([&*silence.id.to_string()])
}

/// The number of firing alerts that each silence matches.
fn count_alerts(snapshot: &Snapshot, silences: &[ListedSilence]) -> Result<Vec<usize>, ApiError> {
    let compiled = silences.iter().map(|listed| listed.silence.matchers.iter().map(SilenceMatcher::compile).collect());
    let compiled: Result<Vec<Vec<Matcher>>, String> = compiled.collect();
    let compiled =
        compiled.map_err(|reason| ApiError::new(ErrorType::Internal, format!("a stored silence: {reason}")))?;
    let (mut index, mut counts) = (MatchIndex::default(), vec![0; silences.len()]);
    compiled.iter().enumerate().for_each(|(at, matchers)| index.insert(matchers, &at));
    for alert in snapshot.firing() {
        for &at in index.candidates(&alert.labels) {
            counts[at] += usize::from(all_match(&compiled[at], &alert.labels));
        }
    }
    Ok(counts)
}
