//! A block that is open for reading. It holds only the outlines of its files, and loads what a read needs.
//!
//! *Flow:*
//! 1. [`BlockFooters::open`] reads the end of each file.
//! 2. [`OpenBlock::cursor`] finds the candidates of a selector, and [`OpenBlock::rows`] those that match (`selector`).
//! 3. [`OpenBlock::fetch_series`] fetches their directories, then their timelines and pages.
//!
//! *Invariants:* each step waits for the bucket a fixed number of times, unless it reads very many series. All that is
//! decoded and outlives a read is in the [`PieceCache`].
//!
//! *Not here:* decoding samples (`packed`), hours (`packed_hours`), listing blocks (`store`).

use std::sync::Arc;

use futures::future::try_join_all;
use object_store::ObjectStore;

use super::fetch::OpenFile;
use super::footer::Footer;
use super::packed::{PackedSelection, PackedSeries};
use super::pieces::{Piece, PieceCache};
use super::rows_file::RowsFile;
use super::select::{AllocationCheck, fetch_rows};
use super::selector::SeriesRow;
use super::tombstones::{SeriesFilter, Tombstones};
use crate::block::integrity::stored::{StoredFile, StoredKind};
use crate::block::schema::FileKind;
use crate::block::{Result, exemplars};
use metrolith_model::{Exemplar, Labels, Matcher, SampleSelection, TimeRange};

/// The footers of all files of a block.
pub struct BlockFooters(Vec<Arc<Footer>>);

impl BlockFooters {
    #[metrolith_macros::boxed]
    pub async fn open(store: Arc<dyn ObjectStore>, files: Vec<StoredFile>) -> Result<Self> {
        let opens: Vec<_> = files.into_iter().map(|file| Footer::open(Arc::clone(&store), file)).collect();
        Ok(Self(try_join_all(opens).await?.into_iter().map(Arc::new).collect()))
    }
}

impl Piece for BlockFooters {
    fn heap_bytes(&self) -> usize {
        self.0.iter().map(|footer| footer.heap_bytes()).sum()
    }
}

#[derive(Clone, metrolith_macros::SendSync)]
pub struct OpenBlock {
    pub(in crate::block) series: Option<Arc<OpenFile>>,
    pub(in crate::block) postings: Option<Arc<OpenFile>>,
    pub(in crate::block) timelines: Option<Arc<OpenFile>>,
    pub(in crate::block) samples: Option<Arc<RowsFile>>,
    pub(in crate::block) histograms: Option<Arc<RowsFile>>,
    pub(in crate::block) exemplars: Option<Arc<OpenFile>>,
    pub(in crate::block) hours: Option<Arc<RowsFile>>,
    pub(in crate::block) hour_timelines: Option<Arc<OpenFile>>,
    pub(super) tombstones: Tombstones,
    /// Without postings, a block of up to this many series is searched in its decoded groups.
    pub(super) max_scanned_series: usize,
    max_batch_bytes: Option<usize>,
}

/// So many series take about 4 MiB decoded. A larger block is filtered by column, which keeps only the matches.
const MAX_SCANNED_SERIES: usize = 32 << 10;

impl OpenBlock {
    pub fn new(footers: &BlockFooters, cache: &PieceCache) -> Self {
        let open = |kind: StoredKind| {
            let footer = footers.0.iter().find(|footer| footer.file.stored().kind == kind)?;
            Some(OpenFile::new(Arc::clone(footer), cache.clone()))
        };
        let file = |kind: FileKind| open(kind.into()).map(Arc::new);
        let rows_file = |kind: FileKind| open(kind.into()).map(|file| Arc::new(RowsFile::new(file, kind)));
        Self {
            series: file(FileKind::Series),
            postings: open(StoredKind::Postings).map(Arc::new),
            timelines: file(FileKind::Timelines),
            samples: rows_file(FileKind::Samples),
            histograms: rows_file(FileKind::Histograms),
            exemplars: file(FileKind::Exemplars),
            hours: rows_file(FileKind::Hours),
            hour_timelines: file(FileKind::HourTimelines),
            tombstones: Tombstones::default(),
            max_scanned_series: MAX_SCANNED_SERIES,
            max_batch_bytes: None,
        }
    }

    pub fn series_count(&self) -> usize {
        self.series.as_ref().map_or(0, |file| file.total_rows() as usize)
    }

    /// Also hides the samples of `deletes`. Each delete is a selector and a time range.
    pub fn hiding<'a>(mut self, deletes: impl Iterator<Item = (&'a [Matcher], TimeRange)>) -> Self {
        self.tombstones.deletes.extend(deletes.map(|(matchers, range)| (matchers.to_vec(), range)));
        self
    }

    /// Also hides the series whose labels pass `is_hidden`.
    pub fn hiding_series(&self, is_hidden: SeriesFilter) -> Self {
        let mut block = self.clone();
        block.tombstones.filters.push(is_hidden);
        block
    }

    /// Makes selections decode fewer series at a time, down to one, where more would take over `bytes`.
    pub fn decoding_at_most(self, bytes: usize) -> Self {
        Self { max_batch_bytes: Some(bytes), ..self }
    }

    /// Fetches the samples that `selection` selects from `series`, which are in block order. Passes the size of the
    /// result, labels included, to `admit` before fetching it.
    #[metrolith_macros::boxed]
    pub async fn fetch_series(
        &self,
        series: &[SeriesRow],
        mut selection: SampleSelection,
        admit: &AllocationCheck<'_>,
    ) -> Result<Vec<PackedSeries>> {
        if series.is_empty() {
            return Ok(Vec::new());
        }
        if let Some(windows) = selection.windows.as_mut().filter(|_| series.iter().any(|s| s.hidden.is_some())) {
            // `newest` asks for only the newest sample of each PromQL window. That sample may be hidden, so the older
            // ones are needed too.
            windows.newest = false;
        }
        admit(series.iter().map(|s| size_of::<PackedSeries>() + s.labels.heap_bytes()).sum())?;
        let (wanted, mut fetches) = (SeriesRow::ids(series), Vec::new());
        for (file, kind) in [(&self.samples, FileKind::Samples), (&self.histograms, FileKind::Histograms)] {
            if kind == FileKind::Histograms && self.hours.is_some() {
                // The key samples of a rollup stand for their hours, also for the parts outside the windows.
                selection.windows = None;
            }
            if let Some(file) = file {
                fetches.push(Box::pin(fetch_rows(file, self.timelines.as_deref(), kind, &wanted, selection, admit)));
            }
        }
        let packed =
            PackedSelection::new(try_join_all(fetches).await?, wanted.len(), selection.range, self.max_batch_bytes);
        Ok(PackedSeries::all(packed, |at| (series[at].labels.clone(), series[at].hash, series[at].hidden.clone())))
    }

    /// Returns the exemplars in `range` of the matching series, in time order per series.
    pub async fn exemplars(
        &self,
        matchers: &[Matcher],
        range: TimeRange,
        admit: &AllocationCheck<'_>,
    ) -> Result<Vec<(Labels, Vec<Exemplar>)>> {
        let Some(file) = &self.exemplars else { return Ok(Vec::new()) };
        let series = self.select(matchers, range, &|_| true, admit).await?;
        exemplars::read(file, series, range).await
    }
}
