//! Appends one sample and returns its verdict: whether the sample was stored, and if not, why.
//!
//! *Terms:* a sample is *in order* if it is newer than all others of its series, and *late* otherwise, whether or not
//! its window is closed. An *entry* is the log entry being applied. `ooo` stands for out-of-order. A *slot* is the
//! position of a series in the head's slab.
//!
//! *Flow:*
//! 1. Look up the series and reject the sample if it is too old.
//! 2. Defer a late sample to the end of the entry.
//! 3. Append an in-order sample to the open chunk. Start a new chunk if that is full or belongs to another window.
//!
//! *Invariants:* an in-order sample costs O(1) and allocates only to grow its chunk. A series holds each timestamp at
//! most once.
//!
//! *Not here:* late samples (`late`), limits and samples from the future (`ingest::limits::admit`).

use std::sync::Arc;

use super::core::{Head, HeadTenant};
use super::exemplars::ExemplarEntry;
use super::late::{LateSample, LateSamples, duplicate_verdict};
use super::ooo::OooValue;
use super::series::MemSeries;
use super::window::{HeadWindows, window_of};
use metrolith_model::chunk::HistogramEncoder;
use metrolith_model::{ExemplarRow, Histogram, HistogramRow, SampleRow, SeriesId};

/// An open float chunk is full at this many bytes. Sealed ones are repacked, and then take about half the memory.
pub(super) const MAX_OPEN_BYTES: usize = 176;
/// Other float chunks are full at this many samples.
pub(super) const MAX_CHUNK_SAMPLES: usize = 1024;
/// Other float chunks are full at this many bytes, a histogram chunk at twice as many.
pub(super) const MAX_CHUNK_BYTES: usize = 2048;

/// How many series ahead the open chunk is prefetched.
const PREFETCH_DISTANCE: u32 = 3;

/// The result of appending a sample.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Verdict {
    Accepted = 0,
    /// Already stored with the same value. Not an error.
    Duplicate = 1,
    /// A different value is stored at this timestamp.
    Conflict = 2,
    /// Older than the tenant's newest sample by more than `ooo_limit_ms`, or outside the range of supported timestamps.
    TooOld = 3,
    /// The series id is unknown, or the series was retired: resolve the labels again.
    UnknownSeries = 4,
    /// The head holds its maximum number of windows: retry after a flush.
    TooManyWindows = 5,
    /// Another sender writes the series, see `senders`.
    SecondSender = 6,
}

impl Head {
    /// Appends a float. `start` is the start timestamp (0: none); samples older than the tenant's newest by more than
    /// `ooo_limit_ms` are refused. All in milliseconds.
    pub fn append_float(&mut self, id: SeriesId, t: i64, v: f64, start: i64, ooo_limit_ms: i64) -> Verdict {
        let mut late = LateSamples::default();
        let verdict = self.append_float_row(id, &SampleRow { t, v, start }, ooo_limit_ms, (0, &mut late));
        verdict.unwrap_or_else(|| self.apply_one_late(late))
    }

    /// Like [`Head::append_float`], for a native histogram.
    pub fn append_histogram(
        &mut self,
        id: SeriesId,
        t: i64,
        h: Arc<Histogram>,
        start: i64,
        ooo_limit_ms: i64,
    ) -> Verdict {
        let mut late = LateSamples::default();
        let verdict = self.append_histogram_row(id, HistogramRow { t, h, start }, ooo_limit_ms, (0, &mut late));
        verdict.unwrap_or_else(|| self.apply_one_late(late))
    }

    /// Appends a float, the `row`th sample of an entry. Returns `None` if it defers the sample to `late`; the sample
    /// then gets its verdict in [`Head::apply_late`].
    #[inline]
    pub fn append_float_row(
        &mut self,
        id: SeriesId,
        sample: &SampleRow,
        ooo_limit_ms: i64,
        (row, late): (u32, &mut LateSamples),
    ) -> Option<Verdict> {
        let SampleRow { t, v, start } = *sample;
        let Some(slot) = self.ids.get(id.0) else { return Some(Verdict::UnknownSeries) };
        // Senders mostly repeat the order in which their series were created.
        self.slab.get(slot + PREFETCH_DISTANCE).inspect(|later| later.floats.prefetch_last_byte());
        self.slab.prefetch(slot + 3 * PREFETCH_DISTANCE);
        let Some(series) = self.slab.get_mut(slot) else { return Some(Verdict::UnknownSeries) };
        let tenant = &mut self.tenants[series.tenant as usize];
        let Some(window) = window_of(t).filter(|_| t >= tenant.newest.saturating_sub(ooo_limit_ms)) else {
            return Some(Verdict::TooOld);
        };
        if !self.history.is_appending {
            series.last_sample_minute = self.minute;
        }
        let is_open = !series.floats.is_empty() && !series.is_closed;
        // `floats.last_t()` is the time of the series' newest sample, even if that sample is a histogram.
        if t <= series.floats.last_t() {
            // Fast path for a retried request, as long as no newer sample has arrived.
            if t == series.floats.last_t() && is_open {
                return Some(duplicate_verdict(&OooValue::Float(series.floats.last_v()), &OooValue::Float(v)));
            }
            self.defer_late(late, window, LateSample::new((slot, row), (t, start), OooValue::Float(v)));
            return None;
        }
        let fits_open_chunk = is_open && series.window == window && series.floats.bytes() < MAX_OPEN_BYTES;
        if !fits_open_chunk {
            // Deferred samples came first, so they get the remaining windows before this sample may open one.
            if late.may_reach_window_limit(&self.windows) {
                self.apply_late(late);
                return self.append_float_row(id, sample, ooo_limit_ms, (row, late));
            }
            if !self.windows.admits(window) {
                return Some(Verdict::TooManyWindows);
            }
            if let Some(first_t) = series.floats.first_t() {
                self.to_repack.entry(id.0).or_insert(first_t);
            }
            start_chunk(series, &mut self.windows, &mut self.series_bytes, window);
            tenant.chunks += 1;
        }
        // `extra` holds the rarely used parts of a series: start timestamps, histograms and out-of-order samples.
        if start != 0 || series.extra.is_some() {
            push_start(series, &mut self.series_bytes, start);
        }
        let (capacity, len) = (series.floats.heap_bytes(), series.floats.bytes());
        series.floats.push(t, v);
        self.series_bytes += series.floats.heap_bytes() - capacity;
        self.windows.record(window, t, series.floats.bytes() - len);
        tenant.newest = tenant.newest.max(t);
        Some(Verdict::Accepted)
    }

    /// Like [`Head::append_float_row`], for a native histogram.
    pub fn append_histogram_row(
        &mut self,
        id: SeriesId,
        sample: HistogramRow,
        ooo_limit_ms: i64,
        (row, late): (u32, &mut LateSamples),
    ) -> Option<Verdict> {
        let HistogramRow { t, h, start } = sample;
        let Some(slot) = self.ids.get(id.0) else { return Some(Verdict::UnknownSeries) };
        let Some(series) = self.slab.get_mut(slot) else { return Some(Verdict::UnknownSeries) };
        let tenant = &mut self.tenants[series.tenant as usize];
        let Some(window) = window_of(t).filter(|_| t >= tenant.newest.saturating_sub(ooo_limit_ms)) else {
            return Some(Verdict::TooOld);
        };
        if !self.history.is_appending {
            series.last_sample_minute = self.minute;
        }
        if t <= series.floats.last_t() {
            let newest = series.histograms().filter(|_| t == series.floats.last_t()).and_then(HistogramEncoder::last);
            if let Some(newest) = newest {
                return Some(duplicate_verdict(&OooValue::Histogram(Arc::clone(newest)), &OooValue::Histogram(h)));
            }
            self.defer_late(late, window, LateSample::new((slot, row), (t, start), OooValue::Histogram(h)));
            return None;
        }
        let fits_open_chunk = |e: &HistogramEncoder| e.bytes() < 2 * MAX_CHUNK_BYTES && e.accepts(&h);
        if series.window != window || !series.histograms().is_some_and(fits_open_chunk) {
            if late.may_reach_window_limit(&self.windows) {
                self.apply_late(late);
                return self.append_histogram_row(id, HistogramRow { t, h, start }, ooo_limit_ms, (row, late));
            }
            if !self.windows.admits(window) {
                return Some(Verdict::TooManyWindows);
            }
            start_chunk(series, &mut self.windows, &mut self.series_bytes, window);
            tenant.chunks += 1;
        }
        push_start(series, &mut self.series_bytes, start);
        let before = series.heap_bytes();
        let encoder = series.extra().histograms.get_or_insert_default();
        let len = encoder.bytes();
        encoder.push(t, h);
        let added_bytes = encoder.bytes() - len;
        // The float encoder tracks the newest timestamp for both kinds of sample.
        series.floats.set_last_t(t);
        // Memory use may fall: the encoder keeps the newest histogram, and a stale marker has no buckets.
        self.series_bytes = self.series_bytes + series.heap_bytes() - before;
        self.windows.record(window, t, added_bytes);
        tenant.newest = tenant.newest.max(t);
        Some(Verdict::Accepted)
    }

    /// Stores an exemplar. Returns `TooOld` if its series has a newer one, if no window can carry it, or if the
    /// exemplar limit is 0.
    pub fn append_exemplar(&mut self, id: SeriesId, row: &ExemplarRow) -> Verdict {
        let Some(series) = self.ids.get(id.0).and_then(|slot| self.slab.get(slot)) else {
            return Verdict::UnknownSeries;
        };
        let Some(window) = window_of(row.t) else { return Verdict::TooOld };
        let adopted_by = if self.carries_exemplars && !self.windows.is_open(window) {
            let Some(adopter) = self.adopter_for(id.0) else { return Verdict::TooOld };
            Some(adopter)
        } else {
            None
        };
        let tenant: &mut HeadTenant = &mut self.tenants[series.tenant as usize];
        let exemplar = metrolith_model::Exemplar { labels: row.labels.clone(), value: row.v, t: row.t };
        let entry = ExemplarEntry { series: id.0, generation: self.windows.generation(window), adopted_by, exemplar };
        let verdict = tenant.exemplars.push(entry, self.options.exemplars);
        if let (Verdict::Accepted, Some((window, _))) = (verdict, adopted_by) {
            self.windows.open(window);
        }
        verdict
    }
}

/// Seals the open chunk, opens `window` if necessary, and assigns the series' next chunk to that window.
#[cold]
fn start_chunk(series: &mut MemSeries, windows: &mut HeadWindows, bytes: &mut usize, window: i32) {
    let before = series.heap_bytes();
    series.seal();
    *bytes = *bytes + series.heap_bytes() - before;
    series.generation = windows.open(window);
    series.window = window;
}

/// Records the start timestamp of the in-order sample that is about to be appended.
fn push_start(series: &mut MemSeries, bytes: &mut usize, start: i64) {
    if start == 0 && series.extra.as_ref().is_none_or(|e| e.starts.is_empty()) {
        return;
    }
    let before = series.heap_bytes();
    let len = series.floats.len() + series.histograms().map_or(0, |h| h.len());
    series.extra().starts.push(len, start);
    *bytes = *bytes + series.heap_bytes() - before;
}
