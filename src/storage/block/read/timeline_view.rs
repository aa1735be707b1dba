//! Reads timelines and reduces them to the timestamps that a query needs.
//!
//! *Invariants:* a selection keeps a bounded size of its timelines decoded. The others stay encoded, like the values,
//! and are decoded with each batch of series that needs them.
//!
//! *Not here:* writing timelines (`timelines`), reading the corresponding values (`row_group`).

use std::borrow::Cow;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use hashbrown::HashMap;
use parking_lot::Mutex;

use super::fetch::OpenFile;
use super::select::AllocationCheck;
use super::timeline_pages::{TimelinePages, required};
use crate::block::Result;
use metrolith_model::SampleSelection;

/// A cache has room for this many times the pages of a batch, because threads decode neighbouring batches at once.
const CACHED_BATCHES: usize = 3;

/// Timeline views by timeline id.
pub(super) type TimelineViews = HashMap<u32, TimelineView>;

/// The part of a timeline that a query reads.
#[derive(Clone)]
pub(super) struct TimelineView {
    /// Number of timestamps in the full timeline.
    pub(super) len: usize,
    /// Ascending index ranges of the selected timestamps.
    pub(super) runs: Arc<[Range<usize>]>,
    /// The length of `timestamps`, which plans read for every row.
    selected_len: usize,
    /// The timestamps within `runs`.
    pub(super) timestamps: Arc<Vec<i64>>,
}

/// Chooses the timestamps of a view.
#[derive(Clone, Copy)]
pub(super) struct WantedTimes {
    pub selection: SampleSelection,
    /// Whether each selected sample also needs the one before it in the range, to which a counter reset hint refers.
    pub with_predecessors: bool,
}

impl WantedTimes {
    fn runs(&self, timestamps: &[i64]) -> Vec<Range<usize>> {
        let selected = self.selection.runs(timestamps);
        if !self.with_predecessors {
            return selected;
        }
        let Some(in_range) = SampleSelection::from(self.selection.range).runs(timestamps).pop() else {
            return selected;
        };
        let mut runs: Vec<Range<usize>> = Vec::with_capacity(selected.len() + 1);
        // The next row may begin with a selected sample.
        for run in selected.into_iter().chain(std::iter::once(in_range.end..in_range.end)) {
            let start = run.start.saturating_sub(1).max(in_range.start);
            match runs.last_mut() {
                Some(last) if last.end >= start => last.end = run.end,
                _ => runs.push(start..run.end),
            }
        }
        runs
    }
}

impl TimelineView {
    fn new(all: Vec<i64>, wanted: &WantedTimes) -> Self {
        let (len, runs) = (all.len(), wanted.runs(&all));
        let timestamps = match &*runs {
            [run] if run.len() == len => all,
            runs => {
                let mut selected = Vec::with_capacity(runs.iter().map(Range::len).sum());
                runs.iter().for_each(|run| selected.extend_from_slice(&all[run.clone()]));
                selected
            }
        };
        Self { len, runs: runs.into(), selected_len: timestamps.len(), timestamps: Arc::new(timestamps) }
    }

    fn heap_bytes(&self) -> usize {
        8 * self.timestamps.capacity() + size_of::<Range<usize>>() * self.runs.len() + 64
    }
}

/// The timelines of the rows that are selected from one file.
#[derive(Default)]
pub(super) struct PackedTimelines {
    /// The first timelines. They are never evicted: targets recur with each metric, so no others would serve better.
    decoded: TimelineViews,
    rest: Option<EncodedTimelines>,
}

struct EncodedTimelines {
    pages: TimelinePages<1>,
    wanted: WantedTimes,
    /// For each page, an estimate of the selected timestamps of one timeline.
    selected_lens: Vec<usize>,
    recent: Mutex<RecentPages>,
}

/// The decoded pages of the last batches, least recently used first. The next batch has the same or the next targets.
#[derive(Default)]
struct RecentPages {
    pages: VecDeque<(usize, Arc<[TimelineView]>)>,
    capacity: usize,
}

impl PackedTimelines {
    /// Fetches the timelines `ids` of the rows of `referrer`, and decodes about `decoded_bytes` of them.
    pub(super) async fn fetch(
        file: Option<&OpenFile>,
        referrer: &OpenFile,
        ids: Vec<u32>,
        (wanted, decoded_bytes): (WantedTimes, usize),
        admit: &AllocationCheck<'_>,
    ) -> Result<Self> {
        if ids.is_empty() {
            return Ok(Self::default());
        }
        let file = required(file, referrer)?;
        let pages = TimelinePages::fetch(file, referrer, ["ts"], ids, admit).await?;
        let (mut decoded, mut bytes, mut page) = (TimelineViews::new(), 0, 0);
        while page < pages.len() && bytes < decoded_bytes {
            let views = decode(&pages, page, &wanted)?;
            let added: usize = views.iter().map(TimelineView::heap_bytes).sum();
            admit(added)?;
            decoded.extend(pages.ids(page).iter().copied().zip(views));
            (bytes, page) = (bytes + added, page + 1);
        }
        if page == pages.len() {
            return Ok(Self { decoded, rest: None });
        }
        // Assume that no larger share is selected of the other timelines.
        let share = decoded.values().map(|view| view.timestamps.len() as f64 / view.len as f64).fold(0.0, f64::max);
        let lens = (0..pages.len()).map(|page| pages.mean_len(page).map(|len| (len as f64 * share).ceil() as usize));
        let selected_lens = lens.collect::<Result<Vec<usize>>>()?;
        Ok(Self { decoded, rest: Some(EncodedTimelines { pages, wanted, selected_lens, recent: Mutex::default() }) })
    }

    /// Returns at least the views of the timelines of one batch.
    pub(super) fn views(&self, ids: impl Iterator<Item = u32>) -> Result<Cow<'_, TimelineViews>> {
        let Some(rest) = &self.rest else { return Ok(Cow::Borrowed(&self.decoded)) };
        let ids: Vec<u32> = ids.collect();
        let pages = self.encoded_pages(rest, ids.iter().copied());
        if pages.is_empty() {
            return Ok(Cow::Borrowed(&self.decoded));
        }
        let mut views: TimelineViews = ids.iter().filter_map(|id| Some((*id, self.decoded.get(id)?.clone()))).collect();
        for page in &pages {
            let decoded = rest.page(*page, CACHED_BATCHES * pages.len())?;
            views.extend(rest.pages.ids(*page).iter().copied().zip(decoded.iter().cloned()));
        }
        Ok(Cow::Owned(views))
    }

    /// The pages of those of `ids` that are still encoded.
    fn encoded_pages(&self, rest: &EncodedTimelines, ids: impl Iterator<Item = u32>) -> Vec<usize> {
        let mut pages: Vec<usize> =
            ids.filter(|id| !self.decoded.contains_key(id)).map(|id| rest.pages.page_of(id)).collect();
        pages.sort_unstable();
        pages.dedup();
        pages
    }

    /// The number of selected timestamps of a timeline; an estimate if it is still encoded.
    pub(super) fn selected_len(&self, id: u32) -> usize {
        match self.decoded.get(&id) {
            Some(view) => view.selected_len,
            None => self.rest.as_ref().map_or(0, |rest| rest.selected_lens[rest.pages.page_of(id)]),
        }
    }

    /// The size of the cache while batches like the one with these timelines are decoded.
    pub(super) fn cache_bytes(&self, ids: impl Iterator<Item = u32>) -> usize {
        let Some(rest) = &self.rest else { return 0 };
        let lens =
            self.encoded_pages(rest, ids).into_iter().map(|page| rest.pages.ids(page).len() * rest.selected_lens[page]);
        CACHED_BATCHES * size_of::<i64>() * lens.sum::<usize>()
    }

    /// Without the cache.
    pub(super) fn heap_bytes(&self) -> usize {
        let decoded: usize = self.decoded.values().map(TimelineView::heap_bytes).sum();
        decoded + self.rest.as_ref().map_or(0, |rest| rest.pages.heap_bytes())
    }
}

impl EncodedTimelines {
    /// Decodes a page, unless it is in the cache, which grows to `capacity` pages.
    fn page(&self, page: usize, capacity: usize) -> Result<Arc<[TimelineView]>> {
        let cached = self.recent.lock().pages.iter().rfind(|(at, _)| *at == page).map(|(_, views)| Arc::clone(views));
        let views: Arc<[TimelineView]> = match cached {
            Some(views) => views,
            None => decode(&self.pages, page, &self.wanted)?.into(),
        };
        let mut recent = self.recent.lock();
        recent.capacity = recent.capacity.max(capacity);
        recent.pages.retain(|(at, _)| *at != page);
        recent.pages.push_back((page, Arc::clone(&views)));
        if recent.pages.len() > recent.capacity {
            recent.pages.pop_front();
        }
        Ok(views)
    }
}

fn decode(pages: &TimelinePages<1>, page: usize, wanted: &WantedTimes) -> Result<Vec<TimelineView>> {
    let view = |[timestamps]: [Vec<i64>; 1]| match timestamps.is_sorted_by(|a, b| a < b) {
        true => Ok(TimelineView::new(timestamps, wanted)),
        false => Err(pages.file.corrupt("timestamps of a timeline are not strictly ascending")),
    };
    pages.decode(page)?.into_iter().map(view).collect()
}

/// Reads the timelines `ids` of the rows of `referrer`, and keeps only what `summarise` makes of each.
pub(super) async fn read_timelines<T>(
    file: Option<&OpenFile>,
    referrer: &OpenFile,
    ids: Vec<u32>,
    selection: &SampleSelection,
    summarise: impl Fn(TimelineView) -> T,
) -> Result<HashMap<u32, T>> {
    let mut out = HashMap::new();
    if ids.is_empty() {
        return Ok(out);
    }
    let file = required(file, referrer)?;
    let pages = TimelinePages::fetch(file, referrer, ["ts"], ids, &|_| Ok(())).await?;
    for page in 0..pages.len() {
        let views = decode(&pages, page, &WantedTimes { selection: *selection, with_predecessors: false })?;
        out.extend(pages.ids(page).iter().copied().zip(views.into_iter().map(&summarise)));
    }
    Ok(out)
}
