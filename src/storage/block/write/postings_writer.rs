//! Encodes the postings file, which lists the series of each label pair, and their lifespan.
//!
//! *Terms:*
//! - *run*: consecutive series ids. In block order a metric is one run, and a target one in each of its metrics.
//! - *segment*: the postings of a range of series, sorted by name and value.
//!
//! *Invariants:* memory holds one segment, which ends at [`PostingsLimits::segment_bytes`].
//!
//! *Not here:* reading (`postings`).

use std::collections::BTreeSet;
use std::io::Write;
use std::sync::Arc;

use arrow_array::{ArrayRef, Int32Array, Int64Array, ListArray, RecordBatch, StringArray, TimestampMillisecondArray};
use arrow_buffer::OffsetBuffer;
use arrow_schema::{DataType, Field, Schema};
use hashbrown::HashMap;
use parquet::arrow::ArrowWriter;
use parquet::basic::{Compression, Encoding};
use parquet::errors::{ParquetError, Result};
use parquet::file::metadata::KeyValue;
use parquet::file::properties::{EnabledStatistics, WriterPropertiesBuilder};
use parquet::schema::types::ColumnPath;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use crate::block::lifespan::Lifespan;
use crate::block::schema::{list, timestamp};
use metrolith_model::labels::LabelIter;
use metrolith_model::{Labels, TimeRange, TimeRanges};

/// Key of the [`PostingsHeader`], as JSON, in the file's metadata.
pub(in crate::block) const HEADER_KEY: &str = "metrolith.postings";

/// The memory of a pair besides its text and runs, including the copy that sorts it.
const PAIR_BYTES: usize = 192;

/// A label name and value.
pub(in crate::block) type LabelPair = (String, String);

/// What a reader needs to find the row groups of a pair.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(in crate::block) struct PostingsHeader {
    pub(in crate::block) names: BTreeSet<String>,
    /// For each segment, the first and the last pair of each of its row groups.
    pub(in crate::block) segments: Vec<Vec<[LabelPair; 2]>>,
}

#[derive(Debug, Clone, Copy)]
pub(in crate::block) struct PostingsLimits {
    pub(in crate::block) group_rows: usize,
    /// A list that does not fit continues in the next row group.
    pub(in crate::block) group_runs: usize,
    pub(in crate::block) segment_bytes: usize,
}

impl PostingsLimits {
    /// A row group then takes about 100 KiB decoded.
    pub(super) const DEFAULT: Self = Self { group_rows: 1024, group_runs: 8192, segment_bytes: 32 << 20 };
}

pub(crate) fn schema(has_lifespans: bool) -> Schema {
    let text = |name: &str| Field::new(name, DataType::Utf8, false);
    let runs = Field::new("series_runs", list(DataType::Int32, false), false);
    let [min_ts, max_ts] = ["min_ts", "max_ts"].map(|name| Field::new(name, timestamp(), false));
    let max_gap = Field::new("max_gap", DataType::Int64, false);
    let mut fields = vec![text("block"), text("label_name"), text("label_value"), runs];
    fields.extend(has_lifespans.then_some([min_ts, max_ts, max_gap]).into_iter().flatten());
    Schema::new(fields)
}

/// A row group is found through the header and read whole, so it needs neither statistics nor an offset index.
pub(crate) fn properties(base: WriterPropertiesBuilder, zstd: Compression) -> WriterPropertiesBuilder {
    let runs = ColumnPath::new(["series_runs", "list", "element"].map(String::from).to_vec());
    base.set_compression(zstd)
        .set_statistics_enabled(EnabledStatistics::None)
        // They tell which block the file belongs to.
        .set_column_statistics_enabled(ColumnPath::from("block"), EnabledStatistics::Chunk)
        .set_offset_index_disabled(true)
        .set_column_dictionary_enabled(ColumnPath::from("label_value"), false)
        .set_column_dictionary_enabled(runs.clone(), false)
        .set_column_encoding(runs, Encoding::DELTA_BINARY_PACKED)
}

/// A pair with runs, each as its first id and the id after its last.
struct PostingsRow<'a> {
    pair: (&'a str, &'a str),
    runs: &'a [[i32; 2]],
    lifespan: Lifespan,
}

/// The series of a pair.
struct PairSeries {
    runs: Vec<[i32; 2]>,
    /// Together they cover the same times as the spans of the series.
    spans: SmallVec<TimeRange, 1>,
}

impl PairSeries {
    /// Returns about the bytes by which the memory grows.
    fn push(&mut self, id: i32, span: TimeRange) -> usize {
        let bytes_before = self.bytes();
        match self.runs.last_mut() {
            Some([_, end]) if *end == id => *end += 1,
            _ => self.runs.push([id, id + 1]),
        }
        if let Some(last) = self.spans.last_mut().filter(|last| last.overlaps(&span)) {
            *last = TimeRange::new(last.start.min(span.start), last.end.max(span.end));
        } else {
            if self.spans.len() == self.spans.capacity() {
                let joined = TimeRanges::from_iter(self.spans.drain(..));
                self.spans.extend(joined.iter());
                // The room pays for the next sort.
                self.spans.reserve(self.spans.len());
            }
            self.spans.push(span);
        }
        self.bytes() - bytes_before
    }

    fn bytes(&self) -> usize {
        self.runs.capacity() * size_of::<[i32; 2]>() + self.spans.capacity() * size_of::<TimeRange>()
    }
}

pub(in crate::block) struct PostingsWriter<'a, W: Write + Send> {
    file: &'a mut ArrowWriter<W>,
    block: &'a str,
    limits: PostingsLimits,
    has_lifespans: bool,
    /// By the canonical form of the pair.
    segment: HashMap<Box<str>, PairSeries>,
    segment_bytes: usize,
    next_id: i32,
    header: PostingsHeader,
    rows: u64,
}

impl<'a, W: Write + Send> PostingsWriter<'a, W> {
    pub(in crate::block) fn new(
        file: &'a mut ArrowWriter<W>,
        block: &'a str,
        limits: PostingsLimits,
        has_lifespans: bool,
    ) -> Self {
        let header = PostingsHeader::default();
        Self {
            file,
            block,
            limits,
            has_lifespans,
            segment: HashMap::new(),
            segment_bytes: 0,
            next_id: 0,
            header,
            rows: 0,
        }
    }

    /// Adds the next series.
    pub(in crate::block) fn push(&mut self, labels: &Labels, span: TimeRange) -> Result<()> {
        let (id, mut pairs, mut rest) = (self.next_id, labels.iter(), labels.canonical());
        while pairs.next().is_some() {
            let pair = &rest[..rest.len() - pairs.rest().len()];
            rest = pairs.rest();
            self.segment_bytes += match self.segment.get_mut(pair) {
                Some(series) => series.push(id, span),
                None => {
                    self.segment.insert(pair.into(), PairSeries { runs: vec![[id, id + 1]], spans: [span].into() });
                    PAIR_BYTES + pair.len()
                }
            };
        }
        self.next_id += 1;
        if self.segment_bytes >= self.limits.segment_bytes { self.write_segment() } else { Ok(()) }
    }

    /// Returns the number of rows.
    pub(in crate::block) fn finish(mut self) -> Result<u64> {
        self.write_segment()?;
        let header = serde_json::to_string(&self.header).map_err(|e| ParquetError::General(e.to_string()))?;
        self.file.append_key_value_metadata(KeyValue::new(HEADER_KEY.to_owned(), header));
        Ok(self.rows)
    }

    fn write_segment(&mut self) -> Result<()> {
        let segment = std::mem::take(&mut self.segment);
        self.segment_bytes = 0;
        let mut lists =
            Vec::from_iter(segment.iter().filter_map(|(pair, series)| Some((LabelIter::over(pair).next()?, series))));
        lists.sort_unstable_by_key(|(pair, _)| *pair);
        self.header.names.extend(lists.chunk_by(|a, b| a.0.0 == b.0.0).map(|of_name| of_name[0].0.0.to_owned()));
        let (mut bounds, mut group, mut room) = (Vec::new(), Vec::new(), self.limits.group_runs);
        for (pair, series) in lists {
            let (mut runs, lifespan) = (series.runs.as_slice(), Lifespan::of(&series.spans));
            while !runs.is_empty() {
                let (now, later) = runs.split_at(runs.len().min(room));
                group.push(PostingsRow { pair, runs: now, lifespan });
                (runs, room) = (later, room - now.len());
                if room == 0 || group.len() == self.limits.group_rows {
                    bounds.push(self.write_group(&group)?);
                    group.clear();
                    room = self.limits.group_runs;
                }
            }
        }
        if !group.is_empty() {
            bounds.push(self.write_group(&group)?);
        }
        self.header.segments.push(bounds);
        Ok(())
    }

    /// Writes at least one row, and returns the first and the last pair.
    fn write_group(&mut self, rows: &[PostingsRow<'_>]) -> Result<[LabelPair; 2]> {
        let edges: Vec<i32> = rows.iter().flat_map(|row| row.runs.as_flattened()).copied().collect();
        let offsets = OffsetBuffer::from_lengths(rows.iter().map(|row| 2 * row.runs.len()));
        let element = Arc::new(Field::new("element", DataType::Int32, false));
        let times = |end: fn(TimeRange) -> i64| {
            TimestampMillisecondArray::from_iter_values(rows.iter().map(|row| end(row.lifespan.span)))
                .with_data_type(timestamp())
        };
        let mut columns: Vec<ArrayRef> = vec![
            Arc::new(StringArray::from_iter_values(rows.iter().map(|_| self.block))),
            Arc::new(StringArray::from_iter_values(rows.iter().map(|row| row.pair.0))),
            Arc::new(StringArray::from_iter_values(rows.iter().map(|row| row.pair.1))),
            Arc::new(ListArray::try_new(element, offsets, Arc::new(Int32Array::from(edges)), None)?),
            Arc::new(times(|span| span.start)),
            Arc::new(times(|span| span.end)),
            Arc::new(Int64Array::from_iter_values(rows.iter().map(|row| row.lifespan.max_gap as i64))),
        ];
        let schema = schema(self.has_lifespans);
        columns.truncate(schema.fields().len());
        self.file.write(&RecordBatch::try_new(Arc::new(schema), columns)?)?;
        self.file.flush()?;
        self.rows += rows.len() as u64;
        Ok([rows[0].pair, rows[rows.len() - 1].pair].map(|(name, value)| (name.to_owned(), value.to_owned())))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn joined_spans_have_the_lifespan_of_all(lives in prop::collection::vec((0..200i64, 0..20i64), 1..60)) {
            let spans = Vec::from_iter(lives.iter().map(|(born, age)| TimeRange::new(*born, born + age)));
            let mut series = PairSeries { runs: Vec::new(), spans: SmallVec::new() };
            for (id, span) in (0..).zip(spans.iter().cycle().take(1000)) {
                series.push(id, *span);
            }
            prop_assert_eq!(Lifespan::of(&series.spans), Lifespan::of(&spans));
            prop_assert!(series.spans.capacity() <= 8 * spans.len());
        }
    }
}
