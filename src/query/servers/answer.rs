//! Asks a server for samples by remote read, and decodes its answer: frames of chunks, or one message of samples.
//!
//! *Invariants:* chunks stay compressed until they are read. Each cursor ascends and stays within the range, whatever
//! the server has sent.
//!
//! *Not here:* which series are shown, and under which labels (`select`, `secondaries`).
//!
//! Source: Prometheus `prompb/remote.proto`, `storage/remote/chunked.go`.

use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost::{DecodeError, Message};

use super::server::{Form, Server, failure, whole_body};
use crate::jobs::budget::{ChargeGuard, QueryBudget};
use crate::lookups::chunk::Chunk;
use crate::storage::merge::{SampleRun, merge};
use metrolith_formats::proto::prometheus as wire;
use metrolith_formats::proto::prometheus::read_request::ResponseType;
use metrolith_ingest::decode::{DecodeLimits, Decoder, WriteProtocol};
use metrolith_model::error::{Error, Kind};
use metrolith_model::{Batch, Columns, Labels, MatchOp, Matcher, SeriesRow, TenantId, TimeRange};
use metrolith_net::http_client::{Download, Request};
use metrolith_promql::memory::cursor_over;
use metrolith_promql::source::{SampleCursor, SelectedSeries};

/// A series with its cursor, apart from its labels and chunks.
const SERIES_BYTES: u64 = 256;
/// A message of samples, its batch and its columns take up to about this many times the message.
const DECODED_FACTOR: u64 = 6;
const MAX_LABELS: usize = 1024;
const MAX_VARINT_BYTES: usize = 10;

/// Some samples of a series. A series may come as several.
pub(super) struct Fragment {
    pub labels: Labels,
    /// The index of the query that has found it.
    pub query: usize,
    run: SampleRun,
}

/// A selector, and the times to read.
pub(super) type Query<'a> = (&'a [Matcher], TimeRange);

/// A `ChunkedReadResponse` whose series are skipped, so that they take no memory.
#[derive(Message)]
struct FrameIndex {
    #[prost(uint64, tag = "2")]
    query: u64,
}

fn request_body(queries: &[Query<'_>]) -> Result<Vec<u8>, snap::Error> {
    let matcher = |m: &Matcher| {
        let kind = match m.op {
            MatchOp::Equal => wire::label_matcher::Type::Eq,
            MatchOp::NotEqual => wire::label_matcher::Type::Neq,
            MatchOp::Regex => wire::label_matcher::Type::Re,
            MatchOp::NotRegex => wire::label_matcher::Type::Nre,
        };
        wire::LabelMatcher { r#type: kind.into(), name: m.name.to_string(), value: m.value.to_string() }
    };
    let query = |(matchers, range): &Query<'_>| wire::Query {
        start_timestamp_ms: range.start,
        end_timestamp_ms: range.end,
        matchers: matchers.iter().map(matcher).collect(),
        hints: None,
    };
    let accepted_response_types = vec![ResponseType::StreamedXorChunks as i32, ResponseType::Samples as i32];
    let request = wire::ReadRequest { queries: queries.iter().map(query).collect(), accepted_response_types };
    snap::raw::Encoder::new().compress_vec(&request.encode_to_vec())
}

impl Server {
    /// Reads the series of all queries in one request, and adds what they hold to `charge`.
    pub(super) async fn read(
        &self,
        queries: &[Query<'_>],
        form: &Form,
        budget: &QueryBudget,
        charge: &mut ChargeGuard<'_>,
    ) -> Result<Vec<Fragment>, Error> {
        let ranges = &Vec::from_iter(queries.iter().map(|(_, range)| *range));
        let body = request_body(queries).map_err(|e| Error::new(Kind::Internal, format!("compress a request: {e}")))?;
        let mut request =
            Request::post(self.read_url(form)?.as_str(), "application/x-protobuf", body).map_err(failure)?;
        request.add_header("content-encoding", "snappy");
        request.add_header("x-prometheus-remote-read-version", "0.1.0");
        let download = self.download(request).await?;
        match download.content_type().split(';').next().unwrap_or_default().trim() {
            "application/x-streamed-protobuf" => {
                let (source, limit) = (self.config.shown_url().into(), self.config.chunked_read_limit);
                FrameReader { source, ranges, limit, charge, found: Vec::new() }.read(download, budget).await
            }
            "application/x-protobuf" => read_message(download, ranges, budget, charge).await,
            other => Err(failure(format!("the answer has the type {other:?}, so the URL is not that of remote read"))),
        }
    }
}

/// Joins the fragments of each series. The result is sorted by labels.
pub(super) fn series_of(mut fragments: Vec<Fragment>) -> Vec<SelectedSeries> {
    fragments.sort_by(|a, b| a.labels.cmp(&b.labels));
    let (mut fragments, mut series) = (fragments.into_iter().peekable(), Vec::new());
    while let Some(Fragment { labels, run, .. }) = fragments.next() {
        let rest = std::iter::from_fn(|| fragments.next_if(|next| next.labels == labels).map(|next| next.run));
        let cursor = merge(Vec::from_iter(std::iter::once(run).chain(rest)));
        series.push(SelectedSeries { labels, place: 0, batch: 0, cursor });
    }
    series
}

impl Fragment {
    /// A local series, whose samples win over those of other fragments.
    pub(super) fn of_local(series: SelectedSeries, range: TimeRange) -> Self {
        Self { labels: series.labels, query: 0, run: SampleRun { rank: (0, 0), range, cursor: series.cursor } }
    }

    fn new(labels: Labels, query: usize, range: TimeRange, cursor: Box<dyn SampleCursor>) -> Self {
        Self { labels, query, run: SampleRun { rank: (1, 0), range, cursor } }
    }
}

fn damaged(reason: impl std::fmt::Display) -> Error {
    failure(format!("the answer is damaged: {reason}"))
}

/// The next field of a message that has a length. Decoding whole messages would take many times their size at once.
fn next_field(rest: &mut Bytes) -> Result<Option<(u32, Bytes)>, DecodeError> {
    while rest.has_remaining() {
        let (tag, kind) = decode_key(rest)?;
        if kind == WireType::LengthDelimited {
            let mut field = Bytes::new();
            prost::encoding::bytes::merge(kind, &mut field, rest, DecodeContext::default())?;
            return Ok(Some((tag, field)));
        }
        skip_field(kind, tag, rest, DecodeContext::default())?;
    }
    Ok(None)
}

struct FrameReader<'a, 'b> {
    source: Arc<str>,
    /// Those of the queries.
    ranges: &'a [TimeRange],
    limit: u64,
    charge: &'a mut ChargeGuard<'b>,
    found: Vec<Fragment>,
}

impl FrameReader<'_, '_> {
    async fn read(mut self, mut download: Download, budget: &QueryBudget) -> Result<Vec<Fragment>, Error> {
        let (mut buffer, mut buffered) = (BytesMut::new(), ChargeGuard::new(budget));
        while let Some(bytes) = download.next().await.map_err(failure)? {
            // The buffer doubles.
            buffered.charge(2 * bytes.len() as u64)?;
            buffer.extend_from_slice(&bytes);
            self.take_frames(&mut buffer)?;
            buffered.release(buffered.bytes() - 2 * buffer.len() as u64);
        }
        if buffer.is_empty() {
            return Ok(self.found);
        }
        // Prometheus appends the text of an error that occurs after its first frame.
        let rest = str::from_utf8(&buffer).map(|text| format!(": {:.200}", text.trim())).unwrap_or_default();
        Err(damaged(format!("it ends within a frame{rest}")))
    }

    /// Takes the complete frames off the buffer: `length varint | CRC-32C u32 | ChunkedReadResponse`.
    fn take_frames(&mut self, buffer: &mut BytesMut) -> Result<(), Error> {
        loop {
            let mut rest = &buffer[..];
            let length = match decode_varint(&mut rest) {
                Ok(length) => length,
                Err(_) if buffer.len() < MAX_VARINT_BYTES => return Ok(()),
                Err(e) => return Err(damaged(e)),
            };
            if length > self.limit {
                return Err(failure(format!("a frame has {length} bytes, and chunked_read_limit is {}", self.limit)));
            }
            if (rest.len() as u64) < length.saturating_add(4) {
                return Ok(());
            }
            let header_bytes = buffer.len() - rest.len();
            buffer.advance(header_bytes);
            let checksum = buffer.get_u32();
            let mut frame = buffer.split_to(length as usize).freeze();
            if crc32c::crc32c(&frame) != checksum {
                return Err(damaged("a frame has a wrong checksum"));
            }
            let query = FrameIndex::decode(&frame[..]).map_err(damaged)?.query as usize;
            while let Some((tag, series)) = next_field(&mut frame).map_err(damaged)? {
                if tag == 1 {
                    self.add_series(query, series)?;
                }
            }
        }
    }

    fn add_series(&mut self, query: usize, mut message: Bytes) -> Result<(), Error> {
        let asked = *self.ranges.get(query).ok_or_else(|| damaged("a frame answers no query"))?;
        self.charge.charge(message.len() as u64)?;
        // The chunks of a chain do not overlap.
        let (mut labels, mut chains) = (Vec::new(), Vec::<Vec<Chunk>>::new());
        while let Some((tag, field)) = next_field(&mut message).map_err(damaged)? {
            match tag {
                1 if labels.len() == MAX_LABELS => return Err(damaged("a series has too many labels")),
                1 => labels.push(wire::Label::decode(field).map_err(damaged)?),
                2 => {
                    self.charge.charge(2 * size_of::<Chunk>() as u64)?;
                    // A slice of the frame would keep the whole buffer.
                    let chunk = Chunk::decode(&field[..]).map_err(damaged)?;
                    let follows =
                        |chain: &&mut Vec<Chunk>| chain.last().is_some_and(|last| last.max_time_ms < chunk.min_time_ms);
                    match chains.last_mut().filter(follows) {
                        Some(chain) => chain.push(chunk),
                        None => chains.push(vec![chunk]),
                    }
                }
                _ => {}
            }
        }
        let labels = Labels::from_pairs(labels.into_iter().map(|label| (label.name, label.value)));
        for chunks in chains {
            self.charge.charge(SERIES_BYTES + labels.heap_bytes() as u64)?;
            let (start, end) = (chunks[0].min_time_ms, chunks[chunks.len() - 1].max_time_ms);
            let range = TimeRange::new(start.max(asked.start), end.min(asked.end));
            if !range.is_empty() {
                let cursor = ChunkCursor { source: Arc::clone(&self.source), chunks: chunks.into(), next: 0, range };
                self.found.push(Fragment::new(labels.clone(), query, range, Box::new(cursor)));
            }
        }
        Ok(())
    }
}

#[derive(Clone)]
struct ChunkCursor {
    source: Arc<str>,
    chunks: Arc<[Chunk]>,
    next: usize,
    /// Its start follows the last sample that was returned.
    range: TimeRange,
}

impl SampleCursor for ChunkCursor {
    fn next(&mut self, out: &mut Columns) -> Result<bool, Error> {
        while let Some(chunk) = self.chunks.get(self.next) {
            self.next += 1;
            chunk
                .decode_into(out)
                .map_err(|e| Error::new(Kind::Corrupt, format!("{} has sent a damaged chunk: {e}", self.source)))?;
            keep_ascending(out, self.range);
            if let Some(last) = out.timestamps.last() {
                self.range.start = last.saturating_add(1);
                return Ok(true);
            }
        }
        out.clear();
        Ok(false)
    }

    fn fork(&self) -> Box<dyn SampleCursor> {
        Box::new(self.clone())
    }
}

/// Drops the samples outside `range`, and those that do not follow the last one.
fn keep_ascending(samples: &mut Columns, range: TimeRange) {
    let times = &samples.timestamps;
    let is_within = |t: &i64| range.contains(*t);
    if times.is_sorted_by(|a, b| a < b) && times.first().is_none_or(is_within) && times.last().is_none_or(is_within) {
        return;
    }
    let all = std::mem::take(samples);
    for (i, &t) in all.timestamps.iter().enumerate() {
        if range.contains(t) && samples.timestamps.last().is_none_or(|last| *last < t) {
            match all.histogram(i) {
                Some(histogram) => samples.push_histogram(t, Arc::clone(histogram)),
                None => samples.push_float(t, all.values[i]),
            }
            samples.set_last_start(all.start(i));
        }
    }
}

async fn read_message(
    download: Download,
    ranges: &[TimeRange],
    budget: &QueryBudget,
    charge: &mut ChargeGuard<'_>,
) -> Result<Vec<Fragment>, Error> {
    let mut while_decoding = ChargeGuard::new(budget);
    let body = whole_body(download, &mut while_decoding).await?;
    while_decoding.charge(DECODED_FACTOR * snap::raw::decompress_len(&body).map_err(damaged)? as u64)?;
    let mut message = Bytes::from(snap::raw::Decoder::new().decompress_vec(&body).map_err(damaged)?);
    let mut found = Vec::new();
    for (query, range) in ranges.iter().copied().enumerate() {
        let (_, result) = next_field(&mut message).map_err(damaged)?.ok_or_else(|| damaged("a result is missing"))?;
        for (labels, mut samples) in decode_samples(&result).map_err(damaged)? {
            keep_ascending(&mut samples, range);
            charge.charge(SERIES_BYTES + (labels.heap_bytes() + samples.heap_bytes()) as u64)?;
            found.push(Fragment::new(labels, query, range, cursor_over(samples, range.into())));
        }
    }
    Ok(found)
}

/// The series of one result, which has the layout of a write request.
fn decode_samples(result: &[u8]) -> Result<Vec<(Labels, Columns)>, String> {
    // The limits assume the sizes of real requests, and one histogram may be sparser than that.
    let limits = DecodeLimits::for_body_size((result.len() * 16).clamp(1 << 20, u32::MAX as usize / 2));
    let mut decoder = Decoder::default();
    decoder.decode_message(WriteProtocol::V1, result, &TenantId::anonymous(), &limits).map_err(|e| e.to_string())?;
    if !decoder.rejected.is_empty() {
        return Err(format!("it has invalid series ({})", decoder.rejected));
    }
    let series = |row: &SeriesRow| {
        Some((Labels::from_canonical(decoder.batch.labels_of(row))?, columns_of(&decoder.batch, row)))
    };
    Ok(decoder.batch.series.iter().filter_map(series).collect())
}

/// Merges the floats and histograms of a series, each of which are in time order.
fn columns_of(batch: &Batch, row: &SeriesRow) -> Columns {
    let (mut columns, mut histograms) = (Columns::default(), batch.histograms_of(row).iter().peekable());
    for float in batch.samples_of(row) {
        while let Some(histogram) = histograms.next_if(|histogram| histogram.t < float.t) {
            columns.push_histogram(histogram.t, histogram.h.clone());
        }
        columns.push_float(float.t, float.v);
    }
    histograms.for_each(|histogram| columns.push_histogram(histogram.t, histogram.h.clone()));
    columns
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// The checksum is right, so the bytes reach the decoders of series and chunks.
        #[test]
        fn any_chunks_give_ascending_samples_within_the_range_or_an_error(
            chunks in prop::collection::vec((0..8, -9..99i64, -9..99i64, prop::collection::vec(0..4u8, 0..40)), 0..5),
            tail in prop::collection::vec(any::<u8>(), 0..3),
        ) {
            let chunks = chunks.into_iter().map(|(r#type, min_time_ms, max_time_ms, data)| {
                wire::Chunk { min_time_ms, max_time_ms, r#type, data: [vec![0], data].concat() }
            });
            let series = wire::ChunkedSeries { labels: Vec::new(), chunks: chunks.collect() };
            let message = wire::ChunkedReadResponse { chunked_series: vec![series], query_index: 0 };
            let (frame, mut buffer) = ([message.encode_to_vec(), tail].concat(), BytesMut::new());
            prost::encoding::encode_varint(frame.len() as u64, &mut buffer);
            buffer.extend(crc32c::crc32c(&frame).to_be_bytes().into_iter().chain(frame));
            let (budget, range) = (QueryBudget::unlimited(), TimeRange::new(0, 50));
            let charge = &mut ChargeGuard::new(&budget);
            let mut reader = FrameReader { source: "".into(), ranges: &[range], limit: 1 << 20, charge, found: Vec::new() };
            if reader.take_frames(&mut buffer).is_ok() {
                prop_assert!(buffer.is_empty());
            }
            for mut series in series_of(reader.found) {
                let mut all = Columns::default();
                if series.cursor.read_into(&mut all, &mut Columns::default()).is_ok() {
                    prop_assert!(all.timestamps.is_sorted_by(|a, b| a < b));
                    prop_assert!(all.timestamps.iter().all(|t| range.contains(*t)));
                }
            }
        }
    }
}
