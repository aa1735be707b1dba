//! Finds the series of a block that match a selector.
//!
//! *Terms:* the *candidates* of a selector are a superset of its series, found without decoding their rows.
//!
//! *Invariants:* all matchers are tested on the candidates' rows, so the result does not depend on how the candidates
//! were found. Labels are built only for series that match.
//!
//! *Not here:* the search for candidates (`postings`, `column_filter`), names and values of labels (`label_lookup`).

use std::sync::Arc;

use futures::FutureExt;

use super::column_filter;
use super::id_runs::IdRuns;
use super::index::SeriesGroup;
use super::open::OpenBlock;
use super::postings::Postings;
use super::select::AllocationCheck;
use super::series_file::{self, GroupVisitor};
use super::tombstones::HiddenRows;
use crate::block::Result;
use metrolith_model::regexp::Pattern;
use metrolith_model::{Labels, Matcher, SeriesHashes, TimeRange, TimeRanges};

/// The labels of so many series are built before their memory is charged.
const ROWS_PER_ADMISSION: usize = 64;

type RowCheck<'a> = dyn FnMut(&mut Vec<SeriesRow>) -> Result<()> + Send + 'a;

fn by_size<'a>(admit: &'a AllocationCheck<'a>) -> impl FnMut(&mut Vec<SeriesRow>) -> Result<()> + Send + 'a {
    |rows| admit(rows.iter().map(|row| row.labels.heap_bytes()).sum())
}

/// A series as the series file lists it.
#[derive(Debug, Clone)]
pub struct SeriesRow {
    /// The position in block order.
    pub id: u32,
    pub labels: Labels,
    pub hash: u64,
    /// From the first to the last timestamp.
    pub span: TimeRange,
    /// The times that tombstones hide.
    pub(crate) hidden: Option<Arc<TimeRanges>>,
}

impl SeriesRow {
    pub(in crate::block) fn new(group: &SeriesGroup, row: u32, hidden: &HiddenRows) -> Self {
        Self::with_labels(group, row, None, hidden)
    }

    fn with_labels(group: &SeriesGroup, row: u32, mut labels: Option<Labels>, hidden: &HiddenRows) -> Self {
        let (hash, hidden) = (group.hash(row, &mut labels), hidden.get(&row).cloned());
        Self {
            id: group.id(row),
            labels: labels.unwrap_or_else(|| group.labels(row)),
            hash,
            span: group.span(row),
            hidden,
        }
    }

    pub(in crate::block) fn ids(series: &[Self]) -> Vec<u32> {
        series.iter().map(|series| series.id).collect()
    }
}

/// The candidates of a selector that are not yet taken.
#[derive(Clone)]
pub struct SeriesCursor {
    candidates: Arc<IdRuns>,
    next_id: u32,
    remaining: usize,
}

impl SeriesCursor {
    pub fn remaining(&self) -> usize {
        self.remaining
    }

    /// Passes over the ids below `id`.
    pub fn skip_to(&mut self, id: u32) {
        self.next_id = self.next_id.max(id);
        self.remaining = self.candidates.within(self.next_id..u32::MAX).map(|run| run.len()).sum();
    }

    fn take_runs(&mut self, max: usize) -> Arc<IdRuns> {
        if self.next_id > 0 || max < self.remaining {
            return Arc::new(IdRuns::of_ids(&self.take_ids(max)));
        }
        (self.next_id, self.remaining) = (u32::MAX, 0);
        Arc::clone(&self.candidates)
    }

    /// Takes up to `max` ids, ascending.
    pub fn take_ids(&mut self, max: usize) -> Vec<u32> {
        let mut ids: Vec<u32> = Vec::new();
        for run in self.candidates.within(self.next_id..u32::MAX) {
            ids.extend(run.take(max - ids.len()));
            if ids.len() == max {
                break;
            }
        }
        self.next_id = ids.last().map_or(self.next_id, |last| last + 1);
        self.remaining -= ids.len();
        ids
    }
}

impl OpenBlock {
    #[metrolith_macros::boxed]
    pub async fn cursor(&self, matchers: &[Matcher]) -> Result<SeriesCursor> {
        let candidates = self.candidates(matchers).await?;
        Ok(SeriesCursor { next_id: 0, remaining: candidates.count(), candidates })
    }

    /// Whether the block is so small that all its series are candidates, whatever the selector.
    pub fn is_scanned(&self) -> bool {
        self.postings.is_none() && self.series_count() <= self.max_scanned_series
    }

    pub(super) async fn candidates(&self, matchers: &[Matcher]) -> Result<Arc<IdRuns>> {
        let Some(file) = &self.series else { return Ok(Arc::default()) };
        let is_scanned = self.is_scanned();
        // A matcher that accepts the empty value mostly selects nearly all series, unless it lists other values too.
        let is_list = |m: &Matcher| m.required_pattern().and_then(Pattern::literals).is_some_and(|all| all.len() > 1);
        let narrows = |m: &Matcher| !m.matches_empty() || self.postings.is_some() && is_list(m);
        let matchers: Vec<Matcher> = matchers.iter().filter(|m| !is_scanned && narrows(m)).cloned().collect();
        if matchers.is_empty() {
            return Ok(Arc::new(IdRuns::all(file.total_rows())));
        }
        let key = || file.key(0).with_matchers(&matchers);
        if let Some(found) = file.cache().get(key()) {
            return Ok(found);
        }
        let found = match &self.postings {
            Some(postings) => Postings::new(postings, file.total_rows())?.candidates(&matchers).boxed().await?,
            None => column_filter::filter(file, &matchers).boxed().await?,
        };
        // A cancelled regex matcher returns unreliable matches.
        Ok(if matchers.iter().any(Matcher::is_cancelled) { Arc::new(found) } else { file.cache().insert(key(), found) })
    }

    /// An upper bound on the number of matching series. Builds no labels.
    #[metrolith_macros::boxed]
    pub async fn estimate_series(&self, matchers: &[Matcher]) -> Result<usize> {
        let candidates = self.candidates(matchers).await?;
        if !self.is_scanned() {
            return Ok(candidates.count());
        }
        // In a small block, all series are candidates.
        let mut count = 0;
        let mut add = |group: &Arc<SeriesGroup>| -> Result<()> {
            count += self.tombstones.visible(group, &candidates, matchers, TimeRange::all()).0.len();
            Ok(())
        };
        self.visit(&candidates, &mut add).await?;
        Ok(count)
    }

    #[metrolith_macros::boxed]
    pub(super) async fn visit(&self, ids: &IdRuns, each: &mut GroupVisitor<'_>) -> Result<()> {
        match &self.series {
            Some(file) => series_file::visit(file, ids, each).await,
            None => Ok(()),
        }
    }

    /// Calls `each` with the hash and the last timestamp of every series, also of hidden ones.
    #[metrolith_macros::boxed]
    pub async fn for_each_end(&self, each: &mut (dyn FnMut(u64, i64) + Send)) -> Result<()> {
        match &self.series {
            Some(file) => series_file::visit_ends(file, each).await,
            None => Ok(()),
        }
    }

    /// Returns, in block order, the series that match, may have a visible sample in `range`, and are `wanted`.
    /// `admit` receives the size of their labels, a few series at a time.
    #[metrolith_macros::boxed]
    pub async fn select(
        &self,
        matchers: &[Matcher],
        range: TimeRange,
        wanted: &(dyn Fn(SeriesHashes) -> bool + Sync),
        admit: &AllocationCheck<'_>,
    ) -> Result<Vec<SeriesRow>> {
        let candidates = self.candidates(matchers).await?;
        self.select_among(&candidates, matchers, range, Some(wanted), &mut by_size(admit)).await
    }

    /// Like [`OpenBlock::select`], among `ids` from a [`SeriesCursor`].
    pub async fn rows(
        &self,
        ids: &[u32],
        matchers: &[Matcher],
        range: TimeRange,
        wanted: &(dyn Fn(SeriesHashes) -> bool + Sync),
        admit: &AllocationCheck<'_>,
    ) -> Result<Vec<SeriesRow>> {
        self.select_among(&IdRuns::of_ids(ids), matchers, range, Some(wanted), &mut by_size(admit)).await
    }

    /// Like [`OpenBlock::rows`], for up to `max` ids that it takes from `cursor`. Without `wanted`, it computes no shard
    /// keys. `admit` receives a few rows at a time, and may remove some.
    pub async fn take_rows(
        &self,
        (cursor, max): (&mut SeriesCursor, usize),
        matchers: &[Matcher],
        range: TimeRange,
        wanted: Option<&(dyn Fn(SeriesHashes) -> bool + Sync)>,
        admit: &mut RowCheck<'_>,
    ) -> Result<Vec<SeriesRow>> {
        self.select_among(&cursor.take_runs(max), matchers, range, wanted, admit).await
    }

    async fn select_among(
        &self,
        ids: &IdRuns,
        matchers: &[Matcher],
        range: TimeRange,
        wanted: Option<&(dyn Fn(SeriesHashes) -> bool + Sync)>,
        admit: &mut RowCheck<'_>,
    ) -> Result<Vec<SeriesRow>> {
        let (mut found, mut next) = (Vec::new(), Vec::new());
        let mut add = |group: &Arc<SeriesGroup>| -> Result<()> {
            let (rows, hidden) = self.tombstones.visible(group, ids, matchers, range);
            for rows in rows.chunks(ROWS_PER_ADMISSION) {
                for &row in rows {
                    let mut labels = None;
                    if wanted.is_none_or(|wanted| wanted(group.hashes(row, &mut labels))) {
                        next.push(SeriesRow::with_labels(group, row, labels, &hidden));
                    }
                }
                admit(&mut next)?;
                found.append(&mut next);
            }
            Ok(())
        };
        self.visit(ids, &mut add).await?;
        Ok(found)
    }

    /// Like [`OpenBlock::select`], but passes the series to `each` instead of keeping them.
    #[metrolith_macros::boxed]
    pub async fn for_each_series(
        &self,
        matchers: &[Matcher],
        range: TimeRange,
        each: &mut (dyn FnMut(SeriesRow) -> Result<()> + Send),
    ) -> Result<()> {
        let ids = self.candidates(matchers).await?;
        let mut pass = |group: &Arc<SeriesGroup>| {
            let (rows, hidden) = self.tombstones.visible(group, &ids, matchers, range);
            rows.into_iter().try_for_each(|row| each(SeriesRow::new(group, row, &hidden)))
        };
        self.visit(&ids, &mut pass).await
    }

    /// Whether any series that [`OpenBlock::select`] would return passes `test`.
    #[metrolith_macros::boxed]
    pub async fn has_series(
        &self,
        matchers: &[Matcher],
        range: TimeRange,
        test: &(dyn Fn(&Labels) -> bool + Sync),
    ) -> Result<bool> {
        let (ids, mut is_found) = (self.candidates(matchers).await?, false);
        let mut search = |group: &Arc<SeriesGroup>| -> Result<()> {
            let rows = || self.tombstones.visible(group, &ids, matchers, range).0;
            is_found = is_found || rows().into_iter().any(|row| test(&group.labels(row)));
            Ok(())
        };
        self.visit(&ids, &mut search).await?;
        Ok(is_found)
    }

    /// Returns the series `ids` (ascending), even those that are hidden entirely.
    pub async fn rows_at(&self, ids: &[u32]) -> Result<Vec<SeriesRow>> {
        let (mut found, ids) = (Vec::with_capacity(ids.len()), IdRuns::of_ids(ids));
        let mut add = |group: &Arc<SeriesGroup>| -> Result<()> {
            let rows = group.matching(&ids, &[], TimeRange::all());
            let hidden = self.tombstones.of(group, &rows);
            found.extend(rows.into_iter().map(|row| SeriesRow::new(group, row, &hidden)));
            Ok(())
        };
        self.visit(&ids, &mut add).await?;
        Ok(found)
    }

    /// The times in `range` at which any of the matching series is hidden.
    #[metrolith_macros::boxed]
    pub async fn hidden_times(&self, matchers: &[Matcher], range: TimeRange) -> Result<TimeRanges> {
        let mut times: Vec<TimeRange> = Vec::new();
        if !self.tombstones.is_empty() {
            let ids = self.candidates(matchers).await?;
            let mut add = |group: &Arc<SeriesGroup>| -> Result<()> {
                times.extend(self.tombstones.hidden_times(group, &ids, matchers, range).iter());
                Ok(())
            };
            self.visit(&ids, &mut add).await?;
        }
        Ok(times.into_iter().collect())
    }

    /// Whether any part of the block is hidden.
    pub async fn hides_anything(&self) -> Result<bool> {
        for (matchers, range) in &self.tombstones.deletes {
            if !self.hidden_times(matchers, *range).await?.is_empty() {
                return Ok(true);
            }
        }
        Ok(!self.tombstones.filters.is_empty() && !self.hidden_times(&[], TimeRange::all()).await?.is_empty())
    }
}

#[cfg(test)]
mod tests;
