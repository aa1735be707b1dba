//! The positive or negative buckets of a histogram accumulator.
//!
//! *Invariants:* indexes are strictly increasing, with one cell per index.
//!
//! *Not here:* bucket boundaries (`model::buckets`), zero buckets and custom bounds (`accumulator`).

use std::iter::Peekable;

use super::cell::Cell;
use crate::Span;
use crate::buckets::{index_runs, indexed};

/// Sparse buckets, sorted by index.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Side<C> {
    /// The bucket index of each cell.
    at: Vec<i32>,
    cells: Vec<C>,
}

impl<C: Cell> Side<C> {
    /// The buckets that spans and counts describe.
    pub fn of(spans: &[Span], counts: &[f64]) -> Self {
        let mut at = Vec::with_capacity(counts.len());
        for run in index_runs(spans) {
            at.extend(run.take(counts.len() - at.len()));
        }
        let cells = counts[..at.len()].iter().map(|c| C::of(*c)).collect();
        Self { at, cells }
    }

    /// Index and cell of each bucket, ascending.
    pub fn iter(&self) -> impl Iterator<Item = (i32, C)> {
        self.at.iter().copied().zip(self.cells.iter().copied())
    }

    pub fn cells(&self) -> &[C] {
        &self.cells
    }

    /// Removes the first `n` buckets.
    pub fn drop_first(&mut self, n: usize) {
        self.at.drain(..n);
        self.cells.drain(..n);
    }

    /// Applies `f` to every cell.
    pub fn map(&mut self, f: impl Fn(f64) -> f64) {
        self.cells.iter_mut().for_each(|c| *c = c.map(&f));
    }

    /// Maps buckets to new indexes, summing those that collide. `to` must be non-decreasing.
    pub fn remap(&mut self, to: impl Fn(i32) -> i32) {
        let mut kept = 0;
        for i in 0..self.at.len() {
            let at = to(self.at[i]);
            if kept > 0 && self.at[kept - 1] == at {
                let cell = self.cells[i];
                self.cells[kept - 1].absorb(cell, 1.0);
                continue;
            }
            (self.at[kept], self.cells[kept]) = (at, self.cells[i]);
            kept += 1;
        }
        self.at.truncate(kept);
        self.cells.truncate(kept);
    }

    /// Adds `sign` times the buckets of `other`, which must be sorted by index; duplicates are allowed.
    pub fn add(&mut self, other: impl Iterator<Item = (i32, C)>, sign: f64) {
        let (mut i, mut missing) = (0, Vec::<(i32, C)>::new());
        for (at, cell) in other {
            while i < self.at.len() && self.at[i] < at {
                i += 1;
            }
            if self.at.get(i) == Some(&at) {
                self.cells[i].absorb(cell, sign);
                continue;
            }
            match missing.last_mut() {
                Some((last, last_cell)) if *last == at => last_cell.absorb(cell, sign),
                _ => missing.push((at, cell.map(|v| sign * v))),
            }
        }
        if !missing.is_empty() {
            self.insert(&missing);
        }
    }

    /// Like [`Side::add`], a span at a time for as long as no bucket is missing.
    pub(super) fn add_spans(&mut self, spans: &[Span], counts: &[f64], sign: f64) {
        let (mut i, mut added) = (0, 0);
        for run in index_runs(spans).filter(|run| !run.is_empty()) {
            i += self.at[i..].iter().take_while(|at| **at < run.start).count();
            let len = run.len();
            // Indexes increase strictly, so the last one vouches for the others.
            let has_all = self.at.get(i + len - 1) == Some(&(run.end - 1));
            let Some(run_counts) = counts.get(added..added + len).filter(|_| has_all) else {
                return self.add(indexed(spans, counts).skip(added).map(|(at, count)| (at, C::of(count))), sign);
            };
            self.cells[i..].iter_mut().zip(run_counts).for_each(|(cell, count)| cell.absorb(C::of(*count), sign));
            (i, added) = (i + len, added + len);
        }
    }

    /// Inserts new buckets, working backwards so that each existing bucket moves once.
    fn insert(&mut self, missing: &[(i32, C)]) {
        let mut from = self.at.len();
        let mut to = from + missing.len();
        self.at.resize(to, 0);
        self.cells.resize(to, C::of(0.0));
        for &(at, cell) in missing.iter().rev() {
            while from > 0 && self.at[from - 1] > at {
                (from, to) = (from - 1, to - 1);
                (self.at[to], self.cells[to]) = (self.at[from], self.cells[from]);
            }
            to -= 1;
            (self.at[to], self.cells[to]) = (at, cell);
        }
    }

    /// Spans and counts without empty buckets.
    pub fn into_spans(self) -> (Vec<Span>, Vec<f64>) {
        let (mut at, mut kept) = (self.at, 0);
        let mut counts: Vec<f64> = self.cells.iter().map(|cell| cell.value()).collect();
        // Without a branch, because the outer buckets of a rate are empty at random.
        for i in 0..counts.len() {
            let count = counts[i];
            (at[kept], counts[kept]) = (at[i], count);
            kept += usize::from(count != 0.0);
        }
        counts.truncate(kept);
        let (at, mut next) = (&at[..kept], 0i32);
        let is_adjacent = |a: &i32, b: &i32| a.wrapping_add(1) == *b;
        let gaps = at.windows(2).filter(|pair| !is_adjacent(&pair[0], &pair[1])).count();
        let mut spans = Vec::with_capacity(kept.min(gaps + 1));
        for run in at.chunk_by(is_adjacent) {
            spans.push(Span { offset: run[0].saturating_sub(next), length: run.len() as u32 });
            next = run[run.len() - 1].saturating_add(1);
        }
        (spans, counts)
    }
}

/// How many times the resolution halves from schema `from` to schema `to`; 0 if `to` is not coarser.
#[inline]
pub fn steps(from: i32, to: i32) -> u32 {
    from.saturating_sub(to).clamp(0, 31) as u32
}

/// The index of bucket `at` after the resolution is halved `by` times.
#[inline(always)]
pub fn coarser(at: i32, by: u32) -> i32 {
    (at.saturating_sub(1) >> by) + 1
}

/// An iterator that halves the resolution of buckets `by` times, summing those that merge.
pub struct SchemaReduction<I: Iterator> {
    inner: Peekable<I>,
    by: u32,
}

impl<C: Cell, I: Iterator<Item = (i32, C)>> SchemaReduction<I> {
    /// `inner` must be sorted by index.
    pub fn of(inner: I, by: u32) -> Self {
        Self { inner: inner.peekable(), by }
    }
}

impl<C: Cell, I: Iterator<Item = (i32, C)>> Iterator for SchemaReduction<I> {
    type Item = (i32, C);

    #[inline]
    fn next(&mut self) -> Option<(i32, C)> {
        let (at, mut cell) = self.inner.next()?;
        if self.by == 0 {
            return Some((at, cell));
        }
        let at = coarser(at, self.by);
        while let Some((_, next_cell)) = self.inner.next_if(|(i, _)| coarser(*i, self.by) == at) {
            cell.absorb(next_cell, 1.0);
        }
        Some((at, cell))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn side(pairs: &[(i32, f64)]) -> Side<f64> {
        Side { at: pairs.iter().map(|p| p.0).collect(), cells: pairs.iter().map(|p| p.1).collect() }
    }

    #[test]
    fn add_inserts_missing_buckets_at_any_position() {
        let mut a = side(&[(2, 1.0), (5, 1.0)]);
        a.add([(1, 10.0), (2, 20.0), (3, 30.0), (3, 1.0), (9, 40.0)].into_iter(), -1.0);
        assert_eq!(a, side(&[(1, -10.0), (2, -19.0), (3, -31.0), (5, 1.0), (9, -40.0)]));
    }

    #[test]
    fn schema_reduction_sums_merged_buckets() {
        // In schema 1, buckets −1 and 0 together span (0.5, 1], and buckets 1 and 2 span (1, 2].
        let fine = [(-1, 1.0), (0, 2.0), (1, 4.0), (2, 8.0)];
        assert_eq!(SchemaReduction::of(fine.into_iter(), 1).collect::<Vec<_>>(), [(0, 3.0), (1, 12.0)]);
        let mut remapped = side(&fine);
        remapped.remap(|at| coarser(at, 1));
        assert_eq!(remapped, side(&[(0, 3.0), (1, 12.0)]));
    }

    #[test]
    fn adding_spans_equals_adding_their_buckets() {
        let subset = |bits: i32| {
            side(&Vec::from_iter((0..6).filter(|n| bits >> n & 1 == 1).map(|n| (n - 2, f64::from(n + bits)))))
        };
        for (mut found, other) in (0..64 * 64).map(|n| (subset(n / 64), subset(n % 64))) {
            let (mut expected, (spans, counts)) = (found.clone(), other.clone().into_spans());
            expected.add(other.iter(), -1.0);
            found.add_spans(&spans, &counts, -1.0);
            assert_eq!((found, Side::of(&spans, &counts)), (expected, other));
        }
    }
}
