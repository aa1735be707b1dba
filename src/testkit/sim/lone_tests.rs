//! Tests of alerting on a node without a majority, judged at the Alertmanagers.
//!
//! *Invariants:* time is paused. A lone node has no replica of some shards.
//!
//! *Not here:* three real nodes, beside a pair of Prometheus servers (`tests/twin`).

#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::Value;

use super::rules::{ALERTMANAGERS, propose_rules};
use super::scraping::{Cluster, INTERVAL_MS, static_job, wait};
use super::workload::tenant;
use super::world::NODES;
use crate::alerting::ruler::senders::Peer;
use crate::env::{Rng, SeededRng};
use crate::ingest::decode::exposition::push;
use crate::model::{Batch, Labels, SampleRow, is_stale};

const TARGETS: usize = 4;
const RULES: &str = r#"
groups:
- name: scraped
  interval: 6s
  rules:
  - {record: r:incident, expr: incident}
  - {alert: Incident, expr: r:incident == 1, for: 30s}
  - {alert: Gone, expr: absent(up)}
- name: pushed
  interval: 6s
  rules:
  - {record: r:pushed, expr: pushed}
  - {alert: Pushed, expr: 'rate(pushed[20s]) > 0'}
  - {alert: Stalled, expr: 'changes(pushed[20s]) == 0'}
  - {alert: Watchdog, expr: vector(1)}
"#;
/// `for`, a scrape, an evaluation, and the time until a node is alone.
const MAX_DELAY_S: u64 = 30 + 6 + 6 + 18;

async fn start() -> Cluster {
    let cluster = Cluster::start(static_job(TARGETS)).await;
    (0..TARGETS).for_each(|n| cluster.set_incident(&format!("t{n}"), false));
    propose_rules(cluster.world.clone(), tenant(), RULES).await;
    cluster
}

/// The alerts of the rules that fire at all Alertmanagers, each as its instance or else its name.
fn firing(cluster: &Cluster) -> BTreeSet<String> {
    let mut counts = BTreeMap::<String, usize>::new();
    for (_, labels) in cluster.world.alertmanagers.firing(&cluster.world) {
        let labels: Value = serde_json::from_str(&labels).unwrap();
        *counts
            .entry(labels.get("instance").unwrap_or(&labels["alertname"]).as_str().unwrap().to_owned())
            .or_default() += 1;
    }
    counts.retain(|name, count| *count == ALERTMANAGERS.len() && !name.starts_with("Metrolith"));
    counts.into_keys().collect()
}

/// Checks each second that `lasting` fires, and nothing else but `others`.
async fn watch(cluster: &Cluster, seconds: u64, lasting: &[&str], others: &[&str]) {
    for second in 0..seconds {
        let mut found = firing(cluster);
        found.retain(|name| !others.contains(&name.as_str()));
        assert_eq!(Vec::from_iter(&found), lasting, "after {second} s");
        wait(1).await;
    }
}

fn crash_all_but_the_first(cluster: &Cluster, seconds: u64) {
    (2..=NODES).for_each(|node| cluster.world.crash(node, false, Duration::from_secs(seconds), "test"));
}

pub async fn the_last_node_pages_and_the_cluster_takes_its_alerts_over() {
    let cluster = start().await;
    cluster.set_incident("t0", true);
    wait(MAX_DELAY_S).await;
    let began_ms = cluster.world.now_ms();
    crash_all_but_the_first(&cluster, 300);
    watch(&cluster, 170, &["t0"], &["Watchdog"]).await;
    ["t1", "t2"].into_iter().for_each(|instance| cluster.set_incident(instance, true));
    watch(&cluster, 44, &["t0"], &["t1", "t2", "Watchdog"]).await;
    cluster.set_incident("t2", false);
    watch(&cluster, 62, &["t0", "t1", "t2"], &["Watchdog"]).await;
    // It is pending when the majority returns.
    cluster.set_incident("t3", true);
    watch(&cluster, 22, &["t0", "t1", "t2"], &[]).await;
    watch(&cluster, 28, &["t0", "t1"], &["t2", "t3", "Watchdog"]).await;
    watch(&cluster, 30, &["Watchdog", "t0", "t1", "t3"], &[]).await;

    for (labels, samples) in cluster.series("r:incident").await {
        let times = Vec::from_iter(samples.iter().map(|(t, _)| *t).filter(|t| *t > began_ms - INTERVAL_MS));
        assert!(
            times.len() > 55 && times.windows(2).all(|pair| pair[1] - pair[0] == INTERVAL_MS),
            "{labels} {times:?}"
        );
    }
    (0..TARGETS).for_each(|n| cluster.set_incident(&format!("t{n}"), false));
    // After so long an outage, alerts stay for five minutes.
    wait(260).await;
    watch(&cluster, 1, &["Watchdog"], &[]).await;
}

pub async fn a_target_that_is_removed_during_an_outage_ends_at_once() {
    let cluster = start().await;
    cluster.set_incident("t3", true);
    wait(6).await;
    cluster.reload(static_job(TARGETS - 1));
    crash_all_but_the_first(&cluster, 80);
    let removed_ms = cluster.world.now_ms();
    watch(&cluster, 120, &[], &["Watchdog"]).await;
    let recorded = cluster.series("r:incident").await;
    let (_, samples) = recorded.iter().find(|(labels, _)| labels.get("instance") == "t3").unwrap();
    assert!(samples.iter().all(|(t, v)| *t < removed_ms + 2 * INTERVAL_MS || is_stale(*v)), "{samples:?}");
}

pub async fn results_are_made_up_from_before_and_after_a_restart_of_the_last_node() {
    let cluster = start().await;
    wait(12).await;
    let began_ms = cluster.world.now_ms();
    crash_all_but_the_first(&cluster, 75);
    wait(35).await;
    cluster.world.crash(1, true, Duration::from_secs(1), "test");
    wait(85).await;
    let series = cluster.series("r:incident").await;
    assert_eq!(series.len(), TARGETS);
    for (labels, samples) in series {
        let slots = samples.iter().filter(|(t, _)| (began_ms..began_ms + 15 * INTERVAL_MS).contains(t)).count();
        assert!(slots >= 13, "{labels} lacks more than the time of the restart: {samples:?}");
    }
}

pub async fn alerts_on_pushed_samples_neither_begin_nor_end_on_a_lone_node() {
    let cluster = start().await;
    let rules = cluster.world.process(1).unwrap().rules.unwrap();
    for _ in 0..20 {
        let (t, mut batch) = (cluster.world.now_ms(), Batch::default());
        push(
            &mut batch,
            &tenant(),
            &Labels::from_pairs([("__name__", "pushed")]),
            SampleRow { t, v: t as f64, start: 0 },
        );
        rules.writer.ingest.store(&tenant(), &mut batch, Default::default()).await.unwrap();
        rules.senders.record(&tenant(), &Peer::new("10.0.0.1", "agent"), &batch);
        wait(2).await;
    }
    crash_all_but_the_first(&cluster, 600);
    watch(&cluster, 270, &["Pushed"], &["Watchdog"]).await;
}

pub async fn under_random_partitions_every_incident_pages_and_none_lapses() {
    let (cluster, rng) =
        (start().await, SeededRng::new(std::env::var("METROLITH_FIRST_SEED").map_or(1, |n| n.parse().unwrap())));
    // The last target stays well. For the others, the second in which their incident began.
    let (mut incidents, mut paged) = (BTreeMap::<String, u64>::new(), BTreeSet::new());
    let mut next_change = 10;
    for second in 0..360 {
        if second == next_change {
            next_change += 5 + rng.below(55);
            cluster.world.network.heal();
            let (first, count) = (rng.below(NODES), [0, 1, 2, 3, NODES][rng.below(5) as usize]);
            (first..first + count).for_each(|node| cluster.isolate(1 + node % NODES));
        }
        if rng.below(30) == 0 {
            let instance = format!("t{}", rng.below(TARGETS as u64 - 1));
            let began = incidents.remove(&instance);
            cluster.set_incident(&instance, began.is_none());
            paged.remove(&instance);
            incidents.extend(began.is_none().then_some((instance, second)));
        }
        wait(1).await;
        let found = firing(&cluster);
        assert!(!found.contains("t3") && !found.contains("Gone"), "a false page after {second} s: {found:?}");
        for (instance, began) in &incidents {
            let is_due = second - began > MAX_DELAY_S + 30 || paged.contains(instance);
            assert!(
                found.contains(instance) || !is_due,
                "{instance} began after {began} s, and is silent after {second} s"
            );
            paged.extend((found.contains(instance) && second - began > MAX_DELAY_S).then(|| instance.clone()));
        }
    }
    cluster.world.network.heal();
    wait(2 * MAX_DELAY_S).await;
    watch(&cluster, 1, &Vec::from_iter(incidents.keys().map(String::as_str)), &["Watchdog"]).await;
}
