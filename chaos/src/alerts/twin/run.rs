//! One run of a profile, and its report.
//!
//! *Invariants:* a run that compared too little, or whose events had no effect, is not valid.
//!
//! *Not here:* the order of events (`plan`), the comparisons (`judge`).

use std::fmt::Write;
use std::time::Duration;

use anyhow::Result;
use serde_json::{Value, json};
use tokio::time::sleep;
use tokio::try_join;

use super::files::{Files, SERIES_LIMIT};
use super::judge::{Judge, Record, label};
use super::plan::{self, Event, Profile};
use super::remote_write;
use super::rules::{self, Truth};
use super::side::{Outputs, Side};
use super::world::{ADDED_JOB, FILE_JOB, Kind, World};
use crate::ClusterViolation;
use crate::alerts::Tool;
use crate::alerts::groups::CONDITION_LABEL;
use crate::alerts::observations::Alert;
use crate::bucket::Bucket;
use crate::node::{Setup, find_panics};
use crate::report::{self, Events, Verdict};
use crate::run::now_ms;

/// The nodes of both sides together.
pub const NODES: usize = 4;
/// How long after the day a backlog of remote write may still arrive.
const DRAINING_MS: i64 = 30_000;

/// Whether the twin's programs are installed. If not, it says so.
pub fn has_tools() -> Result<bool> {
    match Tool::find("prometheus").and(Tool::find("alertmanager")) {
        Ok(_) => Ok(true),
        Err(e) => crate::skip(&format!("the twin: {e:#}")).map(|()| false),
    }
}

/// Runs the profile and returns its verdict.
pub async fn run(profile: Profile, seed: u64, setup: Setup, interrupted: impl Future<Output = ()>) -> Result<Verdict> {
    let (dir, mut report) = (setup.dir.clone(), Report::default());
    let outcome = tokio::select! {
        outcome = async { Run::start(profile, setup).await?.all(seed, &mut report).await } => outcome,
        () = interrupted => Err(anyhow::anyhow!("interrupted")),
    };
    let Report { mut violations, mut doubts, table, failures, counts } = report;
    match outcome {
        Err(e) if e.is::<ClusterViolation>() => violations.push(format!("{e:#}")),
        Err(e) => doubts.push(format!("{e:#}")),
        Ok(()) => {}
    }
    violations.extend(find_panics(&dir)?);
    let (verdict, reasons) = (Verdict::of(&violations, &doubts), [violations, doubts].concat());
    let name = format!("{verdict:?}").to_lowercase();
    let summary = json!({"verdict": name, "profile": profile.name, "seed": seed, "reasons": reasons, "counts": counts});
    std::fs::write(dir.join("failures.txt"), failures)?;
    report::save(&dir, &summary, &table)?;
    Ok(verdict)
}

struct Run {
    profile: Profile,
    world: World,
    files: Files,
    events: Events,
    /// The twin, one node, and three nodes.
    sides: [Side; 3],
}

impl Run {
    async fn start(profile: Profile, setup: Setup) -> Result<Self> {
        let (world, host) = (World::default(), setup.hosts.bucket());
        let files = Files::new(profile, &setup.dir, world.serve(host).await?)?;
        let alone = Setup { bucket: Bucket::start(host, &setup.dir.join("bucket-of-one"))?, ..setup.clone() };
        let outputs = |name| Outputs::start(name, &setup, &world);
        let (twin, one, three) = try_join!(outputs("twin"), outputs("one-node"), outputs("three-nodes"))?;
        let sides = try_join!(
            Side::twin(twin, &files, &setup, NODES),
            Side::metrolith(one, &files, alone, 3..NODES),
            Side::metrolith(three, &files, setup.clone(), 0..3),
        )?;
        Ok(Self { profile, world, files, events: Events::new(&setup.dir)?, sides: sides.into() })
    }

    async fn all(&mut self, seed: u64, report: &mut Report) -> Result<()> {
        let (profile, start) = (self.profile, now_ms());
        self.world.lock().populate();
        let senders =
            remote_write::send(profile, self.world.clone(), self.sides.each_ref().map(|side| side.urls.clone()));
        let day = async {
            let mut before = 0.0;
            for (at, event) in plan::day(seed) {
                sleep(profile.duration(at - before)).await;
                before = at;
                self.events.record((now_ms() - start) as u64, &format!("{event:?}"), json!({"at": now_ms()}))?;
                self.apply(event, start).await?;
            }
            self.judge(start, report).await
        };
        tokio::select! {
            outcome = day => outcome,
            outcome = senders => outcome,
        }
    }

    async fn apply(&mut self, event: Event, start: i64) -> Result<()> {
        let ([twin, one, three], world) = (&mut self.sides, &self.world);
        let (profile, now) = (self.profile, now_ms());
        match event {
            Event::Stop(stop) => {
                try_join!(twin.interrupt(stop, profile), one.interrupt(stop, profile), three.interrupt(stop, profile))?;
                let took = |side: &Side| side.outages.last().map(|outage| outage.end - outage.start);
                let times = json!({"twin_ms": took(twin), "one_node_ms": took(one), "three_nodes_ms": took(three)});
                self.events.record((now_ms() - start) as u64, "Ready", times)?;
            }
            Event::Reload => {
                self.files.edit()?;
                try_join!(twin.reload(&self.files), one.reload(&self.files), three.reload(&self.files))?;
                world.lock().add(ADDED_JOB, Kind::Fragile, "0");
            }
            Event::IncidentBegins(n) => world.lock().with_victims(n, |source| source.incident = Some(now..i64::MAX)),
            Event::IncidentEnds(n) => {
                world.lock().with_victims(n, |source| source.incident.iter_mut().for_each(|period| period.end = now))
            }
            Event::ApiServerAway(is_away) => world.lock().is_api_server_away = is_away,
            Event::ReceiverAway(is_away) => world.lock().is_receiver_away = is_away,
            Event::Refusals => {
                world.lock().add(FILE_JOB, Kind::Unwelcome, "0");
            }
            Event::Comes(guest) => world.lock().host(guest, i64::MAX),
            Event::Goes(guest) => world.lock().host(guest, now),
            Event::End => {}
        }
        Ok(())
    }

    async fn judge(&mut self, start: i64, report: &mut Report) -> Result<()> {
        let (day, sources) = (start..now_ms(), self.world.lock().sources.clone());
        let ([twin, one, three], mut truths) = (&mut self.sides, rules::truths(&sources));
        let (twin, one, three) = try_join!(twin.record(), one.record(), three.record())?;
        self.sides[0].stop().await?;
        // Some alerts of the mixins hold all day: the watchdog, and those on components that do not run here.
        for (labels, samples) in &twin.stored {
            let is_active = samples.range(day.end - self.profile.allowance_ms()..).next().is_some();
            if is_active && label(labels, "__name__") == "ALERTS" && !labels.contains_key(CONDITION_LABEL) {
                truths.insert(Alert::new(label(labels, "alertname"), ""), Truth { period: 0..i64::MAX, range: 0 });
            }
        }
        let judge = Judge { profile: self.profile, day, sources, truths, twin };
        report.add_twin(&judge)?;
        let deadline = now_ms() + DRAINING_MS;
        for (side, mut record) in self.sides[1..].iter_mut().zip([one, three]) {
            record.received = side.received();
            while now_ms() < deadline && !judge.sent(&record).failures.is_empty() {
                sleep(Duration::from_secs(10)).await;
                record.received = side.received();
            }
            side.stop().await?;
            report.add_side(&judge, &record)?;
        }
        Ok(())
    }
}

#[derive(Default)]
struct Report {
    violations: Vec<String>,
    doubts: Vec<String>,
    table: String,
    /// One line for each.
    failures: String,
    counts: Value,
}

impl Report {
    fn add_twin(&mut self, Judge { twin, truths, .. }: &Judge) -> Result<()> {
        let paged = truths.keys().filter(|alert| twin.notifications.iter().any(|call| call.alert == **alert)).count();
        let (alerts, series) = (truths.len(), twin.stored.len());
        writeln!(self.table, "\nThe twin paged {paged} of {alerts} true alerts, and stored {series} series.")?;
        let doubts = [
            (paged * 2 < alerts, "the twin paged less than half of the true alerts"),
            (twin.received.refused_requests == 0, "the receiver refused nothing"),
            (!(SERIES_LIMIT * 9 / 10..SERIES_LIMIT).contains(&series), "the series are not just below the limit"),
        ];
        self.doubts.extend(doubts.into_iter().filter(|(holds, _)| *holds).map(|(_, text)| text.to_owned()));
        Ok(())
    }

    fn add_side(&mut self, judge: &Judge, record: &Record) -> Result<()> {
        let side = record.name;
        writeln!(self.table, "\n{side:<20} {:>9} {:>9} {:>15}", "compared", "failed", "greatest delay")?;
        for (name, result) in judge.compare(record) {
            let (compared, failed) = (result.compared, result.failures.values().map(Vec::len).sum::<usize>());
            let delay = result.worst_ms.map(|ms| format!(" {:>13.1} s", ms as f64 / 1000.0)).unwrap_or_default();
            writeln!(self.table, "  {name:<18} {compared:>9} {failed:>9}{delay}")?;
            self.counts[side][name] = json!({"compared": compared, "failed": failed, "delay_ms": result.worst_ms});
            self.doubts.extend((compared == 0).then(|| format!("{side}, {name}: nothing was compared")));
            for (group, lines) in &result.failures {
                self.violations.push(format!("{side}, {name}, {group}: {} failed, such as: {}", lines.len(), lines[0]));
                lines.iter().try_for_each(|line| writeln!(self.failures, "{side}, {name}: {line}"))?;
            }
        }
        Ok(())
    }
}
