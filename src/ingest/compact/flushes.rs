//! Merges the shards' blocks of a window as soon as all are flushed, so that a query's cost does not grow with the shards.
//!
//! *Invariants:*
//! - Only flushes are merged, so late samples never make a window's block be rewritten here.
//! - A window that is flushed before its time waits for it: rules have cached those blocks against a bucket outage.
//! - What is not merged here, such as a window that some shard has no samples in, is merged with its period.
//!
//! *Not here:* periods (`plan`), running a job (`job`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

use super::job::Stage;
use super::parts::{ALL_KEYS, Division, Part, crosses, overlap};
use super::plan::{CompactionJob, PartJob, limit_inputs, period_length};
use super::{CompactError, Compactor};
use metrolith_catalog::meta::TenantMap;
use metrolith_catalog::store::catalog::Block;
use metrolith_model::cold::CollectTree;
use metrolith_model::time::WINDOW_MS;
use metrolith_model::{ShardId, TenantId};

/// The shards of a node commit their flushes one after another.
const SETTLE_TIME: Duration = Duration::from_millis(250);
/// How soon to look again at a table whose merge had to wait, or has failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// Most rules read no further back.
const MIN_AGE_MS: i64 = 5 * 60_000;

/// The jobs among raw `blocks`: one for each part of a window that has a flush of each of its shards. Newest first.
pub(super) fn flush_jobs<'a>(
    blocks: impl Iterator<Item = &'a Arc<Block>>,
    map: &TenantMap,
    division: Division,
    ended_by_ms: i64,
) -> Vec<PartJob> {
    let mut windows: BTreeMap<i64, Vec<Arc<Block>>> = BTreeMap::new();
    for block in blocks.filter(|block| period_length(block) == WINDOW_MS && !block.ranks_after_heads()) {
        windows.entry(block.tags.window_start).or_default().push(Arc::clone(block));
    }
    let mut jobs = Vec::new();
    for (start, blocks) in windows.into_iter().rev().filter(|(start, _)| start.saturating_add(WINDOW_MS) <= ended_by_ms)
    {
        for Part { keys, mut blocks, wanted_cut } in division.divide(blocks) {
            blocks.retain(|block| block.tags.epoch == Some(map.map.epoch));
            let flushed: BTreeSet<u32> = blocks.iter().filter_map(|block| Some(block.tags.shard?.0)).collect_tree();
            // The flush of a shard that has split has keys of several parts, and is cut first.
            let has_split = |shard: ShardId| map.splits.of_shard(shard).next().is_some();
            let is_in_part = |shard: &ShardId| {
                let own = map.keys_of(*shard).map(|own| own.start().position()..=own.end().position());
                own.is_some_and(|own| overlap(&own, &keys)) && (keys == ALL_KEYS || !has_split(*shard))
            };
            let is_complete = map.map.ids().filter(is_in_part).all(|shard| flushed.contains(&shard.0));
            let is_large = blocks.iter().map(|block| block.tags.samples).sum::<u64>() >= Block::MIN_EAGER_SAMPLES;
            let is_due = match wanted_cut {
                None => flushed.len() + usize::from(blocks.iter().any(|block| block.tags.shard.is_none())) > 1,
                Some(cut) => {
                    blocks.retain(|block| crosses(block, cut));
                    !blocks.is_empty() && blocks.iter().all(|block| block.tags.shard.is_none_or(has_split))
                }
            };
            if is_due && is_large && is_complete {
                let job = CompactionJob { start, length: WINDOW_MS, blocks: limit_inputs(blocks, division) };
                jobs.push(PartJob { job, keys, cut: wanted_cut, is_late: false });
            }
        }
    }
    jobs
}

impl Compactor {
    /// Follows the tables until dropped.
    #[metrolith_macros::boxed]
    pub async fn merge_flushes(self: Arc<Self>) {
        // The version at which each table was last looked at, and whether that left nothing to do.
        let mut seen: BTreeMap<TenantId, (u64, bool)> = BTreeMap::new();
        let (mut views, mut retry_at) = (self.views.clone(), Instant::now());
        loop {
            let state = views.current();
            if Instant::now() >= retry_at {
                seen.retain(|tenant, (_, is_done)| *is_done && state.tables.contains_key(tenant));
                retry_at = Instant::now() + RETRY_INTERVAL;
            }
            for (tenant, version) in state.followed_tables(&self.editor.tables) {
                // During a reshard, the former shards may still hold samples that win against those of the new ones.
                if seen.get(tenant).is_some_and(|(last, _)| *last == version) || state.epochs.len() > 1 {
                    continue;
                }
                let is_done = self.merge_flushes_of(tenant).await.unwrap_or_else(|error| {
                    tracing::warn!(%tenant, %error, "cannot merge the newest blocks, retrying in a minute");
                    false
                });
                seen.insert(tenant.clone(), (version, is_done));
            }
            if let Ok(None) = timeout_at(retry_at, views.changed()).await {
                return std::future::pending().await;
            }
            sleep(SETTLE_TIME).await;
        }
    }

    /// Returns whether the table had no such work, now or later.
    async fn merge_flushes_of(&self, tenant: &TenantId) -> Result<bool, CompactError> {
        let Some(view) = self.view(tenant).await? else { return Ok(true) };
        let stage =
            Stage::MergeFlushes { ended_by_ms: self.clock.now_ms() - self.options.out_of_order_ms.max(MIN_AGE_MS) };
        if self.has_job(&view.table, &stage) {
            // The jobs of a pass take the whole memory budget.
            let (_guard, pass) = (self.pass_lock.lock().await, self.begin_pass());
            self.run_stage(&mut pass.turn(tenant), &stage).await.inspect_err(|_| {
                self.metrics.failures.inc();
            })?;
        }
        Ok(!self.has_job(&view.table, &Stage::MergeFlushes { ended_by_ms: i64::MAX }))
    }
}
