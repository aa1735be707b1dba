//! Remote read: negotiation and framing of the request.
//!
//! *Invariants:* a body's uncompressed size is checked before the body is decompressed. Errors are plain text, as
//! remote read clients expect.
//!
//! *Not here:* reading and encoding (`query::lookups::read`).

use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use futures::stream;
use prost::Message;

use super::{blocked, external_labels};
use crate::http::app::App;
use crate::http::body::response_of;
use crate::http::params::Params;
use crate::http::reply::{ApiError, read_error};
use crate::http::restriction::AsReader;
use crate::http::tenant::Tenants;
use metrolith_formats::proto::prometheus::label_matcher::Type;
use metrolith_formats::proto::prometheus::read_request::ResponseType;
use metrolith_formats::proto::prometheus::{LabelMatcher, ReadRequest};
use metrolith_model::error::{Error, Kind};
use metrolith_model::{MatchOp, Matcher, TimeRange};
use metrolith_promql::parser::PATTERN_BYTES;
use metrolith_query::read::ReadOptions;
use metrolith_query::reader::Reader;
use metrolith_query::{JobOutput, QueryJob, QueryKind, ReadQuery, Resolution};

/// Largest request after decompression.
const MAX_REQUEST_BYTES: usize = 16 << 20;

/// Maximum matchers per request: each may be a regex to compile.
const MAX_MATCHERS: usize = 1000;

const SAMPLES_TYPE: HeaderValue = HeaderValue::from_static("application/x-protobuf");
const CHUNKS_TYPE: HeaderValue =
    HeaderValue::from_static("application/x-streamed-protobuf; proto=prometheus.ChunkedReadResponse");

/// `POST /api/v1/read`.
pub(super) async fn read(
    State(app): State<App>,
    AsReader(reader): AsReader,
    Tenants(tenant): Tenants,
    uri: Uri,
    body: Bytes,
) -> Response {
    let options = match options(&app, &Params::of_url(&uri)) {
        Ok(options) => options,
        Err(e) => return (StatusCode::BAD_REQUEST, e.message).into_response(),
    };
    let (queries, response_type) = match app.queries.parse_in_turn(&tenant, move || decode(&body)).await {
        Ok(Ok(decoded)) => decoded,
        Ok(Err(message)) => return (StatusCode::BAD_REQUEST, message).into_response(),
        Err(e) => return read_error(&e.into()),
    };
    if let Some(caveat) = app.queries.querier.tables.caveat(&tenant) {
        let message = format!("{caveat}. Remote read cannot warn: ask another node, or retry when the bucket is back");
        return read_error(&Error::new(Kind::Unavailable, message));
    }
    let selector = |q: &ReadQuery| {
        let matchers: Vec<String> = q.matchers.iter().map(Matcher::to_string).collect();
        format!("{{{}}}", matchers.join(","))
    };
    if let Err(message) = queries.iter().try_for_each(|query| blocked::check(&app, &tenant, &selector(query), None)) {
        return (StatusCode::BAD_REQUEST, message).into_response();
    }
    app.queries.record_use(&reader, &tenant, queries.iter().map(|query| &query.matchers), None);
    let text = queries.iter().map(selector).collect::<Vec<_>>().join(", ");
    let job = QueryJob { tenant, kind: QueryKind::Read, text, times: None, reach: Default::default() };
    let result = match response_type {
        ResponseType::Samples => samples(&app, &reader, job, queries, options).await,
        ResponseType::StreamedXorChunks => chunks(&app, &reader, job, queries, options).await,
    };
    result.unwrap_or_else(|e| read_error(&e))
}

fn options(app: &App, params: &Params) -> Result<ReadOptions, ApiError> {
    let resolutions = [("auto", Resolution::Auto), ("exact", Resolution::Auto), ("raw", Resolution::Raw)];
    // The export of earlier releases sends only this parameter, and fetches the rollups itself.
    let default = if params.get("external_labels") == Some("false") { Resolution::Raw } else { Resolution::Auto };
    let resolution = params.choices("resolution", &resolutions)?.first().copied().unwrap_or(default);
    let has_starts = params.boolean("start_timestamps", false)?;
    Ok(ReadOptions { external: external_labels::of_request(app, params)?, resolution, has_starts })
}

async fn samples(
    app: &App,
    reader: &Reader,
    job: QueryJob,
    queries: Vec<ReadQuery>,
    options: ReadOptions,
) -> Result<Response, Error> {
    let JobOutput { value: encoded, active } = app.queries.read_samples(reader, job, queries, options).await?;
    active.budget.charge(snap::raw::max_compress_len(encoded.len()) as u64)?;
    let compress = async move { snap::raw::Encoder::new().compress_vec(&encoded).map_err(std::io::Error::other) };
    let compressed = active.claim.compute(Box::pin(compress)).await.flatten();
    let compressed = compressed.map_err(|e| Error::new(Kind::Internal, format!("compress response: {e}")))?;
    // Only the compressed response stays charged to the query's memory budget.
    active.budget.set_held(compressed.capacity() as u64);
    let mut response = response_of(Bytes::from(compressed), active);
    response.headers_mut().insert(header::CONTENT_TYPE, SAMPLES_TYPE);
    response.headers_mut().insert(header::CONTENT_ENCODING, HeaderValue::from_static("snappy"));
    Ok(response)
}

async fn chunks(
    app: &App,
    reader: &Reader,
    job: QueryJob,
    queries: Vec<ReadQuery>,
    options: ReadOptions,
) -> Result<Response, Error> {
    let mut frames = app.queries.read_chunks(reader, job, queries, options);
    // An error before the first frame sets the status code; a later one aborts the connection.
    let first = frames.recv().await.transpose()?;
    let rest = stream::unfold((first.map(Ok), frames), |(pending, mut frames)| async move {
        let frame = match pending {
            Some(frame) => frame,
            None => frames.recv().await?,
        };
        Some((frame, (None, frames)))
    });
    let mut response = Response::new(Body::from_stream(rest));
    response.headers_mut().insert(header::CONTENT_TYPE, CHUNKS_TYPE);
    Ok(response)
}

/// A `ReadRequest` whose queries are skipped, so that they take no memory.
#[derive(Message)]
struct QueryCount {
    #[prost(message, repeated, tag = "1")]
    queries: Vec<()>,
}

/// A `ReadRequest` whose matchers are skipped.
#[derive(Message)]
struct MatcherCounts {
    #[prost(message, repeated, tag = "1")]
    queries: Vec<MatcherCount>,
}

#[derive(Message)]
struct MatcherCount {
    #[prost(message, repeated, tag = "3")]
    matchers: Vec<()>,
}

/// Decodes a request into its queries and the negotiated response type.
fn decode(body: &[u8]) -> Result<(Vec<ReadQuery>, ResponseType), String> {
    let declared_bytes = snap::raw::decompress_len(body).map_err(|e| format!("decompress request: {e}"))?;
    if declared_bytes > MAX_REQUEST_BYTES {
        return Err(format!("request declares {declared_bytes} bytes, the limit is {MAX_REQUEST_BYTES}"));
    }
    let raw = snap::raw::Decoder::new().decompress_vec(body).map_err(|e| format!("decompress request: {e}"))?;
    // Count first: a decoded query or matcher is up to 64 times as large as its encoding.
    let decode_error = |e| format!("decode request: {e}");
    // Each query counts as at least one matcher, so too many queries are rejected before their matchers are counted.
    let mut matchers = QueryCount::decode(&raw[..]).map_err(decode_error)?.queries.len();
    if matchers <= MAX_MATCHERS {
        let queries = MatcherCounts::decode(&raw[..]).map_err(decode_error)?.queries;
        matchers = queries.iter().map(|q| q.matchers.len().max(1)).sum();
    }
    if matchers > MAX_MATCHERS {
        return Err(format!("request has {matchers} matchers, the limit is {MAX_MATCHERS}"));
    }
    let request = ReadRequest::decode(&raw[..]).map_err(decode_error)?;
    let accepted: Vec<_> = request.accepted_response_types.iter().map(|t| ResponseType::try_from(*t).ok()).collect();
    let response_type = match accepted.iter().flatten().next() {
        Some(response_type) => *response_type,
        None if accepted.is_empty() => ResponseType::Samples,
        None => {
            let requested = &request.accepted_response_types;
            return Err(format!("server does not support any of the requested response types: {requested:?}"));
        }
    };
    let mut pattern_bytes = 0;
    let queries = request.queries.iter().map(|q| {
        let mut parse_bounded = |m| {
            let matcher = matcher(m)?;
            pattern_bytes += matcher.pattern_bytes();
            if pattern_bytes > PATTERN_BYTES {
                return Err(format!("regular expressions of the request take more than {PATTERN_BYTES} bytes"));
            }
            Ok(matcher)
        };
        let matchers = q.matchers.iter().map(&mut parse_bounded).collect::<Result<Vec<_>, String>>()?;
        Ok(ReadQuery { matchers, range: TimeRange::new(q.start_timestamp_ms, q.end_timestamp_ms) })
    });
    Ok((queries.collect::<Result<_, String>>()?, response_type))
}

fn matcher(m: &LabelMatcher) -> Result<Matcher, String> {
    let op = match Type::try_from(m.r#type) {
        Ok(Type::Eq) => MatchOp::Equal,
        Ok(Type::Neq) => MatchOp::NotEqual,
        Ok(Type::Re) => MatchOp::Regex,
        Ok(Type::Nre) => MatchOp::NotRegex,
        Err(_) => return Err(format!("invalid matcher type {}", m.r#type)),
    };
    Matcher::new(&m.name, op, &m.value)
}
