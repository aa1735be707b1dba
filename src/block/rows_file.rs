//! An open samples, histograms or hours file, with the directories of the row groups that queries have touched.
//!
//! *Terms:* the *directory* of a row group is its decoded scalar columns, which give each row's series and timeline.

use std::sync::{Arc, OnceLock};

use object_store::ObjectStore;
use parquet::file::statistics::Statistics;

use super::Result;
use super::directory::{HISTOGRAM_COLUMNS, HOUR_DIRECTORY_COLUMNS, RowDirectory, SAMPLE_COLUMNS};
use super::fetch::{FileRef, OpenFile, RowSet};
use super::schema::FileKind;
use crate::model::TimeRange;

/// A file that has one row per series and slice.
pub(crate) struct RowsFile {
    pub(crate) file: OpenFile,
    directories: Vec<OnceLock<RowDirectory>>,
    columns: &'static [&'static str],
}

impl RowsFile {
    pub(crate) async fn open(store: Arc<dyn ObjectStore>, file: FileRef) -> Result<Self> {
        let columns = match file.kind {
            FileKind::Samples => &SAMPLE_COLUMNS[..],
            FileKind::Hours => &HOUR_DIRECTORY_COLUMNS[..],
            _ => &HISTOGRAM_COLUMNS[..],
        };
        let file = OpenFile::open(store, file).await?;
        let directories = (0..file.footer().num_row_groups()).map(|_| OnceLock::new()).collect();
        Ok(Self { file, directories, columns })
    }

    /// Number of row groups.
    pub(crate) fn groups(&self) -> usize {
        self.directories.len()
    }

    /// The directory of a row group, if it was loaded.
    pub(crate) fn directory(&self, group: usize) -> Option<&RowDirectory> {
        self.directories[group].get()
    }

    /// Returns the row groups that may hold one of the `wanted` series (ascending) in `range`, with their directories
    /// loaded.
    pub(crate) async fn load_overlapping(&self, wanted: &[u32], range: TimeRange) -> Result<Vec<usize>> {
        let Some((first, last)) = wanted.first().zip(wanted.last()) else { return Ok(Vec::new()) };
        let groups: Vec<usize> =
            (0..self.groups()).filter(|group| group_overlaps(&self.file, *group, (*first, *last), range)).collect();
        self.load(&groups).await?;
        Ok(groups)
    }

    /// Loads the directories of row groups that are not loaded yet.
    pub(crate) async fn load(&self, groups: &[usize]) -> Result<()> {
        let mut byte_ranges = Vec::new();
        let missing: Vec<usize> = groups.iter().copied().filter(|g| self.directory(*g).is_none()).collect();
        for group in &missing {
            self.file.ranges(*group, self.columns, &RowSet::All, &mut byte_ranges)?;
        }
        let bytes = self.file.fetch(byte_ranges).await?;
        for group in missing {
            let mut directory = RowDirectory::default();
            self.file.decode(&bytes, group, self.columns, &RowSet::All, |batch| directory.extend(batch))?;
            // A concurrent query may already have stored an identical directory.
            let _ = self.directories[group].set(directory);
        }
        Ok(())
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        self.file.heap_bytes()
            + self.directories.iter().filter_map(OnceLock::get).map(RowDirectory::heap_bytes).sum::<usize>()
    }
}

/// Whether a row group's statistics overlap the series id range and time range. Missing statistics count as
/// overlapping.
fn group_overlaps(file: &OpenFile, group: usize, (first, last): (u32, u32), range: TimeRange) -> bool {
    let bounds = |column: &str| {
        let metadata = file.footer().row_group(group);
        let found = metadata.columns().iter().find(|c| c.column_path().parts().first().is_some_and(|p| p == column))?;
        match found.statistics()? {
            Statistics::Int32(s) => Some((i64::from(*s.min_opt()?), i64::from(*s.max_opt()?))),
            Statistics::Int64(s) => Some((*s.min_opt()?, *s.max_opt()?)),
            _ => None,
        }
    };
    let overlaps_series = bounds("series_id").is_none_or(|(lo, hi)| lo <= i64::from(last) && i64::from(first) <= hi);
    let starts_by_range_end = bounds("min_ts").is_none_or(|(lo, _)| lo <= range.end);
    overlaps_series && starts_by_range_end && bounds("max_ts").is_none_or(|(_, hi)| range.start <= hi)
}
