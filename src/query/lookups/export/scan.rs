//! Reads whole series, with start timestamps, stale markers and exemplars, one after another in block order.
//!
//! *Invariants:* a series has the samples that a query reads: deletes are applied, and the lowest rank wins a
//! timestamp. Of each block, the scan holds a batch of series, encoded.
//!
//! *Not here:* sending series to a client (`page`), rollups (`export`).

use std::collections::VecDeque;

use smallvec::SmallVec;

use super::Export;
use crate::error::storage_error;
use metrolith_ingest::compact::merge::merge_samples;
use metrolith_model::chunk::ChunkCursor;
use metrolith_model::cold::ColdSort;
use metrolith_model::error::{Error, HasKind};
use metrolith_model::label_ranks::arrange;
use metrolith_model::{Columns, Exemplar, Labels, Matcher, TimeRange};
use metrolith_storage::block::ranks::block_order;
use metrolith_storage::block::{self, ExemplarScan, OpenBlock, PackedSeries, SeriesCursor, SeriesRow, order};

/// Smaller batches would decode the same pages again and again.
const BATCH_SERIES: usize = 512;

/// All that is stored of a series in a range.
#[derive(Debug, Clone)]
pub struct WholeSeries {
    pub labels: Labels,
    pub samples: Columns,
    /// In time order.
    pub exemplars: Vec<Exemplar>,
}

impl WholeSeries {
    /// About the memory that it takes.
    pub fn bytes(&self) -> usize {
        self.labels.heap_bytes() + self.samples.heap_bytes() + size_of_val(&*self.exemplars) + size_of::<Self>()
    }
}

/// What one head or block has of a series.
pub(super) struct Part {
    pub labels: Labels,
    pub rank: (u64, u64),
    pub samples: Option<Encoded>,
    pub exemplars: Vec<Exemplar>,
}

/// A series before its samples are decoded and merged.
pub(super) struct StoredSeries {
    pub labels: Labels,
    /// With their ranks.
    pub samples: SmallVec<((u64, u64), Encoded), 1>,
    /// In time order.
    pub exemplars: Vec<Exemplar>,
}

impl StoredSeries {
    /// `None` if it has neither samples nor exemplars.
    pub(super) fn decode(self) -> Result<Option<WholeSeries>, Error> {
        let mut samples = Vec::with_capacity(self.samples.len());
        for (rank, encoded) in self.samples {
            samples.extend(Some((rank, encoded.decode()?)).filter(|(_, columns)| !columns.is_empty()));
        }
        let (labels, exemplars) = (self.labels, self.exemplars);
        let has_any = !samples.is_empty() || !exemplars.is_empty();
        Ok(has_any.then(|| WholeSeries { labels, samples: merge_samples(samples), exemplars }))
    }
}

pub(super) enum Encoded {
    Head(ChunkCursor),
    Block(PackedSeries),
}

struct BlockInput {
    rank: (u64, u64),
    reader: OpenBlock,
    candidates: SeriesCursor,
    rows: VecDeque<SeriesRow>,
    exemplars: ExemplarScan,
}

pub struct SeriesScan {
    matchers: Vec<Matcher>,
    range: TimeRange,
    blocks: Vec<BlockInput>,
    /// In block order, as is `fetched`.
    of_heads: VecDeque<Part>,
    fetched: VecDeque<Part>,
}

impl Export<'_> {
    /// Scans the series of the raw blocks that come `after` these labels.
    pub async fn scan(&self, after: Option<&Labels>) -> Result<SeriesScan, Error> {
        let mut scan = SeriesScan::new(self.matchers.clone(), self.range);
        for block in self.blocks.raw.iter().filter(|block| block.tags.range.overlaps(&self.range)) {
            let reader = self.readers.open_lazily(block).await?;
            scan.add_block(reader, block.rank(), after).await.map_err(storage_error)?;
        }
        Ok(scan)
    }
}

impl SeriesScan {
    pub(super) fn new(matchers: Vec<Matcher>, range: TimeRange) -> Self {
        Self { matchers, range, blocks: Vec::new(), of_heads: VecDeque::new(), fetched: VecDeque::new() }
    }

    /// `parts` are in block order.
    pub(super) fn with_heads(self, parts: Vec<Part>) -> Self {
        Self { of_heads: parts.into(), ..self }
    }

    async fn add_block(&mut self, reader: OpenBlock, rank: (u64, u64), after: Option<&Labels>) -> block::Result<()> {
        let mut candidates = reader.cursor(&self.matchers).await?;
        if let Some(after) = after.filter(|_| candidates.remaining() > 0) {
            candidates.skip_to(first_id_after(&reader, after).await?);
        }
        self.blocks.push(BlockInput {
            rank,
            reader,
            candidates,
            rows: VecDeque::new(),
            exemplars: ExemplarScan::default(),
        });
        Ok(())
    }

    /// The next series that has samples or exemplars.
    pub async fn next(&mut self) -> Result<Option<WholeSeries>, Error> {
        while let Some(stored) = self.next_stored().await? {
            if let Some(series) = stored.decode()? {
                return Ok(Some(series));
            }
        }
        Ok(None)
    }

    /// The next series that may have samples or exemplars.
    pub(super) async fn next_stored(&mut self) -> Result<Option<StoredSeries>, Error> {
        if self.fetched.is_empty() {
            self.fetch().await.map_err(storage_error)?;
        }
        let Some(labels) = self.fetched.front().map(|part| part.labels.clone()) else { return Ok(None) };
        let (mut samples, mut exemplars) = (SmallVec::new(), Vec::new());
        while let Some(part) = self.fetched.pop_front_if(|part| part.labels == labels) {
            samples.extend(part.samples.map(|samples| (part.rank, samples)));
            exemplars.extend(part.exemplars);
        }
        // A head keeps exemplars after their flush.
        exemplars.cold_sort_by(|a, b| (a.t, &a.labels).cmp(&(b.t, &b.labels)).then(a.value.total_cmp(&b.value)));
        exemplars.dedup_by(|a, b| a.t == b.t && a.value.to_bits() == b.value.to_bits() && a.labels == b.labels);
        Ok(Some(StoredSeries { labels, samples, exemplars }))
    }

    /// Fetches the next series, as far as the batches of all blocks reach.
    async fn fetch(&mut self) -> block::Result<()> {
        for input in &mut self.blocks {
            while input.rows.len() < BATCH_SERIES && input.candidates.remaining() > 0 {
                let ids = input.candidates.take_ids(BATCH_SERIES);
                input.rows.extend(input.reader.rows(&ids, &self.matchers, self.range, &|_| true, &|_| Ok(())).await?);
            }
        }
        let unfinished = self.blocks.iter().filter(|input| input.candidates.remaining() > 0);
        let ends = unfinished.filter_map(|input| Some(&input.rows.back()?.labels));
        let last = ends.min_by(|a, b| order::compare(a, b)).cloned();
        let is_due = |labels: &Labels| last.as_ref().is_none_or(|last| order::compare(labels, last).is_le());
        let due = self.of_heads.partition_point(|part| is_due(&part.labels));
        let mut parts = Vec::from_iter(self.of_heads.drain(..due));
        let mut sources = usize::from(due > 0);
        for input in &mut self.blocks {
            let due = input.rows.partition_point(|row| is_due(&row.labels));
            let rows = Vec::from_iter(input.rows.drain(..due));
            sources += usize::from(due > 0);
            let mut packed =
                input.reader.fetch_series(&rows, self.range.into(), &|_| Ok(())).await?.into_iter().peekable();
            for row in rows {
                let samples = packed.next_if(|packed| packed.labels == row.labels).map(Encoded::Block);
                let exemplars = input.exemplars.take(&input.reader, &row, self.range).await?;
                parts.push(Part { labels: row.labels, rank: input.rank, samples, exemplars });
            }
        }
        self.fetched = if sources > 1 { in_block_order(parts) } else { parts }.into();
        Ok(())
    }
}

impl Encoded {
    pub(super) fn decode(self) -> Result<Columns, Error> {
        match self {
            Self::Block(packed) => packed.samples().map_err(storage_error),
            Self::Head(mut cursor) => {
                let mut samples = Columns::default();
                cursor.read_into(&mut samples).map_err(|e| Error::new(e.kind(), e.to_string()))?;
                Ok(samples)
            }
        }
    }
}

pub(super) fn in_block_order(parts: Vec<Part>) -> Vec<Part> {
    let order = block_order(&Vec::from_iter(parts.iter().map(|part| &part.labels)));
    arrange(parts, &order)
}

async fn first_id_after(block: &OpenBlock, labels: &Labels) -> block::Result<u32> {
    let (mut low, mut high) = (0, block.series_count() as u32);
    while low < high {
        let middle = low.midpoint(high);
        let is_after = block.rows_at(&[middle]).await?.iter().any(|row| order::compare(&row.labels, labels).is_gt());
        (low, high) = if is_after { (low, middle) } else { (middle + 1, high) };
    }
    Ok(low)
}
