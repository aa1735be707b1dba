//! A client with two hours of retention. It checks that no sample expires early, whatever the nodes' clocks show,
//! and although a minority of them may have a shorter retention.
//!
//! *Invariants:* this client runs for about one seed in four. A separate random generator makes that choice, so the
//! simulations of the other seeds are unaffected.
//!
//! *Not here:* checking that expired blocks are deleted (`compact::expiry`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::node::SimProcess;
use super::workload::{REQUEST_TIMEOUT, select_series};
use super::world::{NODES, World};
use metrolith_catalog::store::layout::{self, DirEncoding, TableDir};
use metrolith_config::Limits;
use metrolith_env::{Rng, SeededRng};
use metrolith_ingest::decode::exposition::push;
use metrolith_ingest::outcome::Rejections;
use metrolith_model::{Batch, Labels, Matcher, SampleRow, TenantId, TimeRange};

const RETENTION: Duration = Duration::from_secs(2 * 3600);
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
/// The clock skew of all nodes under `Planted::ExpiredByOneClock`, in milliseconds.
pub(super) const PLANTED_SKEW_MS: i64 = 3_600_000;
const NAME: &str = "expiring";

/// Returns the tenant and its limits.
pub(super) fn limits(limits: &Limits) -> Option<(TenantId, Limits)> {
    Some((TenantId::new(NAME).ok()?, Limits { retention: RETENTION, ..limits.clone() }))
}

/// Whether a seed has this client.
pub(super) fn is_enabled(seed: u64) -> bool {
    SeededRng::new(seed ^ 0xE0_9172).below(4) == 0
}

/// Returns the size of the tenant's table in bytes, metadata included.
pub(super) async fn size(world: &World) -> u64 {
    let Some((tenant, _)) = limits(&Limits::default()) else { return 0 };
    let size = world.bucket.size(&layout::table(&TableDir::new(&tenant, DirEncoding::At))).await;
    size.inspect_err(|e| world.record_violation("bucket_is_listed", e.to_string())).unwrap_or_default()
}

/// Runs until the simulation stops.
pub(super) async fn run(world: Arc<World>) {
    let (Some((tenant, _)), rng) = (limits(&Limits::default()), SeededRng::new(world.options.seed ^ 0xE0_9173)) else {
        return;
    };
    let mut acked = BTreeSet::new();
    while !world.is_stopped() {
        tokio::time::sleep(REQUEST_INTERVAL).await;
        world.wait_while_idle().await;
        let (t, node) = (world.now_ms(), 1 + rng.below(NODES));
        let Some(process) = world.process(node) else { continue };
        if rng.below(3) > 0 {
            if write(&process, &tenant, t).await {
                acked.insert(t);
            }
            continue;
        }
        let matcher = Matcher::equal("__name__", NAME);
        let read = select_series(&process, tenant.clone(), matcher, TimeRange::all());
        let Ok(Ok(read)) = tokio::time::timeout(REQUEST_TIMEOUT, read).await else { continue };
        if !process.alive.load(Ordering::Relaxed) {
            continue;
        }
        let timestamps: BTreeSet<i64> = read.iter().flat_map(|(_, samples)| samples).map(|(t, _)| *t).collect();
        // Read the clock again: time has passed during the query.
        let retention_start = world.now_ms() - RETENTION.as_millis() as i64;
        acked = acked.split_off(&retention_start);
        if let Some(missing) = acked.range(..=t).find(|t| !timestamps.contains(t)) {
            let age = (world.now_ms() - missing) / 60_000;
            world.record_violation("samples_are_kept", format!("node {node}: a sample is gone after {age} min"));
        }
    }
}

/// Writes one sample and returns whether it was acknowledged.
async fn write(process: &SimProcess, tenant: &TenantId, t: i64) -> bool {
    let mut batch = Batch::default();
    push(&mut batch, tenant, &Labels::from_pairs([("__name__", NAME)]), SampleRow { t, v: 1.0, start: 0 });
    let response = process.ingest.store(tenant, &mut batch, Rejections::default());
    let response = tokio::time::timeout(REQUEST_TIMEOUT, response).await;
    matches!(response, Ok(Ok(outcome)) if outcome.samples == 1) && process.alive.load(Ordering::Relaxed)
}
