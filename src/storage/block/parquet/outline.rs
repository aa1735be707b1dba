//! The outline of a Parquet footer: where each row group's metadata lies, and which series and times the group holds.
//!
//! The footer and page index of a million series take megabytes, and several times that once parsed. With the outline,
//! a reader fetches and parses only those of the row groups that it needs.
//!
//! *Invariants:* the outline follows from the footer alone. A file with a long footer stores it; for the others it is
//! derived when they are opened.
//!
//! *Not here:* fetching (`footer`).

use std::io::Read;
use std::ops::Range;

use parquet::errors::{ParquetError, Result};
use parquet::file::metadata::{
    FileMetaData, ParquetMetaData, ParquetMetaDataOptions, ParquetMetaDataReader, RowGroupMetaData,
};
use parquet::file::statistics::Statistics;

use super::thrift;
use metrolith_model::TimeRange;
use metrolith_model::chunk::bits::{push_zigzag, take_zigzag};

/// A shorter footer arrives with the first read of its file, so storing its outline would only take space.
const MIN_OUTLINED_BYTES: usize = 16 << 10;

/// The numbers that describe a row group.
const FIELDS: usize = 12;

/// In Thrift, the header of a list of one struct.
const ONE_STRUCT: u8 = 0x1c;

pub(in crate::block) struct Outline {
    /// The footer without any row group but the first.
    pub(in crate::block) head: ParquetMetaData,
    pub(in crate::block) groups: Vec<GroupOutline>,
}

/// Byte ranges are offsets in the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::block) struct GroupOutline {
    pub(in crate::block) rows: usize,
    pub(in crate::block) metadata: Range<u64>,
    /// Empty if the group has none.
    pub(in crate::block) offset_indexes: Range<u64>,
    pub(in crate::block) pages: Range<u64>,
    /// The end of the last column that is neither list nor map.
    pub(in crate::block) scalars_end: u64,
    /// The lowest and highest `series_id`. These and `span` are unbounded where statistics are missing.
    pub(in crate::block) series: (i64, i64),
    pub(in crate::block) span: TimeRange,
}

impl Outline {
    /// Derives the outline from a footer that begins at `offset` in its file.
    pub(in crate::block) fn of_footer(footer: &[u8], offset: u64) -> Result<Self> {
        let (head, places) = split(footer)?;
        let mut outline = Self { head: parse_head(&head)?, groups: Vec::new() };
        for place in places {
            let in_file = offset + place.start as u64..offset + place.end as u64;
            let group = outline.parse_group(&footer[place])?;
            outline.groups.push(GroupOutline::new(group.row_group(0), in_file));
        }
        outline.groups.shrink_to_fit();
        Ok(outline)
    }

    /// The inverse of [`encode`], for a file of `size` bytes.
    pub(in crate::block) fn decode(stored: &[u8], size: u64) -> Result<Self> {
        let mut bytes = Vec::new();
        // An outline is shorter than its footer, but for the numbers of the first row group.
        zstd::stream::read::Decoder::with_buffer(stored)?.take(size + 256).read_to_end(&mut bytes)?;
        let mut rest = bytes.as_slice();
        let mut number = || take_zigzag(&mut rest).map_err(|_| broken("outline"));
        let count = usize::try_from(number()?).ok().filter(|count| *count <= bytes.len() / FIELDS);
        let mut table = vec![[0i64; FIELDS]; count.ok_or_else(|| broken("outline"))?];
        for field in 0..FIELDS {
            let mut value = 0i64;
            for group in &mut table {
                value = value.wrapping_add(number()?);
                group[field] = value;
            }
        }
        Ok(Self { head: parse_head(rest)?, groups: table.into_iter().map(GroupOutline::from_fields).collect() })
    }

    /// Parses the bytes at [`GroupOutline::metadata`] as the footer of a file with only that row group.
    pub(in crate::block) fn parse_group(&self, bytes: &[u8]) -> Result<ParquetMetaData> {
        // The required fields: `version` 1, `num_rows` 0 and `row_groups`.
        let footer = [&[0x15, 2, 0x26, 0, 0x19, ONE_STRUCT][..], bytes, &[0][..]].concat();
        if !thrift::check(&footer) {
            return Err(broken("metadata of a row group"));
        }
        let options = ParquetMetaDataOptions::new().with_schema(self.head.file_metadata().schema_descr_ptr());
        let parsed = ParquetMetaDataReader::decode_metadata_with_options(&footer, Some(&options))?;
        let [group] = parsed.row_groups() else { return Err(broken("metadata of a row group")) };
        // The decoder limits its batches to the number of rows of the file.
        let schema = self.head.file_metadata().schema_descr_ptr();
        let file = FileMetaData::new(1, group.num_rows(), None, None, schema, None);
        Ok(ParquetMetaData::new(file, parsed.into_builder().take_row_groups()))
    }

    pub(in crate::block) fn heap_bytes(&self) -> usize {
        self.head.memory_size() + self.groups.capacity() * size_of::<GroupOutline>()
    }
}

/// Returns the stored outline of a footer that begins at `offset` in its file; nothing if the footer is short.
pub(in crate::block) fn encode(footer: &[u8], offset: u64) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if footer.len() < MIN_OUTLINED_BYTES {
        return Ok(bytes);
    }
    let table: Vec<[i64; FIELDS]> =
        Outline::of_footer(footer, offset)?.groups.iter().map(GroupOutline::fields).collect();
    push_zigzag(&mut bytes, table.len() as i64);
    for field in 0..FIELDS {
        let mut previous = 0i64;
        for group in &table {
            push_zigzag(&mut bytes, group[field].wrapping_sub(previous));
            previous = group[field];
        }
    }
    bytes.extend(split(footer)?.0);
    Ok(zstd::bulk::compress(&bytes, 9)?)
}

/// Returns the bytes of [`Outline::head`], and the place of each row group in `footer`.
fn split(footer: &[u8]) -> Result<(Vec<u8>, Vec<Range<usize>>)> {
    let (list_start, groups) = thrift::row_groups(footer).ok_or_else(|| broken("metadata"))?;
    let head = match groups.first().zip(groups.last()) {
        Some((first, last)) => {
            [&footer[..list_start], &[ONE_STRUCT][..], &footer[first.clone()], &footer[last.end..]].concat()
        }
        None => footer.to_vec(),
    };
    Ok((head, groups))
}

fn parse_head(head: &[u8]) -> Result<ParquetMetaData> {
    if thrift::check_footer(head) { ParquetMetaDataReader::decode_metadata(head) } else { Err(broken("metadata")) }
}

fn broken(what: &str) -> ParquetError {
    ParquetError::General(format!("broken {what} in the footer"))
}

impl GroupOutline {
    fn new(group: &RowGroupMetaData, metadata: Range<u64>) -> Self {
        let bounds = |name: &str| {
            let found = group.columns().iter().find(|c| c.column_path().parts().first().is_some_and(|p| p == name))?;
            match found.statistics()? {
                Statistics::Int32(s) => Some((i64::from(*s.min_opt()?), i64::from(*s.max_opt()?))),
                Statistics::Int64(s) => Some((*s.min_opt()?, *s.max_opt()?)),
                _ => None,
            }
        };
        let bounds = |name: &str| bounds(name).unwrap_or((i64::MIN, i64::MAX));
        let pages = |max_nesting: i16| {
            hull(group.columns().iter().filter(|c| c.column_descr().max_rep_level() <= max_nesting).map(|chunk| {
                let start = chunk.dictionary_page_offset().unwrap_or(chunk.data_page_offset()) as u64;
                start..start.saturating_add(chunk.compressed_size() as u64)
            }))
        };
        Self {
            rows: group.num_rows().max(0) as usize,
            metadata,
            offset_indexes: hull(group.columns().iter().filter_map(|chunk| chunk.offset_index_range())),
            pages: pages(i16::MAX),
            scalars_end: pages(0).end,
            series: bounds("series_id"),
            span: TimeRange::new(bounds("min_ts").0, bounds("max_ts").1),
        }
    }

    /// The `ids` (ascending) that the group may hold, as positions.
    pub(in crate::block) fn positions_of(&self, ids: &[u32]) -> Range<usize> {
        let start = ids.partition_point(|id| i64::from(*id) < self.series.0);
        start..start + ids[start..].partition_point(|id| i64::from(*id) <= self.series.1)
    }

    /// Whether all its series come before the one with this id.
    pub(in crate::block) fn ends_before(&self, id: u32) -> bool {
        self.series.1 < i64::from(id)
    }

    fn fields(&self) -> [i64; FIELDS] {
        let [(a, b), (c, d), (e, f)] =
            [&self.metadata, &self.offset_indexes, &self.pages].map(|range| (range.start as i64, range.end as i64));
        let (series, span) = (self.series, self.span);
        [self.rows as i64, a, b, c, d, e, f, self.scalars_end as i64, series.0, series.1, span.start, span.end]
    }

    fn from_fields(fields: [i64; FIELDS]) -> Self {
        let range = |at: usize| fields[at] as u64..fields[at + 1] as u64;
        Self {
            rows: fields[0].max(0) as usize,
            metadata: range(1),
            offset_indexes: range(3),
            pages: range(5),
            scalars_end: fields[7] as u64,
            series: (fields[8], fields[9]),
            span: TimeRange::new(fields[10], fields[11]),
        }
    }
}

/// The smallest range that includes all `ranges`.
fn hull(ranges: impl Iterator<Item = Range<u64>>) -> Range<u64> {
    ranges.reduce(|a, b| a.start.min(b.start)..a.end.max(b.end)).unwrap_or_default()
}
