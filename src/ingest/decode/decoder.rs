//! A decoder with its buffers: one per request at a time, reused for the next.
//!
//! *Invariants:* after an error the batch is empty.
//!
//! *Not here:* the pool of decoders (`pool`).

use super::assembly::BatchAssembler;
use super::histogram::{BucketBudget, HistogramReader};
use super::labels::LabelWriter;
use super::v2::Symbols;
use super::wire::{ProtoReader, WireError};
use super::{Compressed, Compression, DecodeError, WriteProtocol, v1, v2};
use crate::outcome::Rejections;
use metrolith_model::labels::{LabelBounds, SeriesHasher};
use metrolith_model::{Batch, TenantId};

/// Limits on the contents of one request. They protect memory against messages made of empty elements. They derive from
/// the maximum body size, so only a body of unusually small elements can exceed them. Tenant limits are in
/// `ingest::limits::admit`.
#[derive(Debug, Clone, PartialEq)]
pub struct DecodeLimits {
    /// Bytes after decompression (default 32 MiB, as in Prometheus).
    pub body_bytes: usize,
    /// Number of series. On the wire, a series with a name and a sample takes about 35 bytes.
    pub series: usize,
    /// Labels of one series, or of one exemplar (1,024).
    pub labels_per_series: usize,
    /// Bytes of all label sets and metadata together, symbols resolved.
    pub text_bytes: usize,
    /// Number of float samples. On the wire, each takes 18 bytes.
    pub samples: usize,
    pub histograms: usize,
    /// Buckets, spans and bounds of all native histograms.
    pub histogram_buckets: usize,
    pub exemplars: usize,
    pub metadata: usize,
    /// Symbols of a 2.0 request.
    pub symbols: usize,
}

impl DecodeLimits {
    /// Derives the limits from the maximum decompressed body size.
    pub fn for_body_size(body_bytes: usize) -> Self {
        Self {
            body_bytes,
            series: body_bytes / 32,
            labels_per_series: 1024,
            text_bytes: body_bytes * 2,
            samples: body_bytes / 16,
            histograms: body_bytes / 128,
            histogram_buckets: body_bytes / 16,
            exemplars: body_bytes / 64,
            metadata: body_bytes / 64,
            symbols: body_bytes / 32,
        }
    }
}

impl Default for DecodeLimits {
    fn default() -> Self {
        Self::for_body_size(32 << 20)
    }
}

/// Decodes requests, one at a time.
#[derive(Default)]
pub struct Decoder {
    /// The contents of the last request.
    pub batch: Batch,
    /// Counts and examples of the last request's rejected rows.
    pub rejected: Rejections,
    /// Bounds on the last request's series labels.
    pub bounds: LabelBounds,
    buffer: Vec<u8>,
    labels: LabelWriter,
    exemplar_labels: LabelWriter,
    histogram: HistogramReader,
    symbols: Symbols,
}

impl Decoder {
    /// Decodes a snappy body without reserving memory, for tests and benchmarks.
    pub fn decode(
        &mut self,
        protocol: WriteProtocol,
        body: &[u8],
        tenant: &TenantId,
        limits: &DecodeLimits,
    ) -> Result<(), DecodeError> {
        self.clear();
        let body = Compressed::new(Compression::Snappy, body, limits.body_bytes)?;
        self.decode_compressed(protocol, &body, tenant, limits, |_| Ok(()))
    }

    /// Decompresses and decodes one request of `tenant`, replacing the contents of `self.batch` and `self.rejected`.
    /// `reserve` is that of [`Compressed::decompress`].
    pub(crate) fn decode_compressed<E: From<DecodeError>>(
        &mut self,
        protocol: WriteProtocol,
        body: &Compressed<'_>,
        tenant: &TenantId,
        limits: &DecodeLimits,
        reserve: impl FnMut(usize) -> Result<(), E>,
    ) -> Result<(), E> {
        self.clear();
        let mut buffer = std::mem::take(&mut self.buffer);
        let result = body
            .decompress(&mut buffer, reserve)
            .and_then(|len| Ok(self.decode_message(protocol, &buffer[..len], tenant, limits)?));
        self.buffer = buffer;
        result
    }

    /// Decodes one decompressed request.
    pub fn decode_message(
        &mut self,
        protocol: WriteProtocol,
        message: &[u8],
        tenant: &TenantId,
        limits: &DecodeLimits,
    ) -> Result<(), DecodeError> {
        self.clear();
        let mut assembler = BatchAssembler {
            batch: &mut self.batch,
            rejected: &mut self.rejected,
            bounds: &mut self.bounds,
            labels: &mut self.labels,
            exemplar_labels: &mut self.exemplar_labels,
            histogram: &mut self.histogram,
            limits,
            buckets: BucketBudget { limit: limits.histogram_buckets, left: limits.histogram_buckets },
            hasher: SeriesHasher::new(tenant.as_str()),
            series: 0,
            text_left: limits.text_bytes,
            // Limits the bytes of resolved symbols, including text that is then dropped. The factor leaves room for
            // exemplars, and for series that carry only metadata or are rejected.
            resolve_left: limits.text_bytes.saturating_mul(4),
        };
        let result: Result<(), (Option<usize>, WireError)> = match protocol {
            WriteProtocol::V1 => v1::decode(ProtoReader::new(message), &mut assembler),
            WriteProtocol::V2 => v2::decode(ProtoReader::new(message), &mut self.symbols, &mut assembler),
        };
        result.map_err(|(series, error)| {
            self.clear();
            DecodeError::Malformed { series, error }
        })
    }

    /// Bytes of the last request's label sets and of its series, sample and histogram rows.
    pub fn batch_bytes(&self) -> usize {
        self.batch.bytes()
    }

    /// Clears the request but keeps the allocations.
    pub fn clear(&mut self) {
        self.batch.clear();
        self.rejected.clear();
        self.bounds = LabelBounds::default();
    }

    /// Approximate heap usage in bytes.
    pub fn heap_bytes(&self) -> usize {
        let b = &self.batch;
        self.buffer.capacity()
            + self.symbols.heap_bytes()
            + self.labels.heap_bytes()
            + self.exemplar_labels.heap_bytes()
            + self.histogram.heap_bytes()
            + b.labels.capacity()
            + bytes_of(&b.series)
            + bytes_of(&b.samples)
            + bytes_of(&b.histograms)
            + bytes_of(&b.exemplars)
            + bytes_of(&b.metadata)
    }
}

fn bytes_of<T>(rows: &Vec<T>) -> usize {
    rows.capacity() * size_of::<T>()
}
