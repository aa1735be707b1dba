//! An open samples or histograms file, with the directories of the row groups that queries have touched.

use std::sync::{Arc, OnceLock};

use object_store::ObjectStore;

use super::Result;
use super::directory::{HISTOGRAM_COLUMNS, RowDirectory, SAMPLE_COLUMNS};
use super::fetch::{FileRef, OpenFile, RowSet};
use super::schema::FileKind;

/// A samples or histograms file, which has one row per series and slice.
pub(crate) struct RowsFile {
    pub(crate) file: OpenFile,
    directories: Vec<OnceLock<RowDirectory>>,
    columns: &'static [&'static str],
}

impl RowsFile {
    pub(crate) async fn open(store: Arc<dyn ObjectStore>, file: FileRef) -> Result<Self> {
        let columns = if file.kind == FileKind::Samples { &SAMPLE_COLUMNS[..] } else { &HISTOGRAM_COLUMNS[..] };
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
