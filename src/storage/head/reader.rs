//! Reads one tenant's data from a shared head, yielding to writers at short intervals.
//!
//! *Terms:* a *slice* is the work a reader does between two pauses.
//!
//! *Flow:* do one slice of work, pause for any waiting writer, look up the tenant again, and continue.
//!
//! *Invariants:*
//! - A slice does a limited amount of work (`SLICE_WORK`, under 2 ms), however many series are selected.
//! - A read finds everything that was in the head when it began, unless a delete or a flush removed it meanwhile.
//!   Flushed data is then in a block, which the caller finds by checking the shard's flush progress after the read.
//! - A read of samples sees a write to all the series of a histogram or summary, or to none (`preserved`).
//! - A scan of the index's lists restarts if a flush or a delete has reordered them, so it does not skip an item.
//!
//! *Not here:* the lock (behind [`SharedHead`]), the reads themselves (`matching`, `select`, `part`).

use std::sync::Arc;

use roaring::RoaringBitmap;
use smallvec::SmallVec;

use super::core::{Head, HeadTenant};
use super::preserved::Preserved;
use super::series::MemSeries;
use metrolith_model::turns::{self, LockHeld};
use metrolith_model::work_limit;
use metrolith_model::{SampleSelection, TenantId};

/// Work budget of a slice. The unit is one byte scanned by a slow regular expression: up to 0.4 µs.
pub(super) const SLICE_WORK: usize = 4096;

/// Cost of copying one series out of the head.
pub(super) const SERIES_WORK: usize = 32;

/// The number of items that a scan of an index list visits per slice. A slice with fewer items is the last one: if the
/// scan paused and looked for more, writers could keep it running forever.
pub(super) const ITEMS_PER_SLICE: usize = SLICE_WORK / SERIES_WORK;

/// The number of series whose memory is requested together. A processor has about as many misses outstanding.
const PREFETCHED_SERIES: usize = 16;

/// Cost of examining a label value, in addition to its bytes.
pub(super) const VALUE_WORK: usize = 4;

/// A head that may change whenever its reader pauses.
pub trait SharedHead {
    fn head(&self) -> &Head;

    /// Yields to a waiting writer, and passes a checkpoint of `turns` that the lock has put off.
    fn pause(&mut self);
}

/// A borrowed head has no writer.
impl SharedHead for &Head {
    fn head(&self) -> &Head {
        self
    }

    fn pause(&mut self) {
        if turns::is_due() {
            turns::checkpoint_unlocked();
        }
    }
}

/// Reads one tenant's data from a head.
pub struct HeadReader<'a> {
    shared: &'a mut dyn SharedHead,
    tenant: &'a TenantId,
    _lock: LockHeld,
}

/// Identifies a head. Wherever two tokens are equal, equal series ids stand for equal labels.
#[derive(Debug, Clone)]
pub struct HeadToken(Arc<()>);

impl PartialEq for HeadToken {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl<'a> HeadReader<'a> {
    pub fn new(shared: &'a mut dyn SharedHead, tenant: &'a TenantId) -> Self {
        Self { shared, tenant, _lock: LockHeld::default() }
    }

    #[inline]
    pub fn head(&self) -> &Head {
        self.shared.head()
    }

    /// The head's token. It changes when the head removes series or is restored.
    #[inline]
    pub fn token(&self) -> HeadToken {
        HeadToken(Arc::clone(&self.head().layout_token))
    }

    /// The current state of head and tenant; `None` if the tenant was never written to.
    #[inline]
    pub(super) fn current(&self) -> Option<(&Head, &HeadTenant)> {
        let head = self.shared.head();
        head.tenant(self.tenant).map(|n| (head, &head.tenants[n.0 as usize]))
    }

    /// Yields to a waiting writer. Nearly free when there is none.
    #[inline]
    pub fn pause(&mut self) {
        work_limit::spend(SLICE_WORK);
        self.shared.pause();
    }

    /// Calls `visit` for the series with these ids, skipping any that have been retired. `visit` returns the work it
    /// did, in the unit of `SLICE_WORK`.
    pub(super) fn for_each_series<E>(
        &mut self,
        ids: &RoaringBitmap,
        mut visit: impl FnMut(&Head, &HeadTenant, &MemSeries) -> Result<usize, E>,
    ) -> Result<(), E> {
        let mut ids = ids.iter();
        loop {
            let Some((head, tenant)) = self.current() else { return Ok(()) };
            let mut work = 0;
            while work < SLICE_WORK {
                let Some(id) = ids.next() else { return Ok(()) };
                work += match head.series_by_id(id) {
                    Some(series) => visit(head, tenant, series)?,
                    None => VALUE_WORK,
                };
            }
            self.pause();
        }
    }

    /// Like [`HeadReader::for_each_series`], for copying each series' samples in `selection`.
    pub(super) fn for_each_series_in<E>(
        &mut self,
        ids: &RoaringBitmap,
        selection: SampleSelection,
        visit: impl FnMut(&Head, &HeadTenant, &MemSeries) -> Result<(), E>,
    ) -> Result<(), E> {
        let prefetch = |_: &Head, group: &[&MemSeries]| {
            let with_chunks = || group.iter().filter(|series| !series.needs_no_chunk(selection));
            with_chunks().for_each(|series| series.prefetch_recent());
            with_chunks().for_each(|series| series.prefetch_sealed(selection.range));
        };
        self.for_each_prefetched(ids, prefetch, visit)
    }

    /// Passes a few series at a time to `prefetch` before it visits them, so that their cache misses overlap.
    pub(super) fn for_each_prefetched<E>(
        &mut self,
        ids: &RoaringBitmap,
        prefetch: impl Fn(&Head, &[&MemSeries]),
        mut visit: impl FnMut(&Head, &HeadTenant, &MemSeries) -> Result<(), E>,
    ) -> Result<(), E> {
        let (all, mut ids, mut preserved) = (ids, ids.iter().peekable(), Preserved::default());
        loop {
            let Some((head, tenant)) = self.current() else { return Ok(()) };
            for _ in 0..ITEMS_PER_SLICE / PREFETCHED_SERIES {
                let mut group = SmallVec::<&MemSeries, PREFETCHED_SERIES>::new();
                // Adapters ask for the iterator's length, which counts the bits of its bitmap each time.
                group.extend((0..PREFETCHED_SERIES).filter_map(|_| head.series_by_id(ids.next()?)));
                prefetch(head, &group);
                for series in group {
                    visit(head, tenant, preserved.take(series).as_ref().unwrap_or(series))?;
                }
                if ids.peek().is_none() {
                    return Ok(());
                }
            }
            preserved.before_pause(head, all, ids.peek().copied().unwrap_or_default());
            self.pause();
            preserved.after_pause();
        }
    }

    /// Scans lists of the tenant's index. `scan_slice` does one slice of work, resuming from its state, and returns
    /// whether more remains. If list positions change, the scan restarts with a new state from `init`.
    pub(super) fn scan_index<T, E>(
        &mut self,
        init: impl Fn() -> T,
        mut scan_slice: impl FnMut(&HeadTenant, &mut T) -> Result<bool, E>,
    ) -> Result<T, E> {
        self.scan_head(init, |_, tenant, state| scan_slice(tenant, state))
    }

    /// Like [`HeadReader::scan_index`], for a scan that looks at series too.
    pub(super) fn scan_head<T, E>(
        &mut self,
        init: impl Fn() -> T,
        mut scan_slice: impl FnMut(&Head, &HeadTenant, &mut T) -> Result<bool, E>,
    ) -> Result<T, E> {
        let (mut layout_token, mut state) = (Arc::clone(&self.head().layout_token), init());
        loop {
            let Some((head, tenant)) = self.current() else { return Ok(state) };
            // The head replaces its `layout_token` whenever it reorders the lists.
            if !Arc::ptr_eq(&layout_token, &head.layout_token) {
                (layout_token, state) = (Arc::clone(&head.layout_token), init());
            }
            if !scan_slice(head, tenant, &mut state)? {
                return Ok(state);
            }
            self.pause();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::head::{HeadOptions, HeadPartKind, PartReader};
    use metrolith_model::labels::series_hash;
    use metrolith_model::time::WINDOW_MS;
    use metrolith_model::{Labels, MatchOp, Matcher, TimeRange};

    /// A head that is modified whenever a read pauses.
    struct BusyHead<F> {
        head: Head,
        pauses: usize,
        on_pause: F,
    }

    impl<F: FnMut(&mut Head, usize)> SharedHead for BusyHead<F> {
        fn head(&self) -> &Head {
            &self.head
        }

        fn pause(&mut self) {
            self.pauses += 1;
            (self.on_pause)(&mut self.head, self.pauses);
        }
    }

    /// A long label value that is slow to match.
    fn value(n: usize) -> String {
        format!("{n:05}{}", "x".repeat(200))
    }

    fn add_series(head: &mut Head, value: &str, times: &[i64]) {
        let (tenant, labels) = (TenantId::anonymous(), Labels::from_pairs([("__name__", "m"), ("v", value)]));
        let hash = series_hash(tenant.as_str(), labels.canonical());
        let id = head.get_or_create(&tenant, hash, labels.canonical());
        for t in times {
            head.append_float(id, *t, 1.0, 0, i64::MAX);
        }
    }

    /// A head whose first window is closed. The odd-numbered series have samples only in that window.
    fn head_with_series(series: usize) -> Head {
        let mut head = Head::new(HeadOptions::default(), 0);
        for n in 0..series {
            add_series(&mut head, &value(n), if n % 2 == 0 { &[1000, WINDOW_MS + 1000] } else { &[1000] });
        }
        assert_eq!(head.close(0), Some(0));
        head
    }

    /// Matchers that exercise the value scan, the series scan and long literal lists.
    fn matchers() -> [Vec<Matcher>; 4] {
        let regex = |pattern: &str| Matcher::new("v", MatchOp::Regex, pattern).unwrap();
        let list = (0..600).map(value).collect::<Vec<_>>().join("|");
        let not_regex = Matcher::new("v", MatchOp::NotRegex, "9.*x+.?").unwrap();
        [vec![regex("[0-9]+x+")], vec![regex("[0-4].*"), regex("[0-9]+x+")], vec![regex(&list)], vec![not_regex]]
    }

    #[test]
    fn reads_yield_to_writers_between_slices() {
        let tenant = TenantId::anonymous();
        for matchers in matchers() {
            let mut busy_head = BusyHead { head: head_with_series(600), pauses: 0, on_pause: |_: &mut Head, _| {} };
            assert_eq!(HeadReader::new(&mut busy_head, &tenant).select(&matchers, TimeRange::all()).len(), 600);
            let copy_pauses = 600 * SERIES_WORK / SLICE_WORK;
            let is_literal_list = matchers[0].literals().is_some();
            let match_pauses = if is_literal_list { 2 } else { 600 * 200 / SLICE_WORK };
            assert!(busy_head.pauses >= copy_pauses + match_pauses, "{} pauses for {matchers:?}", busy_head.pauses);
        }
    }

    #[test]
    fn surviving_series_are_found_once_despite_churn() {
        let (tenant, all) = (TenantId::anonymous(), TimeRange::all());
        // A flush retires half of the series, which moves the others in all lists. New series reuse the positions.
        let busy_head = |flush_pause: usize| BusyHead {
            head: head_with_series(600),
            pauses: 0,
            on_pause: move |head: &mut Head, pauses| {
                if pauses == flush_pause {
                    assert!(head.mark_flushed(0, 0));
                }
                add_series(head, &value(10_000 + pauses), &[WINDOW_MS + 2000]);
            },
        };
        let survivors: BTreeSet<String> = (0..600).step_by(2).map(value).collect();
        let check = |found: Vec<String>, must_be_unique: bool, case: &str| {
            let set: BTreeSet<String> = found.iter().cloned().collect();
            assert!(set.is_superset(&survivors), "{case}");
            assert!(set.iter().all(|value| **value < *"10000"), "{case}: found a series created after the read began");
            assert!(!must_be_unique || set.len() == found.len(), "{case}: found a series twice");
        };
        for flush_pause in [1, 2, 5, 12, 24, 31, 33] {
            for matchers in matchers() {
                let case = format!("{matchers:?} with a flush at pause {flush_pause}");
                let mut head = busy_head(flush_pause);
                let series = HeadReader::new(&mut head, &tenant).select(&matchers, all);
                check(series.iter().map(|s| s.labels.get("v").to_owned()).collect(), true, &case);
                let part = HeadReader::new(&mut busy_head(flush_pause), &tenant).part(
                    HeadPartKind::Labels,
                    &matchers,
                    all,
                    |_| Ok::<_, ()>(()),
                );
                let mut reader = PartReader::default();
                part.unwrap().into_frames().for_each(|frame| reader.read(&frame.unwrap()).unwrap());
                let mut found = Vec::new();
                let visit = |labels: Labels| {
                    found.push(labels.get("v").to_owned());
                    Ok::<_, ()>(())
                };
                let part = reader.finish().unwrap();
                HeadReader::new(&mut &part, &tenant).series_labels(&[], all, visit).unwrap();
                check(found, true, &case);
            }
            let mut values = Vec::new();
            let visit = |value: &str| {
                values.push(value.to_owned());
                Ok::<_, ()>(())
            };
            HeadReader::new(&mut busy_head(flush_pause), &tenant).label_values("v", &[], all, visit).unwrap();
            check(values, false, "values");
            let mut names = HeadReader::new(&mut busy_head(flush_pause), &tenant).label_names(&matchers()[0], all);
            names.sort_unstable();
            assert_eq!(names, ["__name__", "v"]);
            let pairs = HeadReader::new(&mut busy_head(flush_pause), &tenant)
                .label_pairs(None, &matchers()[0], |_| Ok::<_, ()>(()))
                .unwrap();
            check(
                pairs.iter().filter(|(name, ..)| *name == "v").map(|(_, v, _)| v.to_owned()).collect(),
                true,
                "pairs",
            );
        }
    }
}
