//! The age by which a block expires, and when `retention_rules` remove series from it.
//!
//! *Invariants:* raw blocks and their rollups may span different periods, but lose a series at the same age: that of
//! the newest sample among them. Raw blocks go first, because queries trust their tag that says that a rollup has all
//! their samples. A retention or a rule can therefore be withdrawn at any time.
//!
//! *Not here:* removing whole blocks (`expiry`), the rewrite (`cleanup`).

use super::expiry::{Retention, age_ms};
use super::plan::period_start;
use metrolith_catalog::store::catalog::{Block, TableSnapshot};
use metrolith_catalog::store::layout::{HOURLY, RAW};
use metrolith_model::TimeRange;
use metrolith_model::time::DAY_MS;

/// The longest period. Blocks never wait for those of the next.
const MAX_SPAN_MS: i64 = 28 * DAY_MS;

#[derive(Clone)]
pub(super) struct SeriesExpiry {
    pub retention: Retention,
    /// The times of each run of overlapping rollups and their raw blocks, ascending.
    spans: Vec<TimeRange>,
}

fn is_summarised(block: &Block) -> bool {
    block.is_rollup() || (block.tags.is_rolled_up && block.has_samples())
}

impl SeriesExpiry {
    pub(super) fn new(retention: Retention) -> Self {
        Self { retention, spans: Vec::new() }
    }

    /// Takes the ages from the whole table, of which a job sees only its part.
    pub(super) fn planned_on(&self, table: &TableSnapshot) -> Self {
        let mut spans: Vec<TimeRange> = Vec::new();
        // A block that was merged with late samples has lost its tag, but a rollup still has its other samples.
        let has_rollup =
            |block: &Block| block.has_samples() && table.blocks_in(HOURLY, block.tags.range).next().is_some();
        for range in table
            .blocks()
            .iter()
            .filter(|block| is_summarised(block) || has_rollup(block))
            .map(|block| block.tags.range)
        {
            match spans.last_mut() {
                Some(last) if range.start <= last.end && last.start >= period_start(range.start, MAX_SPAN_MS) => {
                    last.end = last.end.max(range.end);
                }
                _ => spans.push(range),
            }
        }
        Self { retention: self.retention.clone(), spans }
    }

    pub(super) fn age_ms(&self, block: &Block) -> i64 {
        let Retention { limits, now, .. } = &self.retention;
        // Rollups that outlive raw samples span much longer periods, and must not hold those back.
        let waits = block.is_rollup() || (block.has_samples() && !limits.rollups_outlive_raw());
        let span = self.spans[..self.spans.partition_point(|span| span.start <= block.tags.range.start)].last();
        age_ms(block, *now).min(span.filter(|_| waits).map_or(i64::MAX, |span| now.saturating_sub(span.end)))
    }

    /// The expiry mark of a block without its expired series.
    pub(super) fn mark(&self, block: &Block) -> Option<u64> {
        self.retention.limits.expiry_mark(block.is_rollup(), self.age_ms(block)).or(block.tags.expiry_mark)
    }

    pub(super) fn may_expire(&self, table: &TableSnapshot, block: &Block) -> bool {
        let is_done = |raw: &Block| !is_summarised(raw) || self.mark(raw) == raw.tags.expiry_mark;
        match block.is_rollup() {
            true => table.blocks_in(RAW, block.tags.range).all(|raw| is_done(raw)),
            false => self.retention.may_expire(table, block),
        }
    }

    pub(super) fn is_due(&self, table: &TableSnapshot, block: &Block) -> bool {
        self.mark(block) != block.tags.expiry_mark && self.may_expire(table, block)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::*;
    use crate::compact::tests::{compacted_days, table};
    use metrolith_catalog::store::layout::DataFile;
    use metrolith_config::Limits;
    use metrolith_config::value::SettingValue;

    /// A raw block and its rollup, each from day 0 to its last day.
    fn pair([raw_day, rollup_day]: [i64; 2], raw_mark: Option<u64>) -> TableSnapshot {
        let (mut raw, mut rollup) = (compacted_days(0, raw_day, 1, 1), compacted_days(0, rollup_day, 2, 1));
        (raw.tags.is_rolled_up, raw.tags.expiry_mark) = (true, raw_mark);
        rollup.file = DataFile::new(HOURLY, "hours", 0, rollup.file.block);
        table(&[raw, rollup])
    }

    fn on_day(day: i64, limits: &Limits) -> Retention {
        Retention { limits: Arc::new(limits.clone()), now: day * DAY_MS, is_forced: true }
    }

    #[test]
    fn a_series_leaves_raw_blocks_and_then_rollups_at_one_age() {
        let mut limits = Limits::default();
        limits.retention_rules.set("[{match: a, keep: 8d}]").unwrap();
        let done = limits.expiry_mark(false, 9 * DAY_MS);
        for last_days in [[0, 6], [6, 0]] {
            for (day, raw_mark, expected) in [(10, None, ""), (16, None, RAW), (16, done, HOURLY)] {
                let table = pair(last_days, raw_mark);
                let expiry = SeriesExpiry::new(on_day(day, &limits)).planned_on(&table);
                let due = table.blocks().iter().filter(|block| expiry.is_due(&table, block));
                assert_eq!(String::from_iter(due.map(|block| block.resolution.as_str())), expected, "{last_days:?}");
            }
        }
    }

    #[test]
    fn a_whole_rollup_expires_only_with_its_raw_blocks() {
        let limits = Limits { retention: Duration::from_secs(8 * 86_400), ..Limits::default() };
        assert_eq!([10, 16].map(|day| on_day(day, &limits).expired(&pair([6, 0], None)).len()), [0, 2]);
    }

    #[test]
    fn a_whole_raw_block_waits_for_its_rollup_unless_that_is_kept_longer() {
        for (days_1h, is_rolled_up, expected) in [(0, true, [0, 2]), (0, false, [0, 2]), (100, true, [1, 1])] {
            let [retention, retention_1h] = [8, days_1h].map(|days| Duration::from_secs(days * 86_400));
            let limits = Limits { retention, retention_1h, ..Limits::default() };
            let (mut raw, mut rollup) = (compacted_days(0, 0, 1, 1), compacted_days(0, 6, 2, 1));
            raw.tags.is_rolled_up = is_rolled_up;
            rollup.file = DataFile::new(HOURLY, "hours", 0, rollup.file.block);
            let table = table(&[raw, rollup]);
            assert_eq!([10, 16].map(|day| on_day(day, &limits).expired(&table).len()), expected, "{days_1h}");
        }
    }

    #[test]
    fn a_block_that_has_waited_for_its_rollup_is_not_overdue() {
        let limits = Limits { retention: Duration::from_secs(8 * 86_400), ..Limits::default() };
        let table = pair([0, 6], None);
        let end_ms = table.blocks().iter().map(|block| block.tags.range.end).max().unwrap();
        for (late_ms, expected) in [(1, false), (DAY_MS, true)] {
            let retention = Retention { now: end_ms + 8 * DAY_MS + late_ms, ..on_day(0, &limits) };
            assert_eq!(retention.is_any_overdue(&table, table.blocks()), expected);
        }
    }
}
