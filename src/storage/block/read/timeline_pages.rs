//! Fetches the pages of a timelines or hour timelines file, and decodes them one at a time.
//!
//! *Invariants:* a timeline's id is its row number, counted over all row groups.
//!
//! *Not here:* what the lists mean (`timeline_view`, `packed_hours`), writing them (`timelines`).

use std::ops::Range;

use super::fetch::{OpenFile, RowSet};
use super::select::AllocationCheck;
use crate::block::Result;
use crate::block::parquet::pages::{ListColumn, ListKind};
use crate::block::parquet::sparse::SparseFile;
use crate::block::parquet::thrift::PageHeader;
use crate::block::timelines::PAGE_ROWS;

/// More than the header of a page without statistics takes.
const HEADER_BYTES: usize = 256;

/// The encoded pages of some timelines, with `N` lists each.
pub(super) struct TimelinePages<const N: usize> {
    columns: [&'static str; N],
    pub(super) file: OpenFile,
    bytes: SparseFile,
    /// The requested timelines, ascending.
    ids: Vec<u32>,
    /// The row of each in its row group.
    rows: Vec<u32>,
    /// The row group of each page, and its range of `ids` and `rows`.
    pages: Vec<(usize, Range<usize>)>,
}

impl<const N: usize> TimelinePages<N> {
    /// A missing timeline is reported as corruption of `referrer`, the file that the ids come from.
    pub(super) async fn fetch(
        file: &OpenFile,
        referrer: &OpenFile,
        columns: [&'static str; N],
        mut ids: Vec<u32>,
        admit: &AllocationCheck<'_>,
    ) -> Result<Self> {
        ids.sort_unstable();
        ids.dedup();
        ids.shrink_to_fit();
        let (mut rows, mut pages, mut first_id) = (Vec::<u32>::new(), Vec::new(), 0usize);
        for group in 0..file.groups() {
            let end = first_id.saturating_add(file.rows(group));
            let row = |id: &u32| *id as usize - first_id;
            let in_group = &ids[rows.len()..ids.partition_point(|id| (*id as usize) < end)];
            for page in in_group.chunk_by(|a, b| row(a) / PAGE_ROWS == row(b) / PAGE_ROWS) {
                pages.push((group, rows.len()..rows.len() + page.len()));
                rows.extend(page.iter().map(|id| row(id) as u32));
            }
            first_id = end;
        }
        if let Some(id) = ids.get(rows.len()) {
            return Err(referrer.corrupt(format!("a row refers to missing timeline {id}")));
        }
        let mut groups: Vec<usize> = pages.iter().map(|(group, _)| *group).collect();
        groups.dedup();
        let (file, mut byte_ranges) = (file.load(&groups).await?, Vec::new());
        for in_group in pages.chunk_by(|a, b| a.0 == b.0) {
            let wanted = rows[in_group[0].1.start..in_group[in_group.len() - 1].1.end].to_vec();
            file.ranges(in_group[0].0, &columns, &RowSet::Some(wanted), &mut byte_ranges)?;
        }
        admit(byte_ranges.iter().map(|range| range.end.saturating_sub(range.start) as usize).sum())?;
        let bytes = file.fetch(byte_ranges).await?;
        Ok(Self { columns, file, bytes, ids, rows, pages })
    }

    /// The number of pages.
    pub(super) fn len(&self) -> usize {
        self.pages.len()
    }

    /// The page of a requested timeline.
    pub(super) fn page_of(&self, id: u32) -> usize {
        self.pages.partition_point(|(_, at)| self.ids[at.end - 1] < id)
    }

    /// The requested timelines of a page.
    pub(super) fn ids(&self, page: usize) -> &[u32] {
        &self.ids[self.pages[page].1.clone()]
    }

    /// Returns the lists of the requested timelines of a page.
    pub(super) fn decode(&self, page: usize) -> Result<Vec<[Vec<i64>; N]>> {
        let (file, (group, at)) = (&self.file, self.pages[page].clone());
        let rows = &self.rows[at];
        let mut lists: Vec<[Vec<i64>; N]> = vec![std::array::from_fn(|_| Vec::new()); rows.len()];
        for (list, name) in self.columns.into_iter().enumerate() {
            let read = |column: ListColumn| {
                column.read(&self.bytes, rows, |i, mut row| {
                    lists[i][list] = row.integers()?;
                    Ok(())
                })
            };
            ListColumn::named(file, group, name, ListKind::Timestamps)
                .and_then(read)
                .map_err(|reason| file.corrupt(reason))?;
        }
        Ok(lists)
    }

    /// The mean length of all timelines in a page, from its header.
    pub(super) fn mean_len(&self, page: usize) -> Result<usize> {
        let (file, (group, at)) = (&self.file, self.pages[page].clone());
        let (row, mut byte_ranges) = (self.rows[at.start], Vec::new());
        file.ranges(group, &self.columns, &RowSet::Some(vec![row]), &mut byte_ranges)?;
        let header =
            byte_ranges.first().and_then(|range| PageHeader::parse(&self.bytes.read(range.start, HEADER_BYTES).ok()?));
        let header = header.ok_or_else(|| file.corrupt("a page of timelines has a broken header"))?;
        let rows_in_page = PAGE_ROWS.min(file.rows(group) - row as usize / PAGE_ROWS * PAGE_ROWS);
        Ok((header.values as u32 as usize).div_ceil(rows_in_page))
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.bytes.heap_bytes() + 2 * size_of_val(&self.ids[..]) + size_of_val(&self.pages[..])
    }
}

/// Returns the file of timelines that the rows of `referrer` need.
pub(super) fn required<F>(file: Option<F>, referrer: &OpenFile) -> Result<F> {
    file.ok_or_else(|| referrer.corrupt("rows refer to timelines, but the block has no timelines file"))
}
