//! Finds the rows of series in a samples, histograms or hours file.
//!
//! *Terms:* the *directory* of a row group is its decoded scalar columns, which give each row's series and timeline.
//!
//! *Invariants:* only row groups whose statistics include a wanted series and time are read.
//!
//! *Not here:* the columns of a directory (`directory`), values (`select`).

use std::sync::Arc;

use super::directory::{RowDirectory, RowHit};
use super::fetch::{OpenFile, Pages};
use super::pieces::{Piece, PieceKey, are_few};
use crate::block::Result;
use crate::block::parquet::sparse::SparseFile;
use crate::block::schema::FileKind;
use metrolith_model::TimeRange;

/// A file that has one row per series and slice.
pub(crate) struct RowsFile {
    pub(crate) file: OpenFile,
    kind: FileKind,
}

/// Row groups, ascending, each with at least one hit.
pub(crate) type GroupHits = Vec<(usize, Vec<RowHit>)>;

/// The rows of a few series in one row group, at any time.
struct DirectoryExcerpt(Vec<RowHit>);

impl RowsFile {
    pub(crate) fn new(file: OpenFile, kind: FileKind) -> Self {
        Self { file, kind }
    }

    /// Finds the rows of the `wanted` series (ascending) that may have a sample in `range`. The returned file has their
    /// row groups loaded.
    pub(crate) async fn hits(&self, wanted: &[u32], range: TimeRange) -> Result<(Arc<Self>, GroupHits)> {
        self.hits_in(&self.file.groups_with(wanted, range), wanted, range).await
    }

    /// Like [`RowsFile::hits`], in `groups` (ascending) only.
    pub(crate) async fn hits_in(
        &self,
        groups: &[usize],
        wanted: &[u32],
        range: TimeRange,
    ) -> Result<(Arc<Self>, GroupHits)> {
        let positions = |group: usize| self.file.outline(group).positions_of(wanted);
        let cached: Vec<_> = groups.iter().map(|group| self.cached(*group, &wanted[positions(*group)])).collect();
        let pages = cached.iter().map(|hits| if hits.is_some() { Pages::None } else { Pages::Scalars });
        let reads: Vec<(usize, Pages)> = groups.iter().copied().zip(pages).collect();
        let (file, bytes) = self.file.load_each(reads).await?;
        let (loaded, mut found) = (Self { file, kind: self.kind }, GroupHits::new());
        for (&group, cached) in groups.iter().zip(cached) {
            let positions = positions(group);
            let mut hits = cached.map_or_else(|| loaded.decode(&bytes, group, &wanted[positions.clone()]), Ok)?;
            hits.retain_mut(|hit| {
                hit.series_index += positions.start;
                range.overlaps(&hit.span)
            });
            if !hits.is_empty() {
                found.push((group, hits));
            }
        }
        Ok((Arc::new(loaded), found))
    }

    fn excerpt_key(&self, group: usize, ids: &[u32]) -> Option<PieceKey> {
        are_few(ids.len(), self.file.rows(group)).then(|| self.file.key(group).with_ids(ids.iter().copied()))
    }

    fn cached(&self, group: usize, ids: &[u32]) -> Option<Vec<RowHit>> {
        match self.file.cache().get::<RowDirectory>(self.file.key(group)) {
            Some(directory) => Some(directory.hits(ids, TimeRange::all())),
            None => Some(self.file.cache().get::<DirectoryExcerpt>(self.excerpt_key(group, ids)?)?.0.clone()),
        }
    }

    fn decode(&self, bytes: &SparseFile, group: usize, ids: &[u32]) -> Result<Vec<RowHit>> {
        let (cache, rows) = (self.file.cache(), 0..self.file.rows(group) as u32);
        let directory = self.file.read_columns(bytes, group, rows, |reader| RowDirectory::decode(reader, self.kind))?;
        let hits = directory.hits(ids, TimeRange::all());
        match self.excerpt_key(group, ids).filter(|_| cache.prefers_excerpt(self.file.key(group))) {
            Some(key) => drop(cache.insert(key, DirectoryExcerpt(hits.clone()))),
            None => drop(cache.insert(self.file.key(group), directory)),
        }
        Ok(hits)
    }
}

impl Piece for DirectoryExcerpt {
    fn heap_bytes(&self) -> usize {
        self.0.capacity() * size_of::<RowHit>()
    }
}
