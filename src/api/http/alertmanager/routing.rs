//! The routing tree, and the way of one label set through it: what would happen, or what has happened.
//!
//! *Terms:* a *story* is an alert's routes and groups, what mutes it, and the notifications of those groups.
//!
//! *Invariants:* a tenant that shares the file sees only the routes that its labels take, without their matchers.
//!
//! *Not here:* routing itself (`alertmanager::route`), recording attempts (`alerting::alertmanager::dispatch`).

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::response::Response;
use serde_json::{Value, json};

use super::context::{Context, Snapshot};
use super::decode;
use super::encode::{Hex, ListedSilence, Object, Time};
use crate::http::params::Params;
use crate::http::reply::{ApiError, success};
use crate::http::rules::rule_view::parse_id;
use metrolith_alerting::alertmanager::dispatch::View;
use metrolith_alerting::alertmanager::messages::{Attempt, Group};
use metrolith_model::Labels;
use metrolith_rules::alertmanager::alert::{Annotations, fingerprint};
use metrolith_rules::alertmanager::matcher::Matcher;
use metrolith_rules::alertmanager::receivers::Integration;
use metrolith_rules::alertmanager::route::Route;
use metrolith_rules::alertmanager::silence::Silence;

/// `GET /api/v1/alertmanager/routes`.
pub(super) async fn tree(context: Context) -> Result<Response, ApiError> {
    let read = context.read(|snapshot| {
        let source = snapshot.view.as_ref().map(|view| match (view.compiled.is_own, snapshot.is_shared) {
            (true, _) => "tenant",
            (false, true) => "shared",
            (false, false) => "file",
        });
        let view = snapshot.view.as_deref().filter(|_| !snapshot.is_shared);
        Ok(success(&json!({
            "source": source,
            "majority": snapshot.has_majority,
            "route": view.map(|view| describe_subtree(view, 0)),
            "receivers": view.map(describe_receivers).unwrap_or_default(),
        })))
    });
    Ok(read.await?.0)
}

/// `GET /api/v1/alertmanager/try`.
pub(super) async fn try_labels(context: Context, params: Params) -> Result<Response, ApiError> {
    params.check_known(&["labels"])?;
    let labels = labels_of(&params)?;
    Ok(context.read(move |snapshot| Ok(success(&tell(snapshot, Some(&labels))))).await?.0)
}

/// `GET /api/v1/alertmanager/story`. `labels` are those of a rule's alert, before external labels and relabelling.
pub(super) async fn story(context: Context, params: Params) -> Result<Response, ApiError> {
    params.check_known(&["fingerprint", "labels"])?;
    let id = parse_id(&params, "fingerprint")?;
    let sent_labels = match id {
        Some(_) => None,
        None if params.get("labels").is_none() => {
            return Err(ApiError::parameter("labels", "give labels or a fingerprint".to_owned()));
        }
        None => context.app.rules.context.notifier.built_in_labels(&context.tenant, &labels_of(&params)?),
    };
    let read = context.read(move |snapshot| {
        let stored_labels = id.and_then(|id| snapshot.state.alerts.get(&id)).map(|alert| &alert.labels);
        let mut story =
            tell(snapshot, stored_labels.or(sent_labels.as_ref()).filter(|labels| snapshot.team.owns(labels)));
        story["dropped"] = (id.is_none() && sent_labels.is_none()).into();
        Ok(success(&story))
    });
    Ok(read.await?.0)
}

fn labels_of(params: &Params) -> Result<Labels, ApiError> {
    let invalid = |reason| ApiError::parameter("labels", format!("expected a JSON object of labels: {reason}"));
    decode::labels(params.get("labels").unwrap_or_default().as_bytes()).map_err(invalid)
}

fn tell(snapshot: &Snapshot, labels: Option<&Labels>) -> Value {
    let (alerts, known) = (&snapshot.state.alerts, snapshot.view.as_ref().zip(labels));
    let routes = labels.map(|labels| snapshot.routes(labels)).unwrap_or_default();
    let alert = labels.and_then(|labels| alerts.get(&fingerprint(labels)));
    let silences = known.map(|(view, labels)| view.silenced_by(labels)).unwrap_or_default();
    let ended = snapshot.view.as_ref().zip(alert).map(|(view, alert)| view.once_silenced_by(alert)).unwrap_or_default();
    let inhibitor = known.and_then(|(view, labels)| view.state.alerts.get(&view.inhibited_by(labels)?)).map(|by| {
        let labels = if snapshot.team.owns(&by.labels) { json!(Object(by.labels.iter())) } else { json!({}) };
        json!({"fingerprint": Hex(by.fingerprint), "labels": labels})
    });
    let told_routes = routes.iter().filter_map(|route| {
        let mut told = known.map(|(view, labels)| tell_route(view, route, labels))?;
        if snapshot.is_shared {
            told["matchers"] = json!([]);
        }
        if snapshot.team.is_restricted() && !told["group"].is_null() {
            told["group"]["alerts"] = count_in_group(snapshot, route, &route.group_labels(labels?)).into();
        }
        Some(told)
    });
    json!({
        "labels": labels.map(|labels| Object(labels.iter())),
        "alert": alert.map(|alert| snapshot.listed(alert, &routes).with_intervals(&routes, &snapshot.muting_intervals())),
        "majority": snapshot.has_majority,
        "silencedBy": Vec::from_iter(silences.iter().map(|silence| tell_silence(snapshot, silence))),
        "onceSilencedBy": Vec::from_iter(ended.iter().map(|silence| tell_silence(snapshot, silence))),
        "inhibitedBy": inhibitor.as_slice(),
        "routes": Value::from_iter(told_routes),
    })
}

fn count_in_group(snapshot: &Snapshot, route: &Route, group: &Labels) -> usize {
    let alike = snapshot.firing().filter(|alert| route.group_labels(&alert.labels) == *group);
    alike.filter(|alert| snapshot.routes(&alert.labels).iter().any(|taken| taken.index == route.index)).count()
}

/// Of a silence that reaches beyond a team, the team learns only the author and the times.
fn tell_silence(snapshot: &Snapshot, silence: &Arc<Silence>) -> ListedSilence {
    if !snapshot.team.is_restricted() || snapshot.state.silences.contains_key(&silence.id) {
        return ListedSilence::new(silence, snapshot.now_ms);
    }
    let (matchers, comment, annotations) = (Vec::new(), String::new(), Annotations::default());
    ListedSilence::new(
        &Arc::new(Silence { matchers, comment, annotations, ..Silence::clone(silence) }),
        snapshot.now_ms,
    )
}

fn tell_route(view: &View, route: &Route, labels: &Labels) -> Value {
    let (mut told, group) = (describe_route(view, route), view.group(route, labels));
    told["groupLabels"] = json!(Object(group.labels.iter()));
    told["group"] = group.next_flush_ms.map(|at| json!({"alerts": group.alerts, "nextFlush": Time(at)})).into();
    let integrations = view.compiled.config.receiver(&route.receiver).into_iter().flat_map(|r| &r.integrations);
    let (record, alert) = (group.record.as_deref(), fingerprint(labels));
    told["integrations"] = integrations.map(|integration| tell_integration(integration, record, alert)).collect();
    told
}

fn tell_integration(integration: &Integration, group: Option<&Group>, alert: u64) -> Value {
    let mut records = group.into_iter().flat_map(|group| &group.integrations);
    let record = records.find(|r| r.name == integration.kind.name() && r.index as usize == integration.index);
    let notified = record.and_then(|record| record.notified.as_ref()).map(|notified| {
        // The log also has the resolved alerts that an integration does not send.
        let is_resolved = integration.send_resolved && notified.resolved.contains(&alert);
        let state = if notified.firing.contains(&alert) { Some("firing") } else { is_resolved.then_some("resolved") };
        json!({"at": Time(notified.at_ms), "as": state})
    });
    let mut told = describe_integration(integration);
    told["notified"] = notified.into();
    told["attempts"] = record.into_iter().flat_map(|record| &record.attempts).map(describe_attempt).collect();
    told
}

fn describe_subtree(view: &View, index: usize) -> Value {
    let route = &view.compiled.config.routes.all()[index];
    let mut described = describe_route(view, route);
    described["routes"] = route.children.iter().map(|child| describe_subtree(view, *child)).collect();
    described
}

fn describe_route(view: &View, route: &Route) -> Value {
    let seconds = |ms: i64| ms as f64 / 1000.0;
    // A repeat is due at the first flush that is later than the interval.
    let flushes = route.repeat_interval_ms / route.group_interval_ms.max(1) + 1;
    json!({
        "id": route.index.to_string(),
        "matchers": Value::from_iter(route.matchers.iter().map(Matcher::to_string)),
        "receiver": route.receiver,
        "continue": route.continues,
        "groupBy": if route.group_by_all { json!(["..."]) } else { json!(route.group_by) },
        "groupWait": seconds(route.group_wait_ms),
        "groupInterval": seconds(route.group_interval_ms),
        "repeatInterval": seconds(route.repeat_interval_ms),
        "repeatsEvery": seconds(route.group_interval_ms.saturating_mul(flushes)),
        "muteTimeIntervals": route.mute_time_intervals,
        "activeTimeIntervals": route.active_time_intervals,
        "mutedBy": view.compiled.config.time_intervals.muting(route, view.now_ms),
    })
}

/// Each integration has its newest attempt. A group that is still failing wins over the successes of others.
fn describe_receivers(view: &View) -> Vec<Value> {
    let mut last = BTreeMap::new();
    for group in view.state.groups.values() {
        let is_running = group.flush.as_ref().is_some_and(|flush| flush.tick_ms != 0);
        for record in &group.integrations {
            let Some(attempt) = record.attempts.first() else { continue };
            let rank = (is_running && !attempt.ok, attempt.at_ms);
            let shown = last.entry((&*group.receiver, &*record.name, record.index as usize)).or_insert((rank, attempt));
            if rank > shown.0 {
                *shown = (rank, attempt);
            }
        }
    }
    let receivers = view.compiled.config.receivers.iter().map(|receiver| {
        let integrations = receiver.integrations.iter().map(|integration| {
            let attempt = last.get(&(&*receiver.name, integration.kind.name(), integration.index));
            let mut described = describe_integration(integration);
            described["lastAttempt"] = attempt.map(|(_, attempt)| describe_attempt(attempt)).into();
            described
        });
        json!({"name": receiver.name, "integrations": Value::from_iter(integrations)})
    });
    receivers.collect()
}

fn describe_integration(integration: &Integration) -> Value {
    json!({"name": integration.kind.name(), "index": integration.index, "sendResolved": integration.send_resolved})
}

fn describe_attempt(attempt: &Attempt) -> Value {
    json!({"at": Time(attempt.at_ms), "ok": attempt.ok, "answer": attempt.answer, "reason": attempt.reason})
}
