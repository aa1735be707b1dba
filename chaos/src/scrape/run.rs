//! One run of the profile.
//!
//! *Invariants:* a run is valid only if each fault hit a node that had targets. A node stays away for more than two
//! intervals, so its return cannot hide that nobody took over.
//!
//! *Not here:* the guarantees (`judge`).

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::deltas::{self, Senders, Sent};
use super::judge::{IN_FLIGHT_MS, INTERVAL_MS, STEP_MS, Samples, Target, Timeline, judge_target, judge_totals};
use super::targets::{self, JOB, Targets};
use crate::api::{Api, points};
use crate::cluster::{Cluster, STABILISE_TIMEOUT};
use crate::node::{Setup, find_panics};
use crate::report::{self, Events, Verdict};
use crate::run::now_ms;
use crate::schedule::FaultKind;
use crate::{ClusterViolation, violation_error};

pub const NAME: &str = "scrape";
pub const NODES: usize = 3;
const FAULTS: [FaultKind; 5] =
    [FaultKind::KillLeader, FaultKind::Cut, FaultKind::Rolling, FaultKind::KillLeader, FaultKind::Cut];
const FAULT_MS: i64 = 2 * INTERVAL_MS + 2_000;
/// The time for targets to move back after a fault.
const SETTLE_MS: i64 = 10_000;
const MAX_LISTED_VIOLATIONS: usize = 20;

pub struct Profile {
    pub targets: usize,
    faults: Vec<FaultKind>,
}

impl Profile {
    /// `only` lists other faults.
    pub fn new(only: Option<&str>) -> Result<Self> {
        let fault = |name: &str| {
            let found = FAULTS.into_iter().find(|fault| fault.name() == name);
            found.with_context(|| format!("--only: no fault {name:?}, expected kill-leader, cut or rolling-restart"))
        };
        let faults = only.map_or(Ok(FAULTS.into()), |only| only.split(',').map(fault).collect())?;
        Ok(Self { targets: 1000, faults })
    }
}

struct Run {
    profile: Profile,
    cluster: Cluster,
    api: Api,
    targets: Targets,
    events: Events,
    start_ms: i64,
    violations: Vec<String>,
    /// The reasons why the run is inconclusive.
    doubts: Vec<String>,
    statistics: String,
}

/// Runs the profile and returns its verdict.
pub async fn run(
    profile: Profile,
    seed: u64,
    mut setup: Setup,
    interrupted: impl Future<Output = ()>,
) -> Result<Verdict> {
    let can_run = setup.hosts.namespaces() || !profile.faults.contains(&FaultKind::Cut);
    ensure!(can_run, "partitions need network namespaces: run as root, or pass --only kill-leader,rolling-restart");
    let (dir, api) = (setup.dir.clone(), Api::new()?);
    let targets = Targets::start(setup.hosts.bucket(), profile.targets).await?;
    std::fs::write(
        setup.config.insert(dir.join("metrolith.yml")),
        json!({"scrape_configs": [targets.job]}).to_string(),
    )?;
    let (cluster, events) = (Cluster::new(setup, api.clone()), Events::new(&dir)?);
    let (violations, doubts, statistics) = Default::default();
    let mut run = Run { profile, cluster, api, targets, events, start_ms: now_ms(), violations, doubts, statistics };
    let failure = tokio::select! {
        outcome = run.all(seed) => outcome.err(),
        () = interrupted => Some(anyhow::anyhow!("interrupted")),
    };
    if let Some(failure) = failure {
        let reasons = if failure.is::<ClusterViolation>() { &mut run.violations } else { &mut run.doubts };
        reasons.insert(0, format!("{failure:#}"));
    }
    let violations = [find_panics(&dir)?, run.violations].concat();
    let verdict = Verdict::of(&violations, &run.doubts);
    let summary = json!({
        "verdict": format!("{verdict:?}").to_lowercase(),
        "profile": NAME,
        "seed": seed,
        "reasons": violations.iter().take(MAX_LISTED_VIOLATIONS).chain(&run.doubts).collect::<Vec<_>>(),
        "broken_promises": violations.len(),
    });
    report::save(&dir, &summary, &run.statistics)?;
    Ok(verdict)
}

impl Run {
    async fn all(&mut self, seed: u64) -> Result<()> {
        self.warm_up().await?;
        let senders = Senders::start(&self.api, &self.cluster.running_urls(), seed);
        let (from, mut faults) = (now_ms(), Vec::new());
        self.wait(SETTLE_MS).await?;
        for (number, fault) in self.profile.faults.clone().into_iter().enumerate() {
            // The seed chooses the first victim, and both kills and both cuts hit different nodes.
            let victim = (seed as usize % NODES + number + number / NODES) % NODES;
            self.announce(fault, victim).await?;
            faults.push((fault.name(), now_ms()));
            self.inject(fault, victim).await?;
            self.record("healed", json!({"at": now_ms()}))?;
            self.wait(SETTLE_MS).await?;
        }
        self.wait(INTERVAL_MS).await?;
        let timeline = Timeline { from, to: now_ms(), faults };
        let sent = senders.finish().await?;
        self.wait(IN_FLIGHT_MS).await?;
        self.check_totals(&sent).await?;
        self.check_targets(&timeline).await?;
        // The data of a valid run is removed, which fails while a process writes it.
        self.cluster.kill(&self.cluster.slots()).await
    }

    async fn warm_up(&mut self) -> Result<()> {
        for slot in 0..NODES {
            self.cluster.add(slot).await?;
        }
        self.cluster.wait_until_stable().await?;
        let (url, deadline) = (self.cluster.node(0)?.url.clone(), now_ms() + STABILISE_TIMEOUT.as_millis() as i64);
        loop {
            let up = self.api.get(&url, "query", &[("query", "sum(up)")], STABILISE_TIMEOUT).await;
            match up.map(|mut data| data["result"].take()) {
                Ok(up) if up[0]["value"][1] == self.profile.targets.to_string().as_str() => return Ok(()),
                up if now_ms() > deadline => {
                    return Err(violation_error!("not all targets are up without faults: {up:?}"));
                }
                _ => self.wait(1000).await?,
            }
        }
    }

    async fn announce(&mut self, fault: FaultKind, victim: usize) -> Result<()> {
        let node = self.cluster.node(victim)?;
        let (name, data) = (node.name.clone(), self.api.get(&node.url, "targets", &[], STABILISE_TIMEOUT).await?);
        let targets = data["activeTargets"].as_array().into_iter().flatten();
        let owned = targets.filter(|target| target["node"] == name).count();
        if owned == 0 {
            self.doubts.push(format!("{} hit {name}, which had no targets", fault.name()));
        }
        self.record(fault.name(), json!({"at": now_ms(), "node": name, "its targets": owned}))
    }

    /// Injects a fault and heals it.
    async fn inject(&mut self, fault: FaultKind, victim: usize) -> Result<()> {
        let from_victim = (0..NODES).map(|step| (victim + step) % NODES);
        match fault {
            FaultKind::Rolling => {
                for slot in from_victim {
                    self.cluster.stop(slot).await?;
                    self.cluster.start(&[slot]).await?;
                }
            }
            // The victim still reaches the targets, and the senders reach it.
            FaultKind::Cut => {
                let links: Vec<_> = from_victim.skip(1).flat_map(|other| [(victim, other), (other, victim)]).collect();
                self.cluster.setup.hosts.cut(&links).await?;
                self.wait(FAULT_MS).await?;
                ensure!(self.cluster.setup.hosts.heal().await? > 0, "the cut dropped no packet");
                self.cluster.ready(victim).await?;
            }
            _ => {
                self.cluster.kill(&[victim]).await?;
                self.wait(FAULT_MS).await?;
                self.cluster.start(&[victim]).await?;
            }
        }
        self.cluster.wait_until_stable().await
    }

    async fn check_targets(&mut self, timeline: &Timeline) -> Result<()> {
        let mut up = self.read_samples("up", timeline.from, timeline.to).await?;
        let mut series = self.read_samples(targets::METRIC, timeline.from, timeline.to).await?;
        let query = format!(r#"{{__name__=~"up|{}",job="{JOB}"}}"#, targets::METRIC);
        let [start, end, step] = [timeline.from, timeline.to, STEP_MS].map(seconds);
        let mut steps =
            self.read("query_range", &[("query", &query), ("start", &start), ("end", &end), ("step", &step)]).await?;
        let mut missed = vec![0; timeline.faults.len()];
        for (number, requests) in self.targets.requests().into_iter().enumerate() {
            let [up, series, steps] =
                [&mut up, &mut series, &mut steps].map(|all| all.remove(&number).unwrap_or_default());
            match judge_target(&Target { up: up.concat(), series, steps, requests }, timeline) {
                Ok(faults) => faults.into_iter().for_each(|fault| missed[fault] += 1),
                Err(violation) => self.violations.push(format!("target {number} {violation}")),
            }
        }
        for ((fault, _), missed) in timeline.faults.iter().zip(missed) {
            self.statistics += &format!("{fault}: {missed} of {} targets missed one scrape\n", self.profile.targets);
        }
        Ok(())
    }

    async fn check_totals(&mut self, sent: &[Sent]) -> Result<()> {
        let mut stored = self.read_samples(deltas::METRIC, self.start_ms, now_ms()).await?;
        for Sent { sender, total, requests, uncertain } in sent {
            self.statistics +=
                &format!("sender {sender}: {requests} requests, {uncertain} attempts of unknown outcome\n");
            if let Err(violation) = judge_totals(&stored.remove(sender).unwrap_or_default(), *total) {
                self.violations.push(format!("sender {sender} {violation}"));
            }
        }
        Ok(())
    }

    async fn read_samples(&mut self, metric: &str, from: i64, to: i64) -> Result<BTreeMap<usize, Vec<Samples>>> {
        self.read("query", &[("query", &format!("{metric}[{}ms]", to - from + 1)), ("time", &seconds(to))]).await
    }

    /// Asks each node for a matrix, and returns its series by `instance`.
    async fn read(&mut self, path: &str, parameters: &[(&str, &str)]) -> Result<BTreeMap<usize, Vec<Samples>>> {
        let mut answers = Vec::new();
        for url in self.cluster.running_urls() {
            let data = self.api.get(&url, path, parameters, STABILISE_TIMEOUT).await?;
            let mut answer = BTreeMap::<usize, Vec<Samples>>::new();
            for row in data["result"].as_array().context("no matrix")? {
                let instance = row["metric"]["instance"].as_str().context("no instance")?.parse()?;
                answer.entry(instance).or_default().push(points(row)?);
            }
            answers.push(answer);
        }
        if answers.windows(2).any(|pair| pair[0] != pair[1]) {
            self.violations.push(format!("the nodes differ in their answers to {parameters:?}"));
        }
        answers.pop().context("no node is running")
    }

    /// Fails if a node has exited meanwhile.
    async fn wait(&mut self, ms: i64) -> Result<()> {
        tokio::time::sleep(Duration::from_millis(ms as u64)).await;
        self.cluster.nodes.values_mut().try_for_each(|node| node.check_running())
    }

    fn record(&mut self, event: &str, details: Value) -> Result<()> {
        self.events.record((now_ms() - self.start_ms) as u64, event, details)
    }
}

fn seconds(ms: i64) -> String {
    format!("{}.{:03}", ms / 1000, ms % 1000)
}
