//! Sets of series ids, stored as runs.

use std::ops::Range;

use super::pieces::Piece;

/// The runs ascend, are not empty, and neither overlap nor touch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct IdRuns(Vec<Range<u32>>);

impl IdRuns {
    /// The ids below `count`.
    pub(super) fn all(count: u32) -> Self {
        Self::union(std::iter::once(0..count).collect())
    }

    /// `ids` must ascend.
    pub(super) fn of_ids(ids: &[u32]) -> Self {
        let runs = ids.chunk_by(|a, b| a.wrapping_add(1) == *b);
        Self::union(runs.map(|run| run[0]..run[run.len() - 1].saturating_add(1)).collect())
    }

    pub(super) fn union(mut runs: Vec<Range<u32>>) -> Self {
        runs.retain(|run| run.start < run.end);
        runs.sort_unstable_by_key(|run| run.start);
        runs.dedup_by(|next, kept| {
            let touches = next.start <= kept.end;
            if touches {
                kept.end = kept.end.max(next.end);
            }
            touches
        });
        runs.shrink_to_fit();
        Self(runs)
    }

    pub(super) fn count(&self) -> usize {
        self.0.iter().map(|run| run.len()).sum()
    }

    /// Whether these are all ids below `count`.
    pub(super) fn is_all(&self, count: u32) -> bool {
        self.0.first() == Some(&(0..count))
    }

    /// The parts of the runs that lie in `ids`.
    pub(super) fn within(&self, ids: Range<u32>) -> impl Iterator<Item = Range<u32>> + '_ {
        let first = self.0.partition_point(|run| run.end <= ids.start);
        let clipped = self.0[first..].iter().map(move |run| run.start.max(ids.start)..run.end.min(ids.end));
        clipped.take_while(|run| run.start < run.end)
    }

    /// The lowest id that is at least `id`.
    pub(super) fn first_from(&self, id: u32) -> Option<u32> {
        self.within(id..u32::MAX).next().map(|run| run.start)
    }

    pub(super) fn intersection(&self, other: &Self) -> Self {
        let (few, many) = if self.0.len() <= other.0.len() { (self, other) } else { (other, self) };
        Self(few.0.iter().flat_map(|run| many.within(run.clone())).collect())
    }

    /// The ids below `count` that are not among these.
    pub(super) fn complement(&self, count: u32) -> Self {
        let starts = std::iter::once(0).chain(self.0.iter().map(|run| run.end));
        let ends = self.0.iter().map(|run| run.start).chain([count]);
        Self::union(starts.zip(ends).map(|(start, end)| start..end).collect())
    }

    /// The number of aligned groups of `size` ids that hold any of these.
    pub(super) fn groups(&self, size: u32) -> usize {
        std::iter::successors(self.first_from(0), |id| self.first_from((id / size + 1).saturating_mul(size))).count()
    }
}

impl Piece for IdRuns {
    fn heap_bytes(&self) -> usize {
        self.0.capacity() * size_of::<Range<u32>>()
    }
}
