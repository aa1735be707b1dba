//! A tenant whose labels explode against its series limit, among mishaps, flushes and reshards. At times another fills
//! the heads. No other step knows these tenants.
//!
//! *Invariants:* no active series is refused, the limit is exceeded by at most a fifth, every acknowledged sample is
//! read once, and a read sees all buckets of one write.

use std::collections::{BTreeMap, BTreeSet};

use axum::body::Bytes;
use axum::http::{Request, Response};
use futures::FutureExt;
use serde_json::{Value, json};

use crate::life::{Event, Life};
use crate::machine::{MINUTE, SECOND};
use crate::nodes::http;
use crate::views::items;
use crate::wire::{self, LabelSet, escaped, request};

const ROUNDS: usize = 6;
const LIMIT: usize = 100;
const BOUNDS: [&str; 4] = ["1", "2", "3", "+Inf"];
const SAMPLES: &str = "count_over_time(g[1h]) or count_over_time(h_bucket[1h])";
const FULL_HEADS: &str = "heads have reached";

/// The active series of a tenant, with the number of their samples.
struct Tenant {
    name: String,
    samples: BTreeMap<LabelSet, usize>,
}

fn labels(pairs: &[(&str, &str)]) -> LabelSet {
    pairs.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect()
}

/// Three histograms and twelve other series.
fn new_series(round: usize) -> Vec<LabelSet> {
    let id = |n: usize| format!("{round}-{n}");
    let buckets = (0..3).flat_map(|n| BOUNDS.map(|le| labels(&[("__name__", "h_bucket"), ("i", &id(n)), ("le", le)])));
    buckets.chain((0..12).map(|n| labels(&[("__name__", "g"), ("i", &id(n))]))).collect()
}

pub(super) fn explode(life: &mut Life) -> Option<()> {
    let (before, has_mishaps) = (life.settings.clone(), life.has_mishap());
    let mut tenants =
        ["growing", "quiet"].map(|name| Tenant { name: format!("{name}{}", life.age), samples: BTreeMap::new() });
    life.calm_down();
    life.settings["small_tenant_series"] = 1.into();
    life.settings["head"] = json!({"max_memory_bytes": "64MiB"});
    life.settings["overrides"] = json!({&tenants[0].name: {"max_global_series_per_user": LIMIT}});
    restart(life);
    drop(life.try_command(&format!("cluster reshard --url $URL {}", life.dice.among(&[4, 7, 12]))));
    let flood = life.dice.percent(25).then(|| 1 + life.dice.below(3) as usize);
    for round in 0..ROUNDS {
        if has_mishaps && life.dice.percent(40) {
            let event =
                life.dice.among(&[Event::NodeCrash, Event::NodeCrash, Event::ClusterCrash, Event::BucketOutage]);
            life.resume_events(vec![(life.dice.below(8 << life.dice.below(7)).unsigned_abs(), event)]);
        }
        if flood == Some(round) {
            fill_heads(life);
        }
        for tenant in &mut tenants[..if round == 0 { 2 } else { 1 }] {
            tenant.try_new(life, new_series(round));
        }
        life.sleep(life.dice.below(2 * SECOND));
        match life.dice.below(10) {
            0 | 1 => drop(send(life, &request("POST /api/v1/admin/flush", "a", ""))),
            2 => drop(life.try_command(&format!("cluster reshard --url $URL {}", life.dice.among(&[3, 5])))),
            _ => {}
        }
        tenants.iter_mut().for_each(|tenant| tenant.write_active(life));
    }
    life.calm_down();
    for tenant in &tenants {
        assert_eq!(tenant.read(life, SAMPLES), tenant.samples, "the samples of a growing tenant");
    }
    let series = tenants[0].samples.len();
    assert!(series <= LIMIT + LIMIT / 5, "the series limit is exceeded: {series}");
    assert!(flood.is_some() || series >= LIMIT / 2, "a tenant is stopped far below its limit: {series}");
    life.settings = before;
    restart(life);
    Some(())
}

fn restart(life: &mut Life) {
    life.kill(&life.members.clone());
    life.start(&life.members.clone());
}

/// Sends a request until a node answers, other than that it is unavailable for a moment.
fn send(life: &mut Life, request: &Request<Bytes>) -> Response<Bytes> {
    life.within(5 * MINUTE, |life| {
        let mut reply = life.world.request(&http(life.any_member()), request.clone());
        match life.run_until("a write", |_| (&mut reply).now_or_never()) {
            Ok(response) if response.status() != 503 || is_full(&response) => Ok(response),
            failure => Err(format!("a request stays unavailable: {failure:?}")),
        }
    })
}

fn is_full(response: &Response<Bytes>) -> bool {
    String::from_utf8_lossy(response.body()).contains(FULL_HEADS)
}

fn fill_heads(life: &mut Life) {
    let wide = |n: usize| (0..25).map(move |label| (format!("l{label}"), format!("{n:>2000}")));
    let series = |n| wide(n).chain([("__name__".into(), "wide".into())]).collect();
    let mut batches = (0..20_000).step_by(50).map(|first| Vec::from_iter((first..first + 50).map(series)));
    let is_filled = batches.any(|batch| {
        life.sleep(50);
        is_full(&send(life, &wire::write_labelled("flood", &batch, (life.now(), 1.0))))
    });
    assert!(is_filled, "the heads do not fill");
}

impl Tenant {
    /// Learns which of them were accepted.
    fn try_new(&mut self, life: &mut Life, series: Vec<LabelSet>) {
        let response = send(life, &wire::write_labelled(&self.name, &series, (life.now(), 0.0)));
        let stored = self.read(life, SAMPLES);
        assert!(response.status() != 204 || series.iter().all(|it| stored.contains_key(it)), "new series are lost");
        self.samples.extend(stored.into_iter().filter(|(labels, _)| series.contains(labels)));
    }

    fn write_active(&mut self, life: &mut Life) {
        life.sleep(1);
        let (series, now) = (Vec::from_iter(self.samples.keys().cloned()), life.now());
        let write = wire::write_labelled(&self.name, &series, (now, (now % 1_000_000) as f64));
        // The read meets the write on its way.
        let _in_flight = life.world.request(&http(life.any_member()), write.clone());
        let due = life.scheduler.rounds + life.dice.below(12).unsigned_abs();
        life.run_until("a moment", |life| (life.scheduler.rounds >= due).then_some(()));
        let mut histograms = BTreeMap::<String, BTreeSet<usize>>::new();
        for (labels, value) in self.read(life, "h_bucket") {
            histograms.entry(labels["i"].clone()).or_default().insert(value);
        }
        assert!(histograms.values().all(|values| values.len() == 1), "a read sees half a histogram: {histograms:?}");
        let response = send(life, &write);
        assert!(response.status() == 204, "active series are refused: {response:?}");
        self.samples.values_mut().for_each(|count| *count += 1);
    }

    fn read(&self, life: &mut Life, query: &str) -> BTreeMap<LabelSet, usize> {
        let answer = life.json(life.any_member(), &self.name, &format!("/api/v1/query?query={}", escaped(query)));
        let row = |row: &Value| {
            let mut labels: LabelSet = serde_json::from_value(row["metric"].clone()).unwrap();
            // Functions drop the name.
            labels.insert("__name__".into(), if labels.contains_key("le") { "h_bucket" } else { "g" }.into());
            (labels, row["value"][1].as_str().unwrap().parse().unwrap())
        };
        items(&answer["data"]["result"]).map(row).collect()
    }
}
