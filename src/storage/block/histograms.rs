//! The histograms file: one row per series and slice, holding a list of structs.
//!
//! *Invariants:* every field of [`Histogram`] round-trips bit for bit. Buffered rows are compressed, except for the last
//! page of each leaf.
//!
//! *Not here:* timestamps (`timelines`), floats (`samples`), the encoding of a leaf (`parquet::leaves`).

use std::cell::Cell;
use std::ops::Range;

use parquet::basic::Type;
use parquet::data_type::ByteArray;
use parquet::errors::Result;
use parquet::file::metadata::ParquetMetaData;

use super::parquet::leaf_writer::{CompressedContent, LeafWriter};
use super::parquet::leaves::{Leaf, LeafPage, LeafRow};
use super::parquet::page_buffer::MAX_RETAINED_BYTES;
use super::parquet::page_compressor::PageCompressor;
use super::parquet::sparse::SparseFile;
use super::samples::{ROW_BYTES, write_created};
use super::slices::SliceRows;
use super::write::encoding::File;
use super::write::varints::PackedLists;
use metrolith_model::histogram::runs::{HistogramRuns, Layout, Run};
use metrolith_model::{Histogram, ResetHint, Span};

/// The leaves of the column `histogram`, in the order of the schema: the field, its type, and whether it is a list.
const LEAVES: [(&str, Type, bool); 14] = [
    ("integer", Type::BOOLEAN, false),
    ("schema", Type::INT32, false),
    ("reset_hint", Type::INT32, false),
    ("zero_threshold", Type::DOUBLE, false),
    ("zero_count", Type::DOUBLE, false),
    ("count", Type::DOUBLE, false),
    ("sum", Type::DOUBLE, false),
    ("positive_spans", Type::INT32, true),
    ("positive_spans", Type::INT32, true),
    ("positive", Type::DOUBLE, true),
    ("negative_spans", Type::INT32, true),
    ("negative_spans", Type::INT32, true),
    ("negative", Type::DOUBLE, true),
    ("custom_values", Type::DOUBLE, true),
];

/// Positions in [`LEAVES`].
const INTEGER: usize = 0;
const SCHEMA: usize = 1;
const RESET_HINT: usize = 2;
const ZERO_THRESHOLD: usize = 3;
const ZERO_COUNT: usize = 4;
const COUNT: usize = 5;
const SUM: usize = 6;
const SIDES: [usize; 2] = [7, 10];
const CUSTOM_VALUES: usize = 13;

/// Positions among the leaves of a side.
const OFFSETS: usize = 0;
const LENGTHS: usize = 1;
const COUNTS: usize = 2;

/// The pages of all leaves end together after the row that reaches this many samples. Their headers and index entries
/// then take a sixth of a byte per sample.
const PAGE_SAMPLES: usize = 4096;

/// A leaf with many values ends its page sooner, so that a read of one series decompresses little else.
const PAGE_BYTES: usize = 32 << 10;

/// The same for custom bounds. They repeat in every sample, so they decompress fast, and only a new page costs space.
const BOUNDS_PAGE_BYTES: usize = 512 << 10;

/// A row with this many bytes of bucket counts has a page of its own for them. They are most of its cost, so a read
/// then decompresses no other series, and a merge copies the page.
const OWN_PAGE_BYTES: usize = 4 << 10;

thread_local! {
    // The next batch of series mostly begins in the pages where this one has ended.
    static LAST_PAGES: Cell<[LeafPage; LEAVES.len()]> = Cell::default();
}

/// The page that has one row's counts of one side.
#[derive(Debug, Clone)]
pub struct CountsPage {
    row: RowKey,
    side: usize,
    content: CompressedContent,
}

/// Identifies a row among those of its series: its first and last timestamp, and its number of samples.
type RowKey = (i64, i64, usize);

fn row_key(timestamps: &[i64]) -> RowKey {
    (timestamps[0], timestamps[timestamps.len() - 1], timestamps.len())
}

/// The samples of a series that has only histograms.
#[derive(Debug, Clone, Default)]
pub struct SeriesHistograms {
    pub runs: HistogramRuns,
    /// The pages that some of `runs` were read from, in time order.
    pub pages: Vec<CountsPage>,
}

/// Buffered rows of one row group.
pub(crate) struct HistogramRows {
    pub(crate) rows: SliceRows,
    leaves: [LeafWriter; LEAVES.len()],
    /// The samples since the pages of all leaves ended.
    open_samples: usize,
    /// The start timestamps of each row; empty if it has none. 0 means that a sample has none.
    created: PackedLists,
}

impl Default for HistogramRows {
    fn default() -> Self {
        Self {
            rows: SliceRows::default(),
            leaves: std::array::from_fn(|at| LeafWriter::new(LEAVES[at].1, at == SUM)),
            open_samples: 0,
            created: PackedLists::default(),
        }
    }
}

impl HistogramRows {
    /// Adds these samples as one row; the caller adds its scalar columns to `rows`. It copies those of `pages` that
    /// have the same samples.
    pub(crate) fn push(
        &mut self,
        runs: &HistogramRuns,
        samples: Range<usize>,
        pages: &[CountsPage],
        zstd: &mut PageCompressor,
    ) -> Result<()> {
        let (leaves, row) = (&mut self.leaves, row_key(&runs.timestamps[samples.clone()]));
        leaves[RESET_HINT].push_values(runs.reset_hints[samples.clone()].iter().map(|h| (*h as i32).to_le_bytes()));
        for (leaf, column) in [(ZERO_COUNT, &runs.zero_counts), (COUNT, &runs.counts), (SUM, &runs.sums)] {
            leaves[leaf].push_values(le_bytes(&column[samples.clone()]));
        }
        for run in runs.runs_in(samples.clone()) {
            push_layout(leaves, run.layout, run.samples.len());
        }
        let pages = pages[pages.partition_point(|page| page.row < row)..].iter().take_while(|page| page.row == row);
        for (side, first_leaf) in SIDES.into_iter().enumerate() {
            let page = pages.clone().find(|page| page.side == side).map(|page| &page.content);
            push_counts(&mut leaves[first_leaf + COUNTS], runs.runs_in(samples.clone()), side, page, zstd)?;
        }
        leaves.iter_mut().for_each(LeafWriter::end_row);
        let starts = runs.starts.get(samples.clone()).unwrap_or_default();
        self.created.push(if starts.iter().any(|start| *start != 0) { starts } else { &[] });
        self.open_samples += samples.len();
        let ends_all = self.open_samples >= PAGE_SAMPLES;
        if ends_all {
            self.open_samples = 0;
        }
        for (at, leaf) in leaves.iter_mut().enumerate() {
            if ends_all || leaf.open_bytes() >= if at == CUSTOM_VALUES { BOUNDS_PAGE_BYTES } else { PAGE_BYTES } {
                leaf.end_page(zstd)?;
            }
        }
        Ok(())
    }

    /// The memory of the rows.
    pub(super) fn buffered_bytes(&self) -> usize {
        let leaves: usize = self.leaves.iter().map(LeafWriter::heap_bytes).sum();
        leaves + self.created.bytes() + self.rows.len() * ROW_BYTES
    }

    /// Writes the rows as one row group, and returns the number of its pages of histograms.
    pub(crate) fn write(
        self,
        file: &mut File,
        block: &ByteArray,
        page_rows: usize,
        zstd: &mut PageCompressor,
    ) -> Result<usize> {
        let columns = file.schema_descr().columns().iter().filter(|column| column.path().parts()[0] == "histogram");
        let columns: Vec<_> = columns.cloned().collect();
        let mut group = file.next_row_group()?;
        let mut pages = 0;
        self.rows.write(&mut group, block)?;
        for (mut leaf, column) in self.leaves.into_iter().zip(columns) {
            leaf.end_page(zstd)?;
            pages += leaf.pages();
            leaf.write(&mut group, column)?;
        }
        write_created(&mut group, &self.rows, &self.created, page_rows)?;
        group.close()?;
        Ok(pages)
    }
}

fn le_bytes(numbers: &[f64]) -> impl ExactSizeIterator<Item = [u8; 8]> {
    numbers.iter().map(|number| number.to_le_bytes())
}

fn push_layout(leaves: &mut [LeafWriter], layout: &Layout, samples: usize) {
    leaves[INTEGER].repeat_value(samples, [u8::from(layout.integer)]);
    leaves[SCHEMA].repeat_value(samples, layout.schema.to_le_bytes());
    leaves[ZERO_THRESHOLD].repeat_value(samples, layout.zero_threshold.to_le_bytes());
    for (side, spans) in SIDES.into_iter().zip(&layout.spans) {
        leaves[side + OFFSETS].repeat_list(samples, spans.iter().map(|span| span.offset.to_le_bytes()));
        leaves[side + LENGTHS].repeat_list(samples, spans.iter().map(|span| span.length.to_le_bytes()));
    }
    leaves[CUSTOM_VALUES].repeat_list(samples, le_bytes(&layout.custom_values));
}

/// Adds the counts of one side of a row. `page` has them compressed.
fn push_counts<'a>(
    leaf: &mut LeafWriter,
    runs: impl Iterator<Item = Run<'a>> + Clone,
    side: usize,
    page: Option<&CompressedContent>,
    zstd: &mut PageCompressor,
) -> Result<()> {
    let has_own_page = runs.clone().map(|run| size_of_val(run.buckets[side])).sum::<usize>() >= OWN_PAGE_BYTES;
    if has_own_page {
        leaf.end_page(zstd)?;
        if let Some(page) = page {
            leaf.copy_page(page);
            return Ok(());
        }
    }
    runs.for_each(|run| leaf.push_lists(run.samples.len(), le_bytes(run.buckets[side])));
    if has_own_page { leaf.end_page(zstd) } else { Ok(()) }
}

/// The column `histogram` of one row group.
pub(super) struct HistogramColumn {
    leaves: Vec<Leaf>,
    /// The mean memory of a decoded histogram.
    pub(super) sample_bytes: usize,
}

impl HistogramColumn {
    /// `footer` has only the row group.
    pub(super) fn new(footer: &ParquetMetaData) -> std::result::Result<Self, String> {
        let chunks = footer.row_group(0).columns();
        let path = |at: usize| chunks.get(at).map_or(&[][..], |chunk| chunk.column_path().parts());
        let first = (0..chunks.len()).find(|at| path(*at).first().is_some_and(|root| root == "histogram"));
        let first = first.ok_or("no column histogram")?;
        let mut leaves = Vec::with_capacity(LEAVES.len());
        let mut list_bytes = 0u64;
        for (at, (field, value_type, is_nested)) in (first..).zip(LEAVES) {
            if path(at).get(3).is_none_or(|name| name != field) {
                return Err(format!("histogram field {field} is missing"));
            }
            leaves.push(Leaf::new(footer, at, value_type, is_nested)?);
            let elements = if is_nested { chunks[at].num_values().clamp(0, i64::from(u32::MAX)) as u64 } else { 0 };
            list_bytes += elements * if value_type == Type::DOUBLE { 8 } else { 4 };
        }
        let samples = chunks[first].num_values().max(1) as u64;
        Ok(Self { leaves, sample_bytes: size_of::<Histogram>() + (list_bytes / samples) as usize })
    }

    /// Calls `each` for every row in `wanted`, with the row's index in `wanted`.
    pub(super) fn read(
        &self,
        bytes: &SparseFile,
        wanted: &[u32],
        mut each: impl FnMut(usize, &HistogramList<'_>) -> std::result::Result<(), String>,
    ) -> std::result::Result<(), String> {
        let mut pages = LAST_PAGES.take();
        for (at, row) in wanted.iter().enumerate() {
            let mut list = HistogramList(Default::default());
            for ((leaf, page), values) in self.leaves.iter().zip(&mut pages).zip(&mut list.0) {
                *values = leaf.row(bytes, *row, page)?;
            }
            if list.0.iter().any(|values| values.len != list.len()) {
                return Err(format!("the fields of row {row} have different numbers of histograms"));
            }
            each(at, &list)?;
        }
        if pages.iter().map(LeafPage::heap_bytes).sum::<usize>() <= MAX_RETAINED_BYTES {
            pages.iter_mut().for_each(LeafPage::release);
            LAST_PAGES.set(pages);
        }
        Ok(())
    }
}

/// The histograms of one row, of which a query often needs only a few.
pub(super) struct HistogramList<'a>([LeafRow<'a>; LEAVES.len()]);

impl HistogramList<'_> {
    pub(super) fn len(&self) -> usize {
        self.0[0].len
    }

    /// Appends the samples at the ascending positions `selected`, which have these `timestamps`.
    pub(super) fn append_to(
        &self,
        selected: &[Range<usize>],
        mut timestamps: &[i64],
        out: &mut SeriesHistograms,
    ) -> std::result::Result<(), String> {
        if timestamps.len() == self.len() && !timestamps.is_empty() {
            let own_pages = SIDES.map(|side| self.0[side + COUNTS].own_page.cloned()).into_iter().enumerate();
            let row = row_key(timestamps);
            out.pages.extend(own_pages.filter_map(|(side, page)| Some(CountsPage { row, side, content: page? })));
        }
        let last = selected.iter().rfind(|part| !part.is_empty()).map_or(0, |part| part.end);
        let (mut leaf_ends, mut run_end) = ([0; LEAVES.len()], 0);
        for Range { mut start, end } in selected.iter().cloned() {
            while start < end {
                if start >= run_end {
                    run_end = self.end_of_run(start..last, &mut leaf_ends);
                    let layout = Some(self.layout(start)).filter(Layout::is_valid);
                    // The query engine iterates over spans and buckets together, so they must be consistent.
                    out.runs.begin_run(
                        layout.ok_or("the schema, spans, bounds and buckets of a histogram do not fit together")?,
                    );
                }
                let samples = start..end.min(run_end);
                out.runs.timestamps.extend_from_slice(timestamps.split_off(..samples.len()).unwrap_or_default());
                start = samples.end;
                self.append_counts(samples, &mut out.runs);
            }
        }
        Ok(())
    }

    /// The end of the run that begins `samples`. `leaf_ends` keeps how far each leaf is known to stay the same.
    fn end_of_run(&self, samples: Range<usize>, leaf_ends: &mut [usize; LEAVES.len()]) -> usize {
        let mut end = samples.end;
        for (at, (leaf, leaf_end)) in self.0.iter().zip(leaf_ends).enumerate() {
            if *leaf_end <= samples.start {
                *leaf_end = match at {
                    RESET_HINT | ZERO_COUNT | COUNT | SUM => samples.end,
                    _ if SIDES.iter().any(|side| at == side + COUNTS) => leaf.end_of_equal_lengths(samples.clone()),
                    _ => leaf.end_of_equal_values(samples.clone()),
                };
            }
            end = end.min(*leaf_end);
        }
        end
    }

    fn layout(&self, at: usize) -> Layout {
        let (leaves, one) = (&self.0, || at..at + 1);
        let spans = |side: usize| {
            let pairs = leaves[side + OFFSETS].values(one()).iter().zip(leaves[side + LENGTHS].values(one()));
            let span = |offset, length| Span { offset: i32::from_le_bytes(offset), length: u32::from_le_bytes(length) };
            pairs.map(|(offset, length)| span(*offset, *length)).collect()
        };
        Layout {
            integer: leaves[INTEGER].values(one()) != [[0]],
            schema: i32::from_le_bytes(leaves[SCHEMA].values(one())[0]),
            zero_threshold: f64::from_le_bytes(leaves[ZERO_THRESHOLD].values(one())[0]),
            spans: SIDES.map(spans),
            widths: SIDES.map(|side| leaves[side + COUNTS].values::<8>(one()).len()),
            custom_values: self.doubles(CUSTOM_VALUES, one()).collect(),
        }
    }

    /// Appends what differs between the samples of a run, except for the timestamps.
    fn append_counts(&self, samples: Range<usize>, out: &mut HistogramRuns) {
        let hints = self.0[RESET_HINT].values(samples.clone()).iter();
        out.reset_hints.extend(hints.map(|hint| ResetHint::from_u8(i32::from_le_bytes(*hint) as u8)));
        out.zero_counts.extend(self.doubles(ZERO_COUNT, samples.clone()));
        out.counts.extend(self.doubles(COUNT, samples.clone()));
        out.sums.extend(self.doubles(SUM, samples.clone()));
        for (side, buckets) in SIDES.into_iter().zip(&mut out.buckets) {
            buckets.extend(self.doubles(side + COUNTS, samples.clone()));
        }
    }

    #[inline(always)]
    fn doubles(&self, leaf: usize, samples: Range<usize>) -> impl Iterator<Item = f64> {
        self.0[leaf].values(samples).iter().map(|bytes| f64::from_le_bytes(*bytes))
    }
}
