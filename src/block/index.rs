//! In-memory index of a block's series, with interned labels and lookup by matchers.
//!
//! *Invariants:* rows are in block order, so each metric is one run of rows; a row's labels are sorted by name.
//!
//! *Not here:* the file (`series`), samples.

use std::ops::Range;

use foldhash::fast::FixedState;
use hashbrown::HashTable;
use std::hash::BuildHasher;

use super::series::SeriesBatch;
use crate::model::labels::series_hash;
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

    fn intern(&mut self, text: &str) -> Result<u32, String> {
        if let Some(found) = self.find(text) {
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

/// All series of a block.
#[derive(Default)]
pub(crate) struct SeriesIndex {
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

impl SeriesIndex {
    /// Validates and appends the rows of a record batch. A missing series hash is computed from `tenant` and labels.
    pub(crate) fn extend(&mut self, batch: &SeriesBatch<'_>, rows: usize, tenant: Option<&str>) -> Result<(), String> {
        for i in 0..rows {
            let (hash, min_ts, max_ts) = batch.scalars(i);
            let from = self.pairs.len();
            let (symbols, pairs, mut error) = (&mut self.symbols, &mut self.pairs, None);
            batch.labels(i, |name, value| match (symbols.intern(name), symbols.intern(value)) {
                (Ok(name), Ok(value)) => pairs.push((name, value)),
                (Err(e), _) | (_, Err(e)) => error = Some(e),
            })?;
            if let Some(error) = error {
                return Err(error);
            }
            self.pairs[from..].sort_unstable_by(|a, b| self.symbols.get(a.0).cmp(self.symbols.get(b.0)));
            self.check_row(from)?;
            self.ends.push(u32::try_from(self.pairs.len()).map_err(|_| "more than 2^32 labels")?);
            let row = self.ends.len() as u32 - 1;
            let derived = || tenant.map(|tenant| series_hash(tenant, self.labels(row).canonical()));
            self.hashes.push(hash.or_else(derived).ok_or("file has neither series_hash nor a tenant name")?);
            self.times.push((min_ts, max_ts));
            self.extend_runs();
        }
        Ok(())
    }

    fn check_row(&self, from: usize) -> Result<(), String> {
        let row = &self.pairs[from..];
        let empty = row.iter().any(|(n, v)| self.symbols.get(*n).is_empty() || self.symbols.get(*v).is_empty());
        if empty || row.windows(2).any(|w| w[0].0 == w[1].0) {
            return Err(format!("series {} has an empty or duplicate label", self.ends.len()));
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

    pub(crate) fn hash(&self, row: u32) -> u64 {
        self.hashes[row as usize]
    }

    pub(crate) fn labels(&self, row: u32) -> Labels {
        // `check_row` has validated the row.
        Labels::from_sorted(
            self.row(row).iter().map(|(name, value)| (self.symbols.get(*name), self.symbols.get(*value))),
        )
    }

    /// Returns, in ascending order, the rows that match all matchers and may have a sample in `range`.
    pub(crate) fn matching(&self, matchers: &[Matcher], range: TimeRange) -> Vec<u32> {
        let mut out = Vec::new();
        self.for_each_match(matchers, |row| {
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

    /// Returns the label names of the series in `rows`.
    pub(crate) fn label_names<'a>(&'a self, rows: &[u32]) -> impl Iterator<Item = &'a str> + use<'a> {
        let mut seen = vec![false; self.symbols.ends.len()];
        for row in rows {
            for (name, _) in self.row(*row) {
                seen[*name as usize] = true;
            }
        }
        self.resolve_symbols(seen)
    }

    /// Returns the values of label `name` in the series that `rows` returns. Calls `rows` only if the label may exist.
    pub(crate) fn label_values<'a>(
        &'a self,
        name: &str,
        rows: impl FnOnce() -> Vec<u32>,
    ) -> std::vec::IntoIter<&'a str> {
        let mut seen = Vec::new();
        if let Some(name) = self.symbols.find(name) {
            seen.resize(self.symbols.ends.len(), false);
            for row in rows() {
                if let Some(value) = self.value(row, Some(name)) {
                    seen[value as usize] = true;
                }
            }
        }
        self.resolve_symbols(seen).collect::<Vec<_>>().into_iter()
    }

    /// Resolves the symbols marked in `seen`, in unspecified order.
    fn resolve_symbols(&self, seen: Vec<bool>) -> impl Iterator<Item = &str> {
        (0u32..).zip(seen).filter(|(_, seen)| *seen).map(|(symbol, _)| self.symbols.get(symbol))
    }

    /// Heap bytes that a row's label set occupies once materialised.
    pub(crate) fn label_bytes(&self, row: u32) -> usize {
        let text = |symbol: u32| self.symbols.get(symbol).len() + 2;
        16 + self.row(row).iter().map(|(name, value)| text(*name) + text(*value)).sum::<usize>()
    }

    fn for_each_match(&self, matchers: &[Matcher], mut each: impl FnMut(u32)) {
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
            for row in *start..end {
                if label_matchers.iter_mut().all(|t| t.is_match(self.value(row, Some(t.name)), &self.symbols)) {
                    each(row);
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

    pub(crate) fn heap_bytes(&self) -> usize {
        self.symbols.heap_bytes()
            + 8 * (self.pairs.capacity() + self.hashes.capacity())
            + 4 * self.ends.capacity()
            + 16 * self.times.capacity()
            + 12 * self.runs.capacity()
    }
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
