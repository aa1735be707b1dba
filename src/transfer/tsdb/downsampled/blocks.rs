//! Reads the downsampled blocks of several replicas and resolutions side by side, and builds one rollup per series.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use super::histograms;
use super::window::{self, Values, Window};
use crate::Error;
use crate::tsdb::merge::{merge, trim};
use crate::tsdb::ranges::RangeSet;
use crate::tsdb::{Damage, TsdbBlock};
use metrolith_model::histogram::kept_samples;
use metrolith_model::hours::{self, Summary};
use metrolith_model::time::HOUR_MS;
use metrolith_model::{Columns, Labels, TimeRange, TimeRanges};
use metrolith_storage::block::{RollupSeries, order};

/// The samples of a histogram depend on the windows around theirs.
const CONTEXT_MS: i64 = 3 * HOUR_MS;

pub struct DownsampledBlock {
    pub block: TsdbBlock,
    /// Must divide an hour.
    pub resolution_ms: i64,
    /// The times of which no raw block is left.
    pub wanted: TimeRanges,
}

/// Calls `each` with the rollup of every series in `day`, until it returns `Break`. `blocks` must be sorted from the
/// finest resolution to the coarsest.
pub fn read_rollups(
    blocks: &[DownsampledBlock],
    day: TimeRange,
    each: &mut dyn FnMut(RollupSeries) -> ControlFlow<()>,
) -> Result<Damage, Error> {
    let range = TimeRange::new(day.start.saturating_sub(CONTEXT_MS), day.end.saturating_add(CONTEXT_MS));
    let mut damage = Damage::default();
    let mut cursors: Vec<_> = blocks.iter().map(|b| (b, b.block.series().peekable(), b.block.scan(range))).collect();
    loop {
        let next = cursors.iter_mut().filter_map(|(_, series, _)| Some(series.peek()?[0].labels.clone()));
        let Some(labels) = next.min_by(order::compare) else { return Ok(damage) };
        let mut chosen = BTreeMap::new();
        for (block, series, scan) in &mut cursors {
            for entry in series.next_if(|entries| entries[0].labels == labels).unwrap_or_default() {
                let mut windows = Vec::new();
                scan.for_each_chunk(entry, &mut damage, &mut |encoding, data, deleted| {
                    let decoded = window::decode(encoding, data, labels.metric(), block.resolution_ms)?;
                    windows.extend(decoded.into_iter().filter(|Window { grid, .. }| {
                        range.contains(grid.span.end) && block.wanted.covers(grid.span) && !deleted.overlaps(grid.span)
                    }));
                    Ok(())
                })?;
                choose(&mut chosen, windows);
            }
        }
        let rollup = roll_up(labels, chosen.into_values().flatten().collect(), day);
        if !rollup.hours.is_empty() && each(rollup).is_break() {
            return Ok(damage);
        }
    }
}

/// Replaces the slots in which `windows` have more samples. A difference of one is the jitter of scrapes, and no gap.
fn choose(chosen: &mut BTreeMap<i64, Vec<Window>>, windows: Vec<Window>) {
    let count = |windows: &[Window]| windows.iter().map(|window| u64::from(window.grid.count)).sum::<u64>();
    let mut windows = windows.into_iter().peekable();
    while let Some(slot) = windows.peek().map(|window| window.slot) {
        // A slot has two windows if a chunk ends in it.
        let parts: Vec<Window> = std::iter::from_fn(|| windows.next_if(|window| window.slot == slot)).collect();
        let present: u64 = chosen.range(slot.start..=slot.end).map(|(_, parts)| count(parts)).sum();
        if present == 0 || count(&parts) > present + 1 {
            chosen.extract_if(slot.start..=slot.end, |_, _| true).for_each(drop);
            chosen.insert(slot.start, parts);
        }
    }
}

fn roll_up(labels: Labels, mut windows: Vec<Window>, day: TimeRange) -> RollupSeries {
    windows.dedup_by(|next, kept| {
        // Without its first raw sample, the second window of a slot is assumed to start with the slot.
        next.grid.span.start = next.grid.span.start.max(kept.grid.span.end + 1);
        next.grid.span.is_empty()
    });
    let (mut float_hours, mut float_tails) = (Vec::<Summary>::new(), Columns::default());
    let (mut samples, mut of_histograms) = (Columns::default(), Vec::new());
    for Window { grid, values, .. } in &windows {
        match values {
            Values::Floats(window) if day.contains(grid.span.end) => {
                let (last, summary) = (float_hours.pop(), Summary { first_t: grid.span.start, ..window.summary });
                hours::merge(last.as_slice(), &[summary], &mut float_hours);
                if hours::is_in_tail(grid.span.end) {
                    float_tails.append(&window.tail(*grid));
                }
            }
            Values::Floats(_) => {}
            Values::Histograms(window) => of_histograms.push((*grid, &**window)),
            Values::Raw(raw) => merge(&mut samples, raw),
        }
    }
    merge(&mut samples, &histograms::samples(&of_histograms));
    trim(&mut samples, day, RangeSet::EMPTY);
    let (mut other_hours, mut hours) = (Vec::new(), Vec::new());
    hours::summarise(&samples, &mut other_hours);
    hours::merge(&float_hours, &other_hours, &mut hours);
    let mut tails = kept_samples(&samples, &other_hours);
    merge(&mut tails, &float_tails);
    RollupSeries { labels, tails, hours }
}

/// Converts the first day in `bytes`, taken as the data of an aggregate chunk.
#[cfg(any(test, feature = "testkit"))]
pub(in crate::tsdb) fn convert_arbitrary(bytes: &[u8]) {
    let mut windows = window::decode(window::AGGREGATE_ENCODING, bytes, "a_total", HOUR_MS).unwrap_or_default();
    windows.truncate(24);
    let tails = roll_up(Labels::empty(), windows, TimeRange::all()).tails;
    assert!(tails.timestamps.is_sorted_by(|a, b| a < b), "BUG: estimated timestamps do not ascend");
}
