//! Merges several blocks into one stream of series.
//!
//! *Invariants:*
//! - Each series is returned once, sorted as in a block (`block::order`), with its samples in time order.
//! - For duplicate timestamps the sample committed first wins, as in queries.
//!
//! *Not here:* fetching (`input`), writing (`output`).

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;

use super::CompactError;
use super::input::{InputBlock, InputCursor, MergeScope};
use metrolith_model::{BlockName, Columns, Exemplar, Histogram, Labels, ResetHint, TimeRange};
use metrolith_storage::block::{BlockReader, PackedSeries, Scratch, SeriesHistograms, order};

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

impl From<MergeInput> for InputBlock {
    fn from(MergeInput { name, rank, reader, mask }: MergeInput) -> Self {
        Self { name, rank, reader: reader.block().clone(), mask }
    }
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

/// A k-way merge over the series of several blocks.
pub struct SeriesMerger {
    inputs: Vec<InputCursor>,
    /// The next series of each input that has one.
    next: BinaryHeap<Reverse<HeapEntry>>,
}

struct HeapEntry {
    labels: Labels,
    hash: u64,
    input: usize,
}

impl SeriesMerger {
    pub async fn new(inputs: Vec<MergeInput>) -> Result<Self, CompactError> {
        let scope = MergeScope::all(Scratch::default().budget(), inputs.len());
        Self::within(inputs.into_iter().map(InputBlock::from).collect(), scope).await
    }

    /// Merges only the samples and exemplars in `scope`.
    pub(super) async fn within(inputs: Vec<InputBlock>, scope: MergeScope) -> Result<Self, CompactError> {
        let mut merger = Self { inputs: InputCursor::open_all(inputs, &scope).await?, next: BinaryHeap::new() };
        (0..merger.inputs.len()).for_each(|input| merger.enqueue(input));
        Ok(merger)
    }

    /// The next series that has samples or exemplars.
    pub async fn next(&mut self) -> Result<Option<MergedSeries>, CompactError> {
        let mut histograms = SeriesHistograms::default();
        let mut series = self.next_either(&mut histograms).await?;
        series.iter_mut().for_each(|series| histograms.runs.append_to(&mut series.samples));
        Ok(series)
    }

    /// Like [`SeriesMerger::next`]. The samples replace `histograms` instead, if they are only histograms and the
    /// inputs merely follow each other.
    pub(super) async fn next_either(
        &mut self,
        histograms: &mut SeriesHistograms,
    ) -> Result<Option<MergedSeries>, CompactError> {
        histograms.runs.clear();
        histograms.pages.clear();
        while let Some((labels, hash)) = self.next.peek().map(|Reverse(next)| (next.labels.clone(), next.hash)) {
            let (mut parts, exemplars) = self.take(&labels).await?;
            parts.sort_by_key(|(_, packed)| packed.span.start);
            let are_runs = parts.iter().all(|(at, packed)| packed.has_runs() && self.inputs[*at].input.mask.is_none())
                && parts.is_sorted_by(|(_, earlier), (_, later)| earlier.span.end < later.span.start);
            for (at, packed) in parts.drain(..if are_runs { parts.len() } else { 0 }) {
                let appended = packed.append_runs(&mut histograms.runs, &mut histograms.pages);
                appended.map_err(|e| self.inputs[at].input.error(e))?;
            }
            let samples = self.merge(parts)?;
            if !samples.is_empty() || !histograms.runs.is_empty() || !exemplars.is_empty() {
                return Ok(Some(MergedSeries { labels, hash, samples, exemplars }));
            }
        }
        Ok(None)
    }

    /// Consumes the next series, which has these labels. Returns its samples by input, and its exemplars.
    async fn take(&mut self, labels: &Labels) -> Result<(Vec<(usize, PackedSeries)>, Vec<Exemplar>), CompactError> {
        let (mut parts, mut exemplars) = (Vec::new(), Vec::<Exemplar>::new());
        while self.next.peek().is_some_and(|Reverse(next)| next.labels == *labels)
            && let Some(Reverse(HeapEntry { input: at, .. })) = self.next.pop()
        {
            let (part, samples) = InputCursor::take_packed(&mut self.inputs, at).await?;
            parts.extend(samples.map(|packed| (at, packed)));
            exemplars.extend(part.exemplars);
            self.enqueue(at);
        }
        exemplars.sort_by(|a, b| (a.t, &a.labels).cmp(&(b.t, &b.labels)));
        exemplars.dedup();
        Ok((parts, exemplars))
    }

    /// Decodes and merges what the inputs have of a series.
    fn merge(&self, mut packed: Vec<(usize, PackedSeries)>) -> Result<Columns, CompactError> {
        let (mut parts, mut masks) = (Vec::new(), Vec::new());
        packed.sort_by_key(|(at, _)| *at);
        for (at, packed) in packed {
            let input = &self.inputs[at].input;
            let samples = packed.samples().map_err(|e| input.error(e))?;
            match input.mask {
                Some(_) => masks.push((input.rank, samples.timestamps)),
                None => parts.push((input.rank, samples)),
            }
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

    /// Pushes the next series of an input onto the heap.
    fn enqueue(&mut self, input: usize) {
        if let Some((labels, hash)) = self.inputs[input].peek() {
            self.next.push(Reverse(HeapEntry { labels: labels.clone(), hash, input }));
        }
    }
}

/// Merges the samples of one series from several blocks, each given with its rank.
pub fn merge_samples(mut parts: Vec<((u64, u64), Columns)>) -> Columns {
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
        order::compare(&self.labels, &other.labels).then(self.input.cmp(&other.input))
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
