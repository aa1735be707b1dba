//! The head's side of a flush: closing a window, exporting its samples and dropping them.
//!
//! *Terms:* a *generation* is the samples that a window receives between opening and closing.
//!
//! *Invariants:* only a delete changes the samples of a closed generation. Dropping a generation does not affect chunks
//! that readers hold. A flush *retires* (removes from the head) every series that has nothing left to flush.
//! The shard's writes wait during each call. So a close only marks a series of plain floats, and a large head drops a
//! generation in steps, by ranges of series ids. Between the steps it is consistent, and still lists the generation.
//!
//! *Not here:* blocks (`block`), the order of these steps in the log (`ingest::shard::machine`).

use std::ops::Range;
use std::sync::Arc;

use roaring::RoaringBitmap;
use smallvec::SmallVec;

use super::core::Head;
use super::exemplars::ExemplarEntry;
use super::index::Removal;
use super::reader::{HeadReader, SERIES_WORK, SharedHead};
use super::series::{HeadChunk, MemSeries};
use super::window::window_of;
use super::window_copy::{CopiedPairs, CopiedSeries, TenantWindow, WindowSnapshot};
use metrolith_model::TimeRange;
use metrolith_model::chunk::Chunk;

/// A series usually loses one or two chunks to a flush.
const SPARE_CHUNKS: usize = 2;

/// Window numbers with their generations, sorted.
#[derive(Default)]
pub(super) struct Generations(Vec<(i32, u32)>);

impl Generations {
    fn of(windows: &[(i64, u32)]) -> Self {
        let mut all = Vec::from_iter(windows.iter().filter_map(|(start, number)| Some((window_of(*start)?, *number))));
        all.sort_unstable();
        Self(all)
    }

    fn position(&self, window: i32, generation: u32) -> Option<usize> {
        self.0.binary_search(&(window, generation)).ok()
    }

    fn position_of_chunk(&self, sealed: &HeadChunk) -> Option<usize> {
        self.position(window_of(sealed.chunk.first_t())?, sealed.generation)
    }

    fn has(&self, window: i32, generation: u32) -> bool {
        self.position(window, generation).is_some()
    }

    fn has_chunk(&self, sealed: &HeadChunk) -> bool {
        self.position_of_chunk(sealed).is_some()
    }
}

impl MemSeries {
    /// Returns the chunks of some generations, encoding open and out-of-order samples. O(chunks).
    fn chunks_of(&self, generations: &Generations) -> SmallVec<Chunk, 2> {
        let mut out = SmallVec::new();
        out.extend(self.sealed.iter().filter(|c| generations.has_chunk(c)).map(|c| c.chunk.clone()));
        if generations.has(self.window, self.generation) {
            out.extend(self.open_chunk());
        }
        // `ooo` holds the series' buffers of out-of-order samples.
        for buffer in self.extra.iter().flat_map(|e| &e.ooo) {
            if generations.has(buffer.window, buffer.generation) {
                out.extend(buffer.pack());
            }
        }
        out
    }

    /// Drops the chunks of some closed generations, and adds their samples to the count of each in `dropped`.
    fn drop_generations(&mut self, generations: &Generations, dropped: &mut [u64]) {
        self.sealed.retain(|sealed| {
            let position = generations.position_of_chunk(sealed);
            position.inspect(|at| dropped[*at] += sealed.chunk.len() as u64).is_none()
        });
        // A short list keeps its room for the next chunks.
        self.sealed.shrink_to(self.sealed.len() + SPARE_CHUNKS);
        if self.is_closed
            && let Some(at) = generations.position(self.window, self.generation)
        {
            dropped[at] += self.floats.len() as u64;
            self.drop_closed_chunk();
        }
    }

    /// Seals the open chunk and the out-of-order buffers of some generations.
    fn seal_generations(&mut self, generations: &Generations) {
        if self.is_open() && generations.has(self.window, self.generation) {
            self.seal();
        }
        while let Some(extra) = &mut self.extra
            && let Some(at) = extra.ooo.iter().position(|buffer| generations.has(buffer.window, buffer.generation))
        {
            let buffer = extra.ooo.swap_remove(at);
            for chunk in buffer.pack() {
                self.push_sealed(chunk, buffer.generation);
            }
            self.drop_unused_extra();
        }
    }

    /// Calls `visit` with the window, generation and sample count of each chunk and buffer. For consistency checks.
    pub(super) fn count_samples(&self, mut visit: impl FnMut(i32, u32, u64)) {
        for c in &self.sealed {
            visit(window_of(c.chunk.first_t()).unwrap_or(i32::MIN), c.generation, c.chunk.len() as u64);
        }
        if let Some(chunk) = self.open_chunk() {
            visit(self.window, self.generation, chunk.len() as u64);
        }
        for buffer in self.extra.iter().flat_map(|e| &e.ooo) {
            visit(buffer.window, buffer.generation, buffer.pack().iter().map(|c| c.len() as u64).sum());
        }
    }
}

impl Head {
    /// The ids of all series.
    pub const ALL_IDS: Range<u32> = 0..u32::MAX;

    /// Closes the open generation of the window at `window_start` and returns its number, or `None` if none is open.
    /// Later samples for the window open the next generation. O(series).
    pub fn close(&mut self, window_start: i64) -> Option<u32> {
        self.close_all(&[window_start]).pop().map(|(_, generation)| generation)
    }

    /// Like [`Head::close`], for many windows at the cost of one. Returns the start and generation of each closed one.
    pub fn close_all(&mut self, starts: &[i64]) -> Vec<(i64, u32)> {
        let close = |start: &i64| Some((*start, self.windows.close(window_of(*start)?)?));
        let closed = Vec::from_iter(starts.iter().filter_map(close));
        let generations = Generations::of(&closed);
        for (_, series) in self.slab.iter_mut().take_while(|_| !closed.is_empty()) {
            // Start timestamps are sealed at once, because verdicts depend on those of the open chunk (`senders`).
            if series.extra.is_none() {
                series.is_closed |= !series.floats.is_empty() && generations.has(series.window, series.generation);
                continue;
            }
            series.counted((&mut self.series_bytes, &mut self.tenants), |it| it.seal_generations(&generations));
        }
        closed
    }

    /// Returns the contents of a generation by tenant. Cheap if it is closed: chunks are shared, labels copied.
    pub fn window_snapshot(&self, window_start: i64, generation: u32) -> WindowSnapshot {
        Self::copy_window(&mut &*self, window_start, generation)
    }

    /// Like [`Head::window_snapshot`], for a closed generation, and yields to writers. The result may lack samples that
    /// are deleted or flushed meanwhile, and has nothing that is written meanwhile.
    pub fn copy_window(shared: &mut dyn SharedHead, start: i64, generation: u32) -> WindowSnapshot {
        Self::copy_windows(shared, &[(start, generation)])
    }

    /// Like [`Head::copy_window`], for many windows. The copy is named after the first.
    pub fn copy_windows(shared: &mut dyn SharedHead, windows: &[(i64, u32)]) -> WindowSnapshot {
        let (start, generation) = windows.first().copied().unwrap_or_default();
        let mut out = WindowSnapshot { start, generation, tenants: Vec::new() };
        let (head, generations) = (shared.head(), &Generations::of(windows));
        let ids = Vec::from_iter(head.tenants.iter().map(|tenant| tenant.index.all.clone()));
        out.tenants.extend(head.tenants.iter().map(|tenant| TenantWindow {
            tenant: tenant.id.clone(),
            series: CopiedSeries::default(),
            exemplars: head.exemplars_where(tenant, TimeRange::all(), |e| head.is_flushed_with(e, generations)),
        }));
        for (part, ids) in out.tenants.iter_mut().zip(&ids) {
            let mut known = CopiedPairs::default();
            let Ok(()) = HeadReader::new(shared, &part.tenant).for_each_series(ids, |head, _, series| {
                let chunks = series.chunks_of(generations);
                if !chunks.is_empty() {
                    part.series.copy(head, series, chunks, &mut known);
                }
                Ok::<_, !>(SERIES_WORK)
            });
            shared.pause();
        }
        out.tenants.retain(|part| !part.series.is_empty() || !part.exemplars.is_empty());
        out
    }

    /// Whether the flush of some generations writes an exemplar.
    fn is_flushed_with(&self, entry: &ExemplarEntry, flushed: &Generations) -> bool {
        let (window, generation) = entry.carrier();
        if flushed.has(window, generation) || !self.windows.was_opened(window, generation) {
            return true;
        }
        // Unless they are carried, the exemplars of a retired series are dropped, and cannot wait for a later flush.
        let is_retired = |series: &MemSeries| {
            (!series.is_open() || series.is_closed && flushed.has(series.window, series.generation))
                && series.extra.as_ref().is_none_or(|extra| extra.ooo.is_empty())
                && series.sealed.iter().all(|c| flushed.has_chunk(c))
        };
        !self.carries_exemplars
            && self.windows.contains(window, generation)
            && self.series_by_id(entry.series).is_some_and(is_retired)
    }

    /// Drops a closed generation and retires all empty series. Returns `false` if there is no such closed generation.
    /// O(series).
    pub fn mark_flushed(&mut self, window_start: i64, generation: u32) -> bool {
        self.drop_flushed(&[(window_start, generation)], Self::ALL_IDS)
    }

    /// The ids of the next `series` series from the id `first` on. The last range ends where [`Self::ALL_IDS`] does.
    pub fn id_range(&self, first: u32, series: usize) -> Range<u32> {
        first..self.ids.iter_from(first).nth(series).map_or(Self::ALL_IDS.end, |(id, _)| id)
    }

    /// Like [`Head::mark_flushed`], for many windows and the series with some ids. The ranges of one flush must come in
    /// order and leave no gap, but may start over. The last one removes the generations.
    pub fn drop_flushed(&mut self, windows: &[(i64, u32)], ids: Range<u32>) -> bool {
        let mut generations = Generations::of(windows);
        generations.0.retain(|(window, generation)| self.windows.is_closed(*window, *generation));
        if generations.0.is_empty() {
            return false;
        }
        let in_range = self.ids.iter_from(ids.start).take_while(|(id, _)| *id < ids.end);
        let slots = Vec::from_iter(in_range.map(|(_, slot)| slot));
        let (mut dropped, mut empty_slots) = (vec![0; generations.0.len()], Vec::new());
        self.slab.for_each_with_chunks(&slots, |slot, series| {
            series.counted((&mut self.series_bytes, &mut self.tenants), |it| {
                it.drop_generations(&generations, &mut dropped)
            });
            if series.is_empty() {
                empty_slots.push(slot);
            }
        });
        for ((window, generation), samples) in generations.0.iter().zip(dropped).filter(|(_, samples)| *samples > 0) {
            self.windows.subtract(*window, *generation, samples);
        }
        self.history.series = self.history.series.saturating_sub(empty_slots.len() as u64);
        self.retire(&empty_slots, &generations);
        if ids.end == Self::ALL_IDS.end {
            generations.0.iter().for_each(|(window, generation)| self.windows.remove(*window, *generation));
            self.shrink();
        }
        true
    }

    /// Removes the series at these positions of the slab from the head and its indexes, unless they have exemplars
    /// that a generation other than the `flushed` ones carries.
    pub(super) fn retire(&mut self, slots: &[u32], flushed: &Generations) {
        if slots.is_empty() {
            return;
        }
        let unflushed = self.carried_exemplars().filter(|entry| flushed.0.binary_search(&entry.carrier()).is_err());
        let with_exemplars: RoaringBitmap = unflushed.filter_map(|entry| self.ids.get(entry.series)).collect();
        // Readers release the lock between pieces of work. A new token tells them that the ids and positions of
        // label pairs may have changed meanwhile.
        self.layout_token = Arc::default();
        let mut per_tenant = vec![Removal::default(); self.tenants.len()];
        for slot in slots.iter().filter(|slot| !with_exemplars.contains(**slot)) {
            let Some(series) = self.slab.remove(*slot) else { continue };
            self.keep_queued_labels(&series);
            self.series_bytes -= series.heap_bytes();
            let idle_minutes = self.minute.wrapping_sub(series.last_sample_minute);
            self.tenants[series.tenant as usize].activity.retire(
                series.hashes(),
                series.last_sample_minute,
                idle_minutes,
            );
            self.ids.remove(series.id);
            self.by_labels.remove(series.hash, series.id);
            self.to_repack.remove(&series.id);
            let list = self.labels.get(series.labels_at, series.label_count);
            per_tenant[series.tenant as usize].add(&self.tenants[series.tenant as usize].index, series.id, list);
            self.labels.release(series.label_count);
            self.series -= 1;
        }
        for (tenant, removal) in self.tenants.iter_mut().zip(per_tenant).filter(|(_, removal)| !removal.is_empty()) {
            let ids = tenant.index.remove_series(removal);
            tenant.exemplars.retain(|entry| !ids.contains(entry.series));
            tenant.activity.finish_retiring();
        }
    }
}
