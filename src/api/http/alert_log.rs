//! The log of alert state changes and notifications.
//!
//! *Invariants:* events come from the local replica of the alerting group, newest first.
//!
//! *Not here:* the log (`alerting::log`).

use std::collections::BTreeMap;

use axum::extract::State;
use axum::response::Response;
use serde_json::{Value, json};

use super::App;
use super::params::{Params, strconv_error};
use super::reply::{ApiError, success};
use super::tenant::Tenant;
use crate::alerting::GroupKey;
use crate::alerting::log::{AlertEvent, Delivery};
use crate::alerting::notify::format_timestamp;
use crate::alerting::state::RuleGroup;
use crate::rules::alert::ALERT_NAME;

/// Number of events returned by default.
const DEFAULT_LIMIT: usize = 100;

/// `GET /api/v1/alerting/log`.
pub(super) async fn alert_log(
    State(app): State<App>,
    Tenant(tenant): Tenant,
    params: Params,
) -> Result<Response, ApiError> {
    params.check_well_formed()?;
    let limit = match params.get("limit").map(|text| (text, text.parse::<usize>())) {
        None => DEFAULT_LIMIT,
        Some((_, Ok(limit))) => limit,
        Some((text, Err(e))) => return Err(ApiError::parameter("limit", strconv_error("ParseUint", text, e.kind()))),
    };
    let alert = params.get("alert");
    app.rules.context.client.wait_for_replica().await.map_err(|e| ApiError::of(&e))?;
    let state = app.rules.context.client.state.read();
    let tenant_groups = state.groups.iter().filter(|(key, _)| key.tenant == tenant);
    let mut events: Vec<(i64, Value)> = tenant_groups.flat_map(|(key, group)| events_of(key, group, alert)).collect();
    drop(state);
    events.sort_by_key(|(at, _)| std::cmp::Reverse(*at));
    let events: Vec<Value> = events.into_iter().take(limit).map(|(_, event)| event).collect();
    Ok(success(&json!({ "events": events })))
}

/// Returns a group's events, newest first. `alert` selects the state changes of that alert, and all notifications of a
/// group that defines it.
fn events_of(key: &GroupKey, group: &RuleGroup, alert: Option<&str>) -> Vec<(i64, Value)> {
    let has_alert = |name: &str| group.definition.group.rules.iter().any(|rule| rule.name() == name);
    if alert.is_some_and(|name| !has_alert(name)) {
        return Vec::new();
    }
    let to_json = |event: &AlertEvent| match event {
        AlertEvent::Changed { at, labels, state } => {
            let matches_alert = alert.is_none_or(|name| labels.get(ALERT_NAME) == name);
            let labels: BTreeMap<&str, &str> = labels.iter().collect();
            let (time, state) = (format_timestamp(*at), state.as_str());
            matches_alert.then(|| {
                (*at, json!({"time": time, "file": key.namespace, "group": key.name, "state": state, "labels": labels}))
            })
        }
        AlertEvent::Delivery(Delivery { at, alertmanager, alerts, error }) => {
            let (time, file, group) = (format_timestamp(*at), &key.namespace, &key.name);
            let notification = json!({
                "time": time, "file": file, "group": group, "alertmanager": alertmanager, "alerts": alerts, "error": error,
            });
            Some((*at, notification))
        }
    };
    group.log.iter().rev().filter_map(to_json).collect()
}
