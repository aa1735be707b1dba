//! Plans rollups: which periods to summarise, and which rollups to merge.
//!
//! *Terms:*
//! - *unit*: the period that one set of rollups covers: a day, or a week or four weeks once merged.
//! - *stale hour*: an hour whose summaries are missing or outdated, and must be computed from raw blocks.
//!
//! *Invariants:* planning is pure. No series has an hour in two rollups, because a job replaces all rollups of its part
//! of a unit. A raw block is marked as rolled up only by a job that summarises its whole range.
//!
//! *Not here:* writing rollups (`rollup`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::parts::{ALL_KEYS, Division, Keys, Part, may_hold};
use super::plan::{Eligibility, fit_one_block, has_enough_new, period_length, period_start};
use super::scope::Scope;
use metrolith_catalog::store::catalog::{Block, TableSnapshot};
use metrolith_catalog::store::layout::{HOURLY, RAW};
use metrolith_model::cold::CollectTree;
use metrolith_model::hours::whole_hours;
use metrolith_model::time::DAY_MS;
use metrolith_model::{TimeRange, TimeRanges};
use metrolith_storage::block::{FileKind, Version};

/// The periods to which rollups are merged, longest first.
const MERGED_LENGTHS_MS: [i64; 2] = [28 * DAY_MS, 7 * DAY_MS];

/// The generation of rollups that were written with the key samples of native histograms.
pub(super) const KEY_SAMPLES_GENERATION: u32 = 1;

/// The times at which `block` is a rollup that lacks key samples, and raw blocks can still supply them.
pub(super) fn missing_key_samples(table: &TableSnapshot, block: &Block) -> Vec<TimeRange> {
    if !block.is_rollup() || block.tags.generation >= KEY_SAMPLES_GENERATION {
        return Vec::new();
    }
    // A raw block that is not rolled up will be summarised anyway.
    let is_source = |raw: &&Arc<Block>| raw.tags.is_rolled_up && raw.file(FileKind::Histograms.as_str()).is_some();
    table.blocks_in(RAW, block.tags.range).filter(is_source).map(|raw| raw.tags.range).collect()
}

pub(super) fn lacks_key_samples(table: &TableSnapshot, block: &Block) -> bool {
    !missing_key_samples(table, block).is_empty()
}

/// Whether a rewrite of `rollup` summarises some hours again from raw blocks.
pub(super) fn needs_raw(table: &TableSnapshot, rollup: &Block) -> bool {
    rollup.has_pending_deletes() || lacks_key_samples(table, rollup)
}

/// A period whose rollups are written anew.
#[derive(Debug, Clone)]
pub(super) struct RollupUnit {
    pub start: i64,
    pub length: i64,
    /// The rollups to replace.
    pub stored: Vec<Arc<Block>>,
    /// The hours to summarise from raw blocks.
    pub stale: TimeRanges,
    /// Whether raw samples win against a summary that counts no more than them.
    pub prefers_raw: bool,
}

/// The work of one commit.
#[derive(Debug, Clone)]
pub(super) struct RollupJob {
    pub units: Vec<RollupUnit>,
    /// The raw blocks to mark as rolled up.
    pub covered: Vec<Arc<Block>>,
}

impl RollupUnit {
    /// The unit that holds `t`, without stale hours.
    pub(super) fn at(table: &TableSnapshot, t: i64) -> Self {
        let holds =
            |block: &Arc<Block>, length| period_start(block.tags.window_start, length) == period_start(t, length);
        let rollups = || table.blocks_in(HOURLY, TimeRange::all());
        let lengths =
            rollups().map(|block| (block, period_length(block))).filter(|(block, length)| holds(block, *length));
        let length = lengths.map(|(_, length)| length).fold(DAY_MS, i64::max);
        let stored = rollups().filter(|block| holds(block, length)).cloned().collect();
        Self { start: period_start(t, length), length, stored, stale: TimeRanges::default(), prefers_raw: false }
    }

    pub(super) fn range(&self) -> TimeRange {
        TimeRange::new(self.start, self.start.saturating_add(self.length - 1))
    }

    /// Sets the unit's stale hours to those that overlap `times`.
    pub(super) fn with_stale(self, times: impl Iterator<Item = TimeRange>) -> Self {
        Self { stale: times.filter_map(|times| whole_hours(times).intersection(self.range())).collect(), ..self }
    }
}

impl RollupJob {
    /// The job for one part of `units`, which span `span`; `None` if no block of `due` is in it.
    fn of_part(units: &[RollupUnit], span: TimeRange, due: &[Arc<Block>], keys: Keys) -> Option<(Scope, Self)> {
        let in_part = |blocks: &[Arc<Block>]| blocks.iter().filter(|b| may_hold(b, &keys)).cloned().collect::<Vec<_>>();
        let covered = Some(in_part(due)).filter(|covered| !covered.is_empty())?;
        let narrow = |unit: &RollupUnit| {
            RollupUnit { stored: in_part(&unit.stored), ..unit.clone() }
                .with_stale(covered.iter().map(|b| b.tags.range))
        };
        let units = units.iter().map(narrow).collect();
        Some((Scope::of_part(span, keys, &covered), Self { units, covered }))
    }
}

/// Plans the rollups for the raw blocks that are not rolled up yet, oldest first. A block's last day must have ended,
/// and no block of its units may have been ingested recently. The jobs may overlap.
pub(super) fn summary_jobs<'a>(
    table: &'a TableSnapshot,
    eligibility: Eligibility,
    division: Division,
    is_readable: &'a dyn Fn(&Block) -> bool,
) -> impl Iterator<Item = (Scope, RollupJob)> {
    // Only ingested blocks have an epoch. A recent compaction does not indicate that more data will arrive.
    let is_quiet = move |block: &Block| block.tags.epoch.is_none() || block.written_ms() <= eligibility.quiet_since_ms;
    let has_ended = move |block: &Block| {
        period_start(block.tags.range.end, DAY_MS).saturating_add(DAY_MS) <= eligibility.ended_by_ms
    };
    let is_due = move |block: &&Arc<Block>| !block.tags.is_rolled_up && has_ended(block) && is_quiet(block);
    let days = |block: &Arc<Block>| [block.tags.range.start, block.tags.range.end].map(|t| period_start(t, DAY_MS));
    let due_days: BTreeSet<[i64; 2]> = table.blocks_in(RAW, TimeRange::all()).filter(is_due).map(days).collect_tree();
    due_days.into_iter().flat_map(move |[first_day, last_day]| {
        let mut units = vec![RollupUnit::at(table, first_day)];
        let mut span = units[0].range();
        while span.end < last_day {
            let next = RollupUnit::at(table, span.end + 1);
            span.end = next.range().end;
            units.push(next);
        }
        let is_ready = |other: &Arc<Block>| is_readable(other) && (other.tags.is_rolled_up || is_quiet(other));
        if !table.blocks_in(RAW, span).chain(table.blocks_in(HOURLY, span)).all(is_ready) {
            return Vec::new();
        }
        let is_inside = |other: &&Arc<Block>| span.intersection(other.tags.range) == Some(other.tags.range);
        let due: Vec<Arc<Block>> = table.blocks_in(RAW, span).filter(is_due).filter(is_inside).cloned().collect();
        let parts = division.divide(Scope { times: span, keys: ALL_KEYS }.blocks(table));
        parts.into_iter().filter_map(|part| RollupJob::of_part(&units, span, &due, part.keys)).collect::<Vec<_>>()
    })
}

/// The merges of rollups that a stage runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MergeSize {
    /// The rollups fit into one block.
    Small,
    /// Any size. A merge may take many minutes, and then gives blocks with consecutive ranges of metrics.
    Any,
}

/// Plans the merges of the periods of at most `longest_ms`: longest first, then oldest first. The jobs may overlap.
///
/// A period is divided into parts like a day, by the series of its fullest day. So a job is at most 28 times as large as
/// the rollup of `compaction.part_series` series, however many of them recur.
pub(super) fn merge_jobs(
    table: &TableSnapshot,
    (ended_by_ms, longest_ms): (i64, i64),
    size: MergeSize,
    division: Division,
    is_readable: &dyn Fn(&Block) -> bool,
) -> Vec<(Scope, RollupJob)> {
    let has_readable_inputs = |rollup: &Arc<Block>| {
        is_readable(rollup)
            && (!needs_raw(table, rollup)
                || table.blocks_in(RAW, whole_hours(rollup.tags.range)).all(|raw| is_readable(raw)))
    };
    let has_size = |blocks: &[Arc<Block>]| match size {
        MergeSize::Small => fit_one_block(blocks, division),
        // Only blocks of version 2 are merged in bounded memory.
        MergeSize::Any => blocks.len() <= division.max_inputs && !blocks.iter().any(|b| b.is_outdated(Version::V2)),
    };
    let mut jobs = Vec::new();
    for length in MERGED_LENGTHS_MS.into_iter().filter(|length| *length <= longest_ms) {
        let mut periods: BTreeMap<i64, Vec<Arc<Block>>> = BTreeMap::new();
        for block in table.blocks_in(HOURLY, TimeRange::all()).filter(|block| period_length(block) <= length) {
            periods.entry(period_start(block.tags.window_start, length)).or_default().push(Arc::clone(block));
        }
        periods.retain(|start, blocks| start.saturating_add(length) <= ended_by_ms && has_several_units(blocks));
        for (start, rollups) in periods {
            let times = TimeRange::new(start, start.saturating_add(length - 1));
            // A job may summarise raw blocks again, so none may lie in two parts.
            for Part { keys, .. } in division.divide(Scope { times, keys: ALL_KEYS }.blocks(table)) {
                let stored: Vec<Arc<Block>> = rollups.iter().filter(|b| may_hold(b, &keys)).cloned().collect();
                let is_due = has_several_units(&stored) && has_enough_new(&stored) && has_size(&stored);
                if is_due && stored.iter().all(has_readable_inputs) {
                    let unit = RollupUnit { start, length, stored, stale: TimeRanges::default(), prefers_raw: false };
                    jobs.push((Scope { times, keys }, RollupJob { units: vec![unit], covered: Vec::new() }));
                }
            }
        }
    }
    jobs
}

fn has_several_units(rollups: &[Arc<Block>]) -> bool {
    rollups.iter().any(|block| block.tags.window_start != rollups[0].tags.window_start)
}
