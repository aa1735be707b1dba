//! One run of the swap, and its verdict.
//!
//! *Invariants:* a run is not valid if the twin's pager missed an event, or if no rule had to wait for the import.
//!
//! *Not here:* the rules and their samples (`history`).

use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hyper::Response;
use hyper::body::Bytes;
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::time::sleep;
use tokio::try_join;

use super::history::{self, OLD_ALERTS};
use crate::alerts::observations::{SharedObservations, Status};
use crate::alerts::run::retry;
use crate::alerts::{HOST, Tool, receiver};
use crate::api::Api;
use crate::cluster::STABILISE_TIMEOUT;
use crate::node::{Setup, find_panics};
use crate::report::{self, Verdict};
use crate::run::now_ms;
use crate::server;

pub const NAME: &str = "swap";
const DATA_FLAG: &str = "--storage.tsdb.path=data";
/// Prometheus' alerts expire after four times this delay.
const RESEND_FLAG: &str = "--rules.alert.resend-delay=20s";
/// Twice this is longer than that.
const HALF_OBSTRUCTION: Duration = Duration::from_secs(48);
/// Enough for a false alert to reach the pager.
const AFTERMATH: Duration = Duration::from_secs(20);

/// Runs the profile and returns its verdict.
pub async fn run(seed: u64, setup: Setup, interrupted: impl Future<Output = ()>) -> Result<Verdict> {
    let mut findings = Findings::default();
    let outcome = tokio::select! {
        outcome = swap(seed, &setup, &mut findings) => outcome,
        () = interrupted => Err(anyhow::anyhow!("interrupted")),
    };
    let Findings { mut violations, table } = findings;
    violations.extend(find_panics(&setup.dir)?);
    let doubts = Vec::from_iter(outcome.err().map(|e| format!("{e:#}")));
    let (verdict, reasons) = (Verdict::of(&violations, &doubts), [violations, doubts].concat());
    let name = format!("{verdict:?}").to_lowercase();
    report::save(&setup.dir, &json!({"verdict": name, "profile": NAME, "seed": seed, "reasons": reasons}), &table)?;
    Ok(verdict)
}

async fn swap(seed: u64, setup: &Setup, findings: &mut Findings) -> Result<()> {
    let (phase, end_s) = (Arc::new(AtomicU8::new(0)), now_ms() / 1000);
    let target = serve_target(Arc::clone(&phase)).await?;
    std::fs::write(setup.dir.join("history.txt"), history::generate(target, end_s, seed)?)?;
    std::fs::write(setup.dir.join("rules.yml"), history::rules().to_string())?;
    let (mut twin, mut side) =
        try_join!(Side::start("restarted", 0, setup, target), Side::start("swapped", 1, setup, target))?;

    try_join!(twin.server.terminate(), side.server.terminate())?;
    let (swapped_s, files) = (now_ms() / 1000, history::files(&side.dir.join("data"))?);
    let obstacle = history::obstruct(&files).await?;
    let (old_address, grpc) = setup.hosts.local_addresses(2);
    let flags = [RESEND_FLAG, &listen_flag(&side.address), &format!("--grpc={grpc}"), DATA_FLAG];
    side.server = Tool::start_program(Vec::new(), &setup.binary, &side.dir, &side.config, &flags)?;
    twin.server.restart().await?;
    sleep(HALF_OBSTRUCTION).await;
    phase.store(1, Ordering::Relaxed);
    sleep(HALF_OBSTRUCTION).await;

    ensure!(side.rules().await?.iter().any(|rule| rule["health"] == "unknown"), "no rule waits for the import");
    let status = Api::new()?.status(&url(&side.address)).await?.to_string();
    findings.check("a finding shows the import", &status.contains("import_incomplete"), &true)?;
    let answer = Api::new()?.query(&url(&side.address), "errors", now_ms(), STABILISE_TIMEOUT).await?;
    findings.check("a query warns of it", &String::from_utf8(answer)?.contains("being imported"), &true)?;
    findings.check("pages during the import", &side.pages(), &twin.pages())?;
    side.server.stop().await?;
    std::fs::remove_file(&obstacle)?;
    std::fs::write(&obstacle, &files[&obstacle])?;
    side.server.restart().await?;
    retry(async || {
        ensure!(side.rules().await?.iter().all(|rule| rule["health"] == "ok"), "not all rules have started");
        Ok(())
    })
    .await?;
    sleep(AFTERMATH).await;

    let pages = twin.pages();
    ensure!(pages.contains_key("Begins") && pages["Ends"].contains(&Status::Resolved), "the twin paged {pages:?}");
    findings.check("pages at the end", &side.pages(), &pages)?;
    let ages = OLD_ALERTS.map(|name| format!(r#"ALERTS_FOR_STATE{{alertname="{name}"}}"#));
    for query in ages.iter().map(String::as_str).chain(["min_over_time(backups:changes4d[1h])"]) {
        findings.check(query, &side.value(query).await?, &twin.value(query).await?)?;
    }
    findings.check("Prometheus' files are unchanged", &(history::files(&side.dir.join("data"))? == files), &true)?;
    let is_equal = side.compare(setup, &old_address, [end_s - history::LENGTH_S - 1, swapped_s]).await?;
    findings.check("the history is equal (compare.txt)", &is_equal, &true)?;
    twin.alertmanager.check_running().and(side.alertmanager.check_running())
}

async fn serve_target(phase: Arc<AtomicU8>) -> Result<SocketAddr> {
    server::start(HOST, move |_| {
        let body = Bytes::from(history::exposition(phase.load(Ordering::Relaxed)));
        std::future::ready(Response::builder().header("content-type", "text/plain").body(body).context("answering"))
    })
    .await
}

fn listen_flag(address: &str) -> String {
    format!("--web.listen-address={address}")
}

fn url(address: &str) -> String {
    format!("http://{address}")
}

#[derive(Default)]
struct Findings {
    violations: Vec<String>,
    table: String,
}

impl Findings {
    fn check<T: PartialEq + std::fmt::Debug>(&mut self, what: &str, found: &T, expected: &T) -> std::fmt::Result {
        self.violations.extend((found != expected).then(|| format!("{what}: {found:?} instead of {expected:?}")));
        writeln!(self.table, "{what}: {found:?}")
    }
}

/// A server with an Alertmanager, which never stops, and a pager.
struct Side {
    dir: PathBuf,
    address: String,
    config: Value,
    server: Tool,
    alertmanager: Tool,
    pager: SharedObservations,
}

impl Side {
    /// Starts a Prometheus on the history, and waits for the pages of its firing alerts.
    async fn start(name: &str, slot: usize, setup: &Setup, target: SocketAddr) -> Result<Self> {
        let (dir, pager) = (setup.dir.join(name), SharedObservations::default());
        let (address, alertmanager_address) = setup.hosts.local_addresses(slot);
        std::fs::create_dir(&dir)?;
        history::write_blocks(&setup.dir.join("history.txt"), &dir.join("data")).await?;
        let alertmanager = receiver::start(&dir, &alertmanager_address, pager.clone()).await?;
        let config = json!({
            "global": {"scrape_interval": "5s", "evaluation_interval": "5s"},
            "scrape_configs": [{"job_name": "app", "static_configs": [{"targets": [target.to_string()]}]}],
            "rule_files": ["../rules.yml"],
            "alerting": {"alertmanagers": [{"static_configs": [{"targets": [alertmanager_address]}]}]},
        });
        let flags = [RESEND_FLAG, &listen_flag(&address), DATA_FLAG];
        let server = Tool::start_on(Vec::new(), "prometheus", &dir, &config, &flags)?;
        let side = Self { dir, address, config, server, alertmanager, pager };
        retry(async || {
            let (pages, mut firing) = (side.pages(), OLD_ALERTS.into_iter().chain(["Watchdog", "Ends"]));
            ensure!(firing.all(|alert| pages.contains_key(alert)), "{name} has paged only {pages:?}");
            Ok(())
        })
        .await?;
        Ok(side)
    }

    /// What the pager has heard of each alert.
    fn pages(&self) -> BTreeMap<String, Vec<Status>> {
        let mut pages = BTreeMap::<String, Vec<Status>>::new();
        for call in &self.pager.lock().notifications {
            pages.entry(call.alert.name.clone()).or_default().push(call.status);
        }
        pages
    }

    async fn rules(&self) -> Result<Vec<Value>> {
        let data = Api::new()?.get(&url(&self.address), "rules", &[], STABILISE_TIMEOUT).await?;
        data["groups"][0]["rules"].as_array().cloned().context("no rules are loaded")
    }

    async fn value(&self, query: &str) -> Result<String> {
        let data = Api::new()?.get(&url(&self.address), "query", &[("query", query)], STABILISE_TIMEOUT).await?;
        data["result"][0]["value"][1].as_str().map(str::to_owned).with_context(|| format!("{query} has no result"))
    }

    /// Starts a Prometheus on the old files, and returns whether the node has the same between two Unix times.
    async fn compare(&self, setup: &Setup, old_address: &str, [start, end]: [i64; 2]) -> Result<bool> {
        let data = format!("--storage.tsdb.path={}", self.dir.canonicalize()?.join("data").display());
        let mut old = Tool::start("prometheus", &setup.dir, &json!({}), &[&data, &listen_flag(old_address)])?;
        retry(async || {
            ensure!(Api::new()?.ready(&url(old_address)).await, "Prometheus does not start on its old files");
            Ok(())
        })
        .await?;
        let mut command = Command::new(&setup.binary);
        command.args(["compare", "--old-url", &url(old_address), "--url", &url(&self.address)]);
        command.args([format!("--start={start}"), format!("--end={end}")]);
        let output = command.arg("--rules").arg(setup.dir.join("rules.yml")).output().await?;
        std::fs::write(setup.dir.join("compare.txt"), [output.stdout, output.stderr].concat())?;
        old.stop().await?;
        Ok(output.status.success())
    }
}
