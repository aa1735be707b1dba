//! Applies the late samples of a log entry: duplicates and out-of-order samples.
//!
//! A duplicate leaves the stored sample as it is, so it can neither add nor change a start timestamp.
//!
//! *Terms:* a sample is *late* if its series has a sample that is at least as new. Its *verdict* is the result of
//! appending it. A *slot* is a series' index in the head's series storage (`slab`). `Ooo` means out of order. To *pack*
//! out-of-order samples is to encode them into sealed chunks.
//!
//! *Invariants:* verdicts and stored samples are the same as if the entry's samples had been appended one by one. A
//! chunk that overlaps late samples is decoded once for all of them, so the cost of an entry grows with its sample
//! count, regardless of order.
//!
//! *Not here:* in-order samples (`append`), storage of out-of-order samples (`ooo`).

use std::collections::HashSet;
use std::sync::Arc;

use super::append::Verdict;
use super::core::Head;
use super::ooo::{OooBuffer, OooSample, OooValue};
use super::series::MemSeries;
use super::window::{HeadWindows, window_of};
use metrolith_model::chunk::HistogramEncoder;
use metrolith_model::{Columns, SeriesId, TimeRange};

/// Samples that are deferred to the end of their entry.
#[derive(Debug, Default)]
pub struct LateSamples {
    samples: Vec<LateSample>,
    /// Windows that the deferred samples may have to open.
    windows_to_open: Vec<i32>,
    /// Row and verdict of each sample processed so far.
    verdicts: Vec<(u32, Verdict)>,
    columns: Columns,
}

#[derive(Debug)]
pub(super) struct LateSample {
    slot: u32,
    row: u32,
    verdict: Verdict,
    sample: OooSample,
}

impl LateSample {
    /// The `row`th sample of an entry, for the series in a slot.
    pub(super) fn new((slot, row): (u32, u32), (t, start): (i64, i64), value: OooValue) -> Self {
        Self { slot, row, verdict: Verdict::Accepted, sample: OooSample { t, start, value } }
    }
}

impl LateSamples {
    /// Whether the deferred samples could bring the head to its window limit.
    pub(super) fn may_reach_window_limit(&self, windows: &HeadWindows) -> bool {
        !self.windows_to_open.is_empty() && !windows.has_capacity_for(self.windows_to_open.len())
    }

    /// Row and verdict of every deferred sample. Complete after [`Head::apply_late`].
    pub fn verdicts(&self) -> &[(u32, Verdict)] {
        &self.verdicts
    }
}

impl Head {
    /// Defers a sample to the end of the entry. Near the head's maximum number of windows, verdicts depend on sample
    /// order; this then applies the deferred samples immediately, followed by `sample`.
    pub(super) fn defer_late(&mut self, late: &mut LateSamples, window: i32, sample: LateSample) {
        if late.windows_to_open.last() != Some(&window)
            && !self.windows.is_open(window)
            && !late.windows_to_open.contains(&window)
        {
            if !self.windows.has_capacity_for(late.windows_to_open.len()) {
                self.apply_late(late);
                late.samples.push(sample);
                return self.apply_late(late);
            }
            late.windows_to_open.push(window);
        }
        late.samples.push(sample);
    }

    /// Decides the verdicts of the deferred samples and stores the new ones. Call it after the entry's last sample.
    pub fn apply_late(&mut self, late: &mut LateSamples) {
        late.samples.sort_by_key(|late| (late.slot, late.sample.t));
        for samples in late.samples.chunk_by_mut(|a, b| a.slot == b.slot) {
            let Some(series) = self.slab.get_mut(samples[0].slot) else {
                samples.iter_mut().for_each(|late| late.verdict = Verdict::UnknownSeries);
                continue;
            };
            series.counted((&mut self.series_bytes, &mut self.tenants), |series| {
                series.mark_already_stored(samples, &mut late.columns);
                series.insert_late(samples, &mut self.windows, &mut late.columns);
            });
        }
        late.verdicts.extend(late.samples.drain(..).map(|late| (late.row, late.verdict)));
        late.windows_to_open.clear();
    }

    /// Returns the `times` that would be out of order: the series has no sample there, but has a newer one.
    pub fn out_of_order(&self, id: SeriesId, times: impl Iterator<Item = i64>) -> HashSet<i64> {
        let Some(series) = self.series_by_id(id.0) else { return HashSet::new() };
        let late = times.filter(|t| *t <= series.floats.last_t());
        let mut samples: Vec<_> = late.map(|t| LateSample::new((0, 0), (t, 0), OooValue::Float(0.0))).collect();
        samples.sort_by_key(|late| late.sample.t);
        if !samples.is_empty() {
            series.mark_already_stored(&mut samples, &mut Columns::default());
        }
        samples.into_iter().filter(|late| late.verdict == Verdict::Accepted).map(|late| late.sample.t).collect()
    }

    /// Applies a single deferred sample and returns its verdict.
    #[cold]
    pub(super) fn apply_one_late(&mut self, mut late: LateSamples) -> Verdict {
        self.apply_late(&mut late);
        late.verdicts.last().map_or(Verdict::UnknownSeries, |(_, verdict)| *verdict)
    }
}

impl MemSeries {
    /// Marks samples whose timestamp is already stored as `Duplicate` or `Conflict`. `samples` must be sorted by time.
    fn mark_already_stored(&self, samples: &mut [LateSample], columns: &mut Columns) {
        let newest = samples.last().map_or(i64::MIN, |late| late.sample.t);
        let open_first_t = self.floats.first_t().filter(|_| !self.floats.is_empty());
        let open_first_t = open_first_t.or_else(|| self.histograms().and_then(HistogramEncoder::first_t));
        let open = open_first_t.filter(|from| *from <= newest).and_then(|_| self.open_chunk());
        // History can have a chunk and a buffer in each of hundreds of windows.
        let range = TimeRange::new(samples.first().map_or(i64::MAX, |late| late.sample.t), newest);
        let chunks = open.iter().chain(self.sealed.iter().map(|sealed| &sealed.chunk));
        for chunk in chunks.filter(|chunk| chunk.first_t() <= range.end && range.start <= chunk.last_t()) {
            let from = samples.partition_point(|late| late.sample.t < chunk.first_t());
            let to = samples.partition_point(|late| late.sample.t <= chunk.last_t());
            let in_chunk = &mut samples[from..to.max(from)];
            columns.clear();
            let Some(last) = in_chunk.last().map(|late| late.sample.t) else { continue };
            // Decoding should not fail: chunks in memory were encoded here or verified on restore.
            if chunk.decode_until(last, columns).is_err() {
                continue;
            }
            for late in in_chunk {
                if let Ok(at) = columns.timestamps.binary_search(&late.sample.t) {
                    late.verdict = match columns.histogram(at) {
                        Some(stored) => duplicate_verdict(&OooValue::Histogram(Arc::clone(stored)), &late.sample.value),
                        None => duplicate_verdict(&OooValue::Float(columns.values[at]), &late.sample.value),
                    };
                }
            }
        }
        let windows = window_of(range.start)..=window_of(range.end).or(Some(i32::MAX));
        let buffers = self.extra.iter().flat_map(|extra| &extra.ooo);
        for buffer in buffers.filter(|buffer| windows.contains(&Some(buffer.window)) && buffer.range().overlaps(&range))
        {
            for late in samples.iter_mut() {
                if let Some(stored) = buffer.value_at(late.sample.t) {
                    late.verdict = duplicate_verdict(stored, &late.sample.value);
                }
            }
        }
    }

    /// Inserts the samples that the series does not hold yet.
    fn insert_late(&mut self, samples: &mut [LateSample], windows: &mut HeadWindows, columns: &mut Columns) {
        for samples in samples.chunk_by_mut(|a, b| window_of(a.sample.t) == window_of(b.sample.t)) {
            let Some(window) = window_of(samples[0].sample.t) else { continue };
            if samples.iter().all(|late| late.verdict != Verdict::Accepted) {
                continue;
            }
            if !windows.admits(window) {
                let new_samples = samples.iter_mut().filter(|late| late.verdict == Verdict::Accepted);
                new_samples.for_each(|late| late.verdict = Verdict::TooManyWindows);
                continue;
            }
            mark_repeated(samples);
            let generation = windows.open(window);
            let new_samples =
                || samples.iter().filter(|late| late.verdict == Verdict::Accepted).map(|late| &late.sample);
            // A buffered sample counts as 16 bytes: a timestamp and a value.
            new_samples().for_each(|sample| windows.record(window, sample.t, 16));
            let buffers = &mut self.extra().ooo;
            let existing = buffers.iter().position(|b| b.window == window && b.generation == generation);
            let mut buffer = existing.map_or_else(|| OooBuffer::new(window, generation), |at| buffers.swap_remove(at));
            let before = buffer.len();
            buffer.extend(new_samples().cloned());
            if buffer.should_pack(before, || self.overlapping_samples(&buffer)) {
                self.pack_late(buffer, columns);
                self.drop_unused_extra();
            } else {
                self.extra().ooo.push(buffer);
            }
        }
    }

    /// Number of samples in the sealed chunks that overlap the buffer.
    fn overlapping_samples(&self, buffer: &OooBuffer) -> usize {
        let (range, generation) = (buffer.range(), buffer.generation);
        let overlapping = self.sealed.iter().filter(|sealed| sealed.overlaps(range, generation));
        overlapping.map(|sealed| sealed.chunk.len()).sum()
    }

    /// Re-encodes late samples together with the sealed chunks they overlap. Sealed chunks therefore rarely overlap
    /// each other, however many late samples arrive, so reads and duplicate checks decode few of them.
    fn pack_late(&mut self, mut buffer: OooBuffer, columns: &mut Columns) {
        let (range, generation) = (buffer.range(), buffer.generation);
        self.sealed.retain(|sealed| {
            columns.clear();
            if !sealed.overlaps(range, generation) || sealed.chunk.decode(columns).is_err() {
                return true;
            }
            buffer.add_columns(columns);
            false
        });
        buffer.sort();
        buffer.pack().into_iter().for_each(|chunk| self.push_sealed(chunk, generation));
    }
}

/// Marks samples that repeat a timestamp within the entry; the first one wins. `samples` must be sorted.
fn mark_repeated(samples: &mut [LateSample]) {
    let mut first = 0;
    for n in 1..samples.len() {
        if samples[n].sample.t != samples[first].sample.t {
            first = n;
        } else if samples[n].verdict == Verdict::Accepted {
            samples[n].verdict = duplicate_verdict(&samples[first].sample.value, &samples[n].sample.value);
        }
    }
}

/// The verdict for a sample whose timestamp is already stored.
#[inline]
pub(super) fn duplicate_verdict(stored: &OooValue, value: &OooValue) -> Verdict {
    let is_same = match (stored, value) {
        (OooValue::Float(a), OooValue::Float(b)) => a.to_bits() == b.to_bits(),
        (OooValue::Histogram(a), OooValue::Histogram(b)) => a.is_same_observation(b),
        _ => false,
    };
    if is_same { Verdict::Duplicate } else { Verdict::Conflict }
}
