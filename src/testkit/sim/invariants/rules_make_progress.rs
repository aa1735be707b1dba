//! Soon after faults end, every rule group reaches its newest slot, every node serves all results, and every
//! Alertmanager has the firing alerts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::super::rules::tenant;
use super::super::world::{NODES, World};
use super::results_are_decided;
use metrolith_alerting::replicated::state::RuleGroup;
use metrolith_model::Labels;
use metrolith_model::time::format_timestamp;
use metrolith_rules::alert::AlertState;

/// The time limit for groups to reach their newest slot.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// The time limit for Alertmanagers to be up to date; alerts are resent every minute.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(130);
/// The maximum age of a group's newest slot, in milliseconds.
const MAX_SLOT_AGE_MS: i64 = 3_000;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Waits for each condition in turn, and records a violation on timeout.
pub(in super::super) async fn check(world: &Arc<World>) {
    if !world.has_rules() {
        return;
    }
    wait_for(world, "rules_make_progress", CATCH_UP_TIMEOUT, check_caught_up).await;
    let start = Instant::now();
    for node in 1..=NODES {
        while let Err(reason) = results_are_decided::check(world, node).await {
            if start.elapsed() > CATCH_UP_TIMEOUT {
                return world.record_violation(
                    "rules_make_progress",
                    format!("node {node} cannot serve rule results: {reason}"),
                );
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    wait_for(world, "alertmanagers_are_notified", NOTIFY_TIMEOUT, check_notified).await;
}

async fn wait_for(world: &World, name: &'static str, timeout: Duration, condition: fn(&World) -> Result<(), String>) {
    let start = Instant::now();
    while let Err(reason) = condition(world) {
        if start.elapsed() > timeout {
            return world.record_violation(name, reason);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the rule groups of the replica with the highest applied index.
fn groups(world: &World) -> Vec<Arc<RuleGroup>> {
    let states = (1..=NODES).filter_map(|id| world.process(id)?.rules);
    let newest = states.max_by_key(|rules| rules.client.state.read().applied);
    newest.map(|rules| rules.client.state.read().groups.values().cloned().collect()).unwrap_or_default()
}

fn check_caught_up(world: &World) -> Result<(), String> {
    let (groups, now) = (groups(world), world.now_ms());
    if groups.is_empty() {
        return Err("there are no rules".into());
    }
    let lagging_group = groups.iter().find(|group| group.position.is_none_or(|at| at.slot < now - MAX_SLOT_AGE_MS));
    lagging_group.map_or(Ok(()), |group| {
        Err(format!("group {} is at {:?}, but the time is {now}", group.definition.group.name, group.position))
    })
}

fn check_notified(world: &World) -> Result<(), String> {
    let (mut firing, now) = (BTreeMap::new(), format_timestamp(world.now_ms()));
    for group in groups(world) {
        for (labels, alert) in group.rules.iter().flat_map(|rule| &rule.alerts) {
            if alert.times.state() == AlertState::Firing {
                firing.insert(labels_json(labels), alert.times.fired_at.map(format_timestamp).unwrap_or_default());
            }
        }
    }
    for (name, received) in &*world.alertmanagers.received.lock() {
        let received = received.iter().filter(|(_, (_, ends_at))| *ends_at > now);
        let received: BTreeMap<String, String> =
            received.map(|(labels, (starts_at, _))| (labels.clone(), starts_at.clone())).collect();
        if received != firing {
            return Err(format!("Alertmanager {name} has {received:?} firing, expected {firing:?}"));
        }
    }
    Ok(())
}

/// Formats labels as they are sent to Alertmanager.
fn labels_json(labels: &Labels) -> String {
    let labels = labels.with_tenant(&tenant());
    let labels: BTreeMap<&str, &str> = labels.iter().collect();
    serde_json::json!(labels).to_string()
}
