//! The wire format for forwarding one request's rows to a shard's leader.
//!
//! *Terms:* a *row* is one series of a request, with its samples. Labels are *front-coded*: each label set omits the
//! prefix that it shares with the previous one. The `Gate` limits the memory of all write requests in flight.
//!
//! *Invariants:* for any input, a decoded batch satisfies the invariants of [`Batch`]: label sets are canonical, ranges
//! are in bounds and histograms are valid. The memory needed for decoding is known before it is allocated.
//!
//! *Not here:* routing (`ingest::forward::distributor`), sections (`ingest::shard::entry`).
#![doc = ""]
#![doc = include_str!("format.md")]

use std::ops::Range;

use bytes::Bytes;

use crate::IngestError;
use crate::origin::Priority;
use crate::shard::entry::{RowKind, Section, SectionBuilder, SeriesRef};
use crate::shard::ingester::{IngestRequest, KeyedRows};
use metrolith_formats::proto::v1::AppendRequest;
use metrolith_model::codec::{ByteReader, Malformed, put_varint};
use metrolith_model::labels::{is_canonical, series_hash_seeded, tenant_seed};
use metrolith_model::{Batch, HistogramRow, SampleRow, SeriesRow, TenantId};
use metrolith_raft::peers::{MESSAGE_BYTES, compress_zstd, decompress_zstd};
use metrolith_raft::{GroupId, RaftError};
use metrolith_storage::head::SeriesKey;

const VERSION: u8 = 1;
/// Limit on the uncompressed rows, and separately on their labels once the shared prefixes are restored.
const MAX_BYTES: usize = 128 << 20;
/// Smaller payloads are sent uncompressed.
const MIN_COMPRESS_BYTES: usize = 4 << 10;
/// Limit on the encoded samples of a message, as rows and as a section together. It leaves room for the other fields.
pub(super) const MAX_PAYLOAD_BYTES: usize = MESSAGE_BYTES - (1 << 10);

/// Indexes of the batch rows that belong to one shard.
#[derive(Default)]
pub(super) struct ShardRows {
    pub kind: RowKind,
    pub priority: Priority,
    pub rows: Vec<u32>,
    /// Empty, or one per row.
    pub keys: Vec<SeriesKey>,
    pub metadata: Vec<u32>,
}

impl ShardRows {
    pub(super) fn keyed(&self) -> KeyedRows<'_> {
        KeyedRows { kind: self.kind, rows: &self.rows, keys: &self.keys }
    }

    /// The message to the leader, still without rows.
    pub(super) fn envelope(&self, request: IngestRequest<'_>, group: GroupId, shards: u32) -> AppendRequest {
        let (is_unlimited, priority) = (request.is_unlimited(), self.priority.into());
        AppendRequest { group: group.0, shards, is_unlimited, priority, ..AppendRequest::default() }
    }

    pub(super) fn pack(&self, request: IngestRequest<'_>, group: GroupId) -> Result<PackedRows, IngestError> {
        compress(encode(request.into(), self.kind, &self.rows, &self.metadata), group)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.metadata.is_empty()
    }
}

/// Encoded rows, ready to send.
#[derive(Debug, Clone)]
pub struct PackedRows {
    /// Compressed if that is shorter.
    pub bytes: Bytes,
    /// Length once uncompressed; 0 if not compressed.
    pub uncompressed: u64,
}

/// Encodes the given series and metadata rows of a request for `group`.
pub fn pack(
    request: IngestRequest<'_>,
    group: GroupId,
    rows: &[u32],
    metadata: &[u32],
) -> Result<PackedRows, IngestError> {
    compress(encode(request.into(), RowKind::Samples, rows, metadata), group)
}

/// Encodes all rows of a batch. Returns `None` if they are too large.
pub(crate) fn pack_whole(tenant: &TenantId, batch: &Batch) -> Option<PackedRows> {
    let [rows, metadata] = [batch.series.len(), batch.metadata.len()].map(|count| Vec::from_iter(0..count as u32));
    let source = RowSource { tenant, batch, out_of_order_ms: 0 };
    compress(encode(source, RowKind::Samples, &rows, &metadata), GroupId(0)).ok()
}

struct RowSource<'a> {
    tenant: &'a TenantId,
    batch: &'a Batch,
    out_of_order_ms: i64,
}

impl<'a> From<IngestRequest<'a>> for RowSource<'a> {
    fn from(IngestRequest { tenant, batch, out_of_order_ms, .. }: IngestRequest<'a>) -> Self {
        Self { tenant, batch, out_of_order_ms }
    }
}

fn compress(rows: Vec<u8>, group: GroupId) -> Result<PackedRows, IngestError> {
    let compressed = (rows.len() >= MIN_COMPRESS_BYTES).then(|| compress_zstd(&rows)).flatten();
    let uncompressed = compressed.as_ref().map_or(0, |_| rows.len() as u64);
    let too_large = |bytes, limit| Err(RaftError::TooLarge { group, bytes, limit }.into());
    if rows.len() > MAX_BYTES {
        return too_large(rows.len(), MAX_BYTES);
    }
    let bytes = Bytes::from(compressed.unwrap_or(rows));
    match bytes.len() > MAX_PAYLOAD_BYTES {
        true => too_large(bytes.len(), MAX_PAYLOAD_BYTES),
        false => Ok(PackedRows { bytes, uncompressed }),
    }
}

fn encode(request: RowSource<'_>, kind: RowKind, rows: &[u32], metadata: &[u32]) -> Vec<u8> {
    let batch = request.batch;
    let mut section = SectionBuilder::of_kind(kind, rows.len());
    let (mut front_coded, mut last, mut label_bytes) = (Vec::with_capacity(rows.len() * 32), "", 0);
    for (n, index) in rows.iter().enumerate() {
        let row = &batch.series[*index as usize];
        let labels = batch.labels_of(row);
        let shared = last.bytes().zip(labels.bytes()).take_while(|(a, b)| a == b).count();
        put_varint(&mut front_coded, shared as u64);
        put_varint(&mut front_coded, (labels.len() - shared) as u64);
        front_coded.extend_from_slice(&labels.as_bytes()[shared..]);
        label_bytes += labels.len();
        last = labels;
        section.rows_of(SeriesRef::New(n as u32), batch, row);
    }
    metadata.iter().for_each(|m| section.metadata(&batch.metadata[*m as usize]));
    let section = section.finish(request.tenant.as_str(), request.out_of_order_ms);
    let mut out = Vec::with_capacity(front_coded.len() + section.len() + 32);
    out.push(VERSION);
    put_varint(&mut out, label_bytes as u64);
    put_varint(&mut out, rows.len() as u64);
    put_varint(&mut out, front_coded.len() as u64);
    out.extend_from_slice(&front_coded);
    out.extend_from_slice(&section);
    out
}

const BAD_COMPRESSION: Malformed = Malformed { what: "compressed rows", at: 0 };

/// Validates the uncompressed length that a message declares.
pub fn uncompressed_len(uncompressed: u64) -> Result<usize, Malformed> {
    usize::try_from(uncompressed).ok().filter(|n| *n <= MAX_BYTES).ok_or(BAD_COMPRESSION)
}

/// Decompresses the rows of a message. The caller must have reserved `uncompressed` bytes at the `Gate`.
pub fn unpack(bytes: Bytes, uncompressed: u64) -> Result<Bytes, Malformed> {
    let (length, malformed) = (uncompressed_len(uncompressed)?, BAD_COMPRESSION);
    if length == 0 {
        return Ok(bytes);
    }
    let rows = decompress_zstd(&bytes, length).map_err(|_| malformed)?;
    (rows.len() == length).then(|| rows.into()).ok_or(malformed)
}

/// Forwarded rows whose header has been parsed.
pub struct ForwardedRows<'a> {
    label_bytes: usize,
    count: usize,
    front_coded: ByteReader<'a>,
    section: Section<'a>,
}

impl<'a> ForwardedRows<'a> {
    /// Parses the header of uncompressed rows.
    pub fn read(bytes: &'a [u8]) -> Result<Self, Malformed> {
        let mut r = ByteReader::new(bytes);
        if r.byte("rows version")? != VERSION {
            return Err(r.malformed("rows version"));
        }
        let label_bytes = usize::try_from(r.varint("label bytes")?).ok().filter(|n| *n <= MAX_BYTES);
        let label_bytes = label_bytes.ok_or(r.malformed("label bytes"))?;
        let count = r.count("row count")?;
        let front_coded = r.part("labels")?;
        let section = Section::decode(r)?;
        Ok(Self { label_bytes, count, front_coded, section })
    }

    pub fn tenant(&self) -> &'a str {
        self.section.tenant
    }

    pub(super) fn kind(&self) -> RowKind {
        self.section.kind
    }

    /// How late the samples may be, milliseconds.
    pub fn out_of_order_ms(&self) -> i64 {
        self.section.out_of_order_ms
    }

    /// Memory needed for the decoded batch, excluding data that is no larger than its encoding.
    pub fn batch_bytes(&self) -> usize {
        let floats = self.section.float_count() * size_of::<SampleRow>();
        self.label_bytes + self.count * size_of::<SeriesRow>() + floats
    }

    /// Clears `batch` and decodes all rows into it. The caller must have reserved [`Self::batch_bytes`] at the `Gate`.
    pub fn decode(mut self, batch: &mut Batch) -> Result<(), Malformed> {
        batch.clear();
        self.read_labels(batch)?;
        let Batch { series, samples, histograms, exemplars, metadata, .. } = batch;
        assign_to_series(series, |row| &mut row.samples, self.section.floats(), samples)?;
        assign_to_series(
            series,
            |row| &mut row.histograms,
            self.section.histograms().map(validate_histogram),
            histograms,
        )?;
        assign_to_series(series, |row| &mut row.exemplars, self.section.exemplars(), exemplars)?;
        for row in self.section.metadata() {
            metadata.push(row?);
        }
        Ok(())
    }

    /// Adds a series to `batch` for each label set.
    fn read_labels(&mut self, batch: &mut Batch) -> Result<(), Malformed> {
        let error = Malformed { what: "labels of a row", at: 0 };
        let mut bytes = std::mem::take(&mut batch.labels).into_bytes();
        let (front_coded, mut last) = (&mut self.front_coded, 0..0);
        batch.series.reserve(self.count);
        for _ in 0..self.count {
            let shared = front_coded.varint("shared bytes")?;
            let shared = usize::try_from(shared).ok().filter(|n| *n <= last.len()).ok_or(error)?;
            let length = front_coded.count("label bytes")?;
            let rest = front_coded.take(length, "label bytes")?;
            let start = bytes.len();
            if start + shared + rest.len() > self.label_bytes {
                return Err(error);
            }
            bytes.extend_from_within(last.start..last.start + shared);
            bytes.extend_from_slice(rest);
            last = start..bytes.len();
            let labels = start as u32..last.end as u32;
            batch.series.push(SeriesRow { labels, hash: 0, samples: 0..0, histograms: 0..0, exemplars: 0..0 });
        }
        batch.labels = String::from_utf8(bytes).map_err(|_| error)?;
        let seed = tenant_seed(self.section.tenant);
        for row in &mut batch.series {
            let labels = batch.labels.get(row.labels.start as usize..row.labels.end as usize);
            let labels = labels.filter(|labels| is_canonical(labels)).ok_or(error)?;
            row.hash = series_hash_seeded(seed, labels);
        }
        Ok(())
    }
}

type DecodedRow<T> = Result<(SeriesRef, T), Malformed>;

fn validate_histogram(item: DecodedRow<HistogramRow>) -> DecodedRow<HistogramRow> {
    let (series, row) = item?;
    row.h.validate().map_err(|_| Malformed { what: "histogram", at: 0 })?;
    Ok((series, row))
}

/// Appends items to `values` and records their ranges in `series`. The items must be in series order.
fn assign_to_series<T>(
    series: &mut [SeriesRow],
    range_of: fn(&mut SeriesRow) -> &mut Range<u32>,
    items: impl Iterator<Item = DecodedRow<T>>,
    values: &mut Vec<T>,
) -> Result<(), Malformed> {
    let error = Malformed { what: "series of a row", at: 0 };
    let mut last = None;
    for item in items {
        let (SeriesRef::New(n), value) = item? else { return Err(error) };
        if last.is_some_and(|last| n < last) {
            return Err(error);
        }
        let range = range_of(series.get_mut(n as usize).ok_or(error)?);
        let at = values.len() as u32;
        if last != Some(n) {
            range.start = at;
        }
        range.end = at + 1;
        last = Some(n);
        values.push(value);
    }
    Ok(())
}

#[cfg(test)]
mod tests;
