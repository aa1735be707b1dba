//! A decoded group of a block's series, with interned labels and lookup by matchers.
//!
//! *Invariants:* rows are in block order, so each metric is one run of rows; a row's labels are sorted by name.
//!
//! *Not here:* the file (`series`), samples.

use std::ops::Range;

use foldhash::fast::FixedState;
use hashbrown::HashTable;
use std::hash::BuildHasher;

use super::id_runs::IdRuns;
use super::pieces::Piece;
use crate::block::series::SeriesBatch;
use crate::model::{Labels, METRIC_NAME, Matcher, TimeRange};

/// A table of interned strings.
#[derive(Default)]
struct BlockSymbols {
    text: String,
    ends: Vec<u32>,
    table: HashTable<u32>,
}

impl BlockSymbols {
    #[inline(always)]
    fn get(&self, symbol: u32) -> &str {
        let i = symbol as usize;
        let start = if i == 0 { 0 } else { self.ends[i - 1] as usize };
        &self.text[start..self.ends[i] as usize]
    }

    fn find(&self, text: &str) -> Option<u32> {
        self.table.find(hash(text), |s| self.get(*s) == text).copied()
    }

    /// A right `guess` saves the search.
    fn intern(&mut self, text: &str, guess: Option<u32>) -> Result<u32, String> {
        if let Some(found) = guess.filter(|guess| self.get(*guess) == text).or_else(|| self.find(text)) {
            return Ok(found);
        }
        self.text.push_str(text);
        let end = u32::try_from(self.text.len()).map_err(|_| "more than 4 GiB of label values")?;
        let symbol = self.ends.len() as u32;
        self.ends.push(end);
        let Self { text: all, ends, table } = self;
        table.insert_unique(hash(text), symbol, |s| {
            let i = *s as usize;
            let start = if i == 0 { 0 } else { ends[i - 1] as usize };
            hash(&all[start..ends[i] as usize])
        });
        Ok(symbol)
    }

    fn heap_bytes(&self) -> usize {
        self.text.capacity() + 4 * self.ends.capacity() + 5 * self.table.capacity()
    }
}

fn hash(text: &str) -> u64 {
    FixedState::default().hash_one(text)
}

/// Some series of a block. A *row* is a position in the group.
#[derive(Default)]
pub(crate) struct SeriesGroup {
    /// The id of each row, ascending.
    ids: Vec<u32>,
    symbols: BlockSymbols,
    /// The `(name, value)` symbols of all rows, concatenated.
    pairs: Vec<(u32, u32)>,
    /// End of each row in `pairs`.
    ends: Vec<u32>,
    hashes: Vec<u64>,
    times: Vec<(i64, i64)>,
    /// For each run of rows with one metric name: the first row, and the name's symbol (`None` for unnamed series).
    runs: Vec<(u32, Option<u32>)>,
}

impl SeriesGroup {
    /// Validates and appends the rows of a record batch. A missing series hash is computed from `tenant` and labels.
    pub(crate) fn extend(&mut self, batch: &SeriesBatch<'_>, ids: &[u32], tenant: Option<&str>) -> Result<(), String> {
        self.ids.extend_from_slice(ids);
        batch.for_each(tenant, |labels, hash, span| {
            let from = self.pairs.len();
            for (name, value) in labels {
                let above = self.pairs.len().checked_sub(labels.len()).map(|at| self.pairs[at]).unzip();
                self.pairs.push((self.symbols.intern(name, above.0)?, self.symbols.intern(value, above.1)?));
            }
            self.check_row(from)?;
            self.ends.push(u32::try_from(self.pairs.len()).map_err(|_| "more than 2^32 labels")?);
            self.hashes.push(hash);
            self.times.push((span.start, span.end));
            self.extend_runs();
            Ok(())
        })
    }

    fn check_row(&self, from: usize) -> Result<(), String> {
        let row = &self.pairs[from..];
        let empty = row.iter().any(|(n, v)| self.symbols.get(*n).is_empty() || self.symbols.get(*v).is_empty());
        if empty || row.windows(2).any(|w| w[0].0 == w[1].0) {
            return Err(format!("series {} has an empty or duplicate label", self.ids[self.ends.len()]));
        }
        Ok(())
    }

    fn extend_runs(&mut self) {
        let row = self.ends.len() as u32 - 1;
        let metric = self.value(row, self.symbols.find(METRIC_NAME));
        if self.runs.last().is_none_or(|(_, last)| *last != metric) {
            self.runs.push((row, metric));
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.ends.len()
    }

    pub(crate) fn shrink_to_fit(&mut self) {
        self.symbols.text.shrink_to_fit();
        self.pairs.shrink_to_fit();
    }

    pub(crate) fn id(&self, row: u32) -> u32 {
        self.ids[row as usize]
    }

    pub(crate) fn hash(&self, row: u32) -> u64 {
        self.hashes[row as usize]
    }

    pub(crate) fn labels(&self, row: u32) -> Labels {
        // `check_row` has validated the row.
        Labels::from_sorted(
            self.row(row).iter().map(|(name, value)| (self.symbols.get(*name), self.symbols.get(*value))),
        )
    }

    /// Returns, in ascending order, the rows among `ids` that match all matchers and may have a sample in `range`.
    pub(super) fn matching(&self, ids: &IdRuns, matchers: &[Matcher], range: TimeRange) -> Vec<u32> {
        let mut out = Vec::new();
        self.for_each_match(ids, matchers, |row| {
            if range.overlaps(&self.span(row)) {
                out.push(row);
            }
        });
        out
    }

    /// From the first to the last timestamp of a series.
    pub(crate) fn span(&self, row: u32) -> TimeRange {
        let (min_ts, max_ts) = self.times[row as usize];
        TimeRange::new(min_ts, max_ts)
    }

    /// Returns the values of `label` in `rows`, or without one their label names, with the spans of their series. A text
    /// repeats only for spans that do not overlap.
    pub(crate) fn label_texts(&self, label: Option<&str>, rows: &[u32]) -> Vec<(&str, TimeRange)> {
        let (label, mut found) = (label.map(|name| self.symbols.find(name)), Vec::<(&str, TimeRange)>::new());
        // The last position of each symbol in `found`.
        let mut positions = vec![usize::MAX; self.symbols.ends.len()];
        for row in rows {
            for (name, value) in self.row(*row) {
                let symbol = match label {
                    None => *name,
                    Some(label) if label == Some(*name) => *value,
                    Some(_) => continue,
                };
                let (position, span) = (&mut positions[symbol as usize], self.span(*row));
                if !found.get_mut(*position).is_some_and(|(_, known)| join(known, span)) {
                    *position = found.len();
                    found.push((self.symbols.get(symbol), span));
                }
            }
        }
        found
    }

    /// Heap bytes that a row's label set occupies once materialised.
    pub(crate) fn label_bytes(&self, row: u32) -> usize {
        let text = |symbol: u32| self.symbols.get(symbol).len() + 2;
        16 + self.row(row).iter().map(|(name, value)| text(*name) + text(*value)).sum::<usize>()
    }

    fn for_each_match(&self, ids: &IdRuns, matchers: &[Matcher], mut each: impl FnMut(u32)) {
        let (metric_matchers, others): (Vec<&Matcher>, Vec<&Matcher>) =
            matchers.iter().partition(|m| &*m.name == METRIC_NAME);
        let mut label_matchers = Vec::with_capacity(others.len());
        for matcher in others {
            match self.symbols.find(&matcher.name) {
                Some(name) => label_matchers.push(MemoMatcher::new(matcher, name, self.symbols.ends.len())),
                None if matcher.matches_empty() => {}
                None => return,
            }
        }
        for (i, (start, metric)) in self.runs.iter().enumerate() {
            let metric = metric.map_or("", |m| self.symbols.get(m));
            if !metric_matchers.iter().all(|m| m.matches(metric)) {
                continue;
            }
            let end = self.runs.get(i + 1).map_or(self.len() as u32, |(next, _)| *next);
            for run in ids.within(self.id(*start)..self.id(end - 1) + 1) {
                let [from, to] = [run.start, run.end].map(|edge| self.ids.partition_point(|id| *id < edge) as u32);
                for row in from..to {
                    if label_matchers.iter_mut().all(|t| t.is_match(self.value(row, Some(t.name)), &self.symbols)) {
                        each(row);
                    }
                }
            }
        }
    }

    fn row_range(&self, row: u32) -> Range<usize> {
        let i = row as usize;
        let start = if i == 0 { 0 } else { self.ends[i - 1] as usize };
        start..self.ends[i] as usize
    }

    fn row(&self, row: u32) -> &[(u32, u32)] {
        &self.pairs[self.row_range(row)]
    }

    fn value(&self, row: u32, name: Option<u32>) -> Option<u32> {
        self.row(row).iter().find(|(n, _)| Some(*n) == name).map(|(_, v)| *v)
    }
}

impl Piece for SeriesGroup {
    fn heap_bytes(&self) -> usize {
        self.symbols.heap_bytes()
            + 8 * (self.pairs.capacity() + self.hashes.capacity())
            + 4 * (self.ends.capacity() + self.ids.capacity())
            + 16 * self.times.capacity()
            + 12 * self.runs.capacity()
    }
}

/// Extends `known` by `span` if they overlap, and returns whether they do.
pub(super) fn join(known: &mut TimeRange, span: TimeRange) -> bool {
    let overlaps = known.overlaps(&span);
    if overlaps {
        *known = TimeRange::new(known.start.min(span.start), known.end.max(span.end));
    }
    overlaps
}

/// A matcher that evaluates each distinct label value only once.
struct MemoMatcher<'a> {
    matcher: &'a Matcher,
    name: u32,
    matches_absent: bool,
    /// Result per symbol: 0 = not evaluated, 1 = no match, 2 = match.
    results: Vec<u8>,
}

impl<'a> MemoMatcher<'a> {
    fn new(matcher: &'a Matcher, name: u32, symbols: usize) -> Self {
        Self { matcher, name, matches_absent: matcher.matches_empty(), results: vec![0; symbols] }
    }

    fn is_match(&mut self, value: Option<u32>, symbols: &BlockSymbols) -> bool {
        let Some(value) = value else { return self.matches_absent };
        let result = &mut self.results[value as usize];
        if *result == 0 {
            *result = 1 + u8::from(self.matcher.matches(symbols.get(value)));
        }
        *result == 2
    }
}
