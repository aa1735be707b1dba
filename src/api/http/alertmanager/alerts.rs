//! API v2: posting alerts, and listing the firing ones singly or in their groups.
//!
//! *Invariants:* the valid alerts of a request are kept even if it is answered with a 4xx for others. As in
//! Alertmanager, time intervals show only in the list of groups.
//!
//! *Not here:* paged lists (`lists`).

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::body::Body;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use foldhash::HashMap;

use super::admission::{MAX_BODY_BYTES, compute};
use super::context::{Context, Snapshot};
use super::encode::{Field, ListedAlert, Object, push, stream};
use super::failure::Failure;
use super::{decode, filter};
use crate::http::params::Params;
use crate::http::reply::ApiError;
use metrolith_model::Labels;
use metrolith_model::cold::CollectTree;
use metrolith_rules::alertmanager::matcher::all_match;
use metrolith_rules::alertmanager::route::Route;
use metrolith_rules::alertmanager::template::{AlertData, Data, GroupData};

/// Decoding this much takes about 0.2 ms, which is not worth another thread.
const INLINE_BYTES: usize = 64 << 10;
/// Bounds the memory of an answer in which many alerts each match many routes or silences.
const MAX_REFERENCES: usize = 10_000_000;

/// `POST alerts`.
pub(super) async fn post(context: Context, headers: HeaderMap, body: Body) -> Result<(), Failure> {
    let (body, permit) = context.json_body(&headers, body, MAX_BODY_BYTES).await?;
    let is_small = body.len() <= INLINE_BYTES;
    let decode = move || decode::alerts(&body).map(|posted| (posted, permit));
    let (posted, _permit) = if is_small { decode()? } else { compute(decode).await?? };
    let (service, tenant) = (&context.dispatcher.service, &context.tenant);
    service.post_alerts(tenant, posted.alerts).await?;
    context.dispatcher.check_served()?;
    // Mimir's status. The sender's own monitoring then shows that its alerts go nowhere.
    if context.lacks_config().await? {
        let message = format!("tenant {tenant} has no Alertmanager configuration, so nobody is notified: upload one");
        return Err(Failure::new(StatusCode::PRECONDITION_FAILED, message));
    }
    posted.refusal.map_or(Ok(()), Err)
}

/// `GET alerts`.
pub(super) async fn list(context: Context, params: Params) -> Result<Response, Failure> {
    let read = context.read(move |snapshot| {
        let mut alerts = Vec::new();
        select(snapshot, &params, &mut |alert, _| alerts.push(alert))?;
        Ok(alerts)
    });
    let (alerts, permit) = read.await?;
    Ok(stream(alerts.into_iter(), push, permit))
}

/// Passes each selected alert to `found`, with its routes to the selected receivers.
fn select<'a>(
    snapshot: &'a Snapshot,
    params: &Params,
    found: &mut dyn FnMut(ListedAlert, &[&'a Route]),
) -> Result<(), ApiError> {
    let matchers = filter::matchers(params, "filter")?;
    let all_receivers = snapshot.view.as_ref().map_or(&[][..], |view| &view.compiled.config.receivers);
    let receivers: BTreeSet<&str> = filter::receivers(params, all_receivers)?.iter().map(|r| &*r.name).collect_tree();
    let [active, silenced, inhibited] = ["active", "silenced", "inhibited"].map(|name| filter::flag(params, name));
    let is_selected = |route: &&Route| receivers.len() == all_receivers.len() || receivers.contains(&*route.receiver);
    let mut references = 0;
    for alert in snapshot.firing().filter(|alert| all_match(&matchers, &alert.labels)) {
        let mut routes = snapshot.routes(&alert.labels);
        if !routes.is_empty() && !routes.iter().any(is_selected) {
            continue;
        }
        let alert = snapshot.listed(alert, &routes);
        if (active || alert.is_suppressed())
            && (silenced || alert.silenced_by.is_empty())
            && (inhibited || alert.inhibited_by.is_none())
        {
            routes.retain(is_selected);
            references += routes.len() * (alert.receivers.len() + alert.silenced_by.len());
            if references > MAX_REFERENCES {
                return Err(filter::invalid("the alerts match too many routes and silences: add a filter".into()));
            }
            found(alert, &routes);
        }
    }
    Ok(())
}

struct GroupHead {
    labels: Labels,
    receiver: Arc<str>,
    route_labels: Labels,
}

/// `GET alerts/groups`.
pub(super) async fn groups(context: Context, params: Params) -> Result<Response, Failure> {
    let (groups, permit) = context.read(move |snapshot| group(snapshot, &params)).await?;
    // One group may have all alerts, so the stream goes alert by alert: the first opens its group, the last closes it.
    let members = groups.into_iter().flat_map(|(head, alerts)| {
        let (mut head, count) = (Some(head), alerts.len());
        alerts.into_iter().enumerate().map(move |(at, alert)| (head.take(), alert, at + 1 == count))
    });
    Ok(stream(members, push_member, permit))
}

fn group(snapshot: &Snapshot, params: &Params) -> Result<Vec<(GroupHead, Vec<ListedAlert>)>, ApiError> {
    let intervals = snapshot.muting_intervals().into_iter();
    let muted_by: Vec<_> = intervals.map(|names| (!names.is_empty()).then(|| Arc::new(names))).collect();
    let (lists_muted, mut groups) = (filter::flag(params, "muted"), HashMap::default());
    select(snapshot, params, &mut |alert, routes| {
        for &route in routes.iter().filter(|route| lists_muted || muted_by[route.index].is_none()) {
            let key = (route.group_labels(&alert.alert.labels), &route.receiver, route.index);
            let (_, alerts) = groups.entry(key).or_insert_with(|| (route, Vec::with_capacity(1)));
            alerts.push(ListedAlert { muted_by: muted_by[route.index].clone(), ..alert.clone() });
        }
    })?;
    let mut groups = Vec::from_iter(groups);
    groups.sort_unstable_by(|a, b| a.0.cmp(&b.0));
    let groups = groups.into_iter().map(|((labels, receiver, _), (route, alerts))| {
        let route_labels = route_labels(snapshot, route, &labels, &alerts);
        (GroupHead { labels, receiver: Arc::clone(receiver), route_labels }, alerts)
    });
    Ok(groups.collect())
}

/// The route's `labels` for a group. If their templates fail, their texts are shown.
fn route_labels(snapshot: &Snapshot, route: &Route, labels: &Labels, alerts: &[ListedAlert]) -> Labels {
    let view = snapshot.view.as_ref().filter(|_| !route.labels.is_empty() && !snapshot.is_shared);
    let Some(view) = view else { return Labels::empty() };
    let (receiver, group_labels) = (Arc::clone(&route.receiver), labels.clone());
    let group = GroupData { receiver, group_labels, now_ms: snapshot.now_ms, ..GroupData::default() };
    let data = Data::new(group, alerts.iter().map(|listed| AlertData::new(&listed.alert, false)).collect());
    let sources = Vec::from_iter(route.labels.as_ref().clone());
    let rendered = view.compiled.config.templates.route_labels(&sources, &data);
    rendered.unwrap_or_else(|_| Labels::from_pairs(sources))
}

fn push_member(out: &mut Vec<u8>, (head, alert, is_last): (Option<GroupHead>, ListedAlert, bool)) {
    if let Some(head) = head {
        out.extend_from_slice(b"{\"labels\":");
        push(out, Object(head.labels.iter()));
        out.extend_from_slice(b",\"routeLabels\":");
        push(out, Object(head.route_labels.iter()));
        out.extend_from_slice(b",\"receiver\":");
        push(out, Field("name", &head.receiver));
        out.extend_from_slice(b",\"alerts\":[");
    }
    push(out, alert);
    if is_last {
        out.extend_from_slice(b"]}");
    }
}
