//! Writes rollups: hourly summaries of raw samples, the last five minutes of each hour, and key samples of histograms.
//!
//! *Terms:*
//! - *unit*: the period that one set of rollups covers: a day, or a week or four weeks once merged.
//! - *stale hour*: an hour whose summaries are missing or outdated, and must be computed from raw blocks.
//!
//! *Flow:*
//! 1. Stream the series of a unit's stored rollups, and those of its raw blocks in the stale hours.
//! 2. Summarise the raw samples. The results replace the stored hours, unless raw samples of an hour have expired.
//! 3. Commit the new rollups, remove the old ones and mark the raw blocks as rolled up, all at once.
//!
//! *Invariants:* a stored hour without raw samples is kept, so rollups survive the expiry of raw blocks. Merging
//! rollups only concatenates their hours.
//!
//! *Not here:* choosing the work (`rollup_plan`), reading rollups (`query::storage::rollups`).

#[cfg(test)]
mod tests;

use std::sync::Arc;

use super::compactor::PlanningView;
use super::input::{InputBlock, InputCursor, MergeScope, SeriesPart, hides_anything};
use super::merge::{MergedSeries, SeriesMerger, merge_samples};
use super::output::{Output, OutputSpec};
use super::rollup_plan::{KEY_SAMPLES_GENERATION, RollupUnit, missing_key_samples};
use super::{CompactError, Compactor};
use metrolith_catalog::store::catalog::{Block, BlockTags};
use metrolith_catalog::store::layout::{HOURLY, RAW};
use metrolith_env::work;
use metrolith_model::histogram::kept_samples;
use metrolith_model::hours::{self, Summary};
use metrolith_model::labels::series_hash;
use metrolith_model::spread::add_spreads;
use metrolith_model::{Columns, Labels, TimeRange, TimeRanges};
use metrolith_storage::block::{RollupSeries, SeriesInput, order};

impl Compactor {
    /// Writes new rollups for a unit. It copies the hours from `stored`, the unit's existing rollups, and recomputes
    /// the stale hours from raw blocks. An hour that overlaps a pending delete or lacks key samples is stale too.
    pub(super) async fn write_rollup(
        &self,
        view: &PlanningView,
        mut output: Output,
        unit: &RollupUnit,
        stored: Vec<InputBlock>,
    ) -> Result<Output, CompactError> {
        // A pending delete leaves the summaries valid if it matches none of the rollups' series.
        let hides_anything = hides_anything(&stored).await?;
        let deleted = unit
            .stored
            .iter()
            .flat_map(|block| block.pending_deletes().filter_map(|delete| delete.range.intersection(block.tags.range)));
        let missing: Vec<TimeRange> =
            unit.stored.iter().flat_map(|block| missing_key_samples(&view.table, block)).collect();
        let stale =
            unit.clone().with_stale(unit.stale.iter().chain(deleted.filter(|_| hides_anything)).chain(missing)).stale;
        let raw = view.table.blocks_in(RAW, unit.range()).filter(|block| stale.overlaps(block.tags.range));
        // An import may still be held (`precedence`), so only the job that rolls it up may summarise it.
        let raw = raw.filter(|block| {
            block.tags.is_rolled_up || !block.ranks_after_heads() || unit.stale.overlaps(block.tags.range)
        });
        let raw = self.open(&raw.cloned().collect::<Vec<Arc<Block>>>()).await?;
        let expiry_mark = unit.stored.iter().any(|block| block.tags.expiry_mark.is_some()).then_some(0);
        let spec = OutputSpec {
            tags: BlockTags { expiry_mark, generation: KEY_SAMPLES_GENERATION, ..view.tags(unit.start) },
            length: unit.length,
        };
        let (scope, prefers_raw) = (output.merge_scope(stored.len() + raw.len()), unit.prefers_raw);
        let write = async move {
            let merger = RollupMerger::new(stored, raw, stale, scope, prefers_raw).await?;
            output.write_rollup(merger, &spec).await.map(|()| output)
        };
        work::offload(write).await.map_err(|_| CompactError::Stopping)?
    }
}

impl Output {
    async fn write_rollup(&mut self, mut merger: RollupMerger, spec: &OutputSpec) -> Result<(), CompactError> {
        let mut open_writer = None;
        while let Some(RollupSeries { labels, tails, hours }) = merger.next().await? {
            let hash = series_hash(self.dir.tenant().as_str(), labels.canonical());
            let writer = match &mut open_writer {
                Some(writer) => writer,
                none => none.insert(self.writer(self.options(spec).for_rollup(spec.length))?),
            };
            let input = SeriesInput { labels: &labels, hash, samples: &tails, exemplars: &[] };
            writer.push_with_hours(input, &hours).map_err(CompactError::Write)?;
            if writer.is_full() {
                self.upload(open_writer.take(), HOURLY, spec).await?;
            }
        }
        self.upload(open_writer, HOURLY, spec).await
    }
}

/// Merges stored rollups with summaries of raw samples, in block order.
struct RollupMerger {
    stored: Vec<InputCursor>,
    raw: SeriesMerger,
    next_raw: Option<MergedSeries>,
    stale: TimeRanges,
    prefers_raw: bool,
}

impl RollupMerger {
    async fn new(
        stored: Vec<InputBlock>,
        raw: Vec<InputBlock>,
        stale: TimeRanges,
        scope: MergeScope,
        prefers_raw: bool,
    ) -> Result<Self, CompactError> {
        let span =
            stale.iter().reduce(|first, last| TimeRange::new(first.start, last.end)).unwrap_or(TimeRange::new(0, -1));
        let mut raw = SeriesMerger::within(raw, MergeScope { range: span, ..scope.clone() }).await?;
        let stored = InputCursor::open_all(stored, &scope).await?;
        Ok(Self { stored, next_raw: raw.next().await?, raw, stale, prefers_raw })
    }

    /// The next series that has hours or samples.
    async fn next(&mut self) -> Result<Option<RollupSeries>, CompactError> {
        loop {
            let stored = self.stored.iter().filter_map(|cursor| Some(cursor.peek()?.0));
            let candidates = stored.chain(self.next_raw.iter().map(|series| &series.labels));
            let first = candidates.min_by(|a, b| order::compare(a, b));
            let Some(labels) = first.cloned() else { return Ok(None) };
            let raw = self.next_raw.take_if(|series| series.labels == labels);
            if raw.is_some() {
                self.next_raw = self.raw.next().await?;
            }
            let mut parts = Vec::new();
            for at in 0..self.stored.len() {
                if self.stored[at].peek().is_some_and(|(next, _)| *next == labels) {
                    parts.push(InputCursor::take(&mut self.stored, at).await?);
                }
            }
            let series = self.combine(labels, parts, raw.map(|series| series.samples).unwrap_or_default());
            if !series.hours.is_empty() || !series.tails.is_empty() {
                return Ok(Some(series));
            }
        }
    }

    /// Combines the stored `parts` of a series with its `raw` samples.
    fn combine(&self, labels: Labels, parts: Vec<SeriesPart>, mut raw: Columns) -> RollupSeries {
        let (mut stored, mut tails): (Vec<Summary>, _) = (Vec::new(), Vec::new());
        for part in parts {
            // An imported rollup may lie within another one.
            hours::merge(&part.hours, &std::mem::take(&mut stored), &mut stored);
            // `(0, 0)` is a rank: for a duplicate timestamp, `merge_samples` keeps the sample with the lowest rank.
            tails.push(((0, 0), part.samples));
        }
        if self.stale.iter().count() > 1 {
            let all = std::mem::take(&mut raw);
            raw.append_where(&all, |t| self.stale.contains(t));
        }
        tails.retain(|(_, samples)| !samples.is_empty());
        let mut series = RollupSeries { labels, tails: merge_samples(tails), hours: stored };
        if self.prefers_raw {
            make_way_for(&raw, &mut series);
        }
        updated(series, raw)
    }
}

/// Removes from a rollup the hours of which `raw` has all timestamps, as far as their summaries tell.
fn make_way_for(raw: &Columns, stored: &mut RollupSeries) {
    let has = |t: i64| raw.timestamps.binary_search(&t).is_ok();
    let is_whole = |hour: &Summary| {
        has(hour.first_t) && has(hour.last_t) && hour.rows(&raw.timestamps).len() >= hour.samples() as usize
    };
    stored.hours.retain(|hour| !is_whole(hour));
    let kept: TimeRanges = stored.hours.iter().map(Summary::span).collect();
    let tails = std::mem::take(&mut stored.tails);
    stored.tails.append_where(&tails, |t| kept.contains(t) || !has(t));
}

/// Adds the `raw` samples of some hours to the rollup of a series.
fn updated(stored: RollupSeries, raw: Columns) -> RollupSeries {
    if raw.is_empty() {
        return stored;
    }
    // A raw sample that differs from the stored one was imported after the original had expired, so it loses.
    let merge = |stored: Columns, raw: Columns| match stored.is_empty() {
        true => raw,
        false if raw.is_empty() => stored,
        false => merge_samples(vec![((0, 0), stored), ((1, 0), raw)]),
    };
    // Raw samples may have expired, so an hour's new key samples are chosen among the stored ones too.
    let key_times: TimeRanges = stored.hours.iter().filter(|hour| hour.has_key_samples()).map(Summary::span).collect();
    let (mut key_samples, mut tails) = (Columns::default(), Columns::default());
    key_samples.append_where(&stored.tails, |t| key_times.contains(t));
    tails.append_where(&stored.tails, |t| !key_times.contains(t));
    let samples = merge(key_samples, raw);
    let (mut computed, mut hours) = (Vec::new(), Vec::new());
    hours::summarise(&samples, &mut computed);
    add_spreads(stored.labels.metric(), &samples, &mut computed);
    hours::update(&stored.hours, &computed, &samples, &mut hours);
    RollupSeries { labels: stored.labels, tails: merge(tails, kept_samples(&samples, &hours)), hours }
}
