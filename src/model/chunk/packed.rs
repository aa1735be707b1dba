//! A finished chunk: a reference-counted, self-describing byte string.
//!
//! *Invariants:* construction checks that the header has a known kind, at least one sample and a valid time range.
//! Decoding validates the payload against the header.
//!
//! *Not here:* writing payloads (`float`, `columnar`, `histogram`), reading several chunks in order (`iter`).

use std::sync::Arc;

use super::bits::{push_varint, take_varint};
use super::{Error, StartRuns, columnar, float_decoder, histogram};
use crate::histogram::reuse;
use crate::histogram::runs::HistogramRuns;
use crate::{Columns, TimeRange, prefetch};

/// The header holds the kind (byte 0), the sample count (2..4), the time from the first to the last sample (4..8) and
/// the first timestamp (8..16). See `format.md`.
pub(super) const HEADER_LEN: usize = 16;
/// Flag in the kind byte: start timestamps follow the payload.
const HAS_STARTS: u8 = 0x80;
/// The kind byte of floats in the columnar encoding. Their [`ChunkKind`] is `Float` too.
const COLUMNAR_FLOATS: u8 = 4;

/// The sample type of a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum ChunkKind {
    Float = 1,
    /// Histograms with counts encoded as integers.
    IntegerHistogram = 2,
    /// Histograms with counts encoded as floats.
    FloatHistogram = 3,
}

/// Compressed, immutable samples of one series; cheap to clone.
#[derive(Clone, PartialEq, Eq)]
pub struct Chunk(Arc<[u8]>);

impl Chunk {
    /// Copies a stored chunk and validates its header.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, Error> {
        let Some(header) = bytes.first_chunk::<HEADER_LEN>() else {
            return Err(Error::Truncated { len: bytes.len(), part: "the header" });
        };
        if !(1..=COLUMNAR_FLOATS).contains(&(header[0] & !HAS_STARTS)) {
            return Err(Error::UnknownKind(header[0]));
        }
        let chunk = Self(Arc::from(bytes));
        if chunk.first_t().checked_add(i64::from(chunk.span())).is_none() {
            return Err(Error::Malformed("the last timestamp overflows"));
        }
        if chunk.len() == 0 {
            return Err(Error::Malformed("the chunk has no samples"));
        }
        Ok(chunk)
    }

    /// Builds a chunk from an encoder's buffer, whose header contains only the first timestamp so far.
    pub(super) fn from_encoder(
        kind: ChunkKind,
        count: u16,
        last_t: i64,
        buf: &[u8],
        starts: Option<&StartRuns>,
    ) -> Self {
        Self::complete(kind as u8, count, last_t, buf, starts)
    }

    /// Like [`Chunk::from_encoder`], for floats in the columnar encoding.
    pub(super) fn from_columns(count: u16, last_t: i64, buf: &[u8], starts: &StartRuns) -> Self {
        Self::complete(COLUMNAR_FLOATS, count, last_t, buf, Some(starts))
    }

    fn complete(kind: u8, count: u16, last_t: i64, buf: &[u8], starts: Option<&StartRuns>) -> Self {
        let mut arc: Arc<[u8]> = match starts.filter(|s| !s.is_empty()) {
            None => Arc::from(buf),
            Some(starts) => {
                let mut with_starts = buf.to_vec();
                starts.write(&mut with_starts);
                let len = (with_starts.len() - buf.len()) as u32;
                with_starts.extend_from_slice(&len.to_le_bytes());
                Arc::from(with_starts)
            }
        };
        let flag = if starts.is_some_and(|s| !s.is_empty()) { HAS_STARTS } else { 0 };
        if let Some(bytes) = Arc::get_mut(&mut arc) {
            bytes[0] = kind | flag;
            bytes[2..4].copy_from_slice(&count.to_le_bytes());
            let first = i64::from_le_bytes(bytes[8..16].first_chunk().copied().unwrap_or_default());
            bytes[4..8].copy_from_slice(&((last_t - first) as u32).to_le_bytes());
        }
        Self(arc)
    }

    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    #[inline]
    pub fn prefetch_header(&self) {
        prefetch(&self.0[..HEADER_LEN]);
    }

    #[inline]
    pub fn kind(&self) -> ChunkKind {
        match self.0[0] & !HAS_STARTS {
            2 => ChunkKind::IntegerHistogram,
            3 => ChunkKind::FloatHistogram,
            _ => ChunkKind::Float,
        }
    }

    /// Number of samples, at least 1.
    #[allow(clippy::len_without_is_empty, reason = "a chunk is never empty")]
    pub fn len(&self) -> usize {
        usize::from(u16::from_le_bytes([self.0[2], self.0[3]]))
    }

    #[inline]
    fn span(&self) -> u32 {
        u32::from_le_bytes([self.0[4], self.0[5], self.0[6], self.0[7]])
    }

    /// Timestamp of the first sample, in milliseconds.
    #[inline]
    pub fn first_t(&self) -> i64 {
        i64::from_le_bytes(self.0[8..16].first_chunk().copied().unwrap_or_default())
    }

    /// Timestamp of the last sample, in milliseconds.
    #[inline]
    pub fn last_t(&self) -> i64 {
        self.first_t() + i64::from(self.span())
    }

    #[inline]
    pub fn range(&self) -> TimeRange {
        TimeRange::new(self.first_t(), self.last_t())
    }

    /// Size of the allocation that all clones share.
    pub fn heap_bytes(&self) -> usize {
        self.0.len() + 2 * size_of::<usize>()
    }

    /// Appends all samples to `out`, which must end before this chunk starts. After an error, `out` is invalid.
    #[inline]
    pub fn decode(&self, out: &mut Columns) -> Result<(), Error> {
        self.decode_covering(TimeRange::all(), out)
    }

    /// Like [`Chunk::decode`], but may leave out samples that are not in `range`.
    pub(super) fn decode_covering(&self, range: TimeRange, out: &mut Columns) -> Result<(), Error> {
        let (payload, starts) = self.split()?;
        // Start timestamps are stored by position.
        let (before, range) = (out.len(), if starts.is_some() { TimeRange::all() } else { range });
        let last_t = match self.kind() {
            ChunkKind::Float => self.decode_floats(payload, i64::MAX, out).map(|()| out.timestamps.last().copied())?,
            kind => histogram::decode(
                kind,
                payload,
                self.first_t(),
                self.len(),
                range,
                #[inline(always)]
                |sample| out.push_histogram(sample.t, reuse::copy_of(&sample.histogram)),
            )?,
        };
        self.check_end(last_t, range)?;
        match starts {
            Some(encoded_runs) => {
                out.starts.resize(before, 0);
                StartRuns::read_into(encoded_runs, out.len() - before, &mut out.starts)?;
            }
            None if !out.starts.is_empty() => out.starts.resize(out.timestamps.len(), 0),
            None => {}
        }
        Ok(())
    }

    /// Appends the samples in `range` of a chunk of histograms.
    pub(super) fn decode_runs(&self, range: TimeRange, out: &mut HistogramRuns) -> Result<(), Error> {
        let (payload, encoded_starts) = self.split()?;
        let (before, mut end) = (out.len(), 0);
        let last_t = histogram::decode(
            self.kind(),
            payload,
            self.first_t(),
            self.len(),
            range,
            #[inline(always)]
            |sample| {
                end = sample.index + 1;
                match sample.continues_run {
                    true => out.push_to_run(sample.t, &sample.histogram),
                    false => out.push(sample.t, &sample.histogram),
                }
            },
        )?;
        self.check_end(last_t, range)?;
        let mut starts = Vec::new();
        if let Some(encoded_runs) = encoded_starts {
            StartRuns::read_into(encoded_runs, self.len(), &mut starts)?;
        }
        out.set_last_starts(starts.get(end - (out.len() - before)..end).unwrap_or_default());
        Ok(())
    }

    /// `last_t` is what a decoder found, unless it stopped at the end of `range`.
    fn check_end(&self, last_t: Option<i64>, range: TimeRange) -> Result<(), Error> {
        if last_t.map_or(self.last_t() <= range.end, |t| t != self.last_t()) {
            return Err(Error::Malformed("the last timestamp does not match the header"));
        }
        Ok(())
    }

    /// Appends to `out` the samples up to `until`, and possibly later ones. Omits a float chunk's start timestamps.
    pub fn decode_until(&self, until: i64, out: &mut Columns) -> Result<(), Error> {
        if self.kind() != ChunkKind::Float {
            return self.decode(out);
        }
        self.decode_floats(self.split()?.0, until, out)
    }

    fn decode_floats(&self, payload: &[u8], until: i64, out: &mut Columns) -> Result<(), Error> {
        match self.0[0] & !HAS_STARTS {
            COLUMNAR_FLOATS => columnar::decode(payload, self.first_t(), self.len(), out),
            _ => float_decoder::decode(payload, self.first_t(), self.len(), until, out),
        }
    }

    /// Whether the chunk holds floats in the encoding of open chunks.
    pub fn is_row_floats(&self) -> bool {
        self.0[0] & !HAS_STARTS == ChunkKind::Float as u8
    }

    pub fn has_starts(&self) -> bool {
        self.0[0] & HAS_STARTS != 0
    }

    /// Whether both are clones of one chunk.
    pub fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Splits the body into the payload and the optional start timestamps.
    pub(super) fn split(&self) -> Result<(&[u8], Option<&[u8]>), Error> {
        let body = &self.0[HEADER_LEN..];
        if !self.has_starts() {
            return Ok((body, None));
        }
        let truncated = Error::Truncated { len: self.0.len(), part: "the start timestamps" };
        let (body, len) = body.split_last_chunk::<4>().ok_or_else(|| truncated.clone())?;
        let offset = body.len().checked_sub(u32::from_le_bytes(*len) as usize).ok_or(truncated)?;
        Ok((&body[..offset], Some(&body[offset..])))
    }

    /// Appends the chunk with a length prefix, for [`Chunk::take`] to read.
    #[inline]
    pub fn write(&self, buf: &mut Vec<u8>) {
        push_varint(buf, self.0.len() as u64);
        buf.extend_from_slice(&self.0);
    }

    /// Consumes a chunk written by [`Chunk::write`] from the front of `data`.
    pub fn take(data: &mut &[u8]) -> Result<Self, Error> {
        let len = take_varint(data)?;
        let parts = usize::try_from(len).ok().and_then(|len| data.split_at_checked(len));
        let (bytes, rest) = parts.ok_or(Error::Truncated { len: data.len(), part: "a chunk" })?;
        *data = rest;
        Self::from_bytes(bytes)
    }
}

impl std::fmt::Debug for Chunk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}({} samples, {}..={})", self.kind(), self.len(), self.first_t(), self.last_t())
    }
}
