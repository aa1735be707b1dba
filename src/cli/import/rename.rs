//! `metrolith rename`: gives series other labels or another tenant, with their whole history.
//!
//! *Flow:*
//! 1. Import under the new labels what these lack of the old series: first the rollups, then each period of samples.
//! 2. Read both again, and stop if anything is still missing. Repeat that where the tenant has got more old samples
//!    meanwhile.
//! 3. Delete the old series.
//!
//! *Invariants:* it keeps no state, so a run that is interrupted anywhere can be repeated. The delete is the last step,
//! and matches no new series.
//!
//! *Not here:* reading (`cli::reader`), uploading (`blocks`), the delete and its undo (`ingest::delete`, `recovery`).

mod pass;
mod successor;

use std::collections::{BTreeMap, BTreeSet};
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
use crate::cli::reader::{Reader, places_of};
use crate::cli::server::{RetryingClient, ServerArgs, without_passwords};
use crate::cli::units;
use metrolith_env::{Clock, SystemClock, crash};
use metrolith_ingest::import::RegistrationReply;
use metrolith_ingest::limits::admit::EARLIEST_MS;
use metrolith_model::time::{DAY_MS, LOOKBACK_MS};
use metrolith_model::{Labels, Matcher, TimeRange, TimeRanges, is_stale};
use metrolith_promql::parse_selector;
use pass::Findings;

/// Flushes and compactions during a comparison make a rename repeat a part of it.
const MAX_COMPARISONS: usize = 10;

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
    let (old, new, period_ms) = (Reader::Node(source), Reader::Node(target), to.period_ms());
    let renaming = Renaming { source, target, old, new, selector, range, naming, id, stays_in_tenant, period_ms };
    renaming.check_range(args.end.is_none())?;
    let (found, superseded, losses) = renaming.copy(args.yes)?;
    if found.samples + found.missing + found.hours + found.refused == 0 {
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
    let earlier = renaming.deletes()?.iter().map(|delete| delete.version).max();
    renaming.compare_until_settled(&superseded, found.samples)?;
    let versions = renaming.delete(args, earlier)?;
    println!(
        "compared the old series with the new ones, and deleted them. For almost a day, an admin can bring them back:"
    );
    for version in versions {
        println!(
            "  metrolith table restore --url {} --tenant {} --delete {version} --yes",
            without_passwords(&args.server.url),
            from.tenant
        );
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

    /// Runs a pass over each period of `range`, and then calls `each` with the start of the whole period, the findings
    /// so far, and the samples that are superseded in it. `total` is the number of samples, if it is known.
    fn for_each_period(
        &self,
        (copies, range, total): (bool, TimeRange, Option<u64>),
        found: &mut Findings,
        mut each: impl FnMut(i64, &Findings, u64) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let (mut progress, verb) = (Progress::new(), if copies { "copying" } else { "comparing" });
        self.old.for_each_period(self.selectors(), (range, self.period_ms), |period| {
            let mut show = |samples: u64| {
                let done = total.map(|total| samples as f64 / total.max(1) as f64);
                progress
                    .update(done, || format!("{verb} from {}, {samples} samples so far", units::time(period.start)));
            };
            let before = found.superseded;
            self.pass(copies, found, |pass| pass.samples(period, &mut show))?;
            each(self.period_of(period.start).start, found, found.superseded - before)
        })
    }

    fn period_of(&self, t: i64) -> TimeRange {
        let start = t - t.rem_euclid(self.period_ms);
        TimeRange::new(start, start + self.period_ms - 1)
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
        self.for_each_period((copies, self.range, None), &mut found, |start, _, count| {
            superseded.insert(start, count);
            Ok(())
        })?;
        let refused =
            format!("{} samples or hourly rollups are older than the retention of the new series", found.refused);
        losses.extend((found.refused > 0).then_some(refused));
        // A rollout overlaps for a small part of a history. More than that looks like a mistake in the rules.
        let replaced = "most old samples would be left out, because the new series exist already with other values";
        losses.extend((found.superseded > found.samples / 2).then(|| replaced.to_owned()));
        Ok((found, superseded, losses))
    }

    /// Compares until the old series have not changed during a comparison, so that the delete takes nothing unseen.
    fn compare_until_settled(&self, superseded: &BTreeMap<i64, u64>, total: u64) -> anyhow::Result<()> {
        let places = || places_of(self.source, &self.selector, self.range).map(BTreeSet::from_iter);
        let (mut known, mut times, mut total) = (places()?, TimeRanges::from_iter([self.range]), Some(total));
        for _ in 0..MAX_COMPARISONS {
            self.compare(&times, superseded, total.take())?;
            crash::point("rename-compared");
            let current = places()?;
            let new = current
                .difference(&known)
                .map(|it| TimeRange::new(self.period_of(it.start).start, self.period_of(it.end).end));
            times = new.filter_map(|periods| periods.intersection(self.range)).collect();
            if times.iter().next().is_none() {
                return Ok(());
            }
            known = current;
        }
        bail!("the old series keep changing, so nothing is deleted: stop their senders, and run this again")
    }

    /// A copy that differs from its original looks like a successor, so it would supersede more than before.
    fn compare(&self, times: &TimeRanges, superseded: &BTreeMap<i64, u64>, total: Option<u64>) -> anyhow::Result<()> {
        let remedy = "as happens if samples arrive or expire meanwhile. Nothing is deleted: run this again";
        for range in times.iter() {
            self.for_each_period((false, range, total), &mut Findings::default(), |start, found, count| {
                let differing = found.missing + count.saturating_sub(superseded.get(&start).copied().unwrap_or(0));
                ensure!(
                    differing == 0,
                    "the new series lack {differing} samples after {}, {remedy}",
                    units::time(start)
                );
                Ok(())
            })?;
        }
        // Last, so that an hour that expires meanwhile is not missed.
        let (hours, _) = self.copy_rollups(true, &mut Findings::default())?;
        ensure!(hours == 0, "the new series lacked {hours} hourly rollups, {remedy}");
        Ok(())
    }

    fn deletes(&self) -> anyhow::Result<Vec<ListedDelete>> {
        self.source.data(Method::GET, "admin/tsdb/deletes")
    }

    /// Returns the versions after `earlier` that have deleted the selector. A repeated request or another run adds one.
    fn delete(&self, args: &Args, earlier: Option<u64>) -> anyhow::Result<Vec<u64>> {
        let start = args.start.as_ref().map(|_| ("start", time::seconds(self.range.start)));
        let pairs =
            [("match[]", args.selector.clone()), ("end", time::seconds(self.range.end))].into_iter().chain(start);
        self.source
            .post_form("admin/tsdb/delete_series", Serializer::new(String::new()).extend_pairs(pairs).finish())?;
        let is_own = |it: &ListedDelete| Some(it.version) > earlier && it.selectors == [args.selector.as_str()];
        Ok(self.deletes()?.into_iter().filter(is_own).map(|delete| delete.version).collect())
    }
}
