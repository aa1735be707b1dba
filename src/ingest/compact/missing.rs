//! Writes what some blocks have and a tenant lacks as new blocks.
//!
//! *Terms:* a *source* is a block whose samples are to come back. A *mask* is a block of the table at the same time.
//!
//! *Invariants:*
//! - No timestamp of a series is written that a mask or a head has. Of two sources, the earlier in the list wins.
//! - A summary cannot take samples in its middle, so an hour of a rollup is written whole or not at all.
//! - Series are streamed, in the memory of one compaction job.
//!
//! *Not here:* choosing the sources, and committing (`recovery::refill`).

use std::sync::Arc;

use super::compactor::PlanningView;
use super::disputes::Disputes;
use super::input::{InputCursor, MergeScope, SeriesPart};
use super::merge::merge_samples;
use super::output::{Output, OutputSpec};
use super::parts::{keys_of, may_hold};
use super::plan::period_length;
use super::scope::{hull, times_of};
use super::{CompactError, Compactor};
use crate::Ingest;
use crate::backfill::oldest_in_heads;
use metrolith_catalog::meta::editor::to_error;
use metrolith_catalog::store::catalog::{AddFile, Block, BlockTags, Delete, TableSnapshot};
use metrolith_catalog::store::layout::{HOURLY, RAW};
use metrolith_config::Limits;
use metrolith_env::work;
use metrolith_model::hours::{self, Summary, whole_hours};
use metrolith_model::matcher::all_match;
use metrolith_model::time::DAY_MS;
use metrolith_model::{Batch, Columns, Labels, SampleRow, TenantId, TimeRange, TimeRanges};
use metrolith_storage::block::{SeriesInput, order};

/// The heads are asked once the series that wait for it take this much memory.
const BATCH_BYTES: usize = 4 << 20;
const SERIES_PER_REPORT: u64 = 256;

/// Gets the share of a comparison that is done.
pub type Report = Arc<dyn Fn(f64) + Send + Sync>;

/// Sources of one resolution and period, and the table to compare them with.
pub struct Comparison<'a> {
    pub sources: &'a [Arc<Block>],
    /// Only what all of these deletes cover is wanted.
    pub within: &'a [Arc<Delete>],
    pub table: Arc<TableSnapshot>,
    /// The times of the heads, read before `table`.
    pub unflushed: TimeRanges,
    /// The id and the sequence number of the import after which the new blocks are named.
    pub import: (&'static str, u64),
    pub report: Report,
}

/// Blocks that are uploaded, but have no rank yet.
#[derive(Default)]
pub struct Missing {
    pub adds: Vec<AddFile>,
    /// Hours without raw samples that are left out because the tenant has a part of them.
    pub partial_hours: u64,
    pub disputes: Disputes,
}

impl Compactor {
    /// Divides sources into few groups that one [`Comparison`] can take, because each reads the table's whole period.
    /// The period of a group is that of its first source. Sources that overlap keep their order.
    pub fn comparable(&self, sources: &[Arc<Block>]) -> Vec<Vec<Arc<Block>>> {
        let max_sources = (self.division().max_inputs / 2).clamp(1, 128);
        let mut groups: Vec<(TimeRange, Vec<Arc<Block>>)> = Vec::new();
        for block in sources {
            let times = times_of(block);
            let fits = |at: &usize| {
                let (period, group) = &groups[*at];
                let is_in_day = hull(*period, times) == *period && period_length(&group[0]) <= DAY_MS;
                (*period == times || is_in_day)
                    && group.len() < max_sources
                    && group[0].is_rollup() == block.is_rollup()
            };
            let place = groups.iter().rposition(|(period, _)| period.overlaps(&times)).filter(fits);
            match place {
                Some(at) => groups[at].1.push(Arc::clone(block)),
                None => groups.push((times, vec![Arc::clone(block)])),
            }
        }
        groups.into_iter().map(|(_, group)| group).collect()
    }

    #[metrolith_macros::boxed]
    pub async fn write_missing(
        &self,
        ingest: &Arc<Ingest>,
        comparison: Comparison<'_>,
    ) -> Result<Missing, CompactError> {
        let (Some(first), Some(range)) = (comparison.sources.first(), comparison.range()) else {
            return Ok(Missing::default());
        };
        let blocks = [comparison.sources, &comparison.masks(range, first.is_rollup())[..]].concat();
        let Comparison { sources, within, table, unflushed, import: (id, sequence), report } = comparison;
        let mut inputs = self.open(&blocks).await?;
        for delete in within {
            for input in &mut inputs {
                let delete = Arc::clone(delete);
                let is_other = move |labels: &Labels| !delete.matchers.iter().any(|m| all_match(m, labels.canonical()));
                input.reader = input.reader.hiding_series(Arc::new(is_other));
            }
        }
        let tags = BlockTags {
            // Tells queries that raw samples are missing.
            expiry_mark: sources.iter().any(|b| b.is_rollup() || b.tags.expiry_mark.is_some()).then_some(0),
            generation: sources.iter().filter(|b| b.is_rollup()).map(|b| b.tags.generation).min().unwrap_or(0),
            ..BlockTags::new(range, times_of(first).start, sequence)
        };
        let spec = OutputSpec { tags, length: period_length(first) };
        let mut difference = Difference {
            sources: Vec::new(),
            masks: Vec::new(),
            is_rollup: first.is_rollup(),
            ingest: Arc::clone(ingest),
            tenant: table.tenant().clone(),
            limits: self.config.limits_of(table.tenant()),
            unflushed,
            now: self.clock.now_ms(),
            partial_hours: 0,
            disputes: Disputes::default(),
            compared: 0,
            report,
        };
        let mut output = self.output(&PlanningView { table, sequence });
        output.import_id = Some(id);
        let scope = MergeScope { range, ..output.merge_scope(inputs.len()) };
        let masks = inputs.split_off(sources.len());
        let write = async move {
            difference.sources = InputCursor::open_all(inputs, &scope).await?;
            difference.masks = InputCursor::open_all(masks, &scope).await?;
            difference.write(output, &spec).await
        };
        work::offload(write).await.map_err(|_| CompactError::Stopping)?
    }
}

impl Comparison<'_> {
    /// The times to compare. A delete takes whole hours from a rollup.
    fn range(&self) -> Option<TimeRange> {
        let all = self.sources.iter().map(|block| block.tags.range).reduce(hull)?;
        let is_rollup = self.sources.iter().any(|block| block.is_rollup());
        let widen = |range: TimeRange| if is_rollup { whole_hours(range) } else { range };
        self.within.iter().try_fold(widen(all), |range, delete| range.intersection(delete.range).map(widen))
    }

    fn masks(&self, range: TimeRange, with_rollups: bool) -> Vec<Arc<Block>> {
        let keys = self.sources.iter().map(|block| keys_of(block));
        let keys = keys.reduce(|a, b| *a.start().min(b.start())..=*a.end().max(b.end()));
        let blocks =
            self.table.blocks_in(RAW, range).chain(self.table.blocks_in(HOURLY, range).filter(|_| with_rollups));
        blocks.filter(|block| keys.as_ref().is_some_and(|keys| may_hold(block, keys))).cloned().collect()
    }
}

struct Series {
    labels: Labels,
    hash: u64,
    part: SeriesPart,
}

/// The series of the sources in block order, without what the tenant has.
struct Difference {
    sources: Vec<InputCursor>,
    masks: Vec<InputCursor>,
    is_rollup: bool,
    ingest: Arc<Ingest>,
    tenant: TenantId,
    limits: Arc<Limits>,
    unflushed: TimeRanges,
    now: i64,
    partial_hours: u64,
    disputes: Disputes,
    /// The number of series so far.
    compared: u64,
    report: Report,
}

impl Difference {
    async fn write(mut self, mut output: Output, spec: &OutputSpec) -> Result<Missing, CompactError> {
        let (mut open_writer, resolution) = (None, if self.is_rollup { HOURLY } else { RAW });
        while let Some(batch) = self.next_batch().await? {
            for Series { labels, hash, part } in batch {
                let writer = match &mut open_writer {
                    Some(writer) => writer,
                    none => {
                        let options = output.options(spec);
                        none.insert(output.writer(if self.is_rollup {
                            options.for_rollup(spec.length)
                        } else {
                            options
                        })?)
                    }
                };
                let input = SeriesInput { labels: &labels, hash, samples: &part.samples, exemplars: &part.exemplars };
                writer.push_with_hours(input, &part.hours).map_err(CompactError::Write)?;
                if writer.is_full() {
                    output.upload(open_writer.take(), resolution, spec).await?;
                }
            }
        }
        output.upload(open_writer, resolution, spec).await?;
        Ok(Missing { adds: output.adds, partial_hours: self.partial_hours, disputes: self.disputes })
    }

    async fn next_batch(&mut self) -> Result<Option<Vec<Series>>, CompactError> {
        let (mut batch, mut bytes, mut asked) = (Vec::new(), 0, Batch::default());
        while bytes < BATCH_BYTES
            && let Some(series) = self.next().await?
        {
            let (part, begin) = (&series.part, asked.row_counts());
            bytes += size_of::<Series>() + series.labels.heap_bytes() + part.samples.heap_bytes();
            bytes += size_of_val(&*part.hours) + size_of_val(&*part.exemplars);
            let unflushed = part.samples.timestamps.iter().filter(|t| self.unflushed.contains(**t));
            asked.samples.extend(unflushed.map(|t| SampleRow { t: *t, v: 0.0, start: 0 }));
            asked.push_series(series.labels.canonical(), series.hash, begin);
            batch.push(series);
        }
        let stored = self.ingest.read_stored_values(&self.tenant, &asked, 0, std::time::Duration::MAX).await;
        let stored = stored.map_err(|e| CompactError::Meta(to_error(e)))?;
        for series in &mut batch {
            if let Some(found) = stored.0.get(&series.hash) {
                self.disputes.note(&series.part.samples, found);
                series.part.retain_samples(|t| found.timestamps.binary_search(&t).is_err());
            }
        }
        batch.retain(|series| !series.part.is_empty());
        Ok((bytes > 0).then_some(batch))
    }

    fn peek(&self) -> Option<(Labels, u64)> {
        let first = self.sources.iter().filter_map(InputCursor::peek).min_by(|a, b| order::compare(a.0, b.0));
        first.map(|(labels, hash)| (labels.clone(), hash))
    }

    /// The next series of which the masks lack anything.
    async fn next(&mut self) -> Result<Option<Series>, CompactError> {
        while let Some((labels, hash)) = self.peek() {
            self.compared += 1;
            if self.compared.is_multiple_of(SERIES_PER_REPORT) {
                (self.report)(InputCursor::share_passed(&self.sources));
            }
            let mut part = take(&mut self.sources, &labels, &mut self.disputes).await?;
            if part.is_empty() {
                continue;
            }
            let stored = take(&mut self.masks, &labels, &mut self.disputes).await?;
            self.disputes.note(&part.samples, &stored.samples);
            if self.is_rollup {
                self.retain_missing_hours(&labels, &mut part, &stored);
            }
            if !stored.samples.is_empty() {
                part.retain_samples(|t| stored.samples.timestamps.binary_search(&t).is_err());
            }
            part.exemplars.retain(|new| stored.exemplars.binary_search_by_key(&new.t, |old| old.t).is_err());
            if !part.is_empty() {
                return Ok(Some(Series { labels, hash, part }));
            }
        }
        Ok(None)
    }

    fn retain_missing_hours(&mut self, labels: &Labels, part: &mut SeriesPart, stored: &SeriesPart) {
        let has_raw = |t: i64| !self.limits.is_expired(labels, false, self.now.saturating_sub(t));
        // A rollup would outrank a write in flight. The raw samples bring such an hour back instead.
        let is_open = |t: i64| (t >= oldest_in_heads(self.now) || self.unflushed.contains(t)) && has_raw(t);
        let (mut skipped, mut partial_hours) = (Vec::new(), 0);
        part.hours.retain(|hour| {
            let (span, whole) = (hour.span(), whole_hours(hour.span()));
            let taken = stored.span_in(whole).and_then(|taken| taken.intersection(span));
            partial_hours += u64::from(taken.is_some_and(|taken| taken != span) && !has_raw(span.start));
            let is_missing = taken.is_none() && !is_open(whole.end);
            skipped.extend((!is_missing).then_some(whole));
            is_missing
        });
        let skipped = TimeRanges::from_iter(skipped);
        part.retain_samples(|t| !skipped.contains(t) && !is_open(t));
        self.partial_hours += partial_hours;
    }
}

/// Moves the cursors past a series, and merges what they have of it.
async fn take(
    cursors: &mut [InputCursor],
    labels: &Labels,
    disputes: &mut Disputes,
) -> Result<SeriesPart, CompactError> {
    let (mut all, mut samples) = (SeriesPart::default(), Vec::<((u64, u64), Columns)>::new());
    for at in 0..cursors.len() {
        while cursors[at].peek().is_some_and(|(next, _)| order::compare(next, labels).is_lt()) {
            InputCursor::take(cursors, at).await?;
        }
        if cursors[at].peek().is_some_and(|(next, _)| next == labels) {
            let part = InputCursor::take(cursors, at).await?;
            hours::merge(&part.hours, &std::mem::take(&mut all.hours), &mut all.hours);
            all.exemplars.extend(part.exemplars);
            samples.iter().for_each(|(_, earlier)| disputes.note(earlier, &part.samples));
            samples.push(((0, at as u64), part.samples));
        }
    }
    all.exemplars.sort_by(|a, b| (a.t, &a.labels).cmp(&(b.t, &b.labels)));
    all.exemplars.dedup();
    samples.retain(|(_, samples)| !samples.is_empty());
    Ok(SeriesPart { samples: merge_samples(samples), ..all })
}

impl SeriesPart {
    fn is_empty(&self) -> bool {
        self.samples.is_empty() && self.hours.is_empty() && self.exemplars.is_empty()
    }

    fn retain_samples(&mut self, keep: impl Fn(i64) -> bool) {
        let all = std::mem::take(&mut self.samples);
        self.samples.append_where(&all, keep);
    }

    /// From the first to the last sample in `hour`, be it stored or summarised.
    fn span_in(&self, hour: TimeRange) -> Option<TimeRange> {
        let times = &self.samples.timestamps;
        let times = &times[times.partition_point(|t| *t < hour.start)..times.partition_point(|t| *t <= hour.end)];
        let samples = times.first().zip(times.last()).map(|(first, last)| TimeRange::new(*first, *last));
        let summaries = &self.hours[self.hours.partition_point(|summary| summary.last_t < hour.start)..];
        summaries.iter().map(Summary::span).take_while(|span| span.end <= hour.end).chain(samples).reduce(hull)
    }
}
