//! `metrolith compare`: asks the system that is being replaced and Metrolith the same things, and reports where they
//! differ.
//!
//! *Flow:*
//! 1. Read the expressions of rule files and dashboards (`expressions`), and name early what cannot be compared.
//! 2. Count the samples of each series, day by day (`counts`).
//! 3. Evaluate each expression over the range (`values`).
//!
//! *Invariants:* the exit code is 0 only if something was compared, nothing differs and nothing was left out, except
//! what the report names as skipped. The command only reads, through Prometheus' query API. Neither system gets the
//! other's credentials.
//!
//! *Not here:* requests (`system`), output (`report`).

mod contents;
mod counts;
mod dashboard;
mod expressions;
mod report;
mod syntax;
mod system;
mod values;
mod variables;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;

use anyhow::{Context, ensure};
use clap::builder::NonEmptyStringValueParser;

use super::import::parse_label;
use super::query::time;
use super::server::{ServerArgs, first_address};
use super::units;
use metrolith_env::{Clock, SystemClock};
use metrolith_model::hours::ceil_hour;
use metrolith_model::time::{DAY_MS, HOUR_MS};
use metrolith_promql::parse_selector;
use report::Report;
use system::System;
use variables::Variables;

const EXAMPLES: &str = "\
Examples:
  metrolith compare --old-url http://prometheus:9090 --start -90d --label cluster=eu
  metrolith compare --old-url http://mimir/prometheus --old-tenant team-a --tenant team-a --start -7d \\
    --rules rules/ --dashboards dashboards/ --var namespace=shop

Times: now, -1h (before now), 2026-06-01T12:00:00Z, or Unix seconds. The exit code is 0 if all is equal, 1 if something
differs, and 3 if the comparison is incomplete. See docs/compare.md.";

/// The exit code of a comparison that failed or left something out.
pub(super) const INCOMPLETE: u8 = 3;

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    /// URL of the old system, up to /api/v1. To authenticate, use https://user:password@host or set
    /// METROLITH_OLD_AUTHORIZATION='Bearer TOKEN'
    #[arg(long, value_name = "URL", value_parser = first_address)]
    old_url: String,
    /// Tenant in the old system (header X-Scope-OrgID)
    #[arg(long, value_name = "TENANT")]
    old_tenant: Option<String>,
    /// Parameter for the old system's requests, such as Thanos' max_source_resolution=1h; repeatable
    #[arg(long = "old-param", value_name = "NAME=VALUE", value_parser = parse_label)]
    old_params: Vec<(String, String)>,
    #[command(flatten)]
    server: ServerArgs,
    /// Start of the range, exclusive. A relative time of more than a day ago is rounded up to the hour
    #[arg(long, allow_hyphen_values = true)]
    start: String,
    /// End of the range, inclusive; rounded like --start. The default leaves out samples that are still on their way
    #[arg(long, allow_hyphen_values = true, default_value = "-5m")]
    end: String,
    /// Count only these series
    #[arg(long = "match", value_name = "SELECTOR", default_value = "{__name__!=\"\"}")]
    selector: String,
    /// Label that the old system's series have only in Metrolith, as from external_labels; repeatable
    #[arg(long = "label", value_name = "NAME=VALUE", value_parser = parse_added_label)]
    labels: Vec<(String, String)>,
    /// Do not report series that only Metrolith has
    #[arg(long)]
    ignore_extra: bool,
    /// Compare only expressions
    #[arg(long)]
    skip_counts: bool,
    /// Rule files, or directories of them, whose expressions to compare
    #[arg(long, value_name = "PATH", num_args = 1..)]
    rules: Vec<PathBuf>,
    /// Grafana dashboards in JSON, or directories of them, whose expressions to compare
    #[arg(long, value_name = "PATH", num_args = 1..)]
    dashboards: Vec<PathBuf>,
    /// Leave out the files, rules and panels whose name in the report contains this text; repeatable
    #[arg(long = "skip", value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    skipped: Vec<String>,
    /// Value of a dashboard variable; repeatable, also for one name [default: the saved value, or else all]
    #[arg(long = "var", value_name = "NAME=VALUE", value_parser = parse_label)]
    variables: Vec<(String, String)>,
    /// Time between the evaluations of an expression [default: up to 120 evaluations]
    #[arg(long, value_name = "DURATION")]
    step: Option<String>,
    /// Relative difference up to which two values of an expression are equal
    #[arg(long, value_name = "FRACTION", default_value = "1e-9")]
    tolerance: f64,
    /// Differing series to print for each day or expression
    #[arg(long, value_name = "N", default_value_t = 10)]
    examples: usize,
    /// Queries to run at once
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=64))]
    concurrency: u8,
}

/// The times after `start`, up to and including `end`, in milliseconds.
#[derive(Debug, Clone, Copy)]
struct Window {
    start: i64,
    end: i64,
}

struct Comparison<'a> {
    args: &'a Args,
    window: Window,
    step_ms: i64,
    old: System<'a>,
    new: System<'a>,
}

pub(super) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let now = SystemClock::new().now_ms();
    let (start, end) = (parse_time(&args.start, now).context("--start")?, parse_time(&args.end, now).context("--end")?);
    ensure!(start < end, "--start must be before --end, which is {}", units::time(end));
    ensure!((0.0..1.0).contains(&args.tolerance), "--tolerance must be at least 0 and below 1, such as 0.01 for 1 %");
    let step_ms = match &args.step {
        Some(step) => time::duration_ms(step).context("--step")?,
        None if end - start >= DAY_MS => time::nice_step_ms(end - start).max(HOUR_MS),
        None => time::nice_step_ms(end - start).min(end - start),
    };
    ensure!((1..=end - start).contains(&step_ms), "--step must be positive, and no longer than the range");
    let matchers = parse_selector(&args.selector).context("--match")?;
    let window = Window { start, end };
    let expressions = expressions::load(args, &Variables::new(window, step_ms, &args.variables)?)?;

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("starting the runtime")?;
    let old_server = ServerArgs { url: args.old_url.clone(), tenant: args.old_tenant.clone() };
    let old = System::old(args, &old_server, &runtime, end)?;
    let new = System::metrolith(args, &runtime, old.scope_in_metrolith(window)?, end)?;
    let (comparison, mut report) = (Comparison { args, window, step_ms, old, new }, Report::new());
    report.print(&format!("comparing {} to {} UTC", units::time(start), units::time(end)))?;
    for expression in &expressions {
        if let Err(gap) = &expression.ast {
            report.leave_out(&expression.source, gap)?;
        }
    }
    if !args.skip_counts {
        comparison.compare_counts(&matchers, &mut report)?;
    }
    if expressions.is_empty() {
        report.print("only the numbers of samples were compared; --rules and --dashboards compare values")?;
    } else {
        comparison.compare_values(&expressions, &mut report)?;
    }
    report.finish()
}

/// A matcher would be taken for a value that starts with `~` or a name that ends in `!`, and all would seem lost.
fn parse_added_label(text: &str) -> Result<(String, String), String> {
    match parse_label(text)? {
        (name, value) if name.ends_with('!') || value.starts_with('~') => {
            Err("expected the one value that the label was given, not a matcher; --match takes those".to_owned())
        }
        label => Ok(label),
    }
}

fn parse_time(text: &str, now: i64) -> anyhow::Result<i64> {
    let (t, is_relative) = (time::parse_ms(text, now)?, text.starts_with("now") || text.starts_with('-'));
    // Rollups are exact only on the hour.
    Ok(if is_relative && t < now - DAY_MS { ceil_hour(t) } else { t })
}

impl Comparison<'_> {
    /// Runs `ask` for several items at once, and passes each answer to `record`, whose first error ends the work.
    fn for_each<T: Sync, R: Send>(
        &self,
        items: &[T],
        ask: impl Fn(&T) -> R + Sync,
        mut record: impl FnMut(&T, R) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let (next, ask) = (&AtomicUsize::new(0), &ask);
        std::thread::scope(|scope| {
            let (sender, answers) = mpsc::sync_channel(0);
            for sender in std::iter::repeat_n(sender, items.len().min(self.args.concurrency.into())) {
                scope.spawn(move || {
                    while let Some(item) = items.get(next.fetch_add(1, Ordering::Relaxed)) {
                        if sender.send((item, ask(item))).is_err() {
                            return;
                        }
                    }
                });
            }
            answers.into_iter().try_for_each(|(item, answer)| record(item, answer))
        })
    }
}
