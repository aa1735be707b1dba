//! The histograms file: one row per series and slice, holding a list of structs.
//!
//! *Invariants:* every field of [`Histogram`] round-trips bit for bit.
//!
//! *Not here:* timestamps (`timelines`), floats (`samples`).

use std::sync::Arc;

use arrow_array::builder::{BooleanBuilder, Float64Builder, Int8Builder, Int32Builder};
use arrow_array::cast::AsArray;
use arrow_array::types::{Float64Type, Int8Type, Int32Type};
use arrow_array::{
    Array, ArrayRef, Int32Array, ListArray, RecordBatch, StringArray, StructArray, TimestampMillisecondArray,
};
use arrow_buffer::{NullBuffer, OffsetBuffer};
use arrow_schema::Field;
use parquet::errors::Result;

use super::schema::{FileKind, file_schema, histogram_fields, span_fields, timestamp};
use super::slices::SliceRows;
use super::write::encoding::ArrowFile;
use crate::model::{Histogram, ResetHint, Span};

/// Buffered rows of one row group.
#[derive(Default)]
pub(crate) struct HistogramRows {
    pub(crate) rows: SliceRows,
    histograms: Vec<Arc<Histogram>>,
    /// Start timestamps (the column `created`), concatenated over the rows that have any. 0 marks a sample without one.
    created: Vec<i64>,
    has_created: Vec<bool>,
}

impl HistogramRows {
    /// Adds one row; the caller adds its scalar columns to `rows`. `starts` is empty or as long as `histograms`.
    pub(crate) fn push(&mut self, histograms: impl Iterator<Item = Arc<Histogram>>, starts: &[i64]) {
        self.histograms.extend(histograms);
        let has_start = starts.iter().any(|s| *s != 0);
        self.has_created.push(has_start);
        if has_start {
            self.created.extend_from_slice(starts);
        }
    }

    /// Writes the rows as one row group.
    pub(crate) fn write(&self, file: &mut ArrowFile, block: &str) -> Result<()> {
        let rows = &self.rows;
        let times =
            |v: &[i64]| Arc::new(TimestampMillisecondArray::from_iter_values(v.iter().copied()).with_timezone("UTC"));
        let metric = rows.metric.iter().map(|m| m.as_utf8()).collect::<Result<Vec<_>>>()?;
        let columns: Vec<ArrayRef> = vec![
            Arc::new(StringArray::from_iter_values(metric.iter().map(|_| block))),
            Arc::new(Int32Array::from(rows.series_id.clone())),
            times(&rows.min_ts),
            times(&rows.max_ts),
            Arc::new(Int32Array::from(rows.timeline_id.clone())),
            Arc::new(StringArray::from(metric)),
            list_of("element", Arc::new(structs(&self.histograms)?), rows.len.iter().map(|n| *n as usize), None)?,
            self.created_column()?,
        ];
        let schema = Arc::new(file_schema(FileKind::Histograms, &[]));
        file.write(&RecordBatch::try_new(schema, columns)?)?;
        file.flush()
    }

    fn created_column(&self) -> Result<ArrayRef> {
        let values = TimestampMillisecondArray::from_iter(self.created.iter().map(|s| (*s != 0).then_some(*s)));
        let lengths = self.rows.len.iter().zip(&self.has_created).map(|(n, has)| if *has { *n as usize } else { 0 });
        let field = Arc::new(Field::new("element", timestamp(), true));
        let valid = NullBuffer::from(self.has_created.clone());
        let offsets = OffsetBuffer::from_lengths(lengths);
        Ok(Arc::new(ListArray::try_new(field, offsets, Arc::new(values.with_timezone("UTC")), Some(valid))?))
    }
}

/// Builds a list column over `values` with the given row lengths.
fn list_of(
    name: &str,
    values: ArrayRef,
    lengths: impl Iterator<Item = usize>,
    valid: Option<NullBuffer>,
) -> Result<ArrayRef> {
    let field = Arc::new(Field::new(name, values.data_type().clone(), false));
    Ok(Arc::new(ListArray::try_new(field, OffsetBuffer::from_lengths(lengths), values, valid)?))
}

fn structs(histograms: &[Arc<Histogram>]) -> Result<StructArray> {
    let mut integer = BooleanBuilder::new();
    let (mut schema, mut hint) = (Int32Builder::new(), Int8Builder::new());
    let mut doubles: [Float64Builder; 4] = Default::default();
    for h in histograms {
        integer.append_value(h.integer);
        schema.append_value(h.schema);
        hint.append_value(h.reset_hint as i8);
        for (column, v) in doubles.iter_mut().zip([h.zero_threshold, h.zero_count, h.count, h.sum]) {
            column.append_value(v);
        }
    }
    let mut columns: Vec<ArrayRef> =
        vec![Arc::new(integer.finish()), Arc::new(schema.finish()), Arc::new(hint.finish())];
    columns.extend(doubles.iter_mut().map(|b| Arc::new(b.finish()) as ArrayRef));
    columns.push(spans(histograms, |h| &h.positive_spans)?);
    columns.push(float_lists(histograms, |h| &h.positive)?);
    columns.push(spans(histograms, |h| &h.negative_spans)?);
    columns.push(float_lists(histograms, |h| &h.negative)?);
    columns.push(float_lists(histograms, |h| &h.custom_values)?);
    Ok(StructArray::try_new(histogram_fields(), columns, None)?)
}

fn float_lists(histograms: &[Arc<Histogram>], field: fn(&Histogram) -> &Vec<f64>) -> Result<ArrayRef> {
    let mut values = Float64Builder::new();
    for h in histograms {
        values.append_slice(field(h));
    }
    list_of("element", Arc::new(values.finish()), histograms.iter().map(|h| field(h).len()), None)
}

fn spans(histograms: &[Arc<Histogram>], field: fn(&Histogram) -> &Vec<Span>) -> Result<ArrayRef> {
    let all = || histograms.iter().flat_map(|h| field(h));
    let offset: ArrayRef = Arc::new(Int32Array::from_iter_values(all().map(|s| s.offset)));
    let length: ArrayRef = Arc::new(Int32Array::from_iter_values(all().map(|s| s.length as i32)));
    let values = StructArray::try_new(span_fields(), vec![offset, length], None)?;
    list_of("element", Arc::new(values), histograms.iter().map(|h| field(h).len()), None)
}

/// The rows of a batch.
pub(super) fn rows(batch: &RecordBatch) -> std::result::Result<impl Iterator<Item = HistogramList<'_>>, String> {
    let lists = batch
        .column_by_name("histogram")
        .and_then(|c| c.as_list_opt::<i32>())
        .ok_or("missing list column histogram")?;
    let reader = StructReader::new(lists.values().as_struct_opt().ok_or("column histogram has no structs")?)?;
    Ok(lists.value_offsets().windows(2).map(move |w| HistogramList { reader, structs: w[0] as usize..w[1] as usize }))
}

/// The histograms of one row, of which a query often needs only the last few.
pub(super) struct HistogramList<'a> {
    reader: StructReader<'a>,
    structs: std::ops::Range<usize>,
}

impl HistogramList<'_> {
    pub(super) fn len(&self) -> usize {
        self.structs.len()
    }

    pub(super) fn decode(&self, at: usize) -> std::result::Result<Arc<Histogram>, String> {
        self.reader.histogram(self.structs.start + at)
    }
}

/// The columns of the histogram struct.
#[derive(Clone, Copy)]
struct StructReader<'a> {
    integer: &'a arrow_array::BooleanArray,
    schema: &'a [i32],
    hint: &'a [i8],
    /// `zero_threshold`, `zero_count`, `count` and `sum`.
    doubles: [&'a [f64]; 4],
    /// The offsets and lengths of `positive_spans` and `negative_spans`.
    spans: [[Lists<'a, i32>; 2]; 2],
    /// `positive`, `negative` and `custom_values`.
    double_lists: [Lists<'a, f64>; 3],
}

/// A list of numbers for each histogram. Slicing an Arrow array instead would allocate.
#[derive(Clone, Copy)]
struct Lists<'a, T> {
    offsets: &'a [i32],
    values: &'a [T],
}

impl<'a, T> Lists<'a, T> {
    fn get(&self, i: usize) -> &'a [T] {
        &self.values[self.offsets[i] as usize..self.offsets[i + 1] as usize]
    }
}

impl<'a> StructReader<'a> {
    fn new(array: &'a StructArray) -> std::result::Result<Self, String> {
        let column = |name: &str| {
            let found = array.column_by_name(name).filter(|c| c.null_count() == 0);
            found.ok_or_else(|| format!("histogram field {name} is missing or contains nulls"))
        };
        let wrong_type = |name: &str| format!("histogram field {name} has the wrong type");
        let double = |name: &str| {
            let found = column(name)?.as_primitive_opt::<Float64Type>().ok_or_else(|| wrong_type(name))?;
            Ok::<_, String>(&**found.values())
        };
        let list = |name: &str| {
            column(name)?.as_list_opt::<i32>().filter(|l| l.values().null_count() == 0).ok_or_else(|| wrong_type(name))
        };
        let spans = |name: &str| {
            let list = list(name)?;
            let field = |fields: &'a StructArray, at: usize| {
                let values = fields.column(at).as_primitive_opt::<Int32Type>()?.values();
                Some(Lists { offsets: list.value_offsets(), values })
            };
            let fields = list.values().as_struct_opt().filter(|fields| fields.num_columns() == 2);
            fields.and_then(|fields| Some([field(fields, 0)?, field(fields, 1)?])).ok_or_else(|| wrong_type(name))
        };
        let floats = |name: &str| {
            let list = list(name)?;
            let values = list.values().as_primitive_opt::<Float64Type>().ok_or_else(|| wrong_type(name))?.values();
            Ok::<_, String>(Lists { offsets: list.value_offsets(), values })
        };
        Ok(Self {
            integer: column("integer")?.as_boolean_opt().ok_or_else(|| wrong_type("integer"))?,
            schema: column("schema")?.as_primitive_opt::<Int32Type>().ok_or_else(|| wrong_type("schema"))?.values(),
            hint: column("reset_hint")?
                .as_primitive_opt::<Int8Type>()
                .ok_or_else(|| wrong_type("reset_hint"))?
                .values(),
            doubles: [double("zero_threshold")?, double("zero_count")?, double("count")?, double("sum")?],
            spans: [spans("positive_spans")?, spans("negative_spans")?],
            double_lists: [floats("positive")?, floats("negative")?, floats("custom_values")?],
        })
    }

    fn histogram(&self, i: usize) -> std::result::Result<Arc<Histogram>, String> {
        let [positive_spans, negative_spans] = self.spans.map(|[offsets, lengths]| {
            let pairs = offsets.get(i).iter().zip(lengths.get(i));
            pairs.map(|(offset, length)| Span { offset: *offset, length: *length as u32 }).collect()
        });
        let [positive, negative, custom_values] = self.double_lists.map(|lists| lists.get(i).to_vec());
        let histogram = Histogram {
            integer: self.integer.value(i),
            schema: self.schema[i],
            reset_hint: ResetHint::from_u8(self.hint[i] as u8),
            zero_threshold: self.doubles[0][i],
            zero_count: self.doubles[1][i],
            count: self.doubles[2][i],
            sum: self.doubles[3][i],
            positive_spans,
            positive,
            negative_spans,
            negative,
            custom_values,
        };
        // The query engine iterates over spans and buckets together, so they must be consistent.
        histogram.validate()?;
        Ok(Arc::new(histogram))
    }
}
