//! Rule evaluation under faults: the rule files, two mock Alertmanagers, and the checks.
//!
//! *Invariants:* a rule records its slot, the evaluation timestamp, so each evaluation of it yields a different value.
//! Each series must have one sample per slot, and each alert must fire once and keep firing.
//!
//! *Not here:* requests to nodes (`api`), faults (`faults`).

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, Result};
use hyper::body::Bytes;
use hyper::{Request, Response};
use serde_json::{Value, json};

use crate::api::{METRIC, points};
use crate::server;

/// The evaluation interval of all groups.
pub const INTERVAL_MS: i64 = 5_000;
/// The last rule of a group is an alert; the one before it reads earlier rules' results.
const RULES_PER_GROUP: usize = 20;
/// Number of mock Alertmanagers.
const RECEIVERS: usize = 2;

/// The notifications an Alertmanager received: by alert name, each start time and whether the alert was resolved.
type Notifications = BTreeMap<String, BTreeSet<(String, bool)>>;

/// The rules of a run.
#[derive(Debug, Clone)]
pub struct Rules {
    /// Number of rule groups.
    pub groups: usize,
    /// The nodes' configuration file.
    pub config: PathBuf,
    received: Vec<Arc<Mutex<Notifications>>>,
}

/// A regular expression for the metric names that a group records.
pub fn recorded_names_regex(group: usize) -> String {
    format!("slot:{group}:.+")
}

fn group(group: usize) -> Value {
    let record = |rule: usize| match rule == RULES_PER_GROUP - 2 {
        // This rule reads other rules' results, so the ruler evaluates it in a later step of the group.
        true => {
            json!({"record": format!("slot:{group}:{rule}"), "expr": format!("max({{__name__=~\"slot:{group}:[0-9]\"}})")})
        }
        false => json!({"record": format!("slot:{group}:{rule}"), "expr": format!("time() + 0 * max({METRIC})")}),
    };
    let alert = json!({"alert": format!("On{group}"), "expr": format!("count({METRIC}) > 0"), "for": "10s"});
    let rules: Vec<Value> = (0..RULES_PER_GROUP - 1).map(record).chain([alert]).collect();
    json!({"name": format!("g{group}"), "interval": format!("{INTERVAL_MS}ms"), "rules": rules})
}

impl Rules {
    /// Writes the rule and configuration files, and starts the mock Alertmanagers on `host`.
    pub async fn start(host: &str, dir: &Path, groups: usize) -> Result<Self> {
        let (mut received, mut targets) = (Vec::new(), Vec::new());
        for _ in 0..RECEIVERS {
            let notifications: Arc<Mutex<Notifications>> = Arc::default();
            received.push(Arc::clone(&notifications));
            let receive = move |request| receive_alerts(request, Arc::clone(&notifications));
            targets.push(server::start(host, receive).await?.to_string());
        }
        // JSON is valid YAML.
        let (rules, config) = (dir.join("rules.yml"), dir.join("metrolith.yml"));
        let all: Vec<Value> = (0..groups).map(group).collect();
        std::fs::write(&rules, json!({ "groups": all }).to_string())?;
        let alerting = json!({"alertmanagers": [{"static_configs": [{"targets": targets}]}]});
        std::fs::write(&config, json!({"rule_files": [rules], "alerting": alerting}).to_string())?;
        Ok(Self { groups, config, received })
    }

    /// Returns the violations in the notifications received so far.
    pub fn alert_violations(&self) -> Vec<String> {
        let received = self.received.iter().enumerate().flat_map(|(receiver, received)| {
            let received = received.lock().unwrap_or_else(PoisonError::into_inner).clone();
            (0..self.groups).filter_map(move |group| {
                let alert = format!("On{group}");
                let times = received.get(&alert).cloned().unwrap_or_default();
                let is_correct = times.len() == 1 && times.iter().all(|(_, is_resolved)| !is_resolved);
                (!is_correct).then(|| {
                    format!("Alertmanager {receiver} has missing or wrong notifications for {alert}: {times:?}")
                })
            })
        });
        received.collect()
    }
}

async fn receive_alerts(request: Request<Bytes>, received: Arc<Mutex<Notifications>>) -> Result<Response<Bytes>> {
    let alerts: Vec<Value> = serde_json::from_slice(request.body())?;
    record_alerts(&mut received.lock().unwrap_or_else(PoisonError::into_inner), &alerts, crate::run::now_ms());
    Ok(Response::default())
}

fn record_alerts(received: &mut Notifications, alerts: &[Value], now_ms: i64) {
    for alert in alerts {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let is_resolved = unix_ms(&text(&alert["endsAt"])).is_none_or(|ends| ends <= now_ms);
        received
            .entry(text(&alert["labels"]["alertname"]))
            .or_default()
            .insert((text(&alert["startsAt"]), is_resolved));
    }
}

/// Parses a time such as `2026-12-23T18:00:00.000Z` into Unix milliseconds.
fn unix_ms(text: &str) -> Option<i64> {
    let number = |range: std::ops::Range<usize>| text.get(range)?.parse::<i64>().ok();
    let (year, month, day) = (number(0..4)?, number(5..7)?, number(8..10)?);
    let (hour, minute, second, ms) = (number(11..13)?, number(14..16)?, number(17..19)?, number(20..23)?);
    // Days since 1970, counted in years that begin in March.
    let (year, month) = if month > 2 { (year, month - 3) } else { (year - 1, month + 9) };
    let days = 365 * year + year / 4 - year / 100 + year / 400 + (153 * month + 2) / 5 + day - 1 - 719_468;
    Some((((days * 24 + hour) * 60 + minute) * 60 + second) * 1000 + ms)
}

/// Returns the violations in a group's recorded series, given the response to a range selector evaluated at `end`.
pub fn check_group(group: usize, response: &[u8], end: i64) -> Result<Vec<String>> {
    let response: Value = serde_json::from_slice(response).context("parsing a query response")?;
    let rows = response["data"]["result"].as_array().context("no result")?;
    let mut violations = Vec::new();
    if rows.len() != RULES_PER_GROUP - 1 {
        violations.push(format!("group {group} has {} series, expected {}", rows.len(), RULES_PER_GROUP - 1));
    }
    for row in rows {
        let name = row["metric"]["__name__"].as_str().unwrap_or_default();
        violations.extend(check_series(name, &points(row)?, end));
    }
    Ok(violations)
}

fn check_series(name: &str, points: &[(i64, f64)], end: i64) -> Vec<String> {
    let mut violations = Vec::new();
    for pair in points.windows(2).filter(|pair| pair[1].0 - pair[0].0 != INTERVAL_MS) {
        violations.push(format!("{name}: {} is followed by {}", pair[0].0, pair[1].0));
    }
    for (t, value) in points.iter().filter(|(t, value)| (value - *t as f64 / 1000.0).abs() > 0.01) {
        violations.push(format!("{name}: {value} at {t}"));
    }
    match points.last() {
        Some((t, _)) if *t > end - 3 * INTERVAL_MS => {}
        last => violations.push(format!("{name}: at {end} the last sample is {last:?}")),
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_slots_extra_samples_and_wrong_values_are_detected() {
        let point = |slot: i64| (slot * INTERVAL_MS, (slot * INTERVAL_MS) as f64 / 1000.0);
        let violation_count = |points: &[(i64, f64)]| check_series("a", points, 4 * INTERVAL_MS).len();
        assert_eq!(violation_count(&[point(1), point(2), point(3)]), 0);
        assert_eq!(violation_count(&[point(1), point(3)]), 1, "a slot is missing");
        assert_eq!(violation_count(&[point(1), (INTERVAL_MS + 5, 5.005), point(2)]), 2, "one too many");
        assert_eq!(violation_count(&[point(1), (2 * INTERVAL_MS, 5.0)]), 1, "another evaluation's value");
        assert_eq!(violation_count(&[point(0), point(1)]), 1, "evaluation stopped");
        assert_eq!(violation_count(&[]), 1);
    }

    #[test]
    fn flapping_alerts_are_detected() {
        assert_eq!(unix_ms("2026-12-23T18:00:01.250Z"), Some(1_798_048_801_250));
        assert_eq!(unix_ms("2024-02-29T00:00:00.000Z"), Some(1_709_164_800_000));
        let alert =
            |starts: &str, ends: &str| json!({"labels": {"alertname": "On0"}, "startsAt": starts, "endsAt": ends});
        let received = |alerts: &[Value]| {
            let mut received = Notifications::new();
            record_alerts(&mut received, alerts, 1_798_048_801_000);
            Rules { groups: 1, config: PathBuf::new(), received: vec![Arc::new(Mutex::new(received))] }
                .alert_violations()
                .len()
        };
        let (early, late) = ("2026-12-23T17:00:00.000Z", "2026-12-23T19:00:00.000Z");
        assert_eq!(received(&[alert(early, late), alert(early, late)]), 0);
        assert_eq!(received(&[]), 1, "no notification");
        assert_eq!(received(&[alert(early, late), alert(early, early)]), 1, "the alert resolved");
        assert_eq!(received(&[alert(early, late), alert("2026-12-23T17:30:00.000Z", late)]), 1, "it restarted");
    }
}
