//! Encodes the postings file, which lists the series of each label pair.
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

use arrow_array::{ArrayRef, Int32Array, ListArray, RecordBatch, StringArray};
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

use crate::block::schema::list;
use metrolith_model::Labels;
use metrolith_model::labels::LabelIter;

/// Key of the [`PostingsHeader`], as JSON, in the file's metadata.
pub(in crate::block) const HEADER_KEY: &str = "metrolith.postings";

/// The memory of a pair besides its text and runs, including the copy that sorts it.
const PAIR_BYTES: usize = 160;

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

pub(crate) fn schema() -> Schema {
    let text = |name: &str| Field::new(name, DataType::Utf8, false);
    let runs = Field::new("series_runs", list(DataType::Int32, false), false);
    Schema::new(vec![text("block"), text("label_name"), text("label_value"), runs])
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
type PostingsRow<'a> = ((&'a str, &'a str), &'a [[i32; 2]]);

pub(in crate::block) struct PostingsWriter<'a, W: Write + Send> {
    file: &'a mut ArrowWriter<W>,
    block: &'a str,
    limits: PostingsLimits,
    /// The runs of each pair, by its canonical form.
    segment: HashMap<Box<str>, Vec<[i32; 2]>>,
    segment_bytes: usize,
    next_id: i32,
    header: PostingsHeader,
    rows: u64,
}

impl<'a, W: Write + Send> PostingsWriter<'a, W> {
    pub(in crate::block) fn new(file: &'a mut ArrowWriter<W>, block: &'a str, limits: PostingsLimits) -> Self {
        let header = PostingsHeader::default();
        Self { file, block, limits, segment: HashMap::new(), segment_bytes: 0, next_id: 0, header, rows: 0 }
    }

    /// Adds the next series.
    pub(in crate::block) fn push(&mut self, labels: &Labels) -> Result<()> {
        let (id, mut pairs, mut rest) = (self.next_id, labels.iter(), labels.canonical());
        while pairs.next().is_some() {
            let pair = &rest[..rest.len() - pairs.rest().len()];
            rest = pairs.rest();
            let Some(runs) = self.segment.get_mut(pair) else {
                self.segment.insert(pair.into(), vec![[id, id + 1]]);
                self.segment_bytes += PAIR_BYTES + pair.len();
                continue;
            };
            match runs.last_mut() {
                Some([_, end]) if *end == id => *end += 1,
                _ => {
                    runs.push([id, id + 1]);
                    // A vector is three quarters full on average.
                    self.segment_bytes += size_of::<[i32; 2]>() * 4 / 3;
                }
            }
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
        let mut lists: Vec<PostingsRow<'_>> =
            segment.iter().filter_map(|(pair, runs)| Some((LabelIter::over(pair).next()?, runs.as_slice()))).collect();
        lists.sort_unstable_by_key(|(pair, _)| *pair);
        self.header.names.extend(lists.chunk_by(|a, b| a.0.0 == b.0.0).map(|of_name| of_name[0].0.0.to_owned()));
        let (mut bounds, mut group, mut room) = (Vec::new(), Vec::new(), self.limits.group_runs);
        for (pair, mut runs) in lists {
            while !runs.is_empty() {
                let (now, later) = runs.split_at(runs.len().min(room));
                group.push((pair, now));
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
        let edges: Vec<i32> = rows.iter().flat_map(|(_, runs)| runs.as_flattened()).copied().collect();
        let offsets = OffsetBuffer::from_lengths(rows.iter().map(|(_, runs)| 2 * runs.len()));
        let element = Arc::new(Field::new("element", DataType::Int32, false));
        let columns: Vec<ArrayRef> = vec![
            Arc::new(StringArray::from_iter_values(rows.iter().map(|_| self.block))),
            Arc::new(StringArray::from_iter_values(rows.iter().map(|((name, _), _)| *name))),
            Arc::new(StringArray::from_iter_values(rows.iter().map(|((_, value), _)| *value))),
            Arc::new(ListArray::try_new(element, offsets, Arc::new(Int32Array::from(edges)), None)?),
        ];
        self.file.write(&RecordBatch::try_new(Arc::new(schema()), columns)?)?;
        self.file.flush()?;
        self.rows += rows.len() as u64;
        Ok([rows[0].0, rows[rows.len() - 1].0].map(|(name, value)| (name.to_owned(), value.to_owned())))
    }
}
