//! Keeps the series of a repeated selector in the encoding of heads, so that flushed time costs what heads cost.
//!
//! *Terms:* the *span* of an entry is the range of its selector, widened to round times so that a range that moves
//! with the clock finds it again.
//!
//! *Invariants:* a select gives the same samples and order with an entry as without.
//!
//! *Not here:* when an entry is built (`query::cache::repeated`), reading the blocks (`storage::scan`).

use std::ops::Range;
use std::sync::Arc;

use futures::FutureExt;
use hashbrown::HashMap;

use super::repeated::key_of;
use crate::jobs::budget::QueryBudget;
use crate::jobs::charge::allowance;
use crate::storage::gather::{HeadSampleCursor, SERIES_BYTES, of_head, sorted};
use crate::storage::merge::{SampleRun, merge};
use crate::storage::rollups::{BlockSelector, ReadMode, TableBlocks};
use crate::storage::scan::{Found, Heads, Scan, not_small};
use crate::storage::select::SeriesOrder;
use metrolith_catalog::store::catalog::Block;
use metrolith_model::chunk::{self, Chunk, ChunkCursor};
use metrolith_model::error::Error;
use metrolith_model::labels::SeriesHasher;
use metrolith_model::time::{DAY_MS, HOUR_MS, WINDOW_MS};
use metrolith_model::{Columns, Labels, SampleSelection, TenantId, TimeRange};
use metrolith_promql::batches::Delivery;
use metrolith_promql::source::{SampleCursor, SelectedSeries};
use metrolith_storage::block::Piece;
use metrolith_storage::head::HeadSeries;

/// Longer ranges read compacted blocks, and often only a part of their samples.
const MAX_RANGE_MS: i64 = 2 * DAY_MS;

/// The spans and chunks of ranges under an hour end at multiples of this, and the others with their windows.
const SHORT_CHUNK_MS: i64 = HOUR_MS / 2;

/// The series of a selector in some blocks.
#[derive(Default)]
struct FlushedSelection {
    /// In label order.
    series: Vec<FlushedSeries>,
    /// The chunks of all series, those of each in time order.
    chunks: Vec<Chunk>,
    /// Indexes into `series`. Of two series with one hash, only one is found here.
    by_hash: HashMap<u64, usize>,
    bytes: usize,
}

struct FlushedSeries {
    labels: Labels,
    /// The position in block order.
    place: u32,
    chunks: Range<usize>,
    /// The last sample, if it is a plain float. Rules mostly read no other.
    last: Option<(i64, f64)>,
}

impl Piece for FlushedSelection {
    fn heap_bytes(&self) -> usize {
        self.bytes
    }
}

impl BlockSelector<'_> {
    /// Selects from the cache and from `heads`, which it then takes. `None` if the blocks have to be scanned.
    /// Refuses an entry of more than `max_series`.
    pub(crate) async fn select_cached(
        &self,
        tenant: &TenantId,
        heads: &mut Heads,
        mode: ReadMode,
        max_series: u64,
    ) -> Result<Option<Vec<SelectedSeries>>, Error> {
        let (range, blocks) = (self.selection.range, &self.blocks.raw);
        let Some(key) = self.is_cacheable(heads, mode).then(|| key_of(blocks, &self.matchers)).flatten() else {
            return Ok(None);
        };
        let chunk_ms = if range.end - range.start < HOUR_MS { SHORT_CHUNK_MS } else { WINDOW_MS };
        let span = span_of(range, chunk_ms, blocks);
        let mut key = key.with_numbers([span.start, span.end, chunk_ms]);
        if let Some(subset) = self.subset() {
            key = key.with_text(&format!("{subset:?}"));
        }
        let build = |budget| self.read_flushed(tenant, span, chunk_ms, budget).boxed();
        let Some(flushed) = self.readers.repeated::<FlushedSelection>(key, self.budget, build).await else {
            return Ok(None);
        };
        if flushed.series.len() as u64 > max_series {
            return Err(not_small());
        }
        // A scan can read in batches what does not fit at once.
        let bytes = (flushed.bytes + flushed.series.len() * SERIES_BYTES) as u64;
        if flushed.by_hash.len() < flushed.series.len() || bytes > allowance(self.budget, 0) / 2 {
            return Ok(None);
        }
        self.budget.charge(bytes)?;
        let series = flushed.with_heads(std::mem::take(heads), self.selection, self.order)?;
        self.budget.check_series(series.len() as u64)?;
        Ok(Some(series))
    }

    /// Whether the select reads all of its raw blocks and nothing else, and their samples win over those of `heads`.
    fn is_cacheable(&self, heads: &Heads, mode: ReadMode) -> bool {
        let (range, epoch) = (self.selection.range, heads.first().map_or(u64::MAX, |(epoch, _)| *epoch));
        matches!(mode, ReadMode::Raw | ReadMode::Samples)
            && (0..=MAX_RANGE_MS).contains(&range.end.saturating_sub(range.start))
            && !self.blocks.needs_rollups()
            && self.trace.is_none()
            && self.part.is_none()
            && self.local.is_some_and(|local| local.label_cache.is_some() && local.missing_data.is_none())
            && heads.iter().all(|(other, _)| *other == epoch)
            && (heads.iter().all(|(_, series)| series.is_empty())
                || self.blocks.raw.iter().all(|block| block.rank() < (epoch, Block::HEAD_SEQUENCE)))
    }

    /// Builds an entry; `None` if it is too large, or chunks cannot hold it.
    async fn read_flushed(
        &self,
        tenant: &TenantId,
        span: TimeRange,
        chunk_ms: i64,
        budget: QueryBudget,
    ) -> Result<Option<FlushedSelection>, Error> {
        let selector = BlockSelector {
            budget: &budget,
            matchers: self.matchers.clone(),
            selection: span.into(),
            blocks: TableBlocks { raw: self.blocks.raw.clone(), ..TableBlocks::default() },
            retention: None,
            trace: None,
            order: SeriesOrder::Labels,
            part: None,
            ..*self
        };
        match Scan::select(selector, Heads::new(), ReadMode::Raw, Delivery::Whole).await? {
            Found::Whole(set) => FlushedSelection::new(
                set.series,
                chunk_ms,
                &SeriesHasher::new(tenant.as_str()),
                self.readers.max_entry_bytes(),
            ),
            Found::Batches(_) => Ok(None),
        }
    }
}

/// Widens `range` to multiples of `chunk_ms`, but not beyond the blocks: its end is mostly in the heads.
fn span_of(range: TimeRange, chunk_ms: i64, blocks: &[Arc<Block>]) -> TimeRange {
    let floor = |t: i64| t.saturating_sub(t.rem_euclid(chunk_ms));
    let first = blocks.iter().map(|block| block.tags.range.start).min().unwrap_or(range.start);
    let last = blocks.iter().map(|block| block.tags.range.end).max().unwrap_or(range.end);
    TimeRange::new(floor(range.start).max(first), floor(range.end).saturating_add(chunk_ms - 1).min(last))
}

impl FlushedSelection {
    /// Encodes `found`, which is in label order.
    fn new(
        found: Vec<SelectedSeries>,
        chunk_ms: i64,
        hasher: &SeriesHasher,
        max_bytes: usize,
    ) -> Result<Option<Self>, Error> {
        let (mut all, mut samples, mut scratch) = (Self::default(), Columns::default(), Columns::default());
        // Blocks decode neighbouring series together.
        let mut found: Vec<(usize, SelectedSeries)> = found.into_iter().enumerate().collect();
        found.sort_unstable_by_key(|(_, series)| series.place);
        let mut encoded = Vec::with_capacity(found.len());
        for (rank, SelectedSeries { labels, place, mut cursor, .. }) in found {
            samples.clear();
            cursor.read_into(&mut samples, &mut scratch)?;
            let Some(mut chunks) = chunk::split(&samples, chunk_ms) else { return Ok(None) };
            let first = all.chunks.len();
            all.chunks.append(&mut chunks);
            let chunks: usize = all.chunks[first..].iter().map(|chunk| size_of::<Chunk>() + chunk.heap_bytes()).sum();
            all.bytes += size_of::<FlushedSeries>() + 2 * size_of::<(u64, usize)>() + labels.heap_bytes() + chunks;
            if all.bytes > max_bytes {
                return Ok(None);
            }
            all.by_hash.insert(hasher.hash(labels.canonical()), rank);
            encoded.push((
                rank,
                FlushedSeries { labels, place, chunks: first..all.chunks.len(), last: last_float(&samples) },
            ));
        }
        encoded.sort_unstable_by_key(|(rank, _)| *rank);
        all.series = encoded.into_iter().map(|(_, series)| series).collect();
        all.chunks.shrink_to_fit();
        Ok(Some(all))
    }

    /// The series that have selected samples, here or in `heads`.
    fn with_heads(
        &self,
        heads: Heads,
        selection: SampleSelection,
        order: SeriesOrder,
    ) -> Result<Vec<SelectedSeries>, Error> {
        let (mut in_heads, mut new): (Vec<Option<HeadSeries>>, _) = (Vec::new(), Vec::new());
        for series in heads.into_iter().flat_map(|(_, series)| series) {
            match self.by_hash.get(&series.hash).filter(|at| self.series[**at].labels == series.labels) {
                Some(at) => {
                    in_heads.resize_with(self.series.len(), || None);
                    in_heads[*at] = Some(series);
                }
                None => new.push(series),
            }
        }
        let (mut all, mut in_heads) = (Vec::with_capacity(self.series.len() + new.len()), in_heads.into_iter());
        let mut scratch = Columns::default();
        for series @ FlushedSeries { labels, place, .. } in &self.series {
            if let Some(cursor) = joined(self.cursor(series, selection, &mut scratch)?, in_heads.next().flatten()) {
                all.push(SelectedSeries { labels: labels.clone(), place: *place, batch: 0, cursor });
            }
        }
        if new.is_empty() {
            return Ok(all);
        }
        all.extend(new.into_iter().map(of_head));
        Ok(if order == SeriesOrder::Labels { sorted(all) } else { all })
    }

    /// A newest sample is decoded here, so that the rules of a group share that work.
    fn cursor(
        &self,
        series: &FlushedSeries,
        selection: SampleSelection,
        scratch: &mut Columns,
    ) -> Result<ChunkCursor, Error> {
        let (range, of_float) = (selection.range, |(t, v)| ChunkCursor::of_floats(&[t], &[v]));
        if let Some(last) = series.last.filter(|(t, _)| selection.is_newest_only() && range.contains(*t)) {
            return Ok(of_float(last));
        }
        let chunks = self.chunks[series.chunks.clone()].iter().filter(|chunk| chunk.range().overlaps(&range));
        let all = ChunkCursor::new(chunks.cloned(), range);
        if !selection.is_newest_only() || series.last.is_none() {
            return Ok(all);
        }
        scratch.clear();
        HeadSampleCursor(all.clone()).read_into(scratch, &mut Columns::default())?;
        Ok(last_float(scratch).map_or(all, of_float))
    }
}

fn last_float(samples: &Columns) -> Option<(i64, f64)> {
    let at = samples.len().checked_sub(1).filter(|at| samples.start(*at) == 0 && samples.histogram(*at).is_none())?;
    Some((samples.timestamps[at], samples.values[at]))
}

/// One cursor over the flushed samples of a series and those in its head; `None` if it has neither.
fn joined(flushed: ChunkCursor, head: Option<HeadSeries>) -> Option<Box<dyn SampleCursor>> {
    let boxed = |cursor| Box::new(HeadSampleCursor(cursor)) as Box<dyn SampleCursor>;
    let Some(head) = head else { return (!flushed.is_empty()).then(|| boxed(flushed)) };
    let Some(range) = flushed.bounds() else { return Some(boxed(head.into_cursor())) };
    let earlier = SampleRun { rank: (0, 0), range, cursor: boxed(flushed) };
    Some(merge(vec![earlier, SampleRun { rank: (0, 1), range: head.bounds(), cursor: boxed(head.into_cursor()) }]))
}
