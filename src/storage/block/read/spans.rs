//! Tells which series of a block may have a sample in a time range, without decoding their labels.
//!
//! *Flow:* the outline decides for a row group that lies inside or outside the range. Of any other, only the first and
//! last timestamps are decoded.
//!
//! *Not here:* deletes (`tombstones`), the times of single samples (`coverage`).

use std::ops::Range;

use super::fetch::{OpenFile, Pages};
use super::id_runs::IdRuns;
use super::index::SeriesGroup;
use super::pieces::Piece;
use crate::block::Result;
use crate::block::parquet::columns::{Column, ColumnReader, Integers};
use metrolith_model::{TimeRange, work_limit};

/// Row groups that are fetched at once. They take some megabytes encoded.
const GROUPS_PER_FETCH: usize = 256;

/// The first and the last timestamp of each series of a row group.
struct GroupSpans {
    min_ts: Column<Integers>,
    max_ts: Column<Integers>,
}

impl GroupSpans {
    fn decode(reader: &ColumnReader<'_>) -> std::result::Result<Self, String> {
        Ok(Self { min_ts: reader.required("min_ts")?, max_ts: reader.required("max_ts")? })
    }

    #[inline]
    fn span(&self, row: u32) -> TimeRange {
        TimeRange::new(self.min_ts.at(row), self.max_ts.at(row))
    }
}

impl Piece for GroupSpans {
    fn heap_bytes(&self) -> usize {
        self.min_ts.heap_bytes() + self.max_ts.heap_bytes()
    }
}

/// Those of the `wanted` series of a series file whose spans overlap `range`.
pub(super) async fn overlapping(file: &OpenFile, wanted: &IdRuns, range: TimeRange) -> Result<IdRuns> {
    let (mut found, mut missing, mut end) = (Vec::new(), Vec::new(), 0);
    let test = |ids: &Range<u32>, span_of: &dyn Fn(u32) -> TimeRange, found: &mut Vec<Range<u32>>| {
        let overlap = wanted.within(ids.clone()).flatten().filter(|id| range.overlaps(&span_of(id - ids.start)));
        for id in overlap {
            match found.last_mut() {
                Some(run) if run.end == id => run.end += 1,
                _ => found.push(id..id + 1),
            }
        }
        work_limit::spend(ids.len());
    };
    for group in 0..file.groups() {
        let (ids, span) = (end..end + file.rows(group) as u32, file.outline(group).span);
        end = ids.end;
        let key = || file.key(ids.start as usize);
        if !range.overlaps(&span) || wanted.within(ids.clone()).next().is_none() {
            continue;
        } else if range.contains(span.start) && range.contains(span.end) {
            found.extend(wanted.within(ids));
        } else if let Some(spans) = file.cache().get::<GroupSpans>(key()) {
            test(&ids, &|row| spans.span(row), &mut found);
        } else if let Some(whole) = file.cache().get::<SeriesGroup>(key()).filter(|it| it.rows().len() == ids.len()) {
            test(&ids, &|row| whole.span(row), &mut found);
        } else {
            missing.push((group, ids));
        }
    }
    for some in missing.chunks(GROUPS_PER_FETCH) {
        let groups = Vec::from_iter(some.iter().map(|(group, _)| *group));
        let (file, bytes) = file.load_with(&groups, Pages::Scalars).await?;
        for (group, ids) in some {
            let spans = file.read_columns(&bytes, *group, 0..ids.len() as u32, GroupSpans::decode)?;
            test(ids, &|row| spans.span(row), &mut found);
            file.cache().insert(file.key(ids.start as usize), spans);
        }
    }
    Ok(IdRuns::union(found))
}
