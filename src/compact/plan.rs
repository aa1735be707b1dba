//! Compaction planning: groups the blocks of each finished period into a job.
//!
//! *Terms:*
//! - *ingested block*: written by a flush or as history, not by a compaction.
//! - *eligible*: a period that has ended and has no recently ingested block (see [`Eligibility`]).
//!
//! *Flow:*
//! 1. Plan days, then shorter periods within the days that have no job.
//! 2. Plan weeks and four-week periods that contain no shorter job.
//!
//! *Invariants:*
//! - Planning is pure: the same snapshot, time and options give the same jobs.
//! - A block is in at most one job.
//! - A period longer than a day is merged only if it fits in one block and at least 1/16 of its samples are outside
//!   its largest block. A few late samples therefore do not cause four weeks to be rewritten.
//!
//! *Not here:* running jobs (`compactor`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub use crate::model::time::DAY_MS;
use crate::model::time::WINDOW_MS;
use crate::model::{BlockName, TimeRange};
use crate::store::catalog::Block;
use crate::store::catalog::BlockTags;
use crate::store::catalog::TableSnapshot;
pub use crate::store::layout::RAW;

/// Recent data is queried most, so it is compacted every 8 h instead of staying in a hundred blocks until midnight.
pub const EIGHT_HOURS_MS: i64 = DAY_MS / 3;

/// Period lengths, each a multiple of the previous one. Longer blocks reduce the per-block cost of long queries. The
/// first length is only for tables whose retention is too short for the others.
const PERIOD_LENGTHS_MS: [i64; 5] = [WINDOW_MS, EIGHT_HOURS_MS, DAY_MS, 7 * DAY_MS, 28 * DAY_MS];

/// An output block ends once it has this many samples, which take about 200 MB.
pub const MAX_BLOCK_SAMPLES: u64 = 1 << 29;

/// Sample limit for a block that spans more than a day. If no series share a timeline, a full scan holds one timestamp
/// per sample in memory, and the block reader refuses to hold more than 2²⁷.
pub const MAX_LONG_SAMPLES: u64 = 1 << 26;

/// Limit on the input bytes for a block that spans more than a day. Native histogram samples are large, and a file
/// stays in memory until it is written.
const MAX_LONG_BYTES: u64 = 512 << 20;

/// Limit on the blocks merged at once, because each stays open with its index and a few thousand series. Above the
/// limit, a period takes several jobs. The jobs merge the ingested blocks in commit order, so that the sample committed
/// first still wins a duplicate timestamp. Only the last job includes compacted blocks, so each is rewritten once.
const MAX_INPUTS: usize = 256;

/// A period longer than a day is rewritten once 1/16 of its samples are outside its largest block.
const MIN_NEW_SAMPLES_DIVISOR: u64 = 16;

/// The cut-off times that decide whether a period may be compacted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Eligibility {
    /// Periods that end after this time are skipped.
    pub ended_by_ms: i64,
    /// Periods with a block ingested after this time are skipped, because more blocks may follow, unless they already
    /// have `MAX_INPUTS` ingested blocks.
    pub quiet_since_ms: i64,
}

impl Eligibility {
    /// Makes every period eligible.
    pub const ALWAYS: Self = Self { ended_by_ms: i64::MAX, quiet_since_ms: i64::MAX };
}

/// Blocks of one period to merge into one block, or into several if they are large.
#[derive(Debug, Clone, PartialEq)]
pub struct CompactionJob {
    /// Start of the period, in milliseconds.
    pub start: i64,
    /// Length of the period, in milliseconds.
    pub length: i64,
    /// The input blocks, at least two.
    pub blocks: Vec<Arc<Block>>,
}

impl CompactionJob {
    pub(super) fn range(&self) -> TimeRange {
        TimeRange::new(self.start, self.start.saturating_add(self.length - 1))
    }

    /// Whether the job's blocks would be merged again with the rest of their day, in a table whose periods are at most
    /// `longest_ms` long.
    pub(super) fn is_interim(&self, longest_ms: i64) -> bool {
        self.length < DAY_MS && DAY_MS <= longest_ms
    }
}

/// Plans the jobs of a table, oldest first. Periods are at most `longest_ms` long, except that 2 h is always allowed.
/// Blocks in `excluded` are skipped.
pub fn jobs(
    table: &TableSnapshot,
    eligibility: Eligibility,
    excluded: &BTreeSet<BlockName>,
    longest_ms: i64,
) -> Vec<CompactionJob> {
    let blocks: Vec<_> =
        table.blocks().iter().filter(|b| b.resolution == RAW && !excluded.contains(&b.name)).cloned().collect();
    let days = if DAY_MS <= longest_ms { jobs_of_length(&blocks, DAY_MS, eligibility) } else { Vec::new() };
    let planned_days: BTreeSet<i64> = days.iter().map(|job| job.start).collect();
    let shortest = if EIGHT_HOURS_MS <= longest_ms { EIGHT_HOURS_MS } else { WINDOW_MS };
    let short_jobs = jobs_of_length(&blocks, shortest, eligibility).into_iter();
    let mut jobs: Vec<CompactionJob> =
        short_jobs.filter(|job| !planned_days.contains(&period_start(job.start, DAY_MS))).chain(days).collect();
    // A long period waits until its shorter periods are compacted, which keeps the number of inputs small.
    for length in PERIOD_LENGTHS_MS.into_iter().filter(|length| *length > DAY_MS && *length <= longest_ms) {
        let with_shorter_job: BTreeSet<i64> = jobs.iter().map(|job| period_start(job.start, length)).collect();
        jobs.extend(
            jobs_of_length(&blocks, length, eligibility)
                .into_iter()
                .filter(|job| !with_shorter_job.contains(&job.start)),
        );
    }
    jobs.sort_by_key(|job| job.start);
    jobs
}

/// Returns a job for each eligible period of `length` that has blocks to merge.
fn jobs_of_length(blocks: &[Arc<Block>], length: i64, eligibility: Eligibility) -> Vec<CompactionJob> {
    let mut periods: BTreeMap<i64, Vec<Arc<Block>>> = BTreeMap::new();
    for block in blocks.iter().filter(|block| period_length(block) <= length) {
        periods.entry(period_start(block.tags.window_start, length)).or_default().push(Arc::clone(block));
    }
    for blocks in periods.values_mut() {
        // Exemplars alone are not worth rewriting the samples of their period.
        if is_fully_compacted(&blocks.iter().filter(|block| block.has_samples()).cloned().collect::<Vec<_>>()) {
            blocks.retain(|block| !block.has_samples());
        }
    }
    let is_eligible = |(start, blocks): &(i64, Vec<Arc<Block>>)| {
        // A recent compaction does not indicate that more data will arrive.
        let ingested = || blocks.iter().filter(|block| is_ingested(block));
        let last_written_ms = ingested().map(|b| b.written_ms()).max().unwrap_or(i64::MIN);
        start.saturating_add(length) <= eligibility.ended_by_ms
            // A sender that is always days late keeps adding blocks, so stop waiting once there are `MAX_INPUTS`.
            && (last_written_ms <= eligibility.quiet_since_ms || ingested().count() >= MAX_INPUTS)
            && !is_fully_compacted(blocks)
            && (length <= DAY_MS || is_worth_merging(blocks))
    };
    let job = |(start, mut blocks): (i64, Vec<Arc<Block>>)| {
        let ingested_count = blocks.iter().filter(|block| is_ingested(block)).count();
        if blocks.len() > MAX_INPUTS && ingested_count > 1 {
            blocks.retain(is_ingested);
            // The rank of an ingested block is its position in commit order.
            blocks.sort_by_key(|block| block.rank());
            blocks.truncate(MAX_INPUTS);
        }
        CompactionJob { start, length, blocks }
    };
    periods.into_iter().filter(is_eligible).map(job).collect()
}

/// Whether a block was written by a shard's flush or as history, rather than by a compaction.
pub(super) fn is_ingested(block: &Arc<Block>) -> bool {
    block.tags.epoch.is_some()
}

/// Length of the shortest period that holds all samples of a block.
pub(super) fn period_length(block: &Block) -> i64 {
    let BlockTags { window_start, range, .. } = &block.tags;
    let holds_block = |length: &i64| range.end < period_start(*window_start, *length).saturating_add(*length);
    PERIOD_LENGTHS_MS.into_iter().find(holds_block).unwrap_or(PERIOD_LENGTHS_MS[PERIOD_LENGTHS_MS.len() - 1])
}

/// Whether merging would gain nothing: there is only one block, or all blocks come from the same compaction.
fn is_fully_compacted(blocks: &[Arc<Block>]) -> bool {
    let compaction = |block: &Arc<Block>| (!is_ingested(block)).then_some(block.tags.sequence);
    blocks.len() < 2
        || (compaction(&blocks[0]).is_some() && blocks.iter().all(|b| compaction(b) == compaction(&blocks[0])))
}

/// Whether the blocks fit into one, and the largest does not already hold nearly all samples.
pub(super) fn is_worth_merging(blocks: &[Arc<Block>]) -> bool {
    let sizes = || blocks.iter().map(|b| b.tags.samples);
    let (total, largest) = (sizes().sum::<u64>(), sizes().max().unwrap_or(0));
    let bytes: u64 = blocks.iter().map(|block| block.bytes()).sum();
    total <= MAX_LONG_SAMPLES && bytes <= MAX_LONG_BYTES && total - largest >= total / MIN_NEW_SAMPLES_DIVISOR
}

pub(super) fn period_start(t: i64, length: i64) -> i64 {
    t.div_euclid(length) * length
}

#[doc(hidden)]
pub use crate::compact::compat::in_plan::*;
