//! Loads the groups of a series file that hold given series, through the cache.
//!
//! *Terms:* a *group* is a row group, or a page of one of the large row groups of version 1.
//!
//! *Invariants:* groups are fetched many at a time and decoded one at a time, so memory does not grow with the block.
//!
//! *Not here:* the columns (`series`), matching within a group (`index`).

use std::ops::Range;
use std::sync::Arc;

use super::fetch::{OpenFile, Pages, RowSet};
use super::id_runs::IdRuns;
use super::index::SeriesGroup;
use super::pieces::{PieceKey, are_few};
use crate::block::Result;
use crate::block::parquet::sparse::SparseFile;
use crate::block::schema::TENANT_KEY;
use metrolith_model::TimeRange;

const MAX_GROUP_ROWS: u32 = 8192;

/// Series whose groups are fetched at once. They take some megabytes encoded.
const SERIES_PER_FETCH: usize = 1 << 18;

pub(super) type GroupVisitor<'a> = dyn FnMut(&Arc<SeriesGroup>) -> Result<()> + Send + 'a;

struct GroupPlace {
    row_group: usize,
    /// The id of the row group's first row.
    base: u32,
    ids: Range<u32>,
}

/// Calls `each`, in block order, with groups that hold the `wanted` series and possibly others.
pub(super) async fn visit(file: &OpenFile, wanted: &IdRuns, each: &mut GroupVisitor<'_>) -> Result<()> {
    // Once a group is missing, the cached ones behind it wait too.
    let (mut waiting, mut waiting_series) = (Vec::new(), 0);
    let (mut row_group, mut base, mut next) = (0usize, 0u32, 0u32);
    while let Some(id) = wanted.first_from(next) {
        while row_group < file.groups() && (id - base) as usize >= file.rows(row_group) {
            base += file.rows(row_group) as u32;
            row_group += 1;
        }
        if row_group == file.groups() {
            return Err(file.corrupt(format!("the block has no series {id}")));
        }
        let start = id - (id - base) % MAX_GROUP_ROWS;
        next = (start + MAX_GROUP_ROWS).min(base + file.rows(row_group) as u32);
        let place = GroupPlace { row_group, base, ids: start..next };
        match place.cached(file, wanted) {
            Some(group) if waiting.is_empty() => each(&group)?,
            cached => {
                waiting_series += place.ids.len();
                waiting.push((place, cached));
            }
        }
        if waiting_series >= SERIES_PER_FETCH || !waiting.is_empty() && wanted.first_from(next).is_none() {
            let missing: Vec<&GroupPlace> = waiting.iter().filter(|w| w.1.is_none()).map(|w| &w.0).collect();
            let (file, bytes) = Box::pin(fetch(file, missing)).await?;
            for (place, cached) in waiting.drain(..) {
                // Another query may have decoded the group meanwhile.
                match cached.or_else(|| place.cached(&file, wanted)) {
                    Some(group) => each(&group)?,
                    None => each(&place.decode(&file, &bytes, wanted)?)?,
                }
            }
            waiting_series = 0;
        }
    }
    Ok(())
}

/// Calls `each` with the hash and the last timestamp of every series. Caches no groups.
pub(super) async fn visit_ends(file: &OpenFile, each: &mut (dyn FnMut(u64, i64) + Send)) -> Result<()> {
    let mut base = 0;
    let largest = (0..file.groups()).map(|row_group| file.rows(row_group)).fold(1, usize::max);
    for row_groups in Vec::from_iter(0..file.groups()).chunks(SERIES_PER_FETCH.div_ceil(largest)) {
        let (file, bytes) = file.load_with(row_groups, Pages::All).await?;
        for &row_group in row_groups {
            let end = base + file.rows(row_group) as u32;
            let group = GroupPlace { row_group, base, ids: base..end }.decode_all(&file, &bytes)?;
            group.rows().for_each(|row| each(group.hash(row, &mut None), group.span(row).end));
            base = end;
        }
    }
    Ok(())
}

async fn fetch(file: &OpenFile, places: Vec<&GroupPlace>) -> Result<(OpenFile, SparseFile)> {
    let mut row_groups: Vec<usize> = places.iter().map(|place| place.row_group).collect();
    row_groups.dedup();
    if places.iter().all(|place| place.ids.len() == file.rows(place.row_group)) {
        return file.load_with(&row_groups, Pages::All).await;
    }
    let (file, mut byte_ranges) = (file.load(&row_groups).await?, Vec::new());
    for place in places {
        let rows = RowSet::Some(place.ids.clone().map(|id| id - place.base).collect());
        file.ranges(place.row_group, &columns(&file), &rows, &mut byte_ranges)?;
    }
    let bytes = file.fetch(byte_ranges).await?;
    Ok((file, bytes))
}

fn columns(file: &OpenFile) -> Vec<&str> {
    file.column_names().filter(|name| *name != "block").collect()
}

impl GroupPlace {
    fn key(&self, file: &OpenFile) -> PieceKey {
        file.key(self.ids.start as usize)
    }

    /// The key of an excerpt with the `wanted` series, if they are few.
    fn excerpt_key(&self, file: &OpenFile, wanted: &IdRuns) -> Option<PieceKey> {
        let runs = || wanted.within(self.ids.clone());
        are_few(runs().map(|run| run.len()).sum(), self.ids.len()).then(|| self.key(file).with_ids(runs().flatten()))
    }

    fn cached(&self, file: &OpenFile, wanted: &IdRuns) -> Option<Arc<SeriesGroup>> {
        file.cache().get(self.key(file)).or_else(|| file.cache().get(self.excerpt_key(file, wanted)?))
    }

    fn decode(&self, file: &OpenFile, bytes: &SparseFile, wanted: &IdRuns) -> Result<Arc<SeriesGroup>> {
        let (group, cache) = (self.decode_all(file, bytes)?, file.cache());
        Ok(match self.excerpt_key(file, wanted).filter(|_| cache.prefers_excerpt(self.key(file))) {
            Some(key) => cache.insert(key, group.excerpt(&group.matching(wanted, &[], TimeRange::all()))),
            None => cache.insert(self.key(file), group),
        })
    }

    fn decode_all(&self, file: &OpenFile, bytes: &SparseFile) -> Result<SeriesGroup> {
        file.read_columns(bytes, self.row_group, self.ids.start - self.base..self.ids.end - self.base, |reader| {
            SeriesGroup::decode(reader, &columns(file), self.ids.clone(), file.metadata_value(TENANT_KEY))
        })
    }
}
