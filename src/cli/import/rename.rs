//! `metrolith rename`: gives series other labels or another tenant, with their whole history.
//!
//! *Flow:*
//! 1. Import under the new labels what these lack of the old series: first the rollups, then each period of samples.
//! 2. Read both again, and stop if anything is still missing.
//! 3. Delete the old series.
//!
//! *Invariants:* it keeps no state, so a run that is interrupted anywhere can be repeated. The delete is the last step,
//! and matches no new series.
//!
//! *Not here:* reading (`cli::reader`), uploading (`blocks`), the delete and its undo (`ingest::delete`, `recovery`).

mod pass;
mod successor;

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use reqwest::Method;
use serde::Deserialize;
use url::form_urlencoded::Serializer;

use super::blocks::add_metadata;
use super::naming::{Naming, Rules};
use super::retention::Retention;
use super::source::id_of;
use crate::cli::columns::printable;
use crate::cli::loss::LossArgs;
use crate::cli::progress::Progress;
use crate::cli::query::time;
use crate::cli::reader::Reader;
use crate::cli::server::{RetryingClient, ServerArgs};
use crate::cli::units;
use crate::env::{Clock, SystemClock, crash};
use crate::ingest::import::RegistrationReply;
use crate::ingest::limits::admit::EARLIEST_MS;
use crate::model::time::{DAY_MS, LOOKBACK_MS};
use crate::model::{Labels, Matcher, TimeRange, is_stale};
use crate::promql::parse_selector;
use pass::Findings;

const EXAMPLES: &str = "\
Examples:
  # show the plan, then rename
  metrolith rename --relabel rename.yml http_requests_total
  metrolith rename --relabel rename.yml http_requests_total --yes
  # move a team's series to its own tenant
  metrolith rename --tenant shared --to-tenant shop '{team=\"shop\"}' --yes

It copies the series, compares old and new, and then deletes the old ones. Where a new series has samples of its own,
they stay. Run the same command again after an interruption. The node needs --enable-admin-api true.
See docs/guides/rename-a-metric.md.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(in crate::cli) struct Args {
    /// The series to rename. It must not match their new labels in the same tenant
    selector: String,
    /// File with the rules that give the new labels: a list, as under metric_relabel_configs
    #[arg(long, value_name = "FILE", value_parser = Rules::read, required_unless_present = "to_tenant")]
    relabel: Option<Arc<Rules>>,
    /// Move the series to this tenant
    #[arg(long, value_name = "TENANT")]
    to_tenant: Option<String>,
    /// Rename only samples from this time on: -30d, RFC 3339 or Unix seconds [default: all]
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    start: Option<String>,
    /// Rename only samples up to this time, even if the old series are still being written [default: now]
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    end: Option<String>,
    /// Rename; without this flag it is only shown
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    loss: LossArgs,
    #[command(flatten)]
    server: ServerArgs,
}

struct Renaming<'a> {
    source: &'a RetryingClient<'a>,
    target: &'a RetryingClient<'a>,
    old: Reader<'a>,
    new: Reader<'a>,
    selector: Vec<Matcher>,
    range: TimeRange,
    naming: Naming,
    /// Of the import that each pass registers anew.
    id: String,
    stays_in_tenant: bool,
    period_ms: i64,
}

/// An entry of `admin/tsdb/deletes`.
#[derive(Deserialize)]
struct ListedDelete {
    version: u64,
    #[serde(default)]
    selectors: Vec<String>,
}

pub(in crate::cli) fn run(args: &Args) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("starting the runtime")?;
    let now = SystemClock::new().now_ms();
    let parse = |text: &Option<String>, default| text.as_ref().map_or(Ok(default), |text| time::parse_ms(text, now));
    let range =
        TimeRange::new(parse(&args.start, EARLIEST_MS).context("--start")?, parse(&args.end, now).context("--end")?);
    ensure!(!range.is_empty(), "--end is before --start");
    let selector = parse_selector(&args.selector).with_context(|| format!("selector {}", args.selector))?;
    let to = ServerArgs { url: args.server.url.clone(), tenant: args.to_tenant.clone().or(args.server.tenant.clone()) };
    let (source, target) = (&RetryingClient::new(&args.server, &runtime)?, &RetryingClient::new(&to, &runtime)?);
    let naming = Naming { defaults: Labels::empty(), rules: args.relabel.clone() };
    let id = id_of(&["rename", &args.selector, &naming.id()]);
    let (from, to) = (status(source, &id)?.registration, status(target, &id)?.registration);
    let (id, stays_in_tenant) = (id_of(&[&id, &from.tenant]), from.tenant == to.tenant);
    ensure!(args.relabel.is_some() || !stays_in_tenant, "the series are in tenant {} already", to.tenant);
    let (old, new, period_ms) = (Reader::Node(source, &runtime), Reader::Node(target, &runtime), to.period_ms());
    let renaming = Renaming { source, target, old, new, selector, range, naming, id, stays_in_tenant, period_ms };
    renaming.check_range(args.end.is_none())?;
    let (found, superseded, losses) = renaming.copy(args.yes)?;
    if found.samples + found.missing + found.hours == 0 {
        println!("nothing to do: tenant {} has no samples of {}", from.tenant, printable(&args.selector));
        return Ok(());
    }
    args.relabel.iter().for_each(|rules| println!("{}", printable(&rules.summary())));
    println!("{}", describe(&found, if args.yes { "copied" } else { "would copy" }, &to.tenant));
    args.loss.check(&losses).context("nothing is deleted")?;
    if !args.yes {
        println!("nothing was changed: rename with --yes");
        return Ok(());
    }
    add_metadata(target, &renaming.id, &renaming.old.metadata()?.renamed(&found.names))?;
    crash::point("rename-copied");
    renaming.compare(&superseded)?;
    println!("compared the old series with the new ones, and deleted them. For almost a day, this brings them back:");
    for version in renaming.delete(args)? {
        println!("  metrolith table restore --tenant {} --delete {version} --yes", from.tenant);
    }
    Ok(())
}

fn status(client: &RetryingClient<'_>, id: &str) -> anyhow::Result<RegistrationReply> {
    client.data(Method::GET, &format!("admin/imports/{id}"))
}

fn describe(found: &Findings, verb: &str, tenant: &str) -> String {
    let mut text = format!("{verb} {} samples and exemplars", found.missing);
    if found.hours > 0 {
        text += &format!(", and {} hourly rollups,", found.hours);
    }
    text += &format!(" to tenant {tenant}; the old series have {} samples", found.samples);
    if found.superseded > 0 {
        text +=
            &format!(", of which {} are left out because the new series have their own at that time", found.superseded);
    }
    text
}

impl Renaming<'_> {
    fn selectors(&self) -> &[Vec<Matcher>] {
        std::slice::from_ref(&self.selector)
    }

    /// Those of the old and of the new series, as they are now. The first is the later, so it never keeps more by that.
    fn retentions(&self) -> anyhow::Result<[Retention; 2]> {
        let of_new = Retention::of(&status(self.target, &self.id)?)?;
        Ok([Retention::of(&status(self.source, &self.id)?)?, of_new])
    }

    /// Fails if the delete could take samples that the copy cannot see.
    fn check_range(&self, ends_now: bool) -> anyhow::Result<()> {
        for reader in [&self.old, &self.new] {
            let is_hidden = reader.next_samples(self.selectors(), self.range)?.exceeds_lookback;
            ensure!(!is_hidden, "limits.max_query_lookback hides the older samples: lift it, or pass a later --start");
        }
        let recent = TimeRange::new(self.range.end - LOOKBACK_MS, self.range.end + DAY_MS);
        self.old.for_each_series(&self.selector, recent, &mut |series| {
            if ends_now && series.samples.values.last().is_some_and(|value| !is_stale(*value)) {
                let remedy = "change its sender and wait five minutes, or rename only what is older with --end -5m";
                bail!("{} is still being written, so samples on their way could be deleted: {remedy}", series.labels);
            }
            Ok(())
        })
    }

    /// Runs a pass over each period, and then calls `each` with its start, its findings and its losses.
    fn for_each_period(
        &self,
        (verb, copies): (&str, bool),
        found: &mut Findings,
        mut each: impl FnMut(i64, &Findings, u64) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let (mut progress, mut first_ms) = (Progress::new(), None);
        self.old.for_each_period(self.selectors(), (self.range, self.period_ms), |period| {
            let (first_ms, before) = (*first_ms.get_or_insert(period.start), found.superseded);
            let done = (period.start - first_ms) as f64 / (self.range.end - first_ms + 1) as f64;
            let mut show =
                |n| progress.update(Some(done), || format!("{verb} {}, {n} samples", units::time(period.start)));
            show(found.samples);
            self.pass(copies, found, |pass| pass.samples(period, &mut show))?;
            each(period.start, found, found.superseded - before)
        })
    }

    /// Copies the rollups that the new series lack. Returns the number of their hours, and the losses.
    fn copy_rollups(&self, copies: bool, found: &mut Findings) -> anyhow::Result<(u64, Vec<String>)> {
        let mut progress = Progress::new();
        let mut show = |from_ms| progress.update(None, || format!("rollups from {}", units::time(from_ms)));
        let counts = self.pass(copies, found, |pass| pass.rollups(&mut show))?;
        Ok((counts.hours, counts.counted_losses()))
    }

    /// Also returns the number of superseded samples by the start of their period, and the losses.
    fn copy(&self, copies: bool) -> anyhow::Result<(Findings, BTreeMap<i64, u64>, Vec<String>)> {
        let (mut found, mut superseded) = (Findings::default(), BTreeMap::new());
        // Rollups come first: raw samples can join a stored hour, but a rollup cannot join stored samples.
        let (_, mut losses) = self.copy_rollups(copies, &mut found)?;
        self.for_each_period((if copies { "copying" } else { "reading" }, copies), &mut found, |start, _, count| {
            superseded.insert(start, count);
            Ok(())
        })?;
        let refused = format!("{} samples are older than the retention of the new series", found.refused);
        losses.extend((found.refused > 0).then_some(refused));
        Ok((found, superseded, losses))
    }

    /// A copy that differs from its original looks like a successor, so it would supersede more than before.
    fn compare(&self, superseded: &BTreeMap<i64, u64>) -> anyhow::Result<()> {
        let remedy = "as happens if samples arrive or expire meanwhile. Nothing is deleted: run this again";
        self.for_each_period(("comparing", false), &mut Findings::default(), |start, found, count| {
            let differing = found.missing + count.saturating_sub(superseded.get(&start).copied().unwrap_or(0));
            ensure!(differing == 0, "the new series lack {differing} samples after {}, {remedy}", units::time(start));
            Ok(())
        })?;
        // Last, so that an hour that expires meanwhile is not missed.
        let (hours, _) = self.copy_rollups(true, &mut Findings::default())?;
        ensure!(hours == 0, "the new series lacked {hours} hourly rollups, {remedy}");
        Ok(())
    }

    /// Returns the version of the delete, or several if its request had to be repeated.
    fn delete(&self, args: &Args) -> anyhow::Result<Vec<u64>> {
        let list = || self.source.data::<Vec<ListedDelete>>(Method::GET, "admin/tsdb/deletes");
        let newest = list()?.iter().map(|delete| delete.version).max();
        let start = args.start.as_ref().map(|_| ("start", time::seconds(self.range.start)));
        let pairs =
            [("match[]", args.selector.clone()), ("end", time::seconds(self.range.end))].into_iter().chain(start);
        self.source
            .post_form("admin/tsdb/delete_series", Serializer::new(String::new()).extend_pairs(pairs).finish())?;
        // A delete that has finished already is listed without its selectors.
        let is_own =
            |it: &ListedDelete| Some(it.version) > newest && it.selectors.iter().all(|text| *text == args.selector);
        Ok(list()?.into_iter().filter(is_own).map(|delete| delete.version).collect())
    }
}
