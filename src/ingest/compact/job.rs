//! Finds the next job of a table, and runs it.
//!
//! *Terms:* a *stage* is a kind of job. A pass runs the stages of a table one after another.
//!
//! *Invariants:* a job makes one commit, after which it is not planned again. It sees only the blocks that its scope
//! touches. A period is not rolled up while it waits for a merge.
//!
//! *Not here:* leases (`scheduler`), the rules of planning (`plan`, `rollup_plan`, `cleanup`, `expiry`).

use std::sync::Arc;

use parking_lot::Mutex;

use super::cleanup::{Reason, rewritten_tags};
use super::commit::Claim;
use super::compactor::{CompactionSummary, write_raw};
use super::expiry::{Expiry, Retention};
use super::flushes::flush_jobs;
use super::input::InputBlock;
use super::output::{Output, OutputSpec, removes};
use super::parts::Division;
use super::plan::{CompactionJob, Eligibility, PartJob, part_jobs, period_length, period_start};
use super::precedence::IsHeld;
use super::rollup_plan::{MergeSize, RollupJob, merge_jobs, summary_jobs};
use super::scope::Scope;
use super::{CompactError, Compactor};
use metrolith_catalog::meta::protocol;
use metrolith_catalog::store::catalog::{Block, BlockTags, TableChange, TableSnapshot};
use metrolith_catalog::store::layout::RAW;
use metrolith_model::TimeRange;
use metrolith_model::cold::CollectTree;
use metrolith_model::time::DAY_MS;

/// The least memory that a large input takes in a merge.
const INPUT_BYTES: usize = 1 << 20;

pub(super) enum Stage {
    /// Removes the blocks that have expired.
    Expire(Retention),
    /// Merges the flushes of each window that has ended by this time.
    MergeFlushes {
        ended_by_ms: i64,
    },
    Merge(Ready),
    /// Summarises raw blocks, and merges the rollups of up to this size.
    RollUp(Ready, MergeSize),
    Rewrite(Reason),
}

/// Tells which blocks may be merged or rolled up.
#[derive(Clone)]
pub(super) struct Ready {
    pub eligibility: Eligibility,
    pub is_held: Arc<IsHeld>,
}

pub(super) struct Job {
    pub scope: Scope,
    pub work: Work,
}

impl Job {
    fn of_part(PartJob { job, keys, cut, is_late }: PartJob) -> Self {
        Self {
            scope: Scope::of_part(job.range(), keys, &job.blocks),
            work: match cut {
                Some(cut) => Work::Split(job.blocks, cut),
                None => Work::Merge { job, is_late },
            },
        }
    }
}

pub(super) enum Work {
    Expire(Expiry),
    /// The output of a job that `is_late` stays an ingested block.
    Merge {
        job: CompactionJob,
        is_late: bool,
    },
    /// Splits each block in two, the second from this position on.
    Split(Vec<Arc<Block>>, u64),
    RollUp(RollupJob),
    Rewrite(Vec<Arc<Block>>, Reason),
}

/// Tells whether a job with this scope will do.
pub(super) type Accepts<'a> = dyn Fn(&Scope) -> bool + Sync + 'a;

impl Compactor {
    /// The first job of a stage that has an accepted scope.
    pub(super) fn find_job(&self, table: &TableSnapshot, stage: &Stage, accepts: &Accepts<'_>) -> Option<Job> {
        match stage {
            Stage::Expire(retention) => Expiry::plan(table, retention).filter(|job| accepts(&job.scope)),
            Stage::MergeFlushes { ended_by_ms } => {
                let blocks = table.blocks_in(RAW, TimeRange::all()).filter(|block| !self.is_quarantined(block));
                let state = self.views.current();
                let jobs = flush_jobs(
                    blocks,
                    &state.tenant_map(state.shard_map, table.tenant()),
                    self.division(),
                    *ended_by_ms,
                );
                jobs.into_iter().map(Job::of_part).find(|job| accepts(&job.scope))
            }
            Stage::Merge(ready) => {
                // A node of 0.3.0 would cut the halves again, by hashes.
                let may_cut = self.views.current().protocol_level() >= protocol::SPLITS;
                let is_allowed = |job: &Job| may_cut || !matches!(job.work, Work::Split(..));
                self.merges(table, ready).into_iter().find(|job| is_allowed(job) && accepts(&job.scope))
            }
            Stage::RollUp(ready, size) => self.find_rollup(table, ready, *size, accepts),
            Stage::Rewrite(reason) => self.find_rewrite(table, reason, accepts),
        }
    }

    pub(super) fn has_job(&self, table: &TableSnapshot, stage: &Stage) -> bool {
        self.find_job(table, stage, &|_| true).is_some()
    }

    pub(super) fn division(&self) -> Division {
        let (max_series, shards) = (self.config.compaction.part_series, self.views.current().shard_map.shards);
        let max_inputs = self.job_bytes() / INPUT_BYTES;
        Division { max_series, shards, max_inputs }
    }

    fn merges(&self, table: &TableSnapshot, ready: &Ready) -> Vec<Job> {
        let held = table.blocks().iter().filter(|block| (ready.is_held)(block)).map(|block| &block.name);
        let excluded = self.quarantined.lock().keys().chain(held).cloned().collect_tree();
        let (limits, now) = (self.config.limits_of(table.tenant()), self.clock.now_ms());
        // A tenant in one shard has only twelve flushes a day, too few to be worth merging before the day is over.
        // It therefore skips interim jobs, whose output would be merged again with the rest of the day.
        let is_small = self.views.current().is_minor(table.tenant());
        // A block is rolled up once its last day has ended, so even a forced merge keeps today apart.
        let is_of_today = move |block: &Arc<Block>| block.tags.range.end >= period_start(now, DAY_MS);
        let delays_rollups = move |job: &CompactionJob| job.length > DAY_MS && job.blocks.iter().any(is_of_today);
        // A raw block may span only a fraction of the shortest retention of its series. Once the series with a short
        // retention have expired, the next longer retention applies, so older blocks may span more time.
        let planned = limits.block_lengths(false).into_iter().flat_map(|(min_age_ms, longest_ms)| {
            let ended_by_ms = if min_age_ms == 0 { i64::MAX } else { now.saturating_sub(min_age_ms) };
            let ended_by_ms = ended_by_ms.min(ready.eligibility.ended_by_ms);
            let eligibility = Eligibility { ended_by_ms, ..ready.eligibility };
            let jobs = part_jobs(table, eligibility, &excluded, longest_ms, self.division());
            let jobs = jobs.into_iter().filter(move |part| !delays_rollups(&part.job));
            jobs.filter(move |part| !(is_small && part.job.is_interim(longest_ms)))
        });
        planned.map(Job::of_part).collect()
    }

    fn find_rollup(&self, table: &TableSnapshot, ready: &Ready, size: MergeSize, accepts: &Accepts<'_>) -> Option<Job> {
        let limits = self.config.limits_of(table.tenant());
        if !limits.writes_rollups() {
            return None;
        }
        // Skip the current day even with `Eligibility::ALWAYS`: its rollups would be outdated at once.
        let (now, division) = (self.clock.now_ms(), self.division());
        let eligibility = Eligibility { ended_by_ms: ready.eligibility.ended_by_ms.min(now), ..ready.eligibility };
        let is_readable = |block: &Block| !self.is_quarantined(block) && !(ready.is_held)(block);
        let rollup_merges = limits.block_lengths(true).into_iter().flat_map(|(min_age_ms, longest_ms)| {
            let ended_by_ms = eligibility.ended_by_ms.min(now.saturating_sub(min_age_ms));
            merge_jobs(table, (ended_by_ms, longest_ms), size, division, &is_readable)
        });
        let mut waiting: Vec<Scope> = self.merges(table, ready).into_iter().map(|job| job.scope).collect();
        for (scope, job) in summary_jobs(table, eligibility, division, &is_readable).chain(rollup_merges) {
            if accepts(&scope) && !waiting.iter().any(|earlier| earlier.overlaps(&scope)) {
                return Some(Job { scope, work: Work::RollUp(job) });
            }
            waiting.push(scope);
        }
        None
    }

    pub(super) async fn run_job(
        &self,
        claim: &Claim,
        work: Work,
        summary: &Mutex<CompactionSummary>,
    ) -> Result<(), CompactError> {
        match work {
            Work::Expire(expiry) => {
                self.expire(claim, &expiry).await?;
                summary.lock().expired += expiry.blocks.len() as u64;
            }
            Work::Merge { job, is_late } => {
                self.merge(claim, &job, is_late).await?;
                let mut summary = summary.lock();
                summary.periods += 1;
                summary.blocks += job.blocks.len() as u64;
            }
            Work::Split(blocks, cut) => {
                self.split(claim, &blocks, cut).await?;
                summary.lock().periods += 1;
            }
            Work::RollUp(job) => {
                self.roll_up(claim, &job).await?;
                summary.lock().rollups += job.units.len() as u64;
            }
            Work::Rewrite(blocks, reason) => self.rewrite(claim, blocks, &reason).await?,
        }
        Ok(())
    }

    pub(super) fn output_of(&self, claim: &Claim) -> Output {
        let mut output = self.output(&claim.view);
        // The parts of a period may have the same sequence number, so each numbers its blocks from another start.
        output.blocks = ((claim.scope.keys.start() >> 48) << 16) as usize;
        output
    }

    async fn merge(&self, claim: &Claim, job: &CompactionJob, is_late: bool) -> Result<(), CompactError> {
        let (view, started) = (&claim.view, self.clock.monotonic());
        let (mut output, mut inputs) = (self.output_of(claim), self.open(&job.blocks).await?);
        output.cache = self.cache.clone().filter(|_| self.is_read_soon(job));
        let masks = self.open(&self.masks(&view.table, job)).await?;
        inputs.extend(masks.into_iter().map(|input| InputBlock { mask: Some(job.range()), ..input }));
        // Queries must still see that series have expired. No rule has the mark 0, so the rules are applied again.
        let expiry_mark = job.blocks.iter().any(|b| b.tags.expiry_mark.is_some()).then_some(0);
        let is_rolled_up = job.blocks.iter().all(|b| b.tags.is_rolled_up);
        let first = job.blocks.iter().filter(|_| is_late).min_by_key(|block| block.rank());
        let rank = first.map_or_else(|| view.tags(job.start), |block| rewritten_tags(view, block));
        let tags = BlockTags { is_rolled_up, expiry_mark, window_start: job.start, ..rank };
        let output = write_raw(output, inputs, OutputSpec { tags, length: job.length }).await?;
        let bytes_out: u64 = output.adds.iter().map(|add| add.size).sum();
        self.replace(claim, &job.blocks, output).await?;
        let elapsed = self.clock.monotonic().saturating_sub(started);
        let samples = job.blocks.iter().map(|b| b.tags.samples).sum();
        let bytes_in = job.blocks.iter().map(|b| b.bytes()).sum();
        self.metrics.record_compaction(job.blocks.len(), samples, bytes_in, bytes_out, elapsed);
        let (tenant, start, hours, blocks) = (view.table.tenant(), job.start, job.length / 3_600_000, job.blocks.len());
        tracing::info!(%tenant, start, hours, blocks, samples, bytes_in, bytes_out, "compacted");
        Ok(())
    }

    /// Whether the blocks of a job are worth their place in the disk cache before a query asks for them.
    fn is_read_soon(&self, job: &CompactionJob) -> bool {
        job.range().end > self.clock.now_ms() - DAY_MS
            && job.blocks.iter().map(|block| block.tags.samples).sum::<u64>() >= Block::MIN_EAGER_SAMPLES
            && job.blocks.iter().map(|block| block.bytes()).sum::<u64>() <= self.config.store.cache_disk_bytes.0 / 4
    }

    async fn split(&self, claim: &Claim, blocks: &[Arc<Block>], cut: u64) -> Result<(), CompactError> {
        let mut output = self.output_of(claim);
        for block in blocks {
            for half in [0..=cut - 1, cut..=u64::MAX] {
                let inputs = self.open(std::slice::from_ref(block)).await?;
                let spec = OutputSpec { tags: rewritten_tags(&claim.view, block), length: period_length(block) };
                output.keys = half;
                output = write_raw(output, inputs, spec).await?;
            }
        }
        self.replace(claim, blocks, output).await?;
        tracing::info!(tenant = %claim.view.table.tenant(), blocks = blocks.len(), "split blocks into parts");
        Ok(())
    }

    async fn replace(&self, claim: &Claim, blocks: &[Arc<Block>], output: Output) -> Result<(), CompactError> {
        let deletes_samples = blocks.iter().any(|block| block.has_pending_deletes());
        let removes = removes(&claim.view.table, blocks, deletes_samples);
        let change = TableChange { adds: output.adds, removes, ..TableChange::default() };
        self.commit(claim, output.started_ms, change).await
    }

    async fn roll_up(&self, claim: &Claim, job: &RollupJob) -> Result<(), CompactError> {
        let (view, mut output, mut change) = (&claim.view, self.output_of(claim), TableChange::default());
        for unit in &job.units {
            let stored = self.open(&unit.stored).await?;
            output = self.write_rollup(view, output, unit, stored).await?;
            change.removes.extend(removes(&view.table, &unit.stored, false));
        }
        for block in &job.covered {
            change.actions.extend(view.table.retag(block, &BlockTags { is_rolled_up: true, ..block.tags.clone() }));
        }
        let bytes: u64 = output.adds.iter().map(|add| add.size).sum();
        change.adds = output.adds;
        self.commit(claim, output.started_ms, change).await?;
        self.metrics.rollups.inc_by(job.units.len() as u64);
        let (tenant, start) = (view.table.tenant(), job.units.first().map_or(0, |unit| unit.start));
        tracing::info!(%tenant, start, periods = job.units.len(), raw_blocks = job.covered.len(), bytes, "rolled up");
        Ok(())
    }
}
