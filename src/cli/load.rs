//! `metrolith load`: a remote-write load generator.
//!
//! *Invariants:* the same `--seed` sends the same series and values. The exit code reports whether every sample was
//! stored.
//!
//! *Not here:* measuring the server's memory or CPU; the target can be any remote-write receiver.

pub mod ack_log;
mod sender;
pub(super) mod stats;
mod verify;

use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, bail};
use parking_lot::Mutex;

use super::columns::printable;
use super::server;
use ack_log::AckLog;
use metrolith_env::work::{WaitFor, spawn};
use metrolith_env::{Clock, SystemClock};
use metrolith_ingest::decode::WriteProtocol;
use metrolith_ingest::synthetic::Workload;
use metrolith_model::time::parse_duration_ms;
use sender::LoadRun;
pub(crate) use stats::LoadReport;
use stats::LoadStats;

/// Timeout of the verification query for one scrape target.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(120);

const EXAMPLES: &str = "\
Examples:
  # like 20 nodes scraped every 15 s, for five minutes
  metrolith load --series 10000 --duration 5m
  # as fast as the server accepts
  metrolith load --series 200000 --scrapes 20 --max-speed
  metrolith load --protocol 2 --tenant team-a --json
  metrolith load --url http://a:9009,http://b:9009 --ack-log acks && metrolith load --verify acks

The exit code is 1 if any sample was not acknowledged.";

#[derive(Debug, Clone, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Comma-separated server URLs; on failure the next one is tried. The path defaults to /api/v1/write
    #[arg(long, env = "METROLITH_URL", hide_env_values = true, default_value = "http://127.0.0.1:9009", value_parser = server::addresses)]
    pub url: String,
    /// Tenant to write as (header X-Scope-OrgID)
    #[arg(long, env = "METROLITH_TENANT")]
    pub tenant: Option<String>,
    /// Number of series
    #[arg(long, default_value_t = 10_000)]
    pub series: u64,
    /// Time between two samples of a series
    #[arg(long, default_value = "15s")]
    pub interval: String,
    /// How long to run, unless --scrapes is given
    #[arg(long, default_value = "1m", conflicts_with = "scrapes")]
    pub duration: String,
    /// Number of samples of each series
    #[arg(long)]
    pub scrapes: Option<u64>,
    /// Send as fast as the server accepts; timestamps are still --interval apart
    #[arg(long)]
    pub max_speed: bool,
    /// Timestamp of the first sample, Unix milliseconds [default: now; with --max-speed so that the last is now]
    #[arg(long)]
    pub start_time: Option<i64>,
    /// Remote-write protocol version, 1 or 2
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=2))]
    pub protocol: u8,
    /// Number of concurrent requests
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=1024))]
    pub concurrency: u64,
    /// Series per request
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    pub batch: u64,
    /// Seed for series and values: the same seed sends the same data
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// How long to retry a request before counting it as lost
    #[arg(long, default_value = "1m")]
    pub retry_for: String,
    /// Record every acknowledged request in this file
    #[arg(long, value_name = "FILE")]
    pub ack_log: Option<PathBuf>,
    /// Instead of writing, check that the first server has every sample recorded in this --ack-log file
    #[arg(long, value_name = "FILE", conflicts_with = "ack_log")]
    pub verify: Option<PathBuf>,
    /// Report as JSON
    #[arg(long)]
    pub json: bool,
}

/// Generates load, showing progress and a final report. Fails if any sample was not stored.
pub fn run(args: Args) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().context("starting the runtime")?;
    if let Some(log) = &args.verify {
        return runtime.wait_for(verify_acks(&args, log));
    }
    let json = args.json;
    let report = runtime.wait_for(generate_load(args))?;
    let mut out = std::io::stdout().lock();
    if json {
        serde_json::to_writer(&mut out, &report)?;
        writeln!(out)?;
    } else {
        writeln!(out, "{report}")?;
    }
    let missing = report.samples_lost + report.samples_rejected;
    if missing > 0 {
        bail!("{missing} of {} samples were not stored", report.samples_acked + missing);
    }
    Ok(())
}

/// Verifies the acknowledged samples. Fails if any is missing or wrong.
async fn verify_acks(args: &Args, log: &Path) -> anyhow::Result<()> {
    let url = write_urls(&args.url)?.swap_remove(0);
    // The scheme, credentials, host and port.
    let server = &url[..url::Position::BeforePath];
    let client = server::client(&args.url)?.timeout(VERIFY_TIMEOUT).build().context("building the HTTP client")?;
    let report = verify::verify(&client, server, args.tenant.as_deref(), log).await?;
    if report.missing + report.wrong > 0 {
        bail!("{report} (checked {}; --tenant must match the run that wrote the ack log)", tenant_name(args));
    }
    writeln!(std::io::stdout(), "{report}")?;
    Ok(())
}

fn tenant_name(args: &Args) -> String {
    match &args.tenant {
        Some(tenant) => format!("tenant {}", printable(tenant)),
        None => "tenant anonymous, or the only tenant of the credentials".to_owned(),
    }
}

/// Generates load until completion or Ctrl-C, and returns the report.
pub async fn generate_load(args: Args) -> anyhow::Result<LoadReport> {
    let clock = Arc::new(SystemClock::new());
    let run = Arc::new(prepare(&args, clock.clone())?);
    let servers: Vec<String> = run.urls.iter().map(|url| url.origin().ascii_serialization()).collect();
    eprintln!("writing {} series to {} at {}", run.series, tenant_name(&args), servers.join(", "));
    let start = clock.monotonic();
    let workers: Vec<_> = (0..run.workers).map(|w| spawn(Arc::clone(&run).work(w))).collect();
    let progress_task = spawn(show_progress(Arc::clone(&run)));
    let ctrl_c_task = spawn({
        let run = Arc::clone(&run);
        async move {
            if tokio::signal::ctrl_c().await.is_ok() {
                run.stop.store(true, Ordering::Relaxed);
            }
        }
    });
    let mut outcome = Ok(());
    for worker in workers {
        let result = worker.await.context("a worker ended abruptly").flatten();
        if result.is_err() {
            run.stop.store(true, Ordering::Relaxed);
            outcome = outcome.and(result);
        }
    }
    progress_task.abort();
    ctrl_c_task.abort();
    if std::io::stderr().is_terminal() {
        eprint!("\r\x1b[K");
    }
    outcome?;
    Ok(run.stats.report(run.series, clock.monotonic() - start))
}

/// Updates a progress line twice a second if standard error is a terminal.
async fn show_progress(run: Arc<LoadRun>) {
    if !std::io::stderr().is_terminal() {
        return;
    }
    let (mut previous_acked, mut previous_time) = (0, run.clock.monotonic());
    loop {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let now = run.clock.monotonic();
        let (progress_line, acked) = run.stats.progress_line(run.series, previous_acked, now - previous_time);
        (previous_acked, previous_time) = (acked, now);
        eprint!("\r\x1b[K{progress_line}");
    }
}

fn prepare(args: &Args, clock: Arc<SystemClock>) -> anyhow::Result<LoadRun> {
    let positive_duration_ms = |flag: &str, text: &str| match parse_duration_ms(text) {
        Ok(ms) if ms > 0 => Ok(ms),
        Ok(_) => bail!("--{flag}: must be greater than zero"),
        Err(error) => bail!("--{flag}: {error}"),
    };
    let interval = positive_duration_ms("interval", &args.interval)?;
    let scrapes = match args.scrapes {
        Some(n) => n,
        None => (positive_duration_ms("duration", &args.duration)? as u64).div_ceil(interval as u64),
    };
    if args.series == 0 || scrapes == 0 {
        bail!("nothing to send: {} series, {scrapes} scrapes", args.series);
    }
    let now = clock.now_ms();
    let span = interval.saturating_mul(scrapes as i64 - 1);
    let default_start = if args.max_speed { now.saturating_sub(span) } else { now };
    let acks = match &args.ack_log {
        Some(path) => Some(Mutex::new(AckLog::open(path, args.seed)?)),
        None => None,
    };
    let workers = args.concurrency.min(args.series.div_ceil(args.batch));
    Ok(LoadRun {
        urls: write_urls(&args.url)?,
        url_index: AtomicUsize::new(0),
        tenant: args.tenant.clone(),
        protocol: if args.protocol == 2 { WriteProtocol::V2 } else { WriteProtocol::V1 },
        workload: Workload::new(args.seed),
        series: args.series,
        batch: args.batch,
        workers,
        start: args.start_time.unwrap_or(default_start),
        interval,
        scrapes,
        paced: !args.max_speed,
        retry_for: Duration::from_millis(positive_duration_ms("retry-for", &args.retry_for)? as u64),
        client: server::client(&args.url)?
            .user_agent(concat!("metrolith-load/", env!("CARGO_PKG_VERSION")))
            .timeout(Duration::from_secs(30))
            .pool_max_idle_per_host(workers as usize)
            .build()
            .context("building the HTTP client")?,
        stats: LoadStats::default(),
        acks,
        clock,
        stop: AtomicBool::new(false),
    })
}

/// Adds `/api/v1/write` to URLs without a path.
fn write_urls(list: &str) -> anyhow::Result<Vec<url::Url>> {
    let parse_url = |text: &str| {
        let mut url = url::Url::parse(text).with_context(|| format!("--url {text:?}"))?;
        if url.path() == "/" {
            url.set_path("/api/v1/write");
        }
        Ok(url)
    };
    list.split(',').map(|text| parse_url(text.trim())).collect()
}

#[cfg(test)]
mod tests;
