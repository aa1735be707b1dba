//! A client that imports history into new tenants, several series and weeks per request, retrying until it succeeds.
//!
//! *Invariants:* a request is stored completely, even if it needs retries, and a repeated request changes nothing. This
//! holds because no other client writes newer samples to these tenants, which would make the imported ones too old.
//! Samples sent after the import that are too old are rejected, whichever shard they hash to, unless they are a
//! backlog.
//!
//! *Not here:* live samples (`workload`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::node::SimProcess;
use super::workload::{OUT_OF_ORDER, select_series};
use super::world::{NODES, World};
use metrolith_env::Rng;
use metrolith_ingest::decode::exposition::push;
use metrolith_ingest::outcome::{Reason, Rejections, WriteOutcome};
use metrolith_model::error::Kind;
use metrolith_model::{Batch, Labels, Matcher, SampleRow, TenantId, TimeRange};

const HOUR_MS: i64 = 3_600_000;
/// The maximum age of an imported sample.
const MAX_AGE_HOURS: u64 = 60 * 24;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);
/// The maximum pause between two imports.
const MAX_PAUSE: Duration = Duration::from_secs(3);

/// The samples of one request: several series with the same timestamps.
struct Import {
    tenant: TenantId,
    series: u64,
    times: BTreeSet<i64>,
}

/// Runs until the simulation stops.
pub(super) async fn run(world: Arc<World>) {
    for number in 0.. {
        tokio::time::sleep(world.random_duration(MAX_PAUSE)).await;
        world.wait_while_idle().await;
        if world.is_stopped() {
            return;
        }
        let Ok(tenant) = TenantId::new(&format!("import-{number}")) else { return };
        if import_once(&world, tenant).await.is_none() {
            return;
        }
    }
}

/// Performs and verifies one import. Returns `None` if the simulation stops.
async fn import_once(world: &Arc<World>, tenant: TenantId) -> Option<()> {
    let now = world.now_ms();
    let oldest = now - (1 + world.rng.below(MAX_AGE_HOURS)) as i64 * HOUR_MS;
    let mut times: BTreeSet<i64> =
        (0..world.rng.below(8)).map(|_| oldest + world.rng.below((now - oldest) as u64) as i64).collect();
    times.insert(oldest);
    if world.rng.below(2) == 0 {
        times.insert(now);
    }
    let import = Import { tenant, series: 1 + world.rng.below(6), times };
    let expected = import.series * import.times.len() as u64;
    for prefix in ["", "repeated "] {
        let outcome = import.store(world).await?;
        if outcome.samples != expected || !outcome.rejected.is_empty() {
            let (tenant, stored, rejected) = (&import.tenant, outcome.samples, &outcome.rejected);
            let details = format!("{tenant}: {stored} of {expected} {prefix}samples stored, {rejected}");
            world.record_violation("imports_are_stored_whole", details);
        }
    }
    import.read(world).await?;
    world.count("history imported");
    import.check_late_samples(world).await
}

impl Import {
    fn batch(&self) -> Batch {
        let mut batch = Batch::default();
        for (n, t) in (0..self.series).flat_map(|n| self.times.iter().map(move |t| (n, t))) {
            let labels = Labels::from_pairs([("__name__", "imported"), ("n", &n.to_string())]);
            push(&mut batch, &self.tenant, &labels, SampleRow { t: *t, v: n as f64, start: 0 });
        }
        batch
    }

    /// Retries the request until it returns an outcome.
    async fn store(&self, world: &Arc<World>) -> Option<WriteOutcome> {
        loop {
            if let Some(SimProcess { ingest, alive, .. }) = world.process(1 + world.rng.below(NODES)) {
                let mut batch = self.batch();
                let request = ingest.store(&self.tenant, &mut batch, Rejections::default());
                let response = tokio::time::timeout(REQUEST_TIMEOUT, request).await;
                if let (Ok(Ok(outcome)), true) = (response, alive.load(Ordering::Relaxed)) {
                    return Some(outcome);
                }
            }
            if world.is_stopped() {
                return None;
            }
            tokio::time::sleep(world.random_duration(Duration::from_millis(500))).await;
        }
    }

    /// Reads the samples back through a random node.
    async fn read(&self, world: &Arc<World>) -> Option<()> {
        loop {
            if let Some(process) = world.process(1 + world.rng.below(NODES)) {
                let matcher = Matcher::equal("__name__", "imported");
                let read = select_series(&process, self.tenant.clone(), matcher, TimeRange::all());
                let response = tokio::time::timeout(REQUEST_TIMEOUT, read).await;
                match response.ok().filter(|_| process.alive.load(Ordering::Relaxed)) {
                    Some(Ok(read)) => {
                        self.compare(world, &read);
                        return Some(());
                    }
                    Some(Err(e)) if !matches!(e.kind, Kind::Unavailable | Kind::Cancelled) => {
                        world.record_violation("imports_are_stored_whole", format!("{}: {e}", self.tenant));
                        return Some(());
                    }
                    _ => {}
                }
            }
            if world.is_stopped() {
                return None;
            }
            tokio::time::sleep(world.random_duration(Duration::from_millis(500))).await;
        }
    }

    fn compare(&self, world: &World, read: &[(Labels, Vec<(i64, f64)>)]) {
        let is_wrong = |(labels, samples): &&(Labels, Vec<(i64, f64)>)| {
            !samples.iter().map(|(t, _)| t).eq(&self.times)
                || samples.iter().any(|(_, v)| v.to_string() != labels.get("n"))
        };
        if read.len() as u64 != self.series || read.iter().any(|series| is_wrong(&series)) {
            let (tenant, times) = (&self.tenant, &self.times);
            let details = format!("{tenant}: {} series at {times:?} are read as {read:?}", self.series);
            world.record_violation("imports_are_stored_whole", details);
        }
    }

    /// Whether the series have a sample in the day before `t`, and a gap around it (`docs/writes.md`).
    fn is_backlog(&self, t: i64) -> bool {
        let (mut earlier, mut later) = (self.times.range(t - 24 * HOUR_MS..t).rev(), self.times.range(t..));
        let Some(before) = earlier.next() else { return false };
        let is_short = |gap: &i64| *gap <= OUT_OF_ORDER.as_millis() as i64;
        let Some(after) = later.next().filter(|after| is_short(&(*after - before))) else { return true };
        let intervals = [earlier.next().map(|t| before - t), later.next().map(|t| t - after)];
        intervals.into_iter().flatten().filter(is_short).max().is_some_and(|usual| after - before > usual * 5 / 2)
    }

    /// Sends samples that are too old relative to the stored ones. Skipped when nodes compare clocks, because a node
    /// may accept them before its first comparison.
    async fn check_late_samples(mut self, world: &Arc<World>) -> Option<()> {
        if world.compares_clocks {
            return Some(());
        }
        let newest = self.times.last().copied()?;
        let late = newest - OUT_OF_ORDER.as_millis() as i64 - (3 + world.rng.below(MAX_AGE_HOURS)) as i64 * HOUR_MS;
        // Choose a timestamp that is unlikely to be stored already.
        let late = late / 1000 * 1000 + 1 - newest.rem_euclid(2);
        let is_backlog = self.is_backlog(late);
        (self.times, self.series) = (BTreeSet::from([late]), 8);
        let expected = if is_backlog { (self.series, 0) } else { (0, self.series) };
        let outcome = self.store(world).await?;
        if (outcome.samples, outcome.rejected.count(Reason::SampleTooOld)) != expected {
            let (tenant, stored, rejected) = (&self.tenant, outcome.samples, &outcome.rejected);
            let details = format!("{tenant}: {stored} of {} late samples stored, {rejected}", self.series);
            world.record_violation("late_samples_are_judged_alike", details);
        }
        Some(())
    }
}
