//! One flat Parquet file with a row per sample: `metric`, `labels`, `ts`, `value`, `histogram` and `start_ts`.
//!
//! *Invariants:*
//! - Exactly one of `value` and `histogram` is null. `labels` holds all labels but the metric name.
//! - `histogram` has the same type as in Metrolith's own blocks.
//! - The exporter holds one Arrow record batch and one row group in memory, however many samples a call passes.
//!
//! *Not here:* the Parquet files of Metrolith's own blocks, which have a row per series (`block`).

use std::io::{self, Write};
use std::sync::Arc;

use arrow_array::builder::{
    Float64Builder, Int32Builder, ListBuilder, MapBuilder, MapFieldNames, StringBuilder, StructBuilder,
};
use arrow_array::{
    Array, ArrayRef, BooleanArray, Float64Array, Int8Array, Int32Array, RecordBatch, StringArray, StructArray,
    TimestampMillisecondArray,
};
use arrow_schema::{ArrowError, DataType, Field, Fields};
use parquet::arrow::ArrowWriter;
use parquet::basic::{Compression, Encoding, ZstdLevel};
use parquet::errors::ParquetError;
use parquet::file::properties::WriterProperties;

use super::{Error, Exporter, STALE_MARKERS, Series, Summary};
use metrolith_model::{Histogram, Labels, METRIC_NAME, Span, TimeRange, is_stale};

/// Approximate size of the Arrow arrays that are handed to the writer at once.
const BATCH_BYTES: usize = 2 << 20;
/// Approximate size of a row in those arrays, without its labels and buckets.
const ROW_BYTES: usize = 128;
/// A row group ends when it has this many rows or takes this much memory.
const ROW_GROUP_ROWS: usize = 1 << 20;
const ROW_GROUP_BYTES: usize = 64 << 20;

pub(super) struct ParquetExporter {
    name: String,
    file: ArrowWriter<Box<dyn Write + Send>>,
    /// [`ROW_GROUP_BYTES`], except in tests.
    pub(super) row_group_bytes: usize,
    summary: Summary,
}

struct Row<'a> {
    labels: &'a Labels,
    t: i64,
    value: f64,
    histogram: Option<&'a Histogram>,
    start: i64,
}

impl ParquetExporter {
    pub(super) fn new(name: &str, out: Box<dyn Write + Send>) -> Result<Self, Error> {
        let properties = WriterProperties::builder()
            .set_compression(Compression::ZSTD(ZstdLevel::default()))
            .set_max_row_group_row_count(Some(ROW_GROUP_ROWS))
            // Scrapes are evenly spaced, so differences are much smaller than dictionary indices.
            .set_column_dictionary_enabled("ts".into(), false)
            .set_column_encoding("ts".into(), Encoding::DELTA_BINARY_PACKED)
            .build();
        let schema = batch(&[]).map_err(|e| write_error(name, e.into()))?.schema();
        let file = ArrowWriter::try_new(out, schema, Some(properties)).map_err(|e| write_error(name, e))?;
        Ok(Self { name: name.to_owned(), file, row_group_bytes: ROW_GROUP_BYTES, summary: Summary::default() })
    }

    fn write_series(&mut self, series: &[Series]) -> Result<(), ParquetError> {
        let (mut rows, mut bytes) = (Vec::new(), 0);
        for Series { labels, samples } in series {
            for (i, (&t, &value)) in samples.timestamps.iter().zip(&samples.values).enumerate() {
                if is_stale(value) {
                    self.summary.leave_out(STALE_MARKERS, 1);
                    continue;
                }
                let histogram = samples.histogram(i).map(Arc::as_ref);
                rows.push(Row { labels, t, value, histogram, start: samples.start(i) });
                bytes += ROW_BYTES + labels.canonical().len() + histogram.map_or(0, Histogram::heap_bytes);
                if bytes >= BATCH_BYTES {
                    self.write_rows(&rows)?;
                    rows.clear();
                    bytes = 0;
                }
            }
        }
        self.write_rows(&rows)
    }

    fn write_rows(&mut self, rows: &[Row]) -> Result<(), ParquetError> {
        self.file.write(&batch(rows)?)?;
        self.summary.samples += rows.len() as u64;
        if self.file.memory_size() >= self.row_group_bytes {
            self.file.flush()?;
        }
        Ok(())
    }
}

impl Exporter for ParquetExporter {
    fn write(&mut self, _slice: TimeRange, series: &[Series]) -> Result<(), Error> {
        self.write_series(series).map_err(|e| write_error(&self.name, e))
    }

    fn finish(mut self: Box<Self>) -> Result<Summary, Error> {
        self.file.finish().map_err(|e| write_error(&self.name, e))?;
        self.summary.bytes = self.file.bytes_written() as u64;
        Ok(self.summary)
    }
}

/// Unwraps an I/O error, so that the caller can tell a closed pipe from a full disk.
fn write_error(name: &str, error: ParquetError) -> Error {
    let source = match error {
        ParquetError::External(inner) => inner.downcast::<io::Error>().map_or_else(io::Error::other, |e| *e),
        other => io::Error::other(other),
    };
    Error::io(format_args!("write {name}"), source)
}

fn batch(rows: &[Row]) -> Result<RecordBatch, ArrowError> {
    let metric = StringArray::from_iter_values(rows.iter().map(|row| row.labels.metric()));
    let ts = TimestampMillisecondArray::from_iter_values(rows.iter().map(|row| row.t));
    let value: Float64Array = rows.iter().map(|row| row.histogram.is_none().then_some(row.value)).collect();
    let start: TimestampMillisecondArray = rows.iter().map(|row| (row.start != 0).then_some(row.start)).collect();
    RecordBatch::try_from_iter_with_nullable([
        ("metric", Arc::new(metric) as ArrayRef, false),
        ("labels", label_column(rows)?, false),
        ("ts", Arc::new(ts.with_timezone("UTC")), false),
        ("value", Arc::new(value), true),
        ("histogram", histogram_column(rows)?, true),
        ("start_ts", Arc::new(start.with_timezone("UTC")), true),
    ])
}

fn label_column(rows: &[Row]) -> Result<ArrayRef, ArrowError> {
    let names = MapFieldNames { entry: "key_value".into(), key: "key".into(), value: "value".into() };
    let mut maps = MapBuilder::new(Some(names), StringBuilder::new(), StringBuilder::new())
        .with_values_field(Field::new("value", DataType::Utf8, false));
    for row in rows {
        for (name, value) in row.labels.iter().filter(|(name, _)| *name != METRIC_NAME) {
            maps.keys().append_value(name);
            maps.values().append_value(value);
        }
        maps.append(true)?;
    }
    Ok(Arc::new(maps.finish()))
}

fn histogram_column(rows: &[Row]) -> Result<ArrayRef, ArrowError> {
    // Arrow needs field values under a null struct too. They do not reach the file.
    let filler = Histogram::default();
    let all = || rows.iter().map(|row| row.histogram.unwrap_or(&filler));
    let double = |field: fn(&Histogram) -> f64| Arc::new(Float64Array::from_iter_values(all().map(field)));
    let columns: [(&str, ArrayRef); 12] = [
        ("integer", Arc::new(all().map(|h| Some(h.integer)).collect::<BooleanArray>())),
        ("schema", Arc::new(Int32Array::from_iter_values(all().map(|h| h.schema)))),
        ("reset_hint", Arc::new(Int8Array::from_iter_values(all().map(|h| h.reset_hint as i8)))),
        ("zero_threshold", double(|h| h.zero_threshold)),
        ("zero_count", double(|h| h.zero_count)),
        ("count", double(|h| h.count)),
        ("sum", double(|h| h.sum)),
        ("positive_spans", span_lists(all().map(|h| &h.positive_spans[..]))),
        ("positive", double_lists(all().map(|h| &h.positive[..]))),
        ("negative_spans", span_lists(all().map(|h| &h.negative_spans[..]))),
        ("negative", double_lists(all().map(|h| &h.negative[..]))),
        ("custom_values", double_lists(all().map(|h| &h.custom_values[..]))),
    ];
    let fields = columns.iter().map(|(name, array)| Field::new(*name, array.data_type().clone(), false)).collect();
    let present: BooleanArray = rows.iter().map(|row| row.histogram.map(|_| true)).collect();
    Ok(Arc::new(StructArray::try_new(fields, columns.map(|(_, array)| array).into(), present.nulls().cloned())?))
}

fn double_lists<'a>(rows: impl Iterator<Item = &'a [f64]>) -> ArrayRef {
    let mut lists = ListBuilder::new(Float64Builder::new()).with_field(Field::new("element", DataType::Float64, false));
    for row in rows {
        lists.values().append_slice(row);
        lists.append(true);
    }
    Arc::new(lists.finish())
}

fn span_lists<'a>(rows: impl Iterator<Item = &'a [Span]>) -> ArrayRef {
    let fields: Fields =
        ["offset", "length"].map(|name| Field::new(name, DataType::Int32, false)).into_iter().collect();
    let element = Field::new("element", DataType::Struct(fields.clone()), false);
    let mut lists = ListBuilder::new(StructBuilder::from_fields(fields, 0)).with_field(element);
    for row in rows {
        for span in row {
            for (field, number) in [span.offset, span.length as i32].into_iter().enumerate() {
                match lists.values().field_builder::<Int32Builder>(field) {
                    Some(builder) => builder.append_value(number),
                    None => unreachable!("BUG: field {field} of a span is not an integer"),
                }
            }
            lists.values().append(true);
        }
        lists.append(true);
    }
    Arc::new(lists.finish())
}
