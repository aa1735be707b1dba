//! Plans rollups: which periods to summarise, and which rollups to merge.
//!
//! *Terms:*
//! - *unit*: the period that one set of rollups covers: a day, or a week or four weeks once merged.
//! - *stale hour*: an hour whose summaries are missing or outdated, and must be computed from raw blocks.
//!
//! *Invariants:* planning is pure. Units never overlap, because a job replaces all rollups of a unit. A raw block is
//! marked as rolled up only by a job that summarises its whole range.
//!
//! *Not here:* writing rollups (`rollup`).

use std::collections::BTreeMap;
use std::sync::Arc;

use super::plan::{Eligibility, is_worth_merging, period_length, period_start};
use crate::model::hours::whole_hours;
use crate::model::time::DAY_MS;
use crate::model::{TimeRange, TimeRanges};
use crate::store::catalog::{Block, TableSnapshot};
use crate::store::layout::{HOURLY, RAW};

/// The periods to which rollups are merged, longest first.
const MERGED_LENGTHS_MS: [i64; 2] = [28 * DAY_MS, 7 * DAY_MS];

/// A period whose rollups are written anew.
#[derive(Debug, Clone)]
pub(super) struct RollupUnit {
    pub start: i64,
    pub length: i64,
    /// The rollups to replace.
    pub stored: Vec<Arc<Block>>,
    /// The hours to summarise from raw blocks.
    pub stale: TimeRanges,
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
        Self { start: period_start(t, length), length, stored, stale: TimeRanges::default() }
    }

    pub(super) fn range(&self) -> TimeRange {
        TimeRange::new(self.start, self.start.saturating_add(self.length - 1))
    }

    /// Sets the unit's stale hours to those that overlap `times`.
    pub(super) fn with_stale(self, times: impl Iterator<Item = TimeRange>) -> Self {
        Self { stale: times.filter_map(|times| whole_hours(times).intersection(self.range())).collect(), ..self }
    }
}

/// Plans the rollups for the oldest raw block that is not rolled up yet. The block's last day must have ended, and no
/// block of its units may have been ingested recently.
pub(super) fn summary_job(
    table: &TableSnapshot,
    eligibility: Eligibility,
    is_readable: &dyn Fn(&Block) -> bool,
) -> Option<RollupJob> {
    // Only ingested blocks have an epoch. A recent compaction does not indicate that more data will arrive.
    let is_quiet = |block: &Block| block.tags.epoch.is_none() || block.written_ms() <= eligibility.quiet_since_ms;
    let has_ended =
        |block: &Block| period_start(block.tags.range.end, DAY_MS).saturating_add(DAY_MS) <= eligibility.ended_by_ms;
    let is_due = |block: &&Arc<Block>| !block.tags.is_rolled_up && has_ended(block) && is_quiet(block);
    table.blocks_in(RAW, TimeRange::all()).filter(is_due).find_map(|block| {
        let mut units = vec![RollupUnit::at(table, block.tags.range.start)];
        while let Some(end) = units.last().map(|unit| unit.range().end).filter(|end| *end < block.tags.range.end) {
            units.push(RollupUnit::at(table, end + 1));
        }
        let span = TimeRange::new(units.first()?.start, units.last()?.range().end);
        let is_ready = |other: &Arc<Block>| is_readable(other) && (other.tags.is_rolled_up || is_quiet(other));
        if !table.blocks_in(RAW, span).chain(table.blocks_in(HOURLY, span)).all(is_ready) {
            return None;
        }
        let is_inside = |other: &&Arc<Block>| span.intersection(other.tags.range) == Some(other.tags.range);
        let covered: Vec<Arc<Block>> = table.blocks_in(RAW, span).filter(is_due).filter(is_inside).cloned().collect();
        let units = units.into_iter().map(|unit| unit.with_stale(covered.iter().map(|block| block.tags.range)));
        Some(RollupJob { units: units.collect(), covered })
    })
}

/// Plans the merge of the oldest period of at most `longest_ms` whose rollups fit into one block.
pub(super) fn merge_job(
    table: &TableSnapshot,
    (ended_by_ms, longest_ms): (i64, i64),
    is_readable: &dyn Fn(&Block) -> bool,
) -> Option<RollupJob> {
    MERGED_LENGTHS_MS.into_iter().filter(|length| *length <= longest_ms).find_map(|length| {
        let mut periods: BTreeMap<i64, Vec<Arc<Block>>> = BTreeMap::new();
        for block in table.blocks_in(HOURLY, TimeRange::all()).filter(|block| period_length(block) <= length) {
            periods.entry(period_start(block.tags.window_start, length)).or_default().push(Arc::clone(block));
        }
        // The hours that a pending delete touches are summarised again from raw blocks.
        let has_readable_inputs = |rollup: &Arc<Block>| {
            is_readable(rollup)
                && (!rollup.has_pending_deletes()
                    || table.blocks_in(RAW, whole_hours(rollup.tags.range)).all(|raw| is_readable(raw)))
        };
        let (start, stored) = periods.into_iter().find(|(start, blocks)| {
            start.saturating_add(length) <= ended_by_ms
                && blocks.iter().any(|block| block.tags.window_start != blocks[0].tags.window_start)
                && blocks.iter().all(has_readable_inputs)
                && is_worth_merging(blocks)
        })?;
        let unit = RollupUnit { start, length, stored, stale: TimeRanges::default() };
        Some(RollupJob { units: vec![unit], covered: Vec::new() })
    })
}
