//! One run of the profile.
//!
//! *Invariants:* new targets begin to fail with each fault, and recover a while after it. A fault of one host hits one
//! that has a Prometheus.
//!
//! *Not here:* counting (`judge`).

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Map, Value, json};
use tokio::time::sleep;

use super::judge::Counts;
use super::targets::{self, Targets};
use crate::alerts::built_in::NODES;
use crate::alerts::built_in::faults::{self, Faults};
use crate::alerts::groups::CONDITION_LABEL;
use crate::alerts::observations::SharedObservations;
use crate::alerts::{Tool, receiver};
use crate::api::{Api, points};
use crate::cluster::{Cluster, STABILISE_TIMEOUT};
use crate::node::{Setup, find_panics};
use crate::report::{self, Events, Verdict};
use crate::run::now_ms;
use crate::schedule::FaultKind;
use crate::{ClusterViolation, FAKETIME};

pub const NAME: &str = "paging";
const FAULTS: &str = "kill-leader,pause,cut,blind,kill-majority,down-10,down-90,down-280,down-1200,clock-steps";
const SCRAPERS: usize = 2;
const PROMETHEUS_PORT: u16 = 9090;
/// So many targets fail with each fault, as many always, and as many never.
const TARGETS_PER_FAULT: usize = 6;
/// Enough for a page, or for a false one.
const CALM: Duration = Duration::from_secs(45);

#[derive(Clone, Copy)]
enum Fault {
    OfHosts(FaultKind),
    Blind,
    /// All hosts, for so many seconds.
    Down(u64),
    ClockSteps,
}

pub struct Profile(Vec<(String, Fault)>);

impl Profile {
    pub fn new(only: Option<&str>) -> Result<Self> {
        let kinds = [FaultKind::KillLeader, FaultKind::Pause, FaultKind::Cut, FaultKind::KillMajority];
        let fault = |name: &str| match (name, name.strip_prefix("down-")) {
            ("blind", _) => Some(Fault::Blind),
            ("clock-steps", _) => Some(Fault::ClockSteps),
            (_, Some(seconds)) => seconds.parse().ok().map(Fault::Down),
            _ => kinds.into_iter().find(|kind| kind.name() == name).map(Fault::OfHosts),
        };
        let named = |name: &str| {
            Ok((name.to_owned(), fault(name).with_context(|| format!("--only: {name:?} is none of {FAULTS}"))?))
        };
        only.unwrap_or(FAULTS).split(',').map(named).collect::<Result<_>>().map(Self)
    }

    fn target_count(&self) -> usize {
        (self.0.len() + 2) * TARGETS_PER_FAULT
    }
}

struct Run {
    faults: Faults,
    targets: Targets,
    /// Metrolith, then upstream: the servers that have their samples, and the calls of their webhooks.
    systems: [(Vec<SocketAddr>, SharedObservations); 2],
}

/// Runs the profile and returns its verdict.
pub async fn run(profile: Profile, seed: u64, setup: Setup, interrupted: impl Future<Output = ()>) -> Result<Verdict> {
    ensure!(setup.hosts.namespaces() && Path::new(FAKETIME).exists(), "{NAME} needs root and libfaketime");
    let dir = setup.dir.clone();
    let mut run = Run::new(&profile, setup).await?;
    let outcome = tokio::select! {
        outcome = run.all(&profile, seed) => outcome,
        () = interrupted => Err(anyhow::anyhow!("interrupted")),
    };
    let (mut violations, mut doubts, mut rows) = (find_panics(&dir)?, Vec::new(), Map::new());
    let mut table = format!("{:<30} {:>10} {:>10}\n", "", "Metrolith", "upstream");
    match outcome {
        Err(e) if e.is::<ClusterViolation>() => violations.push(format!("{e:#}")),
        Err(e) => doubts.push(format!("{e:#}")),
        Ok([own, upstream]) => {
            violations.extend((own.missed > 0).then(|| "pages are missing".to_owned()));
            for ((name, own), (_, upstream)) in own.rows().into_iter().zip(upstream.rows()) {
                violations.extend((own > upstream).then(|| format!("more {name} than upstream")));
                table += &format!("{name:<30} {own:>10} {upstream:>10}\n");
                rows.insert(name.to_owned(), json!({"metrolith": own, "upstream": upstream}));
            }
        }
    }
    let (verdict, reasons) = (Verdict::of(&violations, &doubts), [violations, doubts].concat());
    let name = format!("{verdict:?}").to_lowercase();
    let summary = json!({"verdict": name, "profile": NAME, "seed": seed, "reasons": reasons, "counts": rows});
    report::save(&dir, &summary, &table)?;
    Ok(verdict)
}

impl Run {
    async fn new(profile: &Profile, mut setup: Setup) -> Result<Self> {
        let (dir, hosts, targets) = (setup.dir.clone(), setup.hosts.clone(), Targets::default());
        let ([nodes, alertmanagers], [own, upstream]) =
            (faults::addresses(&hosts)?, <[SharedObservations; 2]>::default());
        let routing = async |name: &str, seen: &SharedObservations| {
            let log = dir.join(format!("notifications-{name}.jsonl"));
            let webhook = receiver::start_webhook(hosts.bucket(), &log, Duration::ZERO, seen.clone()).await?;
            anyhow::Ok(receiver::config(webhook, "2s", "10s"))
        };
        let write =
            |name: &str, text: &Value| std::fs::write(dir.join(name), text.to_string()).map(|()| dir.join(name));
        let mut prometheus = json!({
            "global": {"scrape_interval": "5s", "scrape_timeout": "2s", "evaluation_interval": "5s"},
            "scrape_configs": [targets.serve(hosts.bucket(), profile.target_count()).await?],
            "rule_files": [write("rules.yml", &targets::rules())?],
        });
        let mut config = prometheus.clone();
        config["alertmanager"] = json!({"config_file": write("alertmanager.yml", &routing("metrolith", &own).await?)?});
        prometheus["alerting"] = json!({"alertmanagers": [{"static_configs": [{"targets": alertmanagers}]}]});
        (setup.config, setup.faketime) = (Some(write("metrolith.yml", &config)?), Some(FAKETIME.into()));
        let mut faults =
            Faults::new(Cluster::new(setup, Api::new()?), Api::new()?, &routing("upstream", &upstream).await?)?;
        let scrapers = Vec::from_iter(nodes[..SCRAPERS].iter().map(|node| SocketAddr::new(node.ip(), PROMETHEUS_PORT)));
        for (slot, address) in scrapers.iter().enumerate() {
            let (own_dir, listen) = (dir.join(format!("prometheus{slot}")), format!("--web.listen-address={address}"));
            let args = ["--storage.tsdb.path=data", &listen];
            faults.scrapers.push(Tool::start_on(
                hosts.command_prefix(slot),
                "prometheus",
                &own_dir,
                &prometheus,
                &args,
            )?);
        }
        Ok(Self { faults, targets, systems: [(vec![nodes[0]], own), (scrapers, upstream)] })
    }

    async fn all(&mut self, profile: &Profile, seed: u64) -> Result<[Counts; 2]> {
        let (mut events, start) = (Events::new(&self.faults.cluster.setup.dir)?, now_ms());
        for slot in 0..NODES {
            self.faults.cluster.add(slot).await?;
        }
        self.faults.wait_until_whole().await?;
        self.fail(0, now_ms()..i64::MAX);
        sleep(CALM).await;
        // What the systems say while they start is no effect of a fault.
        for (_, seen) in &self.systems {
            seen.lock().notifications.retain(|call| [targets::DOWN, targets::BUSY].contains(&&*call.alert.name));
        }
        for (number, (name, fault)) in (1..).zip(&profile.0) {
            let (victim, at) = ((seed as usize + number) % SCRAPERS, now_ms());
            events.record((at - start) as u64, name, json!({"at": at, "host": victim}))?;
            self.fail(number, at..i64::MAX);
            self.inject(*fault, victim).await?;
            events.record((now_ms() - start) as u64, "healed", json!({"at": now_ms()}))?;
            sleep(CALM).await;
            self.fail(number, at..now_ms());
        }
        let counts = [self.count(0, profile).await?, self.count(1, profile).await?];
        self.faults.stop_all().await?;
        Ok(counts)
    }

    fn fail(&self, set: usize, period: std::ops::Range<i64>) {
        let numbers = (set * TARGETS_PER_FAULT..).take(TARGETS_PER_FAULT);
        self.targets.lock().failures.extend(numbers.map(|number| (number, period.clone())));
    }

    async fn inject(&mut self, fault: Fault, victim: usize) -> Result<()> {
        match fault {
            Fault::OfHosts(kind) => self.faults.inject(kind, victim).await?,
            Fault::Down(seconds) => {
                self.faults.kill(&self.faults.cluster.slots(), Duration::from_secs(seconds)).await?
            }
            Fault::Blind => {
                self.targets.lock().blind = Some(self.systems[1].0[victim].ip());
                sleep(CALM).await;
                self.targets.lock().blind = None;
            }
            Fault::ClockSteps => {
                let cluster = &self.faults.cluster;
                let set = |offset| {
                    cluster.nodes.values().try_for_each(|node| std::fs::write(node.clock_file(&cluster.setup), offset))
                };
                set("+7200s\n")?;
                sleep(CALM / 2).await;
                set("+0s\n")?;
            }
        }
        self.faults.wait_until_whole().await
    }

    async fn count(&self, system: usize, profile: &Profile) -> Result<Counts> {
        let ((servers, seen), failures) = (&self.systems[system], self.targets.lock().failures.clone());
        let mut counts = Counts::default();
        for server in servers {
            let data = Api::new()?
                .get(&format!("http://{server}"), "query", &[("query", "up[1d]")], STABILISE_TIMEOUT)
                .await?;
            let rows = data["result"].as_array().context("no matrix")?;
            ensure!(rows.len() == profile.target_count(), "{server} has `up` of only {} targets", rows.len());
            for row in rows {
                let target = row["metric"][CONDITION_LABEL].as_str().context("no condition")?.parse()?;
                counts.judge_up(&failures, target, &points(row)?);
            }
        }
        counts.judge_pages(&failures, &seen.lock().notifications);
        Ok(counts)
    }
}
