//! `chaos`: injects faults into real nodes and verifies every acknowledged sample, alert or scrape. See README.md.
//!
//! *Invariants:* the exit code is 0 for valid, 1 for invalid, 2 for unknown, 3 for valid with a missed target.
//!
//! *Terms:*
//! - *profile*: the cluster size, faults and availability targets of a run.
//! - *violation*: a broken guarantee, which makes a run invalid.
//! - *verdict*: the result of a run: valid, invalid, or unknown if the run is inconclusive.
//! - *address slot*: the index that determines a node's address and directory.
//! - *batch*: a set of series that are written in one request.
//! - *step*: one of the evenly spaced timestamps at which every batch is written.
//!
//! *Flow:*
//! 1. Create network namespaces and re-execute inside them, or fall back to loopback.
//! 2. Start the bucket and run the profile.
//! 3. Map the verdict to an exit code and clean up.

mod alerts;
mod api;
mod bucket;
mod check;
mod cluster;
mod delay;
mod faults;
mod gaps;
mod health;
mod history;
mod hosts;
mod load;
mod node;
mod report;
mod rules;
mod run;
mod schedule;
mod scrape;
mod server;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};

use crate::alerts::{built_in, paging, swap, twin};
use crate::hosts::Hosts;
use crate::node::Setup;
use crate::report::Verdict;
use crate::run::Plan;
use crate::schedule::{Capabilities, FaultKind, Profile};

const USAGE: &str = "\
chaos [--profile short|rules|kill-leader|kill-all|elastic|upgrade|mixed|long|alerts|alerts-short|alertmanager|scrape
                 |paging|twin|twin-short|swap|health|alerts-health]
      [--seed N] [--dir DIR] [--seconds N] [--shards N] [--targets N] [--only FAULT,FAULT] [--loopback] [--keep]
      [--round-trip-ms N]

METROLITH_BIN is the binary to test; the `upgrade` and `mixed` profiles start with METROLITH_OLD_BIN.
Nodes run in network namespaces if possible (requires root), otherwise on loopback; --loopback forces that.
--round-trip-ms delays all packets between nodes, and needs namespaces.
Exit code: 0 valid, 1 invalid, 2 unknown, 3 valid, but slower than the profile allows.";

/// Debian's path of libfaketime.
const FAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1";

/// A violated guarantee about the cluster as a whole.
#[derive(Debug)]
pub struct ClusterViolation(pub String);

impl std::fmt::Display for ClusterViolation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for ClusterViolation {}

/// Builds an error for a violated guarantee, as opposed to a failure of the test harness.
#[macro_export]
macro_rules! violation_error {
    ($($text:tt)*) => { anyhow::Error::new($crate::ClusterViolation(format!($($text)*))) };
}

/// What a run verifies.
enum Workload {
    Samples(Profile),
    Alerts(alerts::Profile),
    Alertmanager(built_in::Profile),
    Scrape(scrape::Profile),
    Paging(paging::Profile),
    Twin(twin::Profile),
    Swap,
}

impl Workload {
    /// The workload of a profile, with the values of `--only` and `--seconds` applied.
    fn new(name: &str, only: Option<&str>, seconds: Option<u64>) -> Result<Self> {
        let twin = twin::Profile::ALL.into_iter().find(|profile| profile.name == name).map(Self::Twin);
        if let Some(workload) = twin.or_else(|| (name == swap::NAME).then_some(Self::Swap)) {
            if only.is_some() || seconds.is_some() {
                bail!("--only and --seconds do not apply to {name}, which plans its own events");
            }
            return Ok(workload);
        }
        if name == scrape::NAME {
            if seconds.is_some() {
                bail!("--seconds does not apply to {name}, whose faults last two scrape intervals");
            }
            return scrape::Profile::new(only).map(Self::Scrape);
        }
        if name == built_in::NAME || name == paging::NAME {
            if seconds.is_some() {
                bail!("--seconds does not apply to {name}: list its faults with --only");
            }
            return match name {
                paging::NAME => paging::Profile::new(only).map(Self::Paging),
                _ => built_in::Profile::new(only).map(Self::Alertmanager),
            };
        }
        if let Some(mut profile) = alerts::Profile::named(name) {
            if seconds.is_some() {
                bail!("--seconds does not apply to {name}, whose faults last until the alerts have arrived");
            }
            if let Some(only) = only {
                profile.select(only)?;
            }
            return Ok(Self::Alerts(profile));
        }
        let twins = twin::Profile::ALL.map(|profile| profile.name);
        let names = [
            &Profile::NAMES[..],
            &alerts::Profile::NAMES,
            &[built_in::NAME, scrape::NAME, paging::NAME, swap::NAME],
            &twins,
        ]
        .concat();
        let mut profile =
            Profile::named(name).with_context(|| format!("no profile {name:?}, expected one of {names:?}"))?;
        profile.seconds = seconds.unwrap_or(profile.seconds);
        if let Some(only) = only {
            // The observer of health scrapes a fixed set of nodes.
            let all_kinds =
                Profile::named(if name == health::NAME { name } else { "long" }).context("no profile")?.kinds;
            let kind = |name: &str| all_kinds.iter().copied().find(|kind: &FaultKind| kind.name() == name);
            let kinds = only.split(',').map(|name| kind(name).with_context(|| format!("--only: no fault {name:?}")));
            profile.kinds = kinds.collect::<Result<_>>()?;
        }
        Ok(Self::Samples(profile))
    }

    fn default_shards(&self) -> u32 {
        match self {
            // Each shard adds to the CPU time of every write and query.
            Self::Alerts(profile) if profile.shares_machine => 2,
            Self::Twin(profile) if profile.shares_machine => 2,
            // As a node has by default.
            Self::Twin(_) => 12,
            _ => 6,
        }
    }
}

struct Options {
    workload: Workload,
    seed: u64,
    dir: PathBuf,
    loopback: bool,
    keep: bool,
    shards: Option<u32>,
    /// Added between any two nodes.
    round_trip: Duration,
    /// The namespace prefix, if this process has been re-executed inside the namespaces.
    inside: Option<String>,
}

impl Options {
    /// The number of nodes that get a namespace; `None` for a run on loopback.
    fn namespaces(&self) -> Option<usize> {
        match &self.workload {
            _ if self.loopback => None,
            Workload::Samples(profile) => Some(profile.max_nodes),
            Workload::Scrape(_) => Some(scrape::NODES),
            Workload::Alertmanager(_) | Workload::Paging(_) => Some(built_in::NODES),
            Workload::Twin(_) if !self.round_trip.is_zero() => Some(twin::NODES),
            // None of their faults needs namespaces.
            Workload::Twin(_) | Workload::Swap | Workload::Alerts(_) => None,
        }
    }
}

fn main() -> ExitCode {
    let options = match options(std::env::args().skip(1)) {
        Ok(options) => options,
        Err(e) => {
            eprintln!("{e:#}\n\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    // Use one thread: the parent-death signal kills a node when the thread that spawned it exits.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let outcome = runtime.context("starting the runtime").and_then(|runtime| runtime.block_on(start(options)));
    match outcome {
        Ok(code) => code,
        Err(e) => {
            eprintln!("chaos: {e:#}");
            ExitCode::from(if e.downcast_ref::<ClusterViolation>().is_some() { 1 } else { 2 })
        }
    }
}

fn options(args: impl Iterator<Item = String>) -> Result<Options> {
    let mut args = args;
    let mut name = "short".to_owned();
    let workload = Workload::new(&name, None, None)?;
    let (shards, dir, round_trip) = (None, PathBuf::new(), Duration::ZERO);
    let mut parsed = Options { workload, seed: 1, dir, loopback: false, keep: false, shards, round_trip, inside: None };
    let (mut only, mut seconds, mut targets) = (None, None, None);
    while let Some(flag) = args.next() {
        let mut value = || args.next().with_context(|| format!("{flag} needs a value"));
        match flag.as_str() {
            "--profile" => name = value()?,
            "--seed" => parsed.seed = value()?.parse().context("--seed")?,
            "--dir" => parsed.dir = value()?.into(),
            "--seconds" => seconds = Some(value()?.parse().context("--seconds")?),
            "--shards" => parsed.shards = Some(value()?.parse().context("--shards")?),
            "--targets" => targets = Some(value()?.parse().context("--targets")?),
            "--round-trip-ms" => {
                parsed.round_trip = Duration::from_millis(value()?.parse().context("--round-trip-ms")?)
            }
            "--only" => only = Some(value()?),
            "--loopback" => parsed.loopback = true,
            "--keep" => parsed.keep = true,
            "--inside" => parsed.inside = Some(value()?),
            _ => bail!("unknown flag {flag:?}"),
        }
    }
    parsed.workload = Workload::new(&name, only.as_deref(), seconds)?;
    if let Some(targets) = targets {
        let Workload::Scrape(profile) = &mut parsed.workload else { bail!("--targets does not apply to {name}") };
        profile.targets = targets;
    }
    if !parsed.round_trip.is_zero() && parsed.namespaces().is_none() {
        bail!("--round-trip-ms does not apply to a run on loopback");
    }
    if parsed.dir.as_os_str().is_empty() {
        parsed.dir = PathBuf::from(format!("target/chaos/{name}-{}", parsed.seed));
    }
    Ok(parsed)
}

/// Creates the namespaces and re-executes inside them, or runs on loopback.
async fn start(options: Options) -> Result<ExitCode> {
    if let Some(prefix) = options.inside.clone() {
        if let Some(nodes) = options.namespaces().filter(|_| !options.round_trip.is_zero()) {
            delay::separate(nodes, options.round_trip).await?;
            println!("a round trip between nodes takes {:?}", options.round_trip);
        }
        return execute(options, Hosts::Namespaces(prefix)).await;
    }
    if matches!(options.workload, Workload::Twin(_) | Workload::Swap) && !twin::has_tools()? {
        return Ok(ExitCode::SUCCESS);
    }
    let Some(max_nodes) = options.namespaces() else { return run_on_loopback(options).await };
    let mut shutdown_signals = shutdown_signals()?;
    let hosts = match Hosts::create(max_nodes).await {
        Ok(hosts) => hosts,
        Err(e) if !options.round_trip.is_zero() => return Err(e.context("--round-trip-ms needs network namespaces")),
        Err(e) if is_ci() => return Err(e.context("CI=true needs network namespaces: run as root, or pass --loopback")),
        Err(e) => {
            println!("no network namespaces: {e:#}");
            return run_on_loopback(options).await;
        }
    };
    let outcome = inside(&hosts, &mut shutdown_signals).await;
    hosts.remove(max_nodes).await;
    outcome
}

fn is_ci() -> bool {
    std::env::var("CI").as_deref() == Ok("true")
}

/// Says what is left out, and why. With `CI=true`, fails instead.
fn skip(what: &str) -> Result<()> {
    if is_ci() {
        bail!("with CI=true a run may not skip {what}");
    }
    println!("SKIPPED {what}");
    Ok(())
}

async fn run_on_loopback(options: Options) -> Result<ExitCode> {
    let port = 12_000 + (std::process::id() % 10_000) as u16 * 2;
    execute(options, Hosts::Loopback(port)).await
}

/// Re-executes this program in the bridge's namespace. The child's mounts disappear when the child exits.
async fn inside(hosts: &Hosts, shutdown_signals: &mut ShutdownSignals) -> Result<ExitCode> {
    let Hosts::Namespaces(prefix) = hosts else { bail!("BUG: there is no namespace to enter") };
    let mut child = Command::new("ip")
        .args(["netns", "exec", &format!("{prefix}sw")])
        .arg(std::env::current_exe()?)
        .args(std::env::args().skip(1))
        .args(["--inside", prefix])
        .spawn()
        .context("entering the namespace")?;
    let status = tokio::select! {
        status = child.wait() => status?,
        () = shutdown_signals.next() => {
            if let Some(pid) = child.id() {
                hosts::run(Command::new("kill").args(["-TERM", &pid.to_string()]), None).await?;
            }
            child.wait().await?
        }
    };
    Ok(status.code().and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::from(2), ExitCode::from))
}

async fn execute(options: Options, hosts: Hosts) -> Result<ExitCode> {
    let binary = binary_from_env("METROLITH_BIN")?.context("set METROLITH_BIN to the binary to test")?;
    if options.dir.exists() {
        bail!("{} already exists", options.dir.display());
    }
    std::fs::create_dir_all(&options.dir)?;
    let dir = options.dir.canonicalize()?;
    let bucket = bucket::Bucket::start(hosts.bucket(), &dir.join("bucket"))?;
    let (shards, seed) = (options.shards.unwrap_or(options.workload.default_shards()), options.seed);
    // The few series of these runs then outgrow their first shard, as those of a large cluster do.
    let grows = matches!(options.workload, Workload::Samples(_));
    let setup = Setup {
        binary,
        older: None,
        dir: dir.clone(),
        hosts,
        bucket,
        faketime: None,
        shards,
        config: None,
        environment: Vec::from_iter(grows.then(|| ("METROLITH_SMALL_TENANT_SERIES", "100".to_owned()))),
    };
    let mut shutdown_signals = shutdown_signals()?;
    let interrupted = shutdown_signals.next();
    let (verdict, met_targets) = match options.workload {
        Workload::Samples(profile) if profile.name == health::NAME => {
            (health::run(plan(profile, seed, setup).await?, interrupted).await?, true)
        }
        Workload::Samples(profile) => run::run(plan(profile, seed, setup).await?, interrupted).await?,
        Workload::Alerts(profile) => (alerts::run(profile, seed, setup, interrupted).await?, true),
        Workload::Alertmanager(profile) => (built_in::run(profile, seed, setup, interrupted).await?, true),
        Workload::Paging(profile) => (paging::run(profile, seed, setup, interrupted).await?, true),
        Workload::Twin(profile) => (twin::run(profile, seed, setup, interrupted).await?, true),
        Workload::Swap => (swap::run(seed, setup, interrupted).await?, true),
        Workload::Scrape(profile) => (scrape::run(profile, seed, setup, interrupted).await?, true),
    };
    println!("results are in {}", dir.display());
    if verdict == Verdict::Valid && !options.keep {
        remove_data(&dir)?;
    }
    Ok(ExitCode::from(match verdict {
        Verdict::Valid if met_targets => 0,
        Verdict::Valid => 3,
        Verdict::Invalid => 1,
        Verdict::Unknown => 2,
    }))
}

/// Finds out which of a profile's faults this machine supports, and prepares what they need.
async fn plan(profile: Profile, seed: u64, mut setup: Setup) -> Result<Plan> {
    let (kinds, hosts) = (&profile.kinds, &setup.hosts);
    if kinds.contains(&FaultKind::Upgrade) {
        let older = binary_from_env("METROLITH_OLD_BIN")?;
        setup.older = Some(older.context("set METROLITH_OLD_BIN to the binary to upgrade from")?);
    }
    let exists = |path: &str| Path::new(path).exists();
    let (strace, faketime) = (exists("/usr/bin/strace"), exists(FAKETIME));
    let capabilities = Capabilities { namespaces: hosts.namespaces(), tap: exists("/dev/net/tun"), strace, faketime };
    let with_reason = |kind: &FaultKind| Some((*kind, kind.unsupported_reason(capabilities)?));
    let mut unsupported_faults: Vec<(FaultKind, &'static str)> = kinds.iter().filter_map(with_reason).collect();
    unsupported_faults.dedup();
    for (kind, reason) in &unsupported_faults {
        println!("left out: {} {reason}", kind.name());
    }
    if hosts.namespaces() && !unsupported_faults.is_empty() && is_ci() {
        bail!("with CI=true a run in namespaces may not skip faults: install the missing tools");
    }
    if kinds.contains(&FaultKind::DiskFull) && hosts.namespaces() {
        faults::mount(&setup.dir.join("n0")).await?;
    }
    setup.faketime = (faketime && kinds.contains(&FaultKind::Skew)).then(|| PathBuf::from(FAKETIME));
    let rules = match profile.rule_groups {
        0 => None,
        groups => Some(rules::Rules::start(hosts.bucket(), &setup.dir, groups).await?),
    };
    setup.config = rules.as_ref().map(|rules| rules.config.clone());
    Ok(Plan { profile, seed, setup, rules, unsupported_faults })
}

/// The path of the binary named by an environment variable, if it is set.
fn binary_from_env(variable: &str) -> Result<Option<PathBuf>> {
    let Some(path) = std::env::var_os(variable) else { return Ok(None) };
    std::fs::canonicalize(&path).map(Some).with_context(|| format!("{variable}={}", path.display()))
}

/// Removes the data of a valid run, keeping logs and reports.
fn remove_data(dir: &Path) -> Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if !path.is_dir() {
            continue;
        }
        for inner in std::fs::read_dir(&path)? {
            let inner = inner?.path();
            if inner.is_dir() { std::fs::remove_dir_all(&inner)? } else { std::fs::remove_file(&inner)? }
        }
    }
    Ok(())
}

/// Listens for Ctrl-C and SIGTERM.
struct ShutdownSignals(tokio::signal::unix::Signal, tokio::signal::unix::Signal);

fn shutdown_signals() -> Result<ShutdownSignals> {
    Ok(ShutdownSignals(signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?))
}

impl ShutdownSignals {
    async fn next(&mut self) {
        tokio::select! {
            _ = self.0.recv() => {}
            _ = self.1.recv() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_arguments_are_reported() {
        let cases = [
            (vec!["--profile", "shrot"], "no profile \"shrot\", expected one of"),
            (vec!["--only", "kill-leader,cat"], "--only: no fault \"cat\""),
            (vec!["--profile", "alerts", "--only", "kill+cut"], "--only: no fault \"cut\""),
            (vec!["--profile", "alerts", "--seconds", "9"], "--seconds does not apply to alerts"),
            (vec!["--loopback", "--round-trip-ms", "80"], "--round-trip-ms does not apply"),
            (vec!["--sed", "7"], "unknown flag \"--sed\""),
            (vec!["--seed"], "--seed needs a value"),
        ];
        for (args, reason) in cases {
            let error = options(args.iter().map(|arg| (*arg).to_owned())).err();
            let message = error.map_or_else(String::new, |e| format!("{e:#}"));
            assert!(message.contains(reason), "{args:?}: {message}");
        }
    }
}
