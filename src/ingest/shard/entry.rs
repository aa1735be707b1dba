//! A shard's log entries, proposed by its leader and applied by every replica.
//!
//! *Terms:* a shard numbers its windows in the order in which they close; that number is the *flush sequence*.
//!
//! *Invariants:* an entry contains everything `apply` needs, including the tenant's out-of-order limit, so applying
//! depends only on the entry and the state. A series is referenced by id. It carries its labels instead if the
//! leader's head does not have it, or if an earlier attempt by id failed.
//!
//! *Not here:* resolving labels to ids (`ingest::shard::ingester`), applying (`ingest::shard::machine`).

use std::ops::Range;

use bytes::Bytes;

use super::drop::DropSamples;
use metrolith_model::codec::{
    ByteReader, Malformed, put_bytes, put_f64, put_str, put_varint, put_zigzag, unzigzag, zigzag,
};
use metrolith_model::histogram::codec::{put_histogram, read_histogram};
use metrolith_model::{Batch, ExemplarRow, HistogramRow, Labels, MetadataRow, MetricType, SampleRow, SeriesRow};
use metrolith_storage::head::Head;

pub use super::row_kind::RowKind;

pub(super) const VERSION: u8 = 1;
const APPEND: u8 = 1;
const CLOSE: u8 = 2;
const FLUSHED: u8 = 3;
pub(super) const SEAL: u8 = 4;
const DROP: u8 = 5;
const CARRY_EXEMPLARS: u8 = 6;
pub(super) const ADOPT_TOTALS: u8 = 7;
pub(super) const EXPIRE_TOTALS: u8 = 8;
pub(super) const DELETE_TOTALS: u8 = 9;
pub(super) const REPEAT_TOTALS: u8 = 10;
pub(super) const UPDATE_OUTBOX: u8 = 11;
pub(super) const EXPIRE_METADATA: u8 = 12;
pub(super) const DELETE_METADATA: u8 = 13;
pub(super) const DROP_TO_TRASH: u8 = 14;
pub(super) const TRASH_SAVED: u8 = 15;
pub(super) const ADOPT_METADATA: u8 = 16;
pub(super) const CLOSE_HISTORY: u8 = 17;
pub(super) const SPLIT: u8 = 18;
pub(super) const RELEASE: u8 = 19;
const FLUSHED_STEP: u8 = 20;

/// The entry from which on a head carries exemplars (`head::carriers`). It has nothing to decode, and no [`Command`].
pub(super) const CARRY_EXEMPLARS_ENTRY: &[u8] = &[VERSION, CARRY_EXEMPLARS];

/// A reference to a series within a section.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SeriesRef {
    /// The series id in the head.
    Known(u32),
    /// Index into the section's own list of label sets.
    New(u32),
}

impl SeriesRef {
    /// Packs the reference into one number, whose lowest bit is set for `New`.
    fn code(self) -> i64 {
        match self {
            Self::Known(id) => i64::from(id) << 1,
            Self::New(index) => i64::from(index) << 1 | 1,
        }
    }

    fn from_code(code: i64) -> Option<Self> {
        let n = u32::try_from(code >> 1).ok()?;
        Some(if code & 1 == 0 { Self::Known(n) } else { Self::New(n) })
    }
}

/// Collects the rows of one request for one shard; becomes one section of an append.
///
/// Rows keep their insertion order. The reply refers to them by position: floats first, then histograms.
#[derive(Debug, Default)]
pub struct SectionBuilder {
    pub(super) kind: RowKind,
    new_series: Vec<u8>,
    new_count: u64,
    refs: Vec<u8>,
    times: Vec<u8>,
    starts: Vec<u8>,
    values: Vec<u8>,
    floats: u64,
    /// The series code and timestamp of the previous float; the next float is stored as the difference from them.
    last: (i64, i64),
    has_starts: bool,
    histograms: Vec<u8>,
    histogram_count: u64,
    exemplars: Vec<u8>,
    exemplar_count: u64,
    metadata: Vec<u8>,
    metadata_count: u64,
    pub(super) metadata_sent_ms: Option<i64>,
}

impl SectionBuilder {
    /// Creates a builder with capacity for `floats` typical float samples of known series.
    pub fn for_floats(floats: usize) -> Self {
        let buffer = |bytes_each| Vec::with_capacity(floats * bytes_each);
        Self { refs: buffer(3), times: buffer(3), values: buffer(8), ..Self::default() }
    }

    /// Like [`Self::for_floats`], for rows of any kind.
    pub fn of_kind(kind: RowKind, floats: usize) -> Self {
        Self { kind, ..Self::for_floats(floats) }
    }

    /// Declares a series by its labels and returns the reference for its rows.
    pub fn new_series(&mut self, hash: u64, canonical: &str) -> SeriesRef {
        self.new_series.extend_from_slice(&hash.to_le_bytes());
        put_str(&mut self.new_series, canonical);
        self.new_count += 1;
        SeriesRef::New(self.new_count as u32 - 1)
    }

    /// Number of float and histogram rows.
    pub fn rows(&self) -> u64 {
        self.floats + self.histogram_count
    }

    pub fn is_empty(&self) -> bool {
        self.rows() + self.exemplar_count + self.metadata_count == 0
    }

    #[inline(always)]
    pub fn float(&mut self, series: SeriesRef, row: &SampleRow) {
        let code = series.code();
        put_zigzag(&mut self.refs, code - self.last.0);
        put_zigzag(&mut self.times, row.t.wrapping_sub(self.last.1));
        self.last = (code, row.t);
        put_f64(&mut self.values, row.v);
        if row.start != 0 && !self.has_starts {
            self.has_starts = true;
            self.starts.resize(self.floats as usize, 0);
        }
        if self.has_starts {
            put_start(&mut self.starts, row.t, row.start);
        }
        self.floats += 1;
    }

    pub fn histogram(&mut self, series: SeriesRef, row: &HistogramRow) {
        put_varint(&mut self.histograms, series.code() as u64);
        put_zigzag(&mut self.histograms, row.t);
        put_start(&mut self.histograms, row.t, row.start);
        put_histogram(&mut self.histograms, &row.h);
        self.histogram_count += 1;
    }

    pub fn exemplar(&mut self, series: SeriesRef, row: &ExemplarRow) {
        put_varint(&mut self.exemplars, series.code() as u64);
        put_zigzag(&mut self.exemplars, row.t);
        put_f64(&mut self.exemplars, row.v);
        put_str(&mut self.exemplars, row.labels.canonical());
        self.exemplar_count += 1;
    }

    pub fn metadata(&mut self, row: &MetadataRow) {
        put_str(&mut self.metadata, &row.metric);
        self.metadata.push(row.kind as u8);
        put_str(&mut self.metadata, &row.help);
        put_str(&mut self.metadata, &row.unit);
        self.metadata_count += 1;
    }

    /// Adds all rows of a series of `batch`.
    pub fn rows_of(&mut self, series: SeriesRef, batch: &Batch, row: &SeriesRow) {
        batch.samples_of(row).iter().for_each(|s| self.float(series, s));
        batch.histograms_of(row).iter().for_each(|h| self.histogram(series, h));
        batch.exemplars_of(row).iter().for_each(|e| self.exemplar(series, e));
    }

    /// The section's bytes, for [`append_entry`].
    pub fn finish(self, tenant: &str, out_of_order_ms: i64) -> Vec<u8> {
        let parts = [&self.new_series, &self.refs, &self.times, &self.starts, &self.values, &self.histograms];
        let mut out = Vec::with_capacity(parts.iter().map(|p| p.len() + 4).sum::<usize>() + 64);
        self.kind.put(&mut out);
        put_str(&mut out, tenant);
        put_varint(&mut out, out_of_order_ms.max(0) as u64);
        put_counted(&mut out, self.new_count, &self.new_series);
        put_varint(&mut out, self.floats);
        put_bytes(&mut out, &self.refs);
        put_bytes(&mut out, &self.times);
        put_bytes(&mut out, &self.starts);
        out.extend_from_slice(&self.values);
        put_counted(&mut out, self.histogram_count, &self.histograms);
        put_counted(&mut out, self.exemplar_count, &self.exemplars);
        put_counted(&mut out, self.metadata_count, &self.metadata);
        if let Some(sent_ms) = self.metadata_sent_ms.filter(|_| self.metadata_count > 0) {
            put_zigzag(&mut out, sent_ms);
        }
        out
    }
}

fn put_start(buf: &mut Vec<u8>, t: i64, start: i64) {
    // Writes 0 if there is no start timestamp, otherwise the zigzag-encoded distance from `t` plus one.
    if start == 0 {
        buf.push(0);
    } else {
        let distance = t.wrapping_sub(start);
        put_varint(buf, zigzag(distance).wrapping_add(1));
    }
}

fn read_start(reader: &mut ByteReader<'_>, t: i64) -> Result<i64, Malformed> {
    let n = reader.varint("start timestamp")?;
    if n == 0 {
        return Ok(0);
    }
    let z = n - 1;
    Ok(t.wrapping_sub(unzigzag(z)))
}

fn put_counted(out: &mut Vec<u8>, count: u64, part: &[u8]) {
    put_varint(out, count);
    put_bytes(out, part);
}

/// Builds one entry from several sections, so that concurrent appends to a shard are replicated together.
pub fn append_entry<'a>(sections: impl ExactSizeIterator<Item = &'a [u8]> + Clone) -> Bytes {
    // Size the buffer up front: the log caches recent entries, including their spare capacity.
    let capacity = sections.clone().map(|section| section.len() + 5).sum::<usize>() + 7;
    let mut out = Vec::with_capacity(capacity);
    out.extend_from_slice(&[VERSION, APPEND]);
    put_varint(&mut out, sections.len() as u64);
    for section in sections {
        put_bytes(&mut out, section);
    }
    out.into()
}

/// The entry that closes a window.
pub fn close_entry(window_start: i64) -> Bytes {
    let mut out = vec![VERSION, CLOSE];
    put_zigzag(&mut out, window_start);
    out.into()
}

/// The entry that marks all windows closed up to `sequence` as flushed. `tables` lists the catalog version that holds
/// them, by tenant. With `sequence` 0, the entry marks no window and only records the versions.
pub fn flushed_entry(sequence: u64, tables: &[(String, u64)]) -> Bytes {
    flushed_step_entry(sequence, tables, Head::ALL_IDS)
}

/// Like [`flushed_entry`], but only the series with these ids drop their samples (`format.md`).
pub(crate) fn flushed_step_entry(sequence: u64, tables: &[(String, u64)], ids: Range<u32>) -> Bytes {
    let mut out = vec![VERSION, FLUSHED];
    if ids != Head::ALL_IDS {
        out[1] = FLUSHED_STEP;
        [ids.start, ids.end].into_iter().for_each(|id| put_varint(&mut out, id.into()));
    }
    put_varint(&mut out, sequence);
    put_varint(&mut out, tables.len() as u64);
    for (tenant, version) in tables {
        put_str(&mut out, tenant);
        put_varint(&mut out, *version);
    }
    out.into()
}

/// The entry that seals a shard at the end of its epoch.
pub fn seal_entry() -> Bytes {
    Bytes::from_static(&[VERSION, SEAL])
}

/// The entry that applies deletes.
pub fn drop_entry(drop: &DropSamples) -> Bytes {
    let mut out = vec![VERSION, DROP];
    drop.encode(&mut out);
    out.into()
}

/// A decoded entry.
#[derive(Debug)]
pub enum Command<'a> {
    /// Samples of one or more requests.
    Append(Vec<Section<'a>>),
    /// Close the window that starts here.
    Close {
        /// Start of the window, milliseconds.
        window_start: i64,
    },
    /// All windows closed up to `sequence` are in the tables.
    Flushed {
        /// The flush sequence of the last of these windows.
        sequence: u64,
        /// Catalog version by tenant.
        tables: Vec<(String, u64)>,
        /// The series that drop the windows with this entry.
        ids: Range<u32>,
    },
    /// Stop accepting samples.
    Seal,
    Drop(DropSamples),
}

impl<'a> Command<'a> {
    /// Reads an entry; the sections' rows are read while they are applied.
    pub fn decode(entry: &'a [u8]) -> Result<Self, Malformed> {
        let mut r = ByteReader::new(entry);
        if r.byte("entry version")? != VERSION {
            return Err(r.malformed("entry version"));
        }
        match r.byte("entry kind")? {
            APPEND => {
                let n = r.count("section count")?;
                let sections = (0..n).map(|_| Section::decode(r.part("section")?)).collect::<Result<_, _>>()?;
                Ok(Self::Append(sections))
            }
            CLOSE => Ok(Self::Close { window_start: r.zigzag("window start")? }),
            kind @ (FLUSHED | FLUSHED_STEP) => {
                let mut id = || u32::try_from(r.varint("series id")?).map_err(|_| r.malformed("series id"));
                let ids = if kind == FLUSHED { Head::ALL_IDS } else { id()?..id()? };
                let sequence = r.varint("flush sequence")?;
                let n = r.count("table count")?;
                let table = |r: &mut ByteReader<'a>| Ok((r.str("tenant")?.to_owned(), r.varint("version")?));
                let tables = (0..n).map(|_| table(&mut r)).collect::<Result<_, _>>()?;
                Ok(Self::Flushed { sequence, tables, ids })
            }
            SEAL => Ok(Self::Seal),
            DROP | DROP_TO_TRASH => DropSamples::decode(&mut r).map(Self::Drop),
            _ => Err(r.malformed("entry kind")),
        }
    }
}

/// Validates a section from another node before it enters the log: it must decode completely and create no series.
pub fn validate_forwarded(section: &[u8]) -> Result<(), Malformed> {
    let section = Section::decode(ByteReader::new(section))?;
    if section.new_count > 0 || metrolith_model::TenantId::new(section.tenant).is_err() {
        return Err(Malformed { what: "section of known series", at: 0 });
    }
    section.floats().try_for_each(|row| row.map(drop))?;
    section.histograms().try_for_each(|row| row.map(drop))?;
    section.exemplars().try_for_each(|row| row.map(drop))?;
    section.metadata().try_for_each(|row| row.map(drop))
}

/// Replaces a section's out-of-order limit with the result of `adjust(tenant, current limit)`.
pub fn with_out_of_order_limit(section: Vec<u8>, adjust: impl FnOnce(&str, i64) -> i64) -> Result<Vec<u8>, Malformed> {
    let mut r = ByteReader::new(&section);
    let (kind, _) = RowKind::read(&mut r)?;
    let (tenant, limit) = (r.str("tenant")?, r.varint("out-of-order limit")? as i64);
    let new_limit = adjust(tenant, limit);
    if new_limit == limit {
        return Ok(section);
    }
    let mut out = Vec::with_capacity(section.len() + 9);
    kind.put(&mut out);
    put_str(&mut out, tenant);
    put_varint(&mut out, new_limit.max(0) as u64);
    out.extend_from_slice(r.rest());
    Ok(out)
}

/// One request's rows for one shard.
#[derive(Debug)]
pub struct Section<'a> {
    /// The whole section.
    pub(super) bytes: &'a [u8],
    pub(crate) kind: RowKind,
    /// The leader's time, if the kind has one.
    pub(super) now_ms: Option<i64>,
    pub tenant: &'a str,
    /// How far behind the tenant's newest sample a sample may be, milliseconds.
    pub out_of_order_ms: i64,
    new_count: usize,
    new_series: ByteReader<'a>,
    floats: usize,
    refs: ByteReader<'a>,
    times: ByteReader<'a>,
    starts: ByteReader<'a>,
    values: ByteReader<'a>,
    histogram_count: usize,
    histograms: ByteReader<'a>,
    exemplar_count: usize,
    exemplars: ByteReader<'a>,
    metadata_count: usize,
    metadata: ByteReader<'a>,
    /// The leader's time, from protocol level 13.
    pub(super) metadata_sent_ms: Option<i64>,
}

impl<'a> Section<'a> {
    /// Parses the layout of a section. Its rows are decoded lazily.
    pub fn decode(mut r: ByteReader<'a>) -> Result<Self, Malformed> {
        let bytes = r.rest();
        let (kind, now_ms) = RowKind::read(&mut r)?;
        let tenant = r.str("tenant")?;
        let out_of_order_ms = r.varint("out-of-order limit")? as i64;
        let new_count = r.count("series count")?;
        let new_series = r.part("series")?;
        let floats = r.count("float count")?;
        let (refs, times, starts) = (r.part("references")?, r.part("timestamps")?, r.part("start timestamps")?);
        let values = ByteReader::new(r.take(floats.saturating_mul(8), "values")?);
        let histogram_count = r.count("histogram count")?;
        let histograms = r.part("histograms")?;
        let exemplar_count = r.count("exemplar count")?;
        let exemplars = r.part("exemplars")?;
        let metadata_count = r.count("metadata count")?;
        let metadata = r.part("metadata")?;
        Ok(Self {
            bytes,
            kind,
            now_ms,
            tenant,
            out_of_order_ms,
            new_count,
            new_series,
            floats,
            refs,
            times,
            starts,
            values,
            histogram_count,
            histograms,
            exemplar_count,
            exemplars,
            metadata_count,
            metadata,
            metadata_sent_ms: if r.is_empty() { None } else { Some(r.zigzag("metadata time")?) },
        })
    }

    /// The number of floats and histograms.
    pub(super) fn rows(&self) -> usize {
        self.floats + self.histogram_count
    }

    pub(super) fn has_exemplars(&self) -> bool {
        self.exemplar_count > 0
    }

    pub fn float_count(&self) -> usize {
        self.floats
    }

    /// Hash and canonical labels of each declared series, in the index order of [`SeriesRef::New`].
    pub fn new_series(&self) -> impl Iterator<Item = Result<(u64, &'a str), Malformed>> + use<'a> {
        let mut r = self.new_series.clone();
        (0..self.new_count).map(move |_| Ok((r.u64("series hash")?, r.str("series labels")?)))
    }

    /// The series of each float and histogram, as far as they can be read.
    pub(super) fn series(&self) -> impl Iterator<Item = SeriesRef> {
        let floats = self.floats().map_while(Result::ok).map(|(series, _)| series);
        floats.chain(self.histograms().map_while(Result::ok).map(|(series, _)| series))
    }

    /// The floats in order.
    pub fn floats(&self) -> impl Iterator<Item = Result<(SeriesRef, SampleRow), Malformed>> + use<'a> {
        let (mut refs, mut times) = (self.refs.clone(), self.times.clone());
        let (mut starts, mut values) = (self.starts.clone(), self.values.clone());
        let has_starts = !starts.is_empty();
        let mut last = (0i64, 0i64);
        (0..self.floats).map(
            #[inline(always)]
            move |_| {
                last.0 = last.0.wrapping_add(refs.zigzag("series reference")?);
                last.1 = last.1.wrapping_add(times.zigzag("timestamp")?);
                let series = SeriesRef::from_code(last.0).ok_or(refs.malformed("series reference"))?;
                let start = if has_starts { read_start(&mut starts, last.1)? } else { 0 };
                Ok((series, SampleRow { t: last.1, v: values.f64("value")?, start }))
            },
        )
    }

    /// The native histograms in order.
    pub fn histograms(&self) -> impl Iterator<Item = Result<(SeriesRef, HistogramRow), Malformed>> + use<'a> {
        let mut r = self.histograms.clone();
        (0..self.histogram_count).map(move |_| {
            let series = read_ref(&mut r)?;
            let t = r.zigzag("timestamp")?;
            let start = read_start(&mut r, t)?;
            Ok((series, HistogramRow { t, h: read_histogram(&mut r)?.into(), start }))
        })
    }

    /// The exemplars in order.
    pub fn exemplars(&self) -> impl Iterator<Item = Result<(SeriesRef, ExemplarRow), Malformed>> + use<'a> {
        let mut r = self.exemplars.clone();
        (0..self.exemplar_count).map(move |_| {
            let series = read_ref(&mut r)?;
            let (t, v) = (r.zigzag("timestamp")?, r.f64("value")?);
            let labels = Labels::from_canonical(r.str("exemplar labels")?).ok_or(r.malformed("exemplar labels"))?;
            Ok((series, ExemplarRow { t, v, labels }))
        })
    }

    /// The metadata in order.
    pub fn metadata(&self) -> impl Iterator<Item = Result<MetadataRow, Malformed>> + use<'a> {
        let mut r = self.metadata.clone();
        (0..self.metadata_count).map(move |_| {
            let metric = r.str("metric name")?.into();
            let kind = MetricType::from_wire(u64::from(r.byte("metric type")?));
            Ok(MetadataRow { metric, kind, help: r.str("help")?.into(), unit: r.str("unit")?.into() })
        })
    }
}

fn read_ref(r: &mut ByteReader<'_>) -> Result<SeriesRef, Malformed> {
    let code = r.varint("series reference")? as i64;
    SeriesRef::from_code(code).ok_or(r.malformed("series reference"))
}

#[cfg(test)]
mod tests;
