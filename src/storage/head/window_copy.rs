//! The copy of a window that a flush turns into blocks, outside the head's lock.
//!
//! *Invariants:* a copy shares the head's sealed chunks and spells each label pair once, so its size hardly depends on
//! the length of labels. A series gets its label set as a string only when it is read.
//!
//! *Not here:* choosing the chunks (`flush`), the order of a block (`block::order`).

use std::ops::Range;
use std::sync::Arc;

use smallvec::SmallVec;

use super::core::Head;
use super::exemplars::SeriesExemplars;
use super::series::MemSeries;
use metrolith_model::chunk::{Chunk, ChunkCursor, Error};
use metrolith_model::histogram::runs::HistogramRuns;
use metrolith_model::{Columns, Labels, TenantId, TimeRange};

/// The contents of one generation of a window. Owns its memory, so it can be read outside the lock.
#[derive(Debug, Clone)]
pub struct WindowSnapshot {
    /// First timestamp of the window.
    pub start: i64,
    pub generation: u32,
    /// Only tenants with data in this generation.
    pub tenants: Vec<TenantWindow>,
}

/// One tenant's data in a [`WindowSnapshot`].
#[derive(Debug, Clone)]
pub struct TenantWindow {
    pub tenant: TenantId,
    /// Series with samples, in id order.
    pub series: CopiedSeries,
    /// Grouped by series, in id order. Includes exemplars of other windows that no other flush would write.
    pub exemplars: Vec<SeriesExemplars>,
}

/// The series of a [`TenantWindow`].
#[derive(Debug, Clone, Default)]
pub struct CopiedSeries {
    rows: Vec<Row>,
    /// The label lists of all rows, as positions in `pairs`.
    lists: Vec<u32>,
    pairs: Vec<(Box<str>, Box<str>)>,
}

#[derive(Debug, Clone)]
struct Row {
    list: Range<usize>,
    hash: u64,
    chunks: SmallVec<Chunk, 2>,
}

/// Remembers which label pairs of one tenant's index a copy has.
#[derive(Default)]
pub(super) struct CopiedPairs {
    /// The head's, when `positions` were noted. Pair ids change with it.
    layout_token: Arc<()>,
    /// By pair id.
    positions: Vec<Option<u32>>,
}

impl CopiedSeries {
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// The labels of the series at a position, in order of name.
    #[inline]
    pub fn pairs_at(&self, at: usize) -> impl Iterator<Item = (&str, &str)> + Clone {
        let pairs = self.lists[self.rows[at].list.clone()].iter().map(|position| &self.pairs[*position as usize]);
        pairs.map(|(name, value)| (&**name, &**value))
    }

    pub fn series_at(&self, at: usize) -> WindowSeries {
        let Row { hash, chunks, .. } = &self.rows[at];
        WindowSeries { labels: Labels::from_sorted(self.pairs_at(at)), hash: *hash, chunks: chunks.clone() }
    }

    /// Adds a series that no head has.
    pub(super) fn push(&mut self, WindowSeries { labels, hash, chunks }: WindowSeries) {
        let start = self.lists.len();
        for (name, value) in labels.iter() {
            let position = self.add_pair(name, value);
            self.lists.push(position);
        }
        self.rows.push(Row { list: start..self.lists.len(), hash, chunks });
    }

    /// Adds a series of a head with some of its chunks.
    pub(super) fn copy(
        &mut self,
        head: &Head,
        series: &MemSeries,
        chunks: SmallVec<Chunk, 2>,
        known: &mut CopiedPairs,
    ) {
        if !Arc::ptr_eq(&known.layout_token, &head.layout_token) {
            *known = CopiedPairs { layout_token: Arc::clone(&head.layout_token), positions: Vec::new() };
        }
        let index = &head.tenants[series.tenant as usize].index;
        known.positions.resize(index.pair_ids(), None);
        let start = self.lists.len();
        for id in head.labels.get(series.labels_at, series.label_count) {
            let position = *known.positions[*id as usize].get_or_insert_with(|| {
                let (name, value) = index.texts_of(index.pair(*id));
                self.add_pair(name, value)
            });
            self.lists.push(position);
        }
        self.rows.push(Row { list: start..self.lists.len(), hash: series.hash, chunks });
    }

    fn add_pair(&mut self, name: &str, value: &str) -> u32 {
        self.pairs.push((name.into(), value.into()));
        self.pairs.len() as u32 - 1
    }
}

/// One series' samples of one generation.
#[derive(Debug, Clone)]
pub struct WindowSeries {
    pub labels: Labels,
    /// [`series_hash`](metrolith_model::labels::series_hash) of tenant and labels.
    pub hash: u64,
    pub(super) chunks: SmallVec<Chunk, 2>,
}

impl WindowSeries {
    /// Clears `out` and fills it with all samples, merged and ascending.
    pub fn decode(&self, out: &mut Columns) -> Result<(), Error> {
        out.clear();
        ChunkCursor::new(self.chunks.iter().cloned(), TimeRange::all()).read_into(out)
    }

    /// Clears both outputs. Fills `runs` if the series has only histograms that came in order, and otherwise `others`.
    pub fn decode_either(&self, runs: &mut HistogramRuns, others: &mut Columns) -> Result<(), Error> {
        runs.clear();
        others.clear();
        let mut cursor = ChunkCursor::new(self.chunks.iter().cloned(), TimeRange::all());
        if cursor.has_runs() { cursor.read_runs(runs) } else { cursor.read_into(others) }
    }

    /// Divides the samples among periods of whole windows. Each part comes with the number of its period, and its times.
    pub fn by_period(mut self, period_ms: i64) -> Vec<(i64, TimeRange, Self)> {
        let period = |chunk: &Chunk| chunk.first_t().div_euclid(period_ms);
        self.chunks.sort_by_key(Chunk::first_t);
        Vec::from_iter(self.chunks.chunk_by(|a, b| period(a) == period(b)).map(|chunks| {
            let range = TimeRange::new(chunks[0].first_t(), chunks.iter().map(Chunk::last_t).fold(i64::MIN, i64::max));
            (period(&chunks[0]), range, Self { labels: self.labels.clone(), hash: self.hash, chunks: chunks.into() })
        }))
    }

    pub fn samples(&self) -> usize {
        self.chunks.iter().map(Chunk::len).sum()
    }

    pub fn bytes(&self) -> usize {
        self.chunks.iter().map(Chunk::heap_bytes).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::head::{HeadOptions, SharedHead};
    use metrolith_model::time::WINDOW_MS;

    fn labels(n: u64) -> Labels {
        Labels::from_pairs([("job", "shared".to_owned()), ("n", (n % 4).to_string()), ("pod", (n / 4).to_string())])
    }

    fn write(head: &mut Head, series: Range<u64>, t: i64) {
        for n in series {
            let id = head.get_or_create(&TenantId::anonymous(), n, labels(n).canonical());
            head.append_float(id, t, 1.0, 0, i64::MAX);
        }
    }

    /// At the reader's first pause, a flush of the first window gives all label pairs other ids.
    struct Flushed(Head);

    impl SharedHead for Flushed {
        fn head(&self) -> &Head {
            &self.0
        }

        fn pause(&mut self) {
            self.0.mark_flushed(0, 0);
        }
    }

    #[test]
    fn a_copy_spells_each_pair_once_and_survives_new_ids_of_pairs() {
        let mut head = Head::new(HeadOptions::default(), 0);
        write(&mut head, 0..400, WINDOW_MS);
        write(&mut head, 400..8000, 0);
        head.close_all(&[0, WINDOW_MS]);
        let undisturbed = head.window_snapshot(WINDOW_MS, 0);
        assert_eq!(undisturbed.tenants[0].series.pairs.len(), 1 + 4 + 100);
        for copy in [undisturbed, Head::copy_window(&mut Flushed(head), WINDOW_MS, 0)] {
            let series = &copy.tenants[0].series;
            assert!((0..series.len()).map(|at| series.series_at(at).labels).eq((0..400).map(labels)));
        }
    }
}
