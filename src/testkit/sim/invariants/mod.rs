//! The simulator's invariants, one per file. Simple ones are checked inline instead.
//!
//! They are here and not in the crate `chaos`, because they inspect private state: heads, flushes, votes and messages.

pub(super) mod catalog_and_heads_cover_once;
mod decisions;
mod equal_heads;
mod history_leaves_heads;
mod leaders_are_elected;
mod limits_are_exact;
pub(super) mod liveness;
mod promises_are_kept;
pub(super) mod reads_see_acks;
pub(super) mod results_are_decided;
pub(super) mod rollups_match_raw;
mod rules_make_progress;
pub(super) mod settled_reads_repeat;
mod tenants_stay_whole;

use std::sync::Arc;

pub(super) use catalog_and_heads_cover_once::FlushedBlocks;
pub(super) use decisions::Decisions;
pub(super) use equal_heads::EqualHeads;
pub(super) use leaders_are_elected::Leaders;
pub(super) use limits_are_exact::{SERIES_LIMIT, limited_tenant};
pub(super) use promises_are_kept::Promises;

use super::workload::tenant;
use super::world::World;
use metrolith_ingest::shard::ingester::Shard;
use metrolith_model::{Columns, Matcher, TimeRange};

/// Returns a client's samples in a replica's head.
pub(super) fn head_samples_of(shard: &Shard, client: u64) -> Vec<(i64, f64)> {
    let matchers = [Matcher::equal("client", &client.to_string())];
    let found = shard.state.read().head.select(&tenant(), &matchers, TimeRange::all());
    let mut samples = Vec::new();
    for series in found {
        let (mut cursor, mut out) = (series.into_cursor(), Columns::default());
        while cursor.next(&mut out).unwrap_or(false) {
            samples.extend(out.timestamps.drain(..).zip(out.values.drain(..)));
            out.clear();
        }
    }
    samples
}

/// Checks the invariants that hold at all times.
pub(super) async fn observe(world: &World) {
    world.heads.lock().observe(world);
    tenants_stay_whole::observe(world);
    catalog_and_heads_cover_once::observe(world).await;
}

/// Checks the invariants that hold once the cluster has converged.
pub(super) async fn run_final_checks(world: &Arc<World>) {
    if let Some(replicas) = liveness::wait_for_convergence(world).await {
        observe(world).await;
        catalog_and_heads_cover_once::check(world, &replicas).await;
        liveness::read_from_every_node(world).await;
        rollups_match_raw::check(world).await;
        limits_are_exact::check(world).await;
        rules_make_progress::check(world).await;
        tenants_stay_whole::check(world).await;
        history_leaves_heads::check(world).await;
    }
}
