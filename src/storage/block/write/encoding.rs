//! Parquet writer properties for each kind of file, and helpers that write a column page by page.
//!
//! *Invariants:* no host name or wall-clock time goes into a file. In all files with lists of values, the caller chooses
//! the page boundaries of list columns, and every other (*scalar*) column takes one page per row group. The only list
//! column with statistics there is `created`, the start timestamps.
//!
//! *Not here:* column definitions (`schema`), column contents (`samples`, `timelines`, `series`, `histograms`).
//!
//! The `parquet` crate ends a page after a `write_batch` that reaches the row limit. With a limit of one row and
//! batches that are never split, each `write_batch` produces one page.

use std::io::Write;
use std::sync::Arc;

use arrow_schema::Schema;
use parquet::arrow::ArrowWriter;
use parquet::arrow::arrow_writer::ArrowWriterOptions;
use parquet::basic::{Compression, Encoding, ZstdLevel};
use parquet::data_type::DataType;
use parquet::errors::{ParquetError, Result};
use parquet::file::metadata::KeyValue;
use parquet::file::properties::{EnabledStatistics, WriterProperties, WriterPropertiesBuilder};
use parquet::file::writer::{SerializedFileWriter, SerializedRowGroupWriter};
use parquet::schema::types::ColumnPath;

use super::postings_writer;
use super::spool::Spool;
use crate::block::integrity::checksums::SealingWriter;
use crate::block::schema::{FileKind, HOUR_COLUMNS, HOUR_TIMELINE_COLUMNS, SPREAD_COLUMN, VERSION_KEY};
use crate::block::{StoredKind, Version};

/// Large enough that the crate never splits a batch or ends a page because of its size.
const UNLIMITED: usize = 1 << 30;

/// Takes the bytes of a file.
pub(crate) type Sink = SealingWriter<Spool>;

/// A file being written with the low-level column writers.
pub(crate) type File = SerializedFileWriter<Sink>;

/// A file being written from Arrow record batches.
pub(crate) type ArrowFile = ArrowWriter<Sink>;

/// A row group being written.
pub(crate) type RowGroup<'a> = SerializedRowGroupWriter<'a, Sink>;

/// Creates a file that is written from Arrow record batches.
pub(crate) fn new_arrow_file<W: Write + Send>(
    out: W,
    schema: &Schema,
    properties: WriterProperties,
) -> Result<ArrowWriter<W>> {
    let options = ArrowWriterOptions::new().with_properties(properties).with_skip_arrow_metadata(true);
    ArrowWriter::try_new_with_options(out, Arc::new(schema.clone()), options)
}

/// Properties of a file of `kind` whose big columns are compressed at zstd `level`.
pub(crate) fn properties(kind: StoredKind, version: Version, level: i32) -> Result<WriterProperties> {
    let zstd = Compression::ZSTD(ZstdLevel::try_new(level)?);
    let base = WriterProperties::builder()
        .set_created_by(format!("metrolith block {}", version.as_str()))
        .set_key_value_metadata(Some(vec![KeyValue::new(VERSION_KEY.to_owned(), version.as_str().to_owned())]))
        .set_compression(Compression::UNCOMPRESSED)
        .set_statistics_enabled(EnabledStatistics::Chunk)
        .set_max_row_group_row_count(None)
        .set_write_batch_size(UNLIMITED)
        .set_data_page_row_count_limit(UNLIMITED)
        .set_data_page_size_limit(UNLIMITED)
        .set_dictionary_page_size_limit(UNLIMITED);
    let delta = |p: WriterPropertiesBuilder, column: &str| with_scalar_column(p, column, Encoding::DELTA_BINARY_PACKED);
    let StoredKind::Data(kind) = kind else { return Ok(postings_writer::properties(base, zstd).build()) };
    let builder = match kind {
        FileKind::Series if version == Version::V1 => series_properties(base, zstd),
        // A column chunk has one page, and so needs no page index.
        FileKind::Series => series_properties(base, zstd)
            .set_statistics_enabled(EnabledStatistics::Chunk)
            .set_offset_index_disabled(true),
        FileKind::Timelines => {
            let p = delta(base, "timeline_id");
            with_list_column(p, "ts.list.element", zstd, Encoding::DELTA_BINARY_PACKED)
        }
        FileKind::Samples => {
            let p = slice_properties(base, zstd);
            let p = with_list_column(p, "value_i.list.element", zstd, Encoding::DELTA_BINARY_PACKED);
            let p = with_list_column(p, "value_f.list.element", zstd, Encoding::PLAIN);
            with_created_column(p, zstd)
        }
        // `histograms` encodes the pages of its own column.
        FileKind::Histograms => with_created_column(slice_properties(base, zstd), zstd),
        FileKind::Exemplars => delta(base, "series_id").set_compression(zstd).set_data_page_row_count_limit(1024),
        FileKind::Hours => hour_properties(base, zstd),
        FileKind::HourTimelines => HOUR_TIMELINE_COLUMNS.iter().fold(delta(base, "timeline_id"), |p, name| {
            with_list_column(p, &format!("{name}.list.element"), zstd, Encoding::DELTA_BINARY_PACKED)
        }),
    };
    Ok(builder.build())
}

/// Configures the columns shared by the files with a row per series and slice: samples, histograms and hours.
fn slice_properties(p: WriterPropertiesBuilder, zstd: Compression) -> WriterPropertiesBuilder {
    let p = with_scalar_column(p, "series_id", Encoding::DELTA_BINARY_PACKED);
    let p = with_scalar_column(p, "timeline_id", Encoding::DELTA_BINARY_PACKED);
    // The scalar columns are read once per row group and cached (`directory`), so compression pays off.
    p.set_compression(zstd)
}

fn hour_properties(p: WriterPropertiesBuilder, zstd: Compression) -> WriterPropertiesBuilder {
    let integers = HOUR_COLUMNS.iter().map(|[decimals, _]| *decimals).chain([SPREAD_COLUMN]);
    let doubles = HOUR_COLUMNS.iter().map(|[_, doubles]| (*doubles, Encoding::PLAIN));
    let lists = integers.map(|name| (name, Encoding::DELTA_BINARY_PACKED)).chain(doubles);
    lists.fold(slice_properties(p, zstd), |p, (name, encoding)| {
        with_list_column(p, &format!("{name}.list.element"), zstd, encoding)
    })
}

fn series_properties(p: WriterPropertiesBuilder, zstd: Compression) -> WriterPropertiesBuilder {
    let p = with_scalar_column(p, "series_id", Encoding::DELTA_BINARY_PACKED);
    let p = with_scalar_column(p, "series_hash", Encoding::PLAIN);
    p.set_compression(zstd)
        .set_column_compression(ColumnPath::from("series_hash"), Compression::UNCOMPRESSED)
        .set_statistics_enabled(EnabledStatistics::Page)
        .set_write_batch_size(1024)
        .set_data_page_row_count_limit(8192)
}

fn with_created_column(p: WriterPropertiesBuilder, zstd: Compression) -> WriterPropertiesBuilder {
    let p = with_list_column(p, "created.list.element", zstd, Encoding::DELTA_BINARY_PACKED);
    // The null count lets a reader skip row groups without start timestamps.
    p.set_column_statistics_enabled(path("created.list.element"), EnabledStatistics::Chunk)
}

fn with_scalar_column(p: WriterPropertiesBuilder, column: &str, encoding: Encoding) -> WriterPropertiesBuilder {
    p.set_column_dictionary_enabled(path(column), false).set_column_encoding(path(column), encoding)
}

fn with_list_column(
    p: WriterPropertiesBuilder,
    column: &str,
    zstd: Compression,
    encoding: Encoding,
) -> WriterPropertiesBuilder {
    p.set_column_dictionary_enabled(path(column), false)
        .set_column_encoding(path(column), encoding)
        .set_column_compression(path(column), zstd)
        .set_column_statistics_enabled(path(column), EnabledStatistics::None)
        .set_column_data_page_row_count_limit(path(column), 1)
}

fn path(dotted: &str) -> ColumnPath {
    ColumnPath::new(dotted.split('.').map(str::to_owned).collect())
}

/// Writes the next column of a row group as one page. In a nullable column, `present` is 1 per value and 0 per null.
pub(crate) fn write_scalar<T: DataType>(
    group: &mut RowGroup<'_>,
    values: &[T::T],
    present: Option<&[i16]>,
) -> Result<()> {
    let mut column = next_column(group)?;
    column.typed::<T>().write_batch(values, present, None)?;
    column.close()
}

/// The writer of the row group's next column.
pub(crate) fn next_column<'a>(
    group: &'a mut RowGroup<'_>,
) -> Result<parquet::file::writer::SerializedColumnWriter<'a>> {
    group.next_column()?.ok_or_else(|| ParquetError::General("BUG: the schema has fewer columns than written".into()))
}

/// Repetition and definition levels of one page of an optional list of optional elements.
#[derive(Default)]
pub(crate) struct Levels {
    /// 0 begins a row, 1 continues its list.
    pub(crate) rep: Vec<i16>,
    /// 0: null list; 2: null element; 3: value. A required list and a required element each lower the levels by 1.
    pub(crate) def: Vec<i16>,
}

impl Levels {
    /// Begins a new page.
    pub(crate) fn clear(&mut self) {
        self.rep.clear();
        self.def.clear();
    }

    /// Appends a row whose list is null.
    pub(crate) fn push_null(&mut self) {
        self.rep.push(0);
        self.def.push(0);
    }

    /// Appends a list of `len ≥ 1` elements with definition level `value`; returns the first element's index in `def`.
    pub(crate) fn push_list(&mut self, len: usize, value: i16) -> usize {
        let at = self.rep.len();
        self.rep.resize(at + len, 1);
        self.rep[at] = 0;
        self.def.resize(at + len, value);
        at
    }
}
