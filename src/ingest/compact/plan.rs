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
//! *Not here:* dividing a period into parts (`parts`), running jobs (`job`), duplicates in unmerged blocks (`repeats`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::late;
use super::parts::{Division, Keys, Part, SeriesBounds, crosses};
use metrolith_catalog::store::catalog::{Block, BlockTags, TableSnapshot};
pub use metrolith_catalog::store::layout::RAW;
use metrolith_model::cold::{ColdSort, CollectTree};
pub use metrolith_model::time::DAY_MS;
use metrolith_model::time::WINDOW_MS;
use metrolith_model::{BlockName, TimeRange};
use metrolith_storage::block::Version;

/// Recent data is queried most, so it is compacted every 8 h instead of staying in twelve blocks until midnight.
pub const EIGHT_HOURS_MS: i64 = DAY_MS / 3;

/// Period lengths, each a multiple of the previous one. Longer blocks reduce the per-block cost of long queries. The
/// first length is only for tables whose retention is too short for the others.
const PERIOD_LENGTHS_MS: [i64; 5] = [WINDOW_MS, EIGHT_HOURS_MS, DAY_MS, 7 * DAY_MS, 28 * DAY_MS];

/// Sample limit for a merge of more than a day that has a block of version 1 among its inputs.
pub const MAX_LONG_SAMPLES: u64 = 1 << 26;

/// Limit on the input bytes for a block that spans more than a day. Native histogram samples are large, and a file
/// stays in memory until it is written.
const MAX_LONG_BYTES: u64 = 512 << 20;

/// These replace the two limits above for blocks of version 2, which are merged in bounded memory. They keep a job, and
/// the rewrite after a delete, to some minutes.
const MAX_STREAMED_SAMPLES: u64 = 1 << 32;
const MAX_STREAMED_BYTES: u64 = 2 << 30;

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

/// The job of one part of a period.
#[derive(Debug)]
pub(super) struct PartJob {
    pub job: CompactionJob,
    pub keys: Keys,
    /// If set, the job's blocks are not merged but split at this position, so that the part can be halved.
    pub cut: Option<u64>,
    /// Whether the job has only the period's late blocks (`late`).
    pub is_late: bool,
}

/// Plans the jobs of a table, oldest first. Periods are at most `longest_ms` long, except that 2 h is always allowed.
/// Blocks in `excluded` are skipped.
pub fn jobs(
    table: &TableSnapshot,
    eligibility: Eligibility,
    excluded: &BTreeSet<BlockName>,
    longest_ms: i64,
) -> Vec<CompactionJob> {
    part_jobs(table, eligibility, excluded, longest_ms, Division::NONE).into_iter().map(|part| part.job).collect()
}

/// Like [`jobs`], with a job for each part of a period.
pub(super) fn part_jobs(
    table: &TableSnapshot,
    eligibility: Eligibility,
    excluded: &BTreeSet<BlockName>,
    longest_ms: i64,
    division: Division,
) -> Vec<PartJob> {
    let blocks: Vec<_> =
        table.blocks().iter().filter(|b| b.resolution == RAW && !excluded.contains(&b.name)).cloned().collect();
    let of_length = |length| jobs_of_length(&blocks, length, eligibility, division);
    let days = if DAY_MS <= longest_ms { of_length(DAY_MS) } else { Vec::new() };
    let planned_days: BTreeSet<i64> = days.iter().map(|part| part.job.start).collect_tree();
    let mut jobs = of_length(if EIGHT_HOURS_MS <= longest_ms { EIGHT_HOURS_MS } else { WINDOW_MS });
    jobs.retain(|part| !planned_days.contains(&period_start(part.job.start, DAY_MS)));
    jobs.extend(days);
    // A long period waits until its shorter periods are compacted, which keeps the number of inputs small.
    for length in PERIOD_LENGTHS_MS.into_iter().filter(|length| *length > DAY_MS && *length <= longest_ms) {
        let with_shorter_job: BTreeSet<i64> =
            jobs.iter().map(|part| period_start(part.job.start, length)).collect_tree();
        jobs.extend(of_length(length).into_iter().filter(|part| !with_shorter_job.contains(&part.job.start)));
    }
    jobs.cold_sort_by_key(|part| part.job.start);
    jobs
}

/// Returns the jobs of each eligible period of `length` that has blocks to merge.
fn jobs_of_length(blocks: &[Arc<Block>], length: i64, eligibility: Eligibility, division: Division) -> Vec<PartJob> {
    let mut periods: BTreeMap<i64, Vec<Arc<Block>>> = BTreeMap::new();
    for block in blocks.iter().filter(|block| period_length(block) <= length) {
        periods.entry(period_start(block.tags.window_start, length)).or_default().push(Arc::clone(block));
    }
    let mut jobs = Vec::new();
    periods.retain(|start, _| start.saturating_add(length) <= eligibility.ended_by_ms);
    for (start, blocks) in periods {
        let parts = if length <= DAY_MS { division } else { Division::NONE }.divide(blocks);
        for Part { keys, mut blocks, wanted_cut } in parts {
            // Parts that were cut for another number of shards, or by hashes, stay as they are.
            let is_done =
                |blocks: &[Arc<Block>]| is_fully_compacted(blocks) || (wanted_cut.is_some() && are_disjoint(blocks));
            let mut cut = wanted_cut;
            // Exemplars alone are not worth rewriting the samples of their period.
            if is_done(&blocks.iter().filter(|block| block.has_samples()).cloned().collect::<Vec<_>>()) {
                blocks.retain(|block| !block.has_samples());
                cut = None;
            }
            if is_quiet(&blocks, eligibility)
                && !is_done(&blocks)
                && (length <= DAY_MS || (has_enough_new(&blocks) && fit_one_block(&blocks, division)))
            {
                blocks.retain(|block| cut.is_none_or(|cut| crosses(block, cut)));
                let blocks = limit_inputs(blocks, division);
                jobs.push(PartJob { job: CompactionJob { start, length, blocks }, keys, cut, is_late: false });
                continue;
            }
            let blocks = limit_inputs(late::inputs(blocks, length), division);
            if !blocks.is_empty() && fit_one_block(&blocks, division) {
                jobs.push(PartJob { job: CompactionJob { start, length, blocks }, keys, cut: None, is_late: true });
            }
        }
    }
    jobs
}

/// Whether the wait for further blocks is over.
fn is_quiet(blocks: &[Arc<Block>], eligibility: Eligibility) -> bool {
    // A recent compaction does not indicate that more data will arrive.
    let ingested = || blocks.iter().filter(|block| is_ingested(block));
    // A sender that is always days late keeps adding blocks, so stop waiting once there are `MAX_INPUTS`.
    ingested().all(|block| block.written_ms() <= eligibility.quiet_since_ms) || ingested().count() >= MAX_INPUTS
}

pub(super) fn limit_inputs(mut blocks: Vec<Arc<Block>>, division: Division) -> Vec<Arc<Block>> {
    let max_inputs = division.max_inputs.clamp(2, MAX_INPUTS);
    if blocks.len() > max_inputs && blocks.iter().filter(|block| is_ingested(block)).count() > 1 {
        blocks.retain(is_ingested);
        // The rank of an ingested block is its position in commit order.
        blocks.cold_sort_by_key(|block| block.rank());
        blocks.truncate(max_inputs);
    }
    blocks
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

/// Whether two blocks come from one compaction. Jobs of different periods may have the same sequence number.
pub(super) fn are_siblings(a: &Arc<Block>, b: &Arc<Block>) -> bool {
    let origin = |block: &Block| (block.tags.window_start, block.tags.sequence);
    Arc::ptr_eq(a, b) || (!is_ingested(a) && !is_ingested(b) && origin(a) == origin(b))
}

/// Whether merging would gain nothing: there is only one block, or all blocks come from the same compaction.
fn is_fully_compacted(blocks: &[Arc<Block>]) -> bool {
    blocks.iter().all(|block| are_siblings(block, &blocks[0]))
}

/// Whether no two blocks can have samples of one series, other than those of one compaction.
fn are_disjoint(blocks: &[Arc<Block>]) -> bool {
    let bounds = Vec::from_iter(blocks.iter().map(|block| (block, SeriesBounds::of(block))));
    let mut pairs = bounds.iter().enumerate().flat_map(|(at, a)| bounds[..at].iter().map(move |b| (a, b)));
    pairs.all(|((a, of_a), (b, of_b))| are_siblings(a, b) || !of_a.overlap(of_b))
}

/// Whether the largest block with its siblings does not already hold nearly all samples.
pub(super) fn has_enough_new(blocks: &[Arc<Block>]) -> bool {
    let Some(largest) = blocks.iter().max_by_key(|block| block.tags.samples) else { return false };
    let samples: u64 = blocks.iter().map(|block| block.tags.samples).sum();
    let new_samples: u64 = blocks.iter().filter(|b| !are_siblings(b, largest)).map(|b| b.tags.samples).sum();
    new_samples >= samples / MIN_NEW_SAMPLES_DIVISOR
}

/// Whether the blocks fit into one, even if they share no series. Short queries read raw blocks, and would have to
/// search all those series.
pub(super) fn fit_one_block(blocks: &[Arc<Block>], division: Division) -> bool {
    let sum = |size: fn(&Block) -> u64| blocks.iter().map(|block| size(block)).sum::<u64>();
    // Older blocks wait for their rewrite, or the first pass after an upgrade would merge all history.
    let (max_samples, max_bytes) = match blocks.iter().any(|block| block.is_outdated(Version::V2)) {
        true => (MAX_LONG_SAMPLES, MAX_LONG_BYTES),
        false => (MAX_STREAMED_SAMPLES, MAX_STREAMED_BYTES),
    };
    sum(|block| block.tags.samples) <= max_samples
        && sum(Block::bytes) <= max_bytes
        && sum(Block::series_count) <= division.max_series
}

pub(super) fn period_start(t: i64, length: i64) -> i64 {
    t.div_euclid(length) * length
}
