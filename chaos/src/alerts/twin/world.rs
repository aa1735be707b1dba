//! What all sides watch: targets, senders, their discovery, and a stand-in for Kubernetes' API server.
//!
//! *Invariants:* a source's samples depend on the time alone, not on who asks. Its name is its label `condition`.
//!
//! *Not here:* when things happen (`plan`), delivering a sender's samples (`remote_write`).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::{Context, Result};
use hyper::body::Bytes;
use hyper::{Request, Response, StatusCode};
use serde_json::{Value, json};

use super::plan::{Guest, INCIDENTS};
use crate::alerts::groups::CONDITION_LABEL;
use crate::run::now_ms;
use crate::server;

pub const FILE_JOB: &str = "file";
pub const MONITOR_JOB: &str = "monitor";
pub const NODE_JOB: &str = "node-exporter";
pub const ROLLOUT_JOB: &str = "rollout";
/// The first reload adds this job.
pub const ADDED_JOB: &str = "added";
/// Each has a sender. The first stays, and the second comes and goes.
pub const PUSHED_JOBS: [&str; 2] = ["pushed", "batch"];
pub const SERVICE_JOBS: [&str; 3] = [FILE_JOB, MONITOR_JOB, PUSHED_JOBS[0]];
/// The receiver has no room for this metric.
pub const SURPLUS: &str = "surplus";
pub const DISCOVERY_INTERVAL: &str = "2s";

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Kind {
    /// In an incident, its requests fail and turn slow, and its orders stop.
    Service,
    /// In an incident, it answers with 500.
    Fragile,
    /// In an incident, a disk fails.
    Machine,
    /// Has a large classic histogram.
    Pod,
    /// Has [`SURPLUS`], and samples that are two hours old.
    Unwelcome,
}

#[derive(Debug, Clone)]
pub struct Source {
    pub job: &'static str,
    pub kind: Kind,
    pub present: Range<i64>,
    pub incident: Option<Range<i64>>,
}

impl Source {
    /// The counters of a service, which gets a request each millisecond.
    pub fn counters(&self, t: i64) -> [(&'static str, i64); 4] {
        let all = t - self.present.start;
        let bad = self.incident.as_ref().map_or(0, |period| t.clamp(period.start, period.end) - period.start);
        [("requests_total", all), ("errors_total", bad), ("fast_total", all - bad), ("orders_total", all - bad)]
    }

    fn page(&self, t: i64) -> Option<String> {
        let fails = self.incident.as_ref().is_some_and(|period| period.contains(&t));
        let histogram = |route| {
            let bounds = ["0.01", "0.025", "0.05", "0.1", "0.25", "0.5", "2.5", "+Inf"];
            let buckets = bounds.map(|le| format!("request_seconds_bucket{{route=\"{route}\",le=\"{le}\"}} {t}\n"));
            let totals = ["sum", "count"].map(|part| format!("request_seconds_{part}{{route=\"{route}\"}} {t}\n"));
            buckets.concat() + &totals.concat()
        };
        let unwelcome = |n| format!("{SURPLUS}{{n=\"{n}\"}} 1\ncost{{n=\"{n}\"}} 1 {}\n", t - 7_200_000);
        Some(match self.kind {
            Kind::Service => self.counters(t).map(|(name, value)| format!("{name} {value}\n")).concat(),
            Kind::Fragile if fails => return None,
            Kind::Fragile => format!("ms_total {t}\n"),
            Kind::Machine => format!("node_md_disks{{device=\"md0\",state=\"failed\"}} {}\n", u8::from(fails)),
            Kind::Pod => (0..25).map(histogram).collect(),
            Kind::Unwelcome => (0..10).map(unwelcome).collect(),
        })
    }
}

#[derive(Default)]
pub struct State {
    pub sources: BTreeMap<String, Source>,
    pub is_api_server_away: bool,
    pub is_receiver_away: bool,
}

impl State {
    /// Adds a source, unless it is there already.
    pub fn add(&mut self, job: &'static str, kind: Kind, suffix: &str) -> &mut Source {
        let source = Source { job, kind, present: now_ms()..i64::MAX, incident: None };
        self.sources.entry(format!("{job}-{kind:?}-{suffix}").to_lowercase()).or_insert(source)
    }

    /// Adds the sources that stay all day.
    pub fn populate(&mut self) {
        (0..INCIDENTS).for_each(|number| self.with_victims(number, |_| {}));
    }

    /// Changes the sources that an incident hits.
    pub fn with_victims(&mut self, incident: usize, change: impl Fn(&mut Source)) {
        let others = [(FILE_JOB, Kind::Fragile), (MONITOR_JOB, Kind::Fragile), (NODE_JOB, Kind::Machine)];
        for (job, kind) in SERVICE_JOBS.map(|job| (job, Kind::Service)).into_iter().chain(others) {
            change(self.add(job, kind, &incident.to_string()));
        }
    }

    /// Lets a guest be present until `end`.
    pub fn host(&mut self, guest: Guest, end: i64) {
        let (job, kind) = match guest {
            Guest::OldPods | Guest::NewPods => (ROLLOUT_JOB, Kind::Pod),
            Guest::Target => (MONITOR_JOB, Kind::Fragile),
            Guest::Sender => (PUSHED_JOBS[1], Kind::Service),
        };
        for number in 0..4 {
            self.add(job, kind, &format!("{guest:?}-{number}")).present.end = end;
        }
    }

    pub fn present(&self, job: &str, t: i64) -> impl Iterator<Item = (&String, &Source)> {
        self.sources.iter().filter(move |(_, source)| source.job == job && source.present.contains(&t))
    }
}

#[derive(Clone, Default)]
pub struct World(Arc<Mutex<State>>);

impl World {
    pub fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub async fn serve(&self, host: &str) -> Result<SocketAddr> {
        let world = self.clone();
        server::start(host, move |request| world.clone().answer(request)).await
    }

    async fn answer(self, request: Request<Bytes>) -> Result<Response<Bytes>> {
        let (path, now) = (request.uri().path(), now_ms());
        let address: SocketAddr = request.headers().get("host").context("no host")?.to_str()?.parse()?;
        let reply =
            |kind: &str, body: String| Ok(Response::builder().header("content-type", kind).body(body.into())?);
        if let Some(name) = path.strip_prefix("/metrics/") {
            return match self.lock().sources.get(name).and_then(|source| source.page(now)) {
                Some(page) => reply("text/plain", page),
                None => Ok(server::response(StatusCode::INTERNAL_SERVER_ERROR, "")),
            };
        }
        if let Some(job) = path.strip_prefix("/targets/") {
            let target = |name: &String| {
                let path = format!("/metrics/{name}");
                let labels =
                    json!({CONDITION_LABEL: name, "instance": name, "service": name, "__metrics_path__": path});
                json!({"targets": [address], "labels": labels})
            };
            let targets: Value = self.lock().present(job, now).map(|(name, _)| target(name)).collect();
            return reply("application/json", targets.to_string());
        }
        if self.lock().is_api_server_away {
            return Ok(server::response(StatusCode::SERVICE_UNAVAILABLE, "{}"));
        }
        if request.uri().query().is_some_and(|query| query.contains("watch=")) {
            // The objects never change, so a watch ends without an event.
            tokio::time::sleep(std::time::Duration::from_secs(5)).await;
            return reply("application/json", String::new());
        }
        let items = Vec::from_iter(path.ends_with("/scrapeconfigs").then(|| monitor(address)));
        reply("application/json", json!({"metadata": {"resourceVersion": "1"}, "items": items}).to_string())
    }
}

pub fn discovery_url(world: SocketAddr, job: &str) -> String {
    format!("http://{world}/targets/{job}")
}

fn monitor(world: SocketAddr) -> Value {
    let discovery = json!({"url": discovery_url(world, MONITOR_JOB), "refreshInterval": DISCOVERY_INTERVAL});
    json!({
        "metadata": {"namespace": "shop", "name": MONITOR_JOB, "resourceVersion": "1"},
        "spec": {"jobName": MONITOR_JOB, "httpSDConfigs": [discovery]},
    })
}
