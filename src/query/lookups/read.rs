//! Remote read: raw samples of series, as messages for other Prometheus servers.
//!
//! *Invariants:* each query's series are sorted by labels. Samples ascend, lie within the range and include stale
//! markers. A chunked response is produced frame by frame as the client reads it. A `SAMPLES` response is built in
//! memory and charged to the query's budget as it grows.
//!
//! *Not here:* compression, negotiation (`api::http::query::read`), packing of chunks (`chunk::prometheus`).
//!
//! Source: Prometheus `storage/remote/codec.go`, `prompb/remote.proto`.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, message};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::chunk::Chunk;
use super::external::{all_outgoing, for_stored_series};
use crate::chunked::BODY_CHUNK_BYTES;
use crate::evaluation::resolution::Resolution;
use crate::frontend::{Queries, check_length};
use crate::jobs::active::{ActiveQuery, JobOutput, QueryJob};
use crate::jobs::budget::ChargeGuard;
use crate::jobs::origin::{Origin, with_origin};
use crate::reader::Reader;
use crate::storage::rollups::EXPIRED_WARNING;
use crate::storage::source::TenantSource;
use metrolith_env::work::{WaitFor, spawn};
use metrolith_formats::proto::{encode_nested, encode_signed, prometheus as wire};
use metrolith_model::chunk::prometheus::{PrometheusChunk, PrometheusEncoder};
use metrolith_model::error::{Error, Kind};
use metrolith_model::{Columns, Histogram, Labels, Matcher, TimeRange};
use metrolith_promql::source::{SampleCursor, SelectRequest, SeriesSet, Source};

/// Maximum samples per query in a `SAMPLES` (not chunked) response.
const MAX_SAMPLES: u64 = 50_000_000;
/// The longest field that holds a float sample.
const MAX_SAMPLE_BYTES: usize = 22;
/// A frame is sent once its chunks reach this size.
const FRAME_BYTES: usize = 1 << 20;
/// Groups of frames that are buffered for the client.
const BUFFERED_FRAMES: usize = 2;

/// One query of a request.
#[derive(Debug, Clone)]
pub struct ReadQuery {
    pub matchers: Vec<Matcher>,
    pub range: TimeRange,
}

/// How the queries of a request are answered.
#[derive(Debug, Clone, Default)]
pub struct ReadOptions {
    /// The series get those of these labels that they lack.
    pub external: Labels,
    /// Unless it is `Raw`, a query fails if it needs samples of which only rollups are left.
    pub resolution: Resolution,
    /// Whether chunks carry start timestamps, which only Metrolith can read.
    pub has_starts: bool,
}

impl Queries {
    /// Returns an encoded `ReadResponse`.
    #[metrolith_macros::boxed]
    pub async fn read_samples(
        &self,
        reader: &Reader,
        job: QueryJob,
        queries: Vec<ReadQuery>,
        ReadOptions { external, resolution, .. }: ReadOptions,
    ) -> Result<JobOutput<Vec<u8>>, Error> {
        self.job(&Reader { is_server: true, ..reader.clone() }, job, None, move |querier, active, runtime| {
            let (source, mut response) =
                (querier.source(active).with_rollups(resolution == Resolution::Auto), Vec::new());
            for query in queries {
                let found = select(&source, query, &external, active, runtime)?;
                let result = encode_samples(found, active)?;
                // The copy briefly holds the result twice.
                active.budget.charge(result.len() as u64)?;
                encode_nested(1, &result, &mut response);
                active.budget.release(result.len() as u64);
            }
            // Reading is over, so only the response stays charged.
            active.budget.set_held(response.len() as u64);
            Ok(response)
        })
        .await
    }

    /// Streams `ChunkedReadResponse` frames in groups, as they are produced. The last item may be an error.
    pub fn read_chunks(
        self: &Arc<Self>,
        reader: &Reader,
        job: QueryJob,
        queries: Vec<ReadQuery>,
        ReadOptions { external, resolution, has_starts }: ReadOptions,
    ) -> mpsc::Receiver<Result<Bytes, Error>> {
        let (frames, receiver) = mpsc::channel(BUFFERED_FRAMES);
        let (this, error_sender) = (Arc::clone(self), frames.clone());
        let reader = Reader { is_server: true, ..reader.clone() };
        spawn(with_origin(Origin::current(), async move {
            let work = this.job(&reader, job, None, move |querier, active, runtime| {
                let source = querier.source(active).with_rollups(resolution == Resolution::Auto);
                // A frame is often one short series. Sending each alone would cost more than reading it.
                let mut pending = Vec::new();
                for (index, query) in queries.into_iter().enumerate() {
                    let found = select(&source, query, &external, active, runtime)?;
                    send_chunks(found, (index as i64, has_starts), active, &mut |frame| {
                        frame.drain_into(&mut pending);
                        if pending.len() < BODY_CHUNK_BYTES {
                            return Ok(());
                        }
                        send(&frames, std::mem::take(&mut pending).into(), active, runtime)
                    })?;
                }
                if pending.is_empty() { Ok(()) } else { send(&frames, pending.into(), active, runtime) }
            });
            // If the receiver closes, the job is dropped, which cancels it.
            let outcome = tokio::select! {
                outcome = work => outcome.map(|_| ()),
                () = error_sender.closed() => return,
            };
            if let Err(e) = outcome {
                // The receiver may be gone, in which case the error is irrelevant.
                let _ = error_sender.send(Err(e)).await;
            }
        }));
        receiver
    }
}

fn select(
    source: &TenantSource,
    query: ReadQuery,
    external: &Labels,
    active: &ActiveQuery,
    runtime: &Handle,
) -> Result<SeriesSet, Error> {
    if query.range.is_empty() {
        return Ok(SeriesSet::default());
    }
    // The limit on a query's length applies only to the part of the range that the tenant's limits let it read.
    if let Some(range) = active.budget.visible(query.range) {
        check_length(&source.querier.config.limits_of(&active.job.tenant), range.start, range.end)?;
    }
    let matchers = query.matchers.into_iter().map(|matcher| for_stored_series(matcher, external)).collect();
    let request = SelectRequest { matchers, sight: query.range.into() };
    let found = runtime.wait_for(source.select(&request))?;
    // The protocol cannot warn.
    if source.reads_rollups() && found.warnings.iter().any(|warning| warning == EXPIRED_WARNING) {
        let message =
            "raw samples in this range have expired, and remote read cannot return their rollups: start later";
        return Err(Error::new(Kind::Expired, message));
    }
    active.record_cost(|s| s.series += found.series.len() as u64);
    active.budget.charge((found.series.len() * external.canonical().len()) as u64)?;
    Ok(SeriesSet { series: all_outgoing(found.series, external, query.range), warnings: found.warnings })
}

/// Calls `visit` for every sample of a series with its columns, index and histogram, if any.
fn for_each_sample(
    cursor: &mut dyn SampleCursor,
    active: &ActiveQuery,
    columns: &mut Columns,
    mut visit: impl FnMut(&Columns, usize, Option<&Histogram>) -> Result<(), Error>,
) -> Result<(), Error> {
    while cursor.next(columns)? {
        // Charging zero bytes checks for cancellation.
        active.budget.charge(0)?;
        active.record_cost(|s| s.samples += columns.len() as u64);
        let mut histograms = columns.histograms.iter().peekable();
        for i in 0..columns.len() {
            let histogram = histograms.next_if(|(at, _)| *at as usize == i).map(|(_, h)| &**h);
            visit(columns, i, histogram)?;
        }
    }
    Ok(())
}

/// Encodes a `QueryResult`. Each series is encoded in a buffer and then copied, and both are charged before they grow.
fn encode_samples(found: SeriesSet, active: &ActiveQuery) -> Result<Vec<u8>, Error> {
    let (mut out, mut columns, mut sample_count) = (Vec::new(), Columns::default(), 0);
    let (mut encoded, mut buffer_charge) = (Vec::new(), ChargeGuard::new(&active.budget));
    for mut series in found.series {
        encoded.clear();
        push_labels(&series.labels, &mut encoded);
        let labels_end = encoded.len();
        for_each_sample(series.cursor.as_mut(), active, &mut columns, |columns, i, histogram| {
            sample_count += 1;
            if sample_count > MAX_SAMPLES {
                return Err(Error::new(Kind::Invalid, format!("exceeded sample limit ({MAX_SAMPLES})")));
            }
            let (timestamp, value) = (columns.timestamps[i], columns.values[i]);
            let histogram = histogram.map(|h| histogram_of(timestamp, h));
            let bytes = MAX_SAMPLE_BYTES + histogram.as_ref().map_or(0, Message::encoded_len);
            if encoded.capacity() - encoded.len() < bytes {
                let more = bytes.max(encoded.len());
                buffer_charge.charge(more as u64)?;
                encoded.reserve_exact(more);
            }
            match histogram {
                Some(histogram) => encode_signed(4, &histogram, (3, histogram.sum), &mut encoded),
                None => encode_signed(2, &wire::Sample { timestamp, value }, (1, value), &mut encoded),
            }
            Ok(())
        })?;
        if encoded.len() > labels_end {
            // The output buffer may double.
            active.budget.charge(2 * encoded.len() as u64)?;
            encode_nested(1, &encoded, &mut out);
            active.budget.release(encoded.len() as u64);
        }
    }
    Ok(out)
}

fn send_chunks(
    found: SeriesSet,
    (query_index, has_starts): (i64, bool),
    active: &ActiveQuery,
    send: &mut dyn FnMut(&mut ChunkFrame) -> Result<(), Error>,
) -> Result<(), Error> {
    let (mut columns, mut frame) = (Columns::default(), ChunkFrame { series: Vec::new(), labels_end: 0, query_index });
    for mut series in found.series {
        frame.begin(&series.labels);
        let (mut encoder, mut starts) = (PrometheusEncoder::default(), Vec::new());
        for_each_sample(series.cursor.as_mut(), active, &mut columns, |columns, i, histogram| {
            let t = columns.timestamps[i];
            let full_chunk = match histogram {
                Some(h) => encoder.push_histogram(t, h),
                None => encoder.push_float(t, columns.values[i]),
            };
            if let Some(chunk) = full_chunk {
                frame.push(chunk, &starts);
                starts.clear();
                if frame.series.len() - frame.labels_end >= FRAME_BYTES {
                    send(&mut frame)?;
                }
            }
            starts.extend(has_starts.then(|| columns.start(i)));
            Ok(())
        })?;
        if let Some(chunk) = encoder.finish() {
            frame.push(chunk, &starts);
            send(&mut frame)?;
        }
    }
    Ok(())
}

fn send(
    frames: &mpsc::Sender<Result<Bytes, Error>>,
    frame: Bytes,
    active: &ActiveQuery,
    runtime: &Handle,
) -> Result<(), Error> {
    let cancelled_error = || Error::new(Kind::Cancelled, "remote read cancelled or client disconnected");
    runtime.wait_for(async {
        tokio::select! {
            biased;
            () = active.stop.cancelled() => Err(cancelled_error()),
            sent = frames.send(Ok(frame)) => sent.map_err(|_| cancelled_error()),
        }
    })
}

/// Buffered chunks of one series.
struct ChunkFrame {
    /// The fields of a `ChunkedSeries`: labels, then chunks.
    series: Vec<u8>,
    labels_end: usize,
    query_index: i64,
}

impl ChunkFrame {
    fn begin(&mut self, labels: &Labels) {
        self.series.clear();
        push_labels(labels, &mut self.series);
        self.labels_end = self.series.len();
    }

    fn push(&mut self, chunk: PrometheusChunk, starts: &[i64]) {
        message::encode(2, &Chunk::new(chunk, starts), &mut self.series);
    }

    /// Appends the frame as length, CRC-32C and `ChunkedReadResponse`, and keeps only its labels.
    fn drain_into(&mut self, out: &mut Vec<u8>) {
        let rest = wire::ChunkedReadResponse { chunked_series: Vec::new(), query_index: self.query_index };
        encode_varint((nested_len(self.series.len()) + rest.encoded_len()) as u64, out);
        let checksum_at = out.len();
        out.extend_from_slice(&[0; 4]);
        encode_nested(1, &self.series, out);
        rest.encode_raw(out);
        let (checksum, message) = out[checksum_at..].split_at_mut(4);
        checksum.copy_from_slice(&crc32c::crc32c(message).to_be_bytes());
        self.series.truncate(self.labels_end);
    }
}

/// Appends each label as a field of a `TimeSeries` or a `ChunkedSeries`.
fn push_labels(labels: &Labels, out: &mut Vec<u8>) {
    for (name, value) in labels.iter() {
        encode_key(1, WireType::LengthDelimited, out);
        encode_varint((nested_len(name.len()) + nested_len(value.len())) as u64, out);
        encode_nested(1, name.as_bytes(), out);
        encode_nested(2, value.as_bytes(), out);
    }
}

/// The length of a field with a tag below 16 and this many bytes.
fn nested_len(bytes: usize) -> usize {
    1 + encoded_len_varint(bytes as u64) + bytes
}

pub fn histogram_of(timestamp: i64, h: &Histogram) -> wire::Histogram {
    use wire::histogram::{Count, ZeroCount};
    let spans = |spans: &[metrolith_model::Span]| {
        spans.iter().map(|s| wire::BucketSpan { offset: s.offset, length: s.length }).collect()
    };
    let mut out = wire::Histogram {
        sum: h.sum,
        schema: h.schema,
        zero_threshold: h.zero_threshold,
        negative_spans: spans(&h.negative_spans),
        positive_spans: spans(&h.positive_spans),
        reset_hint: h.reset_hint as i32,
        timestamp,
        custom_values: h.custom_values.clone(),
        ..wire::Histogram::default()
    };
    if h.integer {
        (out.count, out.zero_count) =
            (Some(Count::CountInt(h.count as u64)), Some(ZeroCount::ZeroCountInt(h.zero_count as u64)));
        (out.negative_deltas, out.positive_deltas) = (deltas(&h.negative), deltas(&h.positive));
    } else {
        (out.count, out.zero_count) = (Some(Count::CountFloat(h.count)), Some(ZeroCount::ZeroCountFloat(h.zero_count)));
        (out.negative_counts, out.positive_counts) = (h.negative.clone(), h.positive.clone());
    }
    out
}

fn deltas(counts: &[f64]) -> Vec<i64> {
    let previous = std::iter::once(0.0).chain(counts.iter().copied());
    counts.iter().zip(previous).map(|(count, previous)| *count as i64 - previous as i64).collect()
}
