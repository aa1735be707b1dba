//! Soon after faults end, every rule group reaches its newest slot, every node serves all results, and every
//! Alertmanager has the firing alerts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::super::world::{NODES, World};
use super::results_are_decided;
use crate::alerting::notify::shown_time;
use crate::alerting::state::RuleGroup;
use crate::model::Labels;
use crate::rules::alert::AlertState;

/// The time limit for groups to reach their newest slot.
const WITHIN: Duration = Duration::from_secs(60);
/// The time limit for Alertmanagers to be up to date; alerts are resent every minute.
const TOLD_WITHIN: Duration = Duration::from_secs(130);
/// The maximum age of a group's newest slot, in milliseconds.
const LATE_MS: i64 = 3_000;
const POLL: Duration = Duration::from_millis(100);

/// Waits for each condition in turn, and records a violation on timeout.
pub(in super::super) async fn check(world: &Arc<World>) {
    if !world.has_rules() {
        return;
    }
    wait(world, "goes_on", WITHIN, are_newest).await;
    let began = Instant::now();
    for node in 1..=NODES {
        while let Err(why) = results_are_decided::check(world, node).await {
            if began.elapsed() > WITHIN {
                return world.violated("goes_on", format!("node {node} cannot serve rule results: {why}"));
            }
            tokio::time::sleep(POLL).await;
        }
    }
    wait(world, "told", TOLD_WITHIN, are_told).await;
}

async fn wait(world: &World, name: &'static str, within: Duration, holds: fn(&World) -> Result<(), String>) {
    let began = Instant::now();
    while let Err(why) = holds(world) {
        if began.elapsed() > within {
            return world.violated(name, why);
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Returns the rule groups of the replica with the highest applied index.
fn groups(world: &World) -> Vec<Arc<RuleGroup>> {
    let states = (1..=NODES).filter_map(|id| world.running(id)?.rules);
    let newest = states.max_by_key(|rules| rules.client.state.read().applied);
    newest.map(|rules| rules.client.state.read().groups.values().cloned().collect()).unwrap_or_default()
}

fn are_newest(world: &World) -> Result<(), String> {
    let (groups, now) = (groups(world), world.now_ms());
    if groups.is_empty() {
        return Err("there are no rules".into());
    }
    let old = groups.iter().find(|group| group.position.is_none_or(|at| at.slot < now - LATE_MS));
    old.map_or(Ok(()), |group| {
        Err(format!("group {} is at {:?}, but the time is {now}", group.definition.group.name, group.position))
    })
}

fn are_told(world: &World) -> Result<(), String> {
    let (mut firing, now) = (BTreeMap::new(), shown_time(world.now_ms()));
    for group in groups(world) {
        for (labels, alert) in group.rules.iter().flat_map(|rule| &rule.alerts) {
            if alert.times.state() == AlertState::Firing {
                firing.insert(shown(labels), alert.times.fired_at.map(shown_time).unwrap_or_default());
            }
        }
    }
    for (name, known) in &*world.receivers.known.lock() {
        let known = known.iter().filter(|(_, (_, ends))| *ends > now);
        let known: BTreeMap<String, String> =
            known.map(|(labels, (starts, _))| (labels.clone(), starts.clone())).collect();
        if known != firing {
            return Err(format!("Alertmanager {name} has {known:?} firing, expected {firing:?}"));
        }
    }
    Ok(())
}

/// Formats labels as they are sent to Alertmanager.
fn shown(labels: &Labels) -> String {
    let labels: BTreeMap<&str, &str> = labels.iter().collect();
    serde_json::json!(labels).to_string()
}
