//! Merges several blocks into one stream of series.
//!
//! *Invariants:*
//! - Each series is returned once, sorted as in a block (`block::order`), with its samples in time order.
//! - For duplicate timestamps the sample committed first wins, as in queries.
//! - For each block, the merge holds the index and all exemplars in memory, but samples of only a few thousand series.
//!
//! *Not here:* writing (`compactor`).

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;
use std::ops::RangeInclusive;

use super::CompactError;
use crate::block::{BlockReader, PackedSeries, Scratch, order};
use crate::model::{BlockName, Columns, Exemplar, Histogram, Labels, ResetHint, TimeRange};

/// The number of series fetched from a block at a time: one row group.
const SERIES_BATCH_SIZE: usize = 4096;

/// A block to be merged.
pub struct MergeInput {
    /// Identifies the block in errors.
    pub name: BlockName,
    /// Epoch and sequence number of the block's commit. The lowest rank wins for duplicate timestamps.
    pub rank: (u64, u64),
    pub reader: BlockReader,
    /// If set, the block adds nothing. Its samples in this range remove those that lose against them.
    pub mask: Option<TimeRange>,
}

/// One series, merged from all inputs.
#[derive(Debug, Clone, PartialEq)]
pub struct MergedSeries {
    pub labels: Labels,
    /// Hash of tenant and labels.
    pub hash: u64,
    pub samples: Columns,
    /// Exemplars in time order.
    pub exemplars: Vec<Exemplar>,
}

/// What a merge reads, and in how much memory.
#[derive(Clone)]
pub(super) struct MergeScope {
    pub range: TimeRange,
    /// Series hashes.
    pub hashes: RangeInclusive<u64>,
    /// For each input: the size of the series that are fetched at a time, and of those that are decoded at a time.
    pub input_bytes: usize,
}

impl MergeScope {
    /// Everything, for a job with a `budget` of bytes and this many `inputs`.
    pub(super) fn all(budget: usize, inputs: usize) -> Self {
        Self { range: TimeRange::all(), hashes: 0..=u64::MAX, input_bytes: budget / 4 / inputs.max(1) }
    }
}

/// A k-way merge over the series of several blocks.
pub struct SeriesMerger {
    inputs: Vec<InputCursor>,
    scope: MergeScope,
    /// The next series of each input that has one.
    next: BinaryHeap<Reverse<HeapEntry>>,
    /// The remaining exemplars of all inputs, as series without samples, last first.
    exemplars: Vec<MergedSeries>,
}

struct InputCursor {
    input: MergeInput,
    fetched_series: std::vec::IntoIter<PackedSeries>,
    /// Index of the first series not yet fetched.
    next_row: usize,
}

struct HeapEntry {
    series: PackedSeries,
    input: usize,
}

impl SeriesMerger {
    pub async fn new(inputs: Vec<MergeInput>) -> Result<Self, CompactError> {
        let scope = MergeScope::all(Scratch::default().budget(), inputs.len());
        Self::within(inputs, scope).await
    }

    /// Merges only the samples and exemplars in `scope`.
    pub(super) async fn within(inputs: Vec<MergeInput>, scope: MergeScope) -> Result<Self, CompactError> {
        let mut merger = Self { inputs: Vec::new(), scope, next: BinaryHeap::new(), exemplars: Vec::new() };
        for (i, input) in inputs.into_iter().enumerate() {
            if input.mask.is_none() {
                merger.exemplars.extend(input.exemplars(merger.scope.range).await?);
            }
            merger.inputs.push(InputCursor { input, fetched_series: Vec::new().into_iter(), next_row: 0 });
            merger.advance(i).await?;
        }
        merger.exemplars.sort_by(|a, b| order::compare(&b.labels, &a.labels));
        Ok(merger)
    }

    /// The next series that has samples or exemplars.
    pub async fn next(&mut self) -> Result<Option<MergedSeries>, CompactError> {
        while let Some((labels, hash)) = self.peek() {
            let (samples, mut exemplars) = (self.take_samples(&labels).await?, Vec::new());
            while let Some(series) = self.exemplars.pop_if(|series| series.labels == labels) {
                exemplars.extend(series.exemplars);
            }
            exemplars.sort_by(|a, b| (a.t, &a.labels).cmp(&(b.t, &b.labels)));
            exemplars.dedup();
            if self.scope.hashes.contains(&hash) && (!samples.is_empty() || !exemplars.is_empty()) {
                return Ok(Some(MergedSeries { labels, hash, samples, exemplars }));
            }
        }
        Ok(None)
    }

    /// The labels and hash of the next series.
    fn peek(&self) -> Option<(Labels, u64)> {
        let with_samples = self.next.peek().map(|Reverse(entry)| (&entry.series.labels, entry.series.hash));
        let with_exemplars = self.exemplars.last().map(|series| (&series.labels, series.hash));
        let first = with_samples.into_iter().chain(with_exemplars).min_by(|a, b| order::compare(a.0, b.0));
        first.map(|(labels, hash)| (labels.clone(), hash))
    }

    /// Consumes and merges the samples of the next series, if it has these labels.
    async fn take_samples(&mut self, labels: &Labels) -> Result<Columns, CompactError> {
        let (mut parts, mut masks) = (Vec::new(), Vec::new());
        while self.next.peek().is_some_and(|Reverse(next)| next.series.labels == *labels)
            && let Some(Reverse(HeapEntry { series, input: at })) = self.next.pop()
        {
            let input = &self.inputs[at].input;
            let samples = series.samples().map_err(|e| input.block_error(e))?;
            match input.mask {
                Some(_) => masks.push((input.rank, samples.timestamps)),
                None => parts.push((input.rank, samples)),
            }
            self.advance(at).await?;
        }
        for (mask_rank, times) in &masks {
            for (_, samples) in parts.iter_mut().filter(|(rank, _)| *rank > *mask_rank) {
                let all = std::mem::take(samples);
                samples.append_where(&all, |t| times.binary_search(&t).is_err());
            }
        }
        parts.retain(|(_, samples)| !samples.is_empty());
        Ok(merge_samples(parts))
    }

    /// Pushes the next series of an input onto the heap, fetching a batch if necessary.
    async fn advance(&mut self, input: usize) -> Result<(), CompactError> {
        let cursor = &mut self.inputs[input];
        let series_count = cursor.input.reader.series_count();
        while cursor.fetched_series.as_slice().is_empty() && cursor.next_row < series_count {
            let end = series_count.min(cursor.next_row + SERIES_BATCH_SIZE);
            let rows: Vec<u32> = (cursor.next_row as u32..end as u32).collect();
            let range = cursor.input.mask.unwrap_or(self.scope.range);
            let rows = cursor.input.reader.block().rows_at(&rows).await.map_err(|e| cursor.input.block_error(e))?;
            let packed = cursor.input.reader.block().fetch_series(&rows, range.into(), &|_| Ok(())).await;
            cursor.fetched_series = packed.map_err(|e| cursor.input.block_error(e))?.into_iter();
            cursor.next_row = end;
        }
        if let Some(series) = cursor.fetched_series.next() {
            self.next.push(Reverse(HeapEntry { series, input }));
        }
        Ok(())
    }
}

impl MergeInput {
    /// The exemplars in `range`, as series without samples.
    async fn exemplars(&self, range: TimeRange) -> Result<Vec<MergedSeries>, CompactError> {
        let found = self.reader.exemplars(&[], range).await.map_err(|e| self.block_error(e))?;
        let (count, mut found) = (found.len(), found.into_iter().peekable());
        let series = self.reader.series(&[], range).filter_map(|(labels, hash)| {
            let (_, exemplars) = found.next_if(|(next, _)| *next == labels)?;
            Some(MergedSeries { labels, hash, samples: Columns::default(), exemplars })
        });
        Ok(series.take(count).collect())
    }

    pub(super) fn block_error(&self, source: crate::block::Error) -> CompactError {
        CompactError::Block { block: self.name.clone(), source }
    }
}

/// Merges the samples of one series from several blocks, each given with its rank.
pub(super) fn merge_samples(mut parts: Vec<((u64, u64), Columns)>) -> Columns {
    let bounds = |c: &Columns| (c.timestamps.first().copied(), c.timestamps.last().copied());
    parts.sort_by_key(|(rank, c)| (bounds(c).0, *rank));
    if parts.is_sorted_by(|a, b| bounds(&a.1).1 < bounds(&b.1).0) {
        let mut all = parts.into_iter().map(|(_, c)| c);
        let mut out = all.next().unwrap_or_default();
        for part in all {
            out.append(&part);
        }
        return out;
    }
    let mut order: Vec<(i64, (u64, u64), usize, usize)> = Vec::new();
    for (p, (rank, columns)) in parts.iter().enumerate() {
        order.extend(columns.timestamps.iter().enumerate().map(|(i, t)| (*t, *rank, p, i)));
    }
    order.sort_unstable();
    order.dedup_by_key(|(t, ..)| *t);
    let (mut out, mut last) = (Columns::default(), None);
    for (_, _, p, i) in order {
        push(&mut out, &parts[p].1, i, last == Some((p, i.wrapping_sub(1))));
        last = Some((p, i));
    }
    out
}

/// Appends sample `i` of `part`. `is_consecutive` is true if the sample has the same predecessor in `out` as in
/// `part`; otherwise a `NotReset` hint becomes `Unknown`.
fn push(out: &mut Columns, part: &Columns, i: usize, is_consecutive: bool) {
    let t = part.timestamps[i];
    match part.histograms.binary_search_by_key(&(i as u32), |(at, _)| *at) {
        Ok(at) => {
            let h = &part.histograms[at].1;
            if !is_consecutive && h.reset_hint == ResetHint::NotReset {
                let unknown = Histogram { reset_hint: ResetHint::Unknown, ..(**h).clone() };
                out.push_histogram(t, unknown.into());
            } else {
                out.push_histogram(t, h.clone());
            }
        }
        Err(_) => out.push_float(t, part.values[i]),
    }
    out.set_last_start(part.start(i));
}

impl Ord for HeapEntry {
    fn cmp(&self, other: &Self) -> Ordering {
        order::compare(&self.series.labels, &other.series.labels).then(self.input.cmp(&other.input))
    }
}

impl PartialOrd for HeapEntry {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for HeapEntry {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for HeapEntry {}

#[doc(hidden)]
pub use crate::compact::compat::in_merge::*;
