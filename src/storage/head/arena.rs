//! Paged storage for series, the id → slot map and label lists, which avoids an allocation per series.
//!
//! *Invariants:* a *slot* (a position in the slab) is reused only after its series was removed. The slab allocates a
//! page only when no slot is free.
//!
//! *Not here:* the contents of a series (`series`).

use super::series::MemSeries;
use metrolith_model::prefetch;

const SLOTS_PER_PAGE: usize = 512;
const IDS_PER_PAGE: usize = 1024;
/// Also the maximum number of labels of a series, which must fit in one page.
pub(super) const PAIRS_PER_PAGE: usize = 1 << 14;
/// A walk prefetches chunks so many series ahead, their lists twice as many, and the series three times as many.
const PREFETCH_DISTANCE: usize = 8;
const NO_SLOT: u32 = u32::MAX;

/// Stores series, indexed by slot.
#[derive(Debug, Default)]
pub(super) struct Slab {
    pages: Vec<Vec<Option<MemSeries>>>,
    free: Vec<u32>,
}

impl Slab {
    pub(super) fn insert(&mut self, series: MemSeries) -> u32 {
        if let Some(slot) = self.free.pop() {
            self.pages[slot as usize / SLOTS_PER_PAGE][slot as usize % SLOTS_PER_PAGE] = Some(series);
            return slot;
        }
        if self.pages.last().is_none_or(|page| page.len() == SLOTS_PER_PAGE) {
            self.pages.push(Vec::with_capacity(SLOTS_PER_PAGE));
        }
        let page = self.pages.len() - 1;
        self.pages[page].push(Some(series));
        (page * SLOTS_PER_PAGE + self.pages[page].len() - 1) as u32
    }

    #[inline]
    pub(super) fn get(&self, slot: u32) -> Option<&MemSeries> {
        self.pages.get(slot as usize / SLOTS_PER_PAGE)?.get(slot as usize % SLOTS_PER_PAGE)?.as_ref()
    }

    #[inline]
    pub(super) fn get_mut(&mut self, slot: u32) -> Option<&mut MemSeries> {
        self.pages.get_mut(slot as usize / SLOTS_PER_PAGE)?.get_mut(slot as usize % SLOTS_PER_PAGE)?.as_mut()
    }

    #[inline]
    pub(super) fn prefetch(&self, slot: u32) {
        let page = self.pages.get(slot as usize / SLOTS_PER_PAGE);
        page.and_then(|page| page.get(slot as usize % SLOTS_PER_PAGE)).inspect(|series| prefetch(*series));
    }

    pub(super) fn remove(&mut self, slot: u32) -> Option<MemSeries> {
        let series =
            self.pages.get_mut(slot as usize / SLOTS_PER_PAGE)?.get_mut(slot as usize % SLOTS_PER_PAGE)?.take()?;
        self.free.push(slot);
        Some(series)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u32, &MemSeries)> {
        let slots = self.pages.iter().flatten().enumerate();
        slots.filter_map(|(slot, series)| series.as_ref().map(|s| (slot as u32, s)))
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (u32, &mut MemSeries)> {
        let slots = self.pages.iter_mut().flatten().enumerate();
        slots.filter_map(|(slot, series)| series.as_mut().map(|s| (slot as u32, s)))
    }

    /// Visits some series, for work that reads the headers of sealed chunks. Their cache misses overlap.
    pub(super) fn for_each_with_chunks(&mut self, slots: &[u32], mut visit: impl FnMut(u32, &mut MemSeries)) {
        for (at, slot) in slots.iter().enumerate() {
            let ahead = |steps: usize| slots.get(at + steps * PREFETCH_DISTANCE).copied().unwrap_or(NO_SLOT);
            self.prefetch(ahead(3));
            self.get(ahead(2)).inspect(|later| prefetch(later.sealed.as_slice()));
            for sealed in self.get(ahead(1)).map_or(&[][..], |later| &later.sealed) {
                sealed.chunk.prefetch_header();
            }
            if let Some(series) = self.get_mut(*slot) {
                visit(*slot, series);
            }
        }
    }

    /// Whether the slab is large and more than three quarters of its slots have been freed.
    pub(super) fn is_sparse(&self) -> bool {
        let slots = self.pages.len() * SLOTS_PER_PAGE;
        self.pages.len() > 4 && (slots - self.free.len()) * 4 < slots
    }

    /// The series in order of their slots.
    pub(super) fn into_series(self) -> impl Iterator<Item = MemSeries> {
        self.pages.into_iter().flatten().flatten()
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.pages.len() * (SLOTS_PER_PAGE * size_of::<Option<MemSeries>>() + 24) + self.free.capacity() * 4
    }
}

#[derive(Debug)]
struct IdPage {
    /// Number of ids in this page that have a slot.
    live: u32,
    slots: [u32; IDS_PER_PAGE],
}

/// Maps series ids to slots. A page is freed when its last series is removed.
#[derive(Debug, Default)]
pub(super) struct IdMap {
    pages: Vec<Option<Box<IdPage>>>,
}

impl IdMap {
    #[inline]
    pub(super) fn get(&self, id: u32) -> Option<u32> {
        let page = self.pages.get(id as usize / IDS_PER_PAGE)?.as_ref()?;
        let slot = page.slots[id as usize % IDS_PER_PAGE];
        (slot != NO_SLOT).then_some(slot)
    }

    /// The ids from `first` on, ascending, with their slots.
    pub(super) fn iter_from(&self, first: u32) -> impl Iterator<Item = (u32, u32)> {
        let pages = self.pages.iter().enumerate().skip(first as usize / IDS_PER_PAGE);
        let live_pages = pages.filter_map(|(number, page)| Some((number * IDS_PER_PAGE, page.as_ref()?)));
        let entries = live_pages.flat_map(|(first_id, page)| (first_id..).map(|id| id as u32).zip(&page.slots));
        entries.map(|(id, slot)| (id, *slot)).filter(move |(id, slot)| *id >= first && *slot != NO_SLOT)
    }

    pub(super) fn insert(&mut self, id: u32, slot: u32) {
        let at = id as usize / IDS_PER_PAGE;
        if self.pages.len() <= at {
            self.pages.resize_with(at + 1, || None);
        }
        let page = self.pages[at].get_or_insert_with(|| Box::new(IdPage { live: 0, slots: [NO_SLOT; IDS_PER_PAGE] }));
        page.slots[id as usize % IDS_PER_PAGE] = slot;
        page.live += 1;
    }

    pub(super) fn remove(&mut self, id: u32) {
        let Some(page) = self.pages.get_mut(id as usize / IDS_PER_PAGE) else { return };
        if let Some(inner) = page {
            inner.slots[id as usize % IDS_PER_PAGE] = NO_SLOT;
            inner.live -= 1;
            if inner.live == 0 {
                *page = None;
            }
        }
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.pages.capacity() * 8 + self.pages.iter().flatten().count() * size_of::<IdPage>()
    }
}

/// Label lists: ids of (name, value) pairs in order of name.
#[derive(Debug, Default)]
pub(super) struct LabelArena {
    pages: Vec<Vec<u32>>,
    /// Number of pairs in lists that are still in use.
    live: usize,
}

impl LabelArena {
    /// Stores a list and returns its offset.
    pub(super) fn push(&mut self, pairs: &[u32]) -> u32 {
        #[cfg(any(test, feature = "testkit"))]
        assert!(pairs.len() <= PAIRS_PER_PAGE, "BUG: a series has {} labels", pairs.len());
        if self.pages.last().is_none_or(|page| page.len() + pairs.len() > PAIRS_PER_PAGE) {
            self.pages.push(Vec::with_capacity(PAIRS_PER_PAGE));
        }
        let page = self.pages.len() - 1;
        let at = self.pages[page].len();
        self.pages[page].extend_from_slice(pairs);
        self.live += pairs.len();
        (page * PAIRS_PER_PAGE + at) as u32
    }

    #[inline]
    pub(super) fn get(&self, at: u32, len: u16) -> &[u32] {
        let from = at as usize % PAIRS_PER_PAGE;
        self.pages
            .get(at as usize / PAIRS_PER_PAGE)
            .and_then(|page| page.get(from..from + usize::from(len)))
            .unwrap_or_default()
    }

    pub(super) fn release(&mut self, len: u16) {
        self.live -= usize::from(len);
    }

    /// Whether the arena is large and more than half of it belongs to removed series.
    pub(super) fn needs_rebuild(&self) -> bool {
        self.pages.len() > 4 && self.live * 2 < self.pages.len() * PAIRS_PER_PAGE
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.pages.len() * (PAIRS_PER_PAGE * 4 + 24)
    }
}
