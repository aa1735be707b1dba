//! The histograms file: one row per series and slice, holding a list of structs.
//!
//! *Invariants:* every field of [`Histogram`] round-trips bit for bit. Buffered rows are compressed, except for the last
//! page of each leaf.
//!
//! *Not here:* timestamps (`timelines`), floats (`samples`), the encoding of a leaf (`parquet::leaves`).

use std::sync::Arc;

use parquet::basic::Type;
use parquet::data_type::ByteArray;
use parquet::errors::Result;
use parquet::file::metadata::ParquetMetaData;

use super::parquet::leaf_writer::LeafWriter;
use super::parquet::leaves::{Leaf, LeafPage, LeafRow};
use super::parquet::page_compressor::PageCompressor;
use super::parquet::sparse::SparseFile;
use super::samples::{ROW_BYTES, write_created};
use super::slices::SliceRows;
use super::write::encoding::File;
use super::write::varints::PackedLists;
use crate::model::histogram::reuse;
use crate::model::{Histogram, ResetHint, Span};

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

/// Positions in [`LEAVES`]. A side has three leaves: the offsets of its spans, their lengths, and the counts.
const INTEGER: usize = 0;
const SCHEMA: usize = 1;
const RESET_HINT: usize = 2;
const ZERO_THRESHOLD: usize = 3;
const ZERO_COUNT: usize = 4;
const COUNT: usize = 5;
const SUM: usize = 6;
const POSITIVE_SIDE: usize = 7;
const NEGATIVE_SIDE: usize = 10;
const CUSTOM_VALUES: usize = 13;

/// The pages of all leaves end together after the row that reaches this many samples. Their headers and index entries
/// then take a sixth of a byte per sample.
const PAGE_SAMPLES: usize = 4096;

/// A leaf with many values ends its page sooner, so that a read of one series decompresses little else.
const PAGE_BYTES: usize = 32 << 10;

/// The same for custom bounds. They repeat in every sample, so they decompress fast, and only a new page costs space.
const BOUNDS_PAGE_BYTES: usize = 256 << 10;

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
            leaves: LEAVES.map(|(_, value_type, _)| LeafWriter::new(value_type)),
            open_samples: 0,
            created: PackedLists::default(),
        }
    }
}

impl HistogramRows {
    /// Adds one row; the caller adds its scalar columns to `rows`. `starts` is empty or as long as `histograms`.
    pub(crate) fn push(
        &mut self,
        histograms: &[(u32, Arc<Histogram>)],
        starts: &[i64],
        zstd: &mut PageCompressor,
    ) -> Result<()> {
        let (leaves, all) = (&mut self.leaves, || histograms.iter().map(|(_, h)| &**h));
        leaves[INTEGER].push_values(all().map(|h| [u8::from(h.integer)]));
        leaves[SCHEMA].push_values(all().map(|h| h.schema.to_le_bytes()));
        leaves[RESET_HINT].push_values(all().map(|h| (h.reset_hint as i32).to_le_bytes()));
        leaves[ZERO_THRESHOLD].push_values(all().map(|h| h.zero_threshold.to_le_bytes()));
        leaves[ZERO_COUNT].push_values(all().map(|h| h.zero_count.to_le_bytes()));
        leaves[COUNT].push_values(all().map(|h| h.count.to_le_bytes()));
        leaves[SUM].push_values(all().map(|h| h.sum.to_le_bytes()));
        push_side(&mut leaves[POSITIVE_SIDE..], all().map(|h| (&h.positive_spans[..], &h.positive[..])));
        push_side(&mut leaves[NEGATIVE_SIDE..], all().map(|h| (&h.negative_spans[..], &h.negative[..])));
        leaves[CUSTOM_VALUES].push_lists(all().map(|h| h.custom_values.iter().map(|bound| bound.to_le_bytes())));
        self.created.push(if starts.iter().any(|start| *start != 0) { starts } else { &[] });
        self.open_samples += histograms.len();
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

fn push_side<'a>(leaves: &mut [LeafWriter], sides: impl Iterator<Item = (&'a [Span], &'a [f64])> + Clone) {
    leaves[0].push_lists(sides.clone().map(|(spans, _)| spans.iter().map(|span| span.offset.to_le_bytes())));
    leaves[1].push_lists(sides.clone().map(|(spans, _)| spans.iter().map(|span| span.length.to_le_bytes())));
    leaves[2].push_lists(sides.map(|(_, counts)| counts.iter().map(|count| count.to_le_bytes())));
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
        let mut pages: [LeafPage; LEAVES.len()] = Default::default();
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
        Ok(())
    }
}

/// The histograms of one row, of which a query often needs only a few.
pub(super) struct HistogramList<'a>([LeafRow<'a>; LEAVES.len()]);

impl HistogramList<'_> {
    pub(super) fn len(&self) -> usize {
        self.0[0].len
    }

    pub(super) fn decode(&self, at: usize) -> std::result::Result<Arc<Histogram>, String> {
        let leaves = &self.0;
        let histogram = reuse::build(|h| {
            h.integer = leaves[INTEGER].value(at) != [0];
            h.schema = i32::from_le_bytes(leaves[SCHEMA].value(at));
            h.reset_hint = ResetHint::from_u8(i32::from_le_bytes(leaves[RESET_HINT].value(at)) as u8);
            h.zero_threshold = f64::from_le_bytes(leaves[ZERO_THRESHOLD].value(at));
            h.zero_count = f64::from_le_bytes(leaves[ZERO_COUNT].value(at));
            h.count = f64::from_le_bytes(leaves[COUNT].value(at));
            h.sum = f64::from_le_bytes(leaves[SUM].value(at));
            read_side(&leaves[POSITIVE_SIDE..], at, &mut h.positive_spans, &mut h.positive);
            read_side(&leaves[NEGATIVE_SIDE..], at, &mut h.negative_spans, &mut h.negative);
            read_doubles(leaves[CUSTOM_VALUES].list(at), &mut h.custom_values);
        });
        // The query engine iterates over spans and buckets together, so they must be consistent.
        if !histogram.has_valid_layout() {
            return Err("the schema, spans, bounds and buckets of a histogram do not fit together".into());
        }
        Ok(histogram)
    }
}

#[inline(always)]
fn read_side(leaves: &[LeafRow<'_>], at: usize, spans: &mut Vec<Span>, counts: &mut Vec<f64>) {
    let pairs = leaves[0].list(at).iter().zip(leaves[1].list(at));
    reuse::make_room(spans, pairs.len());
    spans.extend(
        pairs.map(|(offset, length)| Span { offset: i32::from_le_bytes(*offset), length: u32::from_le_bytes(*length) }),
    );
    read_doubles(leaves[2].list(at), counts);
}

#[inline(always)]
fn read_doubles(stored: &[[u8; 8]], out: &mut Vec<f64>) {
    reuse::make_room(out, stored.len());
    out.extend(stored.iter().map(|bytes| f64::from_le_bytes(*bytes)));
}
