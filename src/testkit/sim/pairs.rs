//! Clients that send delta points, and the samples of an HA pair, while their tenants' shards change.
//!
//! *Invariants:* a total counts each acknowledged point once, however often it was sent. The samples of the pair's
//! elected replica are read back, in series without the replica's label.
//!
//! *Not here:* single faults at chosen moments (`delta_tests`, `write_tests`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use prometheus_client::registry::Registry;
use tokio::time::{sleep, timeout};

use super::node::SimProcess;
use super::workload::{REQUEST_TIMEOUT, select_series};
use super::world::{NODES, World};
use metrolith_alerting::ha_tracker::ReplicaElections;
use metrolith_alerting::metrics::Metrics;
use metrolith_env::Rng;
use metrolith_ingest::Origin;
use metrolith_ingest::limits::ha::HaRole;
use metrolith_ingest::outcome::WriteOutcome;
use metrolith_model::delta::DeltaInterval;
use metrolith_model::{BatchBuilder, Labels, Matcher, SampleRow, TenantId, TimeRange};

const SERIES: u64 = 4;
const INTERVAL: Duration = Duration::from_secs(1);
const READ_ATTEMPTS: usize = 100;

#[allow(clippy::expect_used, reason = "the name is valid")]
pub(super) fn tenant() -> TenantId {
    TenantId::new("pairs").expect("a tenant")
}

/// Runs until the simulation stops.
pub(super) async fn run(world: Arc<World>) {
    tokio::join!(send_deltas(&world), send_pair(&world));
}

async fn send_deltas(world: &World) {
    let (mut counted, mut sent, mut from_ms) = (0, 0, world.now_ms() - 1);
    while !world.is_stopped() {
        let to_ms = world.now_ms();
        let (t, start) = DeltaInterval::new(from_ms as u64 * 1_000_000, to_ms as u64 * 1_000_000).to_row();
        let (row, mut outcome) = (SampleRow { t, v: 1.0, start }, None);
        while outcome.is_none() && !world.is_stopped() {
            outcome = send(world, Origin::Otlp, &[("__name__", "deltas")], row).await;
            sleep(INTERVAL / 4).await;
        }
        // A node whose clock is wrong may refuse a point, of which an earlier attempt was counted.
        counted += u32::from(outcome.is_some_and(|(outcome, _)| outcome.samples == SERIES));
        (sent, from_ms) = (sent + 1, to_ms);
        sleep(INTERVAL).await;
        world.wait_while_idle().await;
    }
    let totals = Vec::from_iter(read(world, "deltas").await.iter().filter_map(|samples| Some(samples.last()?.1)));
    let is_exact = totals.iter().all(|total| (counted.into()..=sent.into()).contains(total));
    if !is_exact || (counted > 0 && totals.len() as u64 != SERIES) {
        world.record_violation("deltas_count_once", format!("{counted} of {sent} points have the totals {totals:?}"));
    }
    (0..counted).for_each(|_| world.count("delta point counted"));
}

async fn send_pair(world: &World) {
    let mut stored = BTreeSet::new();
    while !world.is_stopped() {
        for replica in ["a", "b"] {
            let row = SampleRow { t: world.now_ms(), v: 1.0, start: 0 };
            let labels = [("__name__", "pair"), ("__replica__", replica), ("cluster", "one")];
            // The samples of a standby are acknowledged too.
            if let Some((outcome, Some(HaRole::Elected(_)))) = send(world, Origin::RemoteWrite, &labels, row).await
                && outcome.samples == SERIES
            {
                stored.insert(row.t);
                world.count("sample of a pair stored");
            }
            sleep(INTERVAL).await;
        }
        world.wait_while_idle().await;
    }
    let series = read(world, "pair").await;
    let has_all = |samples: &Vec<(i64, f64)>| stored.is_subset(&samples.iter().map(|(t, _)| *t).collect());
    if !stored.is_empty() && (series.len() as u64 != SERIES || !series.iter().all(has_all)) {
        world.record_violation("pairs_are_stored_once", format!("{stored:?} are read as {series:?}"));
    }
}

/// Sends a row of each series to some node. Returns `None` if the outcome is unknown.
async fn send(
    world: &World,
    origin: Origin,
    labels: &[(&str, &str)],
    row: SampleRow,
) -> Option<(WriteOutcome, Option<HaRole>)> {
    let SimProcess { ingest, alive, rules, .. } = world.process(1 + world.rng.below(NODES))?;
    let (client, tenant) = (&rules.as_ref()?.client, tenant());
    let new_elections = || ReplicaElections::new(client.clone(), Metrics::register(&mut Registry::default()));
    ingest.elections.get_or_init(|| Arc::new(new_elections()));
    let mut rows = BatchBuilder::new(&tenant);
    for i in (0..SERIES).map(|i| i.to_string()) {
        rows.float(row).end_series(Labels::from_pairs(labels.iter().copied().chain([("i", &*i)])).canonical());
    }
    let (mut batch, bounds) = rows.finish();
    let (mut write, mut outcome) = (ingest.begin(origin, &tenant, batch.bytes()).ok()?, WriteOutcome::default());
    timeout(REQUEST_TIMEOUT, write.store((&mut batch, bounds), &mut outcome)).await.ok()?.ok()?;
    alive.load(Ordering::Relaxed).then(|| (outcome, write.ha_role.take()))
}

async fn read(world: &World, metric: &str) -> Vec<Vec<(i64, f64)>> {
    for process in (0..READ_ATTEMPTS).filter_map(|_| world.process(1 + world.rng.below(NODES))) {
        let read = select_series(&process, tenant(), Matcher::equal("__name__", metric), TimeRange::all());
        if let Ok(Ok(series)) = timeout(REQUEST_TIMEOUT, read).await {
            return series.into_iter().map(|(_, samples)| samples).collect();
        }
        sleep(INTERVAL).await;
    }
    Vec::new()
}
