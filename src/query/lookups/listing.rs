//! Chooses the blocks that together list the series of a time range.
//!
//! A rollup has the series of its raw blocks, each with its first and last time. These tell whether a series has a
//! sample in a range, unless the range lies between the ends of the rollup.
//!
//! *Invariants:* a rollup is read if raw blocks may have lost its series. Otherwise it is read only in place of raw
//! blocks, and gives the same series.
//!
//! *Not here:* searching the blocks (`lookup`).

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::jobs::budget::QueryBudget;
use crate::querier::Querier;
use crate::remote::wire::HeadQuery;
use crate::storage::blocks::lacks_metric;
use crate::storage::rollups::TableBlocks;
use metrolith_catalog::store::catalog::Block;
use metrolith_ingest::compact::times_of;
use metrolith_model::{TimeRange, TimeRanges};

impl Querier {
    /// The blocks to search, among those that overlap the range of `query`.
    pub(crate) fn blocks_with_series(
        &self,
        query: HeadQuery<'_>,
        blocks: TableBlocks,
        budget: &QueryBudget,
    ) -> Vec<Arc<Block>> {
        let limits = self.config.limits_of(query.tenant);
        // `keeps(false)` lists the tenant's retention periods for raw samples, shortest first. Before
        // `complete_from_ms`, some series may have expired from the raw blocks but not from rollups.
        let shortest_keep_ms = limits.keeps(false).into_iter().next().filter(|_| limits.rollups_outlive_raw());
        let complete_from_ms = shortest_keep_ms.map_or(i64::MIN, |keep| budget.now_ms().saturating_sub(keep));
        let TableBlocks { mut raw, rollups, expired, .. } = blocks;
        // These blocks have lost series, possibly under earlier settings.
        let reduced: TimeRanges = raw.iter().filter(|b| b.tags.expiry_mark.is_some()).map(|b| b.tags.range).collect();
        let outlives_raw = |block: &Arc<Block>| {
            block.tags.range.start < complete_from_ms
                || block.tags.expiry_mark.is_some()
                || reduced.overlaps(block.tags.range)
                || expired.is_some_and(|expired| expired.overlaps(&block.tags.range))
        };
        let mut chosen = Vec::new();
        for (period, unit) in units_of(rollups) {
            let is_stand_in = remove_replaced(&mut raw, period, &unit, query.range);
            chosen.extend(unit.into_iter().filter(|block| is_stand_in || outlives_raw(block)));
        }
        chosen.append(&mut raw);
        chosen.retain(|block| !lacks_metric(block, query.matchers));
        chosen
    }
}

/// Groups rollups whose periods overlap. Those of one part of the series may be merged before those of another.
fn units_of(mut rollups: Vec<Arc<Block>>) -> Vec<(TimeRange, Vec<Arc<Block>>)> {
    rollups.sort_by_cached_key(|block| times_of(block).start);
    let mut units: Vec<(TimeRange, Vec<Arc<Block>>)> = Vec::new();
    for block in rollups {
        let times = times_of(&block);
        match units.last_mut().filter(|(period, _)| period.overlaps(&times)) {
            Some((period, unit)) => {
                period.end = period.end.max(times.end);
                unit.push(block);
            }
            None => units.push((times, vec![block])),
        }
    }
    units
}

/// Removes the blocks that the rollups of one period can replace, if that is cheaper. Returns whether it did.
fn remove_replaced(raw: &mut Vec<Arc<Block>>, period: TimeRange, rollups: &[Arc<Block>], range: TimeRange) -> bool {
    let ends_in_range = |block: &Arc<Block>| {
        usize::from(range.contains(block.tags.range.start)) + usize::from(range.contains(block.tags.range.end))
    };
    // A pending delete hides a series only if it covers all its times in a block.
    if rollups.iter().any(|block| ends_in_range(block) == 0 || block.has_pending_deletes()) {
        return false;
    }
    let is_replaced = |block: &Arc<Block>| {
        block.tags.is_rolled_up
            && block.has_samples()
            && period.intersection(block.tags.range) == Some(block.tags.range)
    };
    let mut raw_series: BTreeMap<i64, u64> = BTreeMap::new();
    for block in raw.iter().filter(|block| is_replaced(block)) {
        *raw_series.entry(block.tags.window_start).or_default() += block.series_count();
    }
    // The postings answer for a block that lies in the range. Of any other, the series are read: those of one raw day,
    // or of the whole period, which are many more where series change.
    let series: u64 = rollups.iter().map(|block| block.series_count()).sum();
    let is_inside = rollups.iter().all(|block| ends_in_range(block) == 2);
    let has_few_series = raw_series.values().any(|of_day| series <= 2 * of_day);
    let is_cheaper = raw_series.len() > 1 && (is_inside || has_few_series);
    raw.retain(|block| !(is_cheaper && is_replaced(block)));
    is_cheaper
}
