//! One run of the profile.
//!
//! *Invariants:* a run is valid only if alerts fired during every fault, every node notified, and most silences were
//! acknowledged.
//!
//! *Not here:* the guarantees (`judge`).

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Map, Value, json};
use tokio::time::sleep;

use super::faults::{self, Faults};
use super::judge::{Evidence, Finding};
use super::profile::{ALERTS, HOLDS_OUTSIDE, NAME, NODES, Profile};
use super::silences::{self, Expiry};
use crate::ClusterViolation;
use crate::alerts::faults::REQUEST_TIMEOUT;
use crate::alerts::groups::{self, HOLDS};
use crate::alerts::observations::SharedObservations;
use crate::alerts::receiver;
use crate::alerts::run::retry;
use crate::alerts::sender::Sender;
use crate::api::Api;
use crate::cluster::Cluster;
use crate::node::{Setup, find_panics};
use crate::report::{self, Events, Verdict};
use crate::run::now_ms;

const PATH_PREFIX: &str = "/alertmanager";
/// A slow answer makes it likely that a death falls between sending and recording.
const WEBHOOK_DELAY: Duration = Duration::from_millis(200);
const CALM: Duration = Duration::from_secs(12);
/// How long both webhooks must be quiet at the end: two group intervals.
const QUIET_MS: i64 = 20_000;
/// The longest wait for the last resolutions.
const DRAIN_MS: i64 = 90_000;
const MAX_LISTED_VIOLATIONS: usize = 30;

struct System {
    urls: Vec<String>,
    config: Value,
    seen: SharedObservations,
}

impl System {
    async fn new(name: &str, setup: &Setup, members: &[SocketAddr], prefix: &str) -> Result<Self> {
        let (seen, log) = (SharedObservations::default(), setup.dir.join(format!("notifications-{name}.jsonl")));
        let webhook = receiver::start_webhook(setup.hosts.bucket(), &log, WEBHOOK_DELAY, seen.clone()).await?;
        let urls = members.iter().map(|member| format!("http://{member}{prefix}")).collect();
        Ok(Self { urls, config: receiver::config(webhook, "2s", "10s"), seen })
    }
}

struct Run {
    profile: Profile,
    api: Api,
    faults: Faults,
    sender: Sender,
    /// Metrolith, then upstream.
    systems: [System; 2],
}

/// Runs the profile and returns its verdict.
pub async fn run(profile: Profile, seed: u64, setup: Setup, interrupted: impl Future<Output = ()>) -> Result<Verdict> {
    ensure!(setup.hosts.namespaces(), "{NAME} needs network namespaces to tell the senders apart: run as root");
    let dir = setup.dir.clone();
    let mut run = Run::new(profile, setup).await?;
    let outcome = tokio::select! {
        outcome = run.all(seed) => outcome,
        () = interrupted => Err(anyhow::anyhow!("interrupted")),
    };
    finish(&dir, seed, outcome)
}

impl Run {
    async fn new(profile: Profile, mut setup: Setup) -> Result<Self> {
        let (dir, api, [nodes, members]) = (setup.dir.clone(), Api::new()?, faults::addresses(&setup.hosts)?);
        let own = System::new("metrolith", &setup, &nodes, PATH_PREFIX).await?;
        let upstream = System::new("upstream", &setup, &members, "").await?;
        let write =
            |name: &str, text: &Value| std::fs::write(dir.join(name), text.to_string()).map(|()| dir.join(name));
        let to_upstream = json!({"static_configs": [{"targets": members}]});
        let to_nodes = json!({"static_configs": [{"targets": nodes}], "path_prefix": PATH_PREFIX});
        let config = json!({
            "alertmanager": {"config_file": write("alertmanager.yml", &own.config)?},
            "alerting": {"alertmanagers": [to_upstream]},
        });
        setup.config = Some(write("metrolith.yml", &config)?);
        let prometheus = json!({
            "rule_files": [write("rules.yml", &json!({"groups": [groups::plain_group(HOLDS_OUTSIDE)]}))?],
            "alerting": {"alertmanagers": [to_nodes, to_upstream]},
        });
        let cluster = Cluster::new(setup, api.clone());
        let targets = Arc::clone(&cluster.targets);
        let sender = Sender::start(&dir, profile.condition_count(), prometheus, targets, own.seen.clone()).await?;
        let faults = Faults::new(cluster, api.clone(), &upstream.config)?;
        Ok(Self { profile, api, faults, sender, systems: [own, upstream] })
    }

    async fn all(&mut self, seed: u64) -> Result<[Evidence; 2]> {
        self.warm_up().await?;
        let conditions = self.profile.conditions(now_ms() + silences::LEAD_MS);
        let silences = async |system: &System| Ok(silences::make(&self.api, &system.urls, &conditions, seed).await);
        let (own, upstream, (), ()) = tokio::try_join!(
            silences(&self.systems[0]),
            silences(&self.systems[1]),
            switch_conditions(&self.sender, &conditions),
            inject_faults(&mut self.faults, &self.profile, &conditions, seed),
        )?;
        let mut evidence = [own, upstream].map(|silences| {
            let (conditions, outages) = (conditions.clone(), self.faults.outages.clone());
            Evidence { conditions, silences, outages, ..Evidence::default() }
        });
        self.drain().await;
        for (system, evidence) in self.systems.iter().zip(&mut evidence) {
            for url in &system.urls {
                evidence.listings.push(retry(async || silences::list(&self.api, url).await).await?);
            }
            evidence.seen = system.seen.lock().clone();
        }
        self.sender.prometheus.check_running()?;
        // The data of a valid run is removed, which fails while a process writes it.
        self.sender.prometheus.stop().await?;
        self.faults.stop_all().await?;
        Ok(evidence)
    }

    async fn warm_up(&mut self) -> Result<()> {
        for slot in 0..NODES {
            self.faults.cluster.add(slot).await?;
        }
        self.faults.wait_until_whole().await?;
        let url = self.faults.cluster.node(0)?.url.clone();
        retry(async || {
            ensure!(!self.systems[0].seen.lock().deliveries.is_empty(), "no samples arrive, see prometheus.log");
            self.api.set_rule_group(&url, &groups::plain_group(HOLDS), REQUEST_TIMEOUT).await
        })
        .await
    }

    async fn drain(&self) {
        let start = now_ms();
        let last_call = |system: &System| system.seen.lock().notifications.last().map(|call| call.at);
        let quiet_since = || self.systems.iter().filter_map(last_call).fold(start, i64::max);
        while now_ms() < (quiet_since() + QUIET_MS).min(start + DRAIN_MS) {
            sleep(Duration::from_secs(1)).await;
        }
    }
}

async fn switch_conditions(sender: &Sender, conditions: &[Range<i64>]) -> Result<()> {
    loop {
        let ended = conditions.partition_point(|condition| condition.end <= now_ms());
        sender.hold(ended..conditions.partition_point(|condition| condition.start <= now_ms()));
        if ended == conditions.len() {
            return Ok(());
        }
        sleep(Duration::from_millis(100)).await;
    }
}

async fn inject_faults(faults: &mut Faults, profile: &Profile, conditions: &[Range<i64>], seed: u64) -> Result<()> {
    let (mut events, start) = (Events::new(&faults.cluster.setup.dir)?, now_ms());
    sleep(Duration::from_millis(silences::LEAD_MS as u64)).await;
    for (number, fault) in profile.faults.iter().enumerate() {
        sleep(CALM).await;
        let (victim, at) = ((seed as usize % NODES + number) % NODES, now_ms());
        ensure!(conditions.iter().any(|condition| condition.contains(&at)), "the alerts ended before {}", fault.name());
        events.record((at - start) as u64, fault.name(), json!({"at": at, "host": victim}))?;
        faults.inject(*fault, victim).await?;
        events.record((now_ms() - start) as u64, "healed", json!({"at": now_ms()}))?;
    }
    Ok(())
}

fn finish(dir: &Path, seed: u64, outcome: Result<[Evidence; 2]>) -> Result<Verdict> {
    let (mut violations, mut doubts, mut rows) = (find_panics(dir)?, Vec::new(), Map::new());
    let mut table = format!("{:<34} {:>10} {:>10}\n", "", "Metrolith", "upstream");
    match outcome {
        Err(e) if e.is::<ClusterViolation>() => violations.push(format!("{e:#}")),
        Err(e) => doubts.push(format!("{e:#}")),
        Ok([own, upstream]) => {
            violations.extend(own.minority_violations());
            let unexcused = own.findings().into_iter().filter(|(finding, _)| !finding.is_excused());
            violations.extend(unexcused.map(|(finding, subject)| format!("{finding:?}: {subject}")));
            doubts.extend(check_coverage(&own).err().map(|e| e.to_string()));
            for ((name, own), (_, upstream)) in counts(&own).into_iter().zip(counts(&upstream)) {
                table += &format!("{name:<34} {own:>10} {upstream:>10}\n");
                rows.insert(name.to_owned(), json!({"metrolith": own, "upstream": upstream}));
            }
        }
    }
    let verdict = Verdict::of(&violations, &doubts);
    let summary = json!({
        "verdict": format!("{verdict:?}").to_lowercase(),
        "profile": NAME,
        "seed": seed,
        "reasons": violations.iter().take(MAX_LISTED_VIOLATIONS).chain(&doubts).collect::<Vec<_>>(),
        "broken_promises": violations.len(),
        "counts": rows,
    });
    report::save(dir, &summary, &table)?;
    Ok(verdict)
}

fn check_coverage(Evidence { seen, silences, .. }: &Evidence) -> Result<()> {
    let callers: BTreeSet<_> = seen.notifications.iter().map(|call| call.caller).collect();
    ensure!(callers.len() == NODES, "only {callers:?} sent notifications");
    let acked = silences.iter().filter(|silence| silence.id.is_some()).count();
    ensure!(2 * acked > silences.len(), "only {acked} of {} silences were acknowledged", silences.len());
    ensure!(silences.iter().any(|silence| silence.expiry == Expiry::Acked), "no expiry was acknowledged");
    Ok(())
}

/// A system's column of the report.
fn counts(evidence: &Evidence) -> Vec<(&'static str, usize)> {
    let (findings, delays, silences) = (evidence.findings(), evidence.delays_ms(), &evidence.silences);
    let ms = |delay: Option<&i64>| delay.map_or(0, |ms| *ms as usize);
    let totals = [
        ("alerts", evidence.conditions.len() * ALERTS.len()),
        ("notifications", evidence.seen.notifications.len()),
        ("median ms until the first", ms(delays.get(delays.len() / 2))),
        ("most ms until the first", ms(delays.last())),
        ("acknowledged silences", silences.iter().filter(|silence| silence.id.is_some()).count()),
        ("acknowledged expiries", silences.iter().filter(|silence| silence.expiry == Expiry::Acked).count()),
    ];
    let count = |(kind, name)| (name, findings.iter().filter(|(finding, _)| *finding == kind).count());
    totals.into_iter().chain(Finding::NAMES.map(count)).collect()
}
