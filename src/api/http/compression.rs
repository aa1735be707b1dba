//! Compresses answers with zstd, gzip or deflate, whichever the client prefers.
//!
//! *Invariants:* an answer is compressed in turns of [`TURN_BYTES`], which are work of its query. If the compressed
//! answer fits about one chunk, it is sent with its length. A failed body fails the compressed one.
//!
//! *Not here:* producing the chunks (`body`), compressed requests (`write::body`).

use std::io;

use axum::body::{Body, BodyDataStream, Bytes, HttpBody};
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, header};
use axum::middleware::Next;
use axum::response::Response;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use sirocco::Format;
use sirocco::deflate::{self, Flush, Level};
use zstd::zstd_safe::zstd_sys::ZSTD_EndDirective;
use zstd::zstd_safe::{self, CCtx, CParameter, InBuffer, OutBuffer};

use super::body::{BODY_CHUNK_BYTES, compute};
use metrolith_query::Claim;

/// A shorter answer fits one packet with its headers anyway.
const MIN_BYTES: u64 = 1024;

/// Compressing this much takes under a millisecond.
const TURN_BYTES: usize = 4 * BODY_CHUNK_BYTES;

/// At higher levels, compressing an answer costs more than computing it.
const ZSTD_LEVEL: i32 = 1;

/// Setting up a compressor costs more than compressing a small answer, so this many are kept. Each takes 1 to 2 MiB.
const MAX_IDLE: usize = 4;

/// The content type of an export's page, which is compressed already.
pub(super) const SERIES_PAGE: &str = "application/vnd.metrolith.series-page";

static IDLE: Mutex<Vec<Compressor>> = Mutex::new(Vec::new());

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Coding {
    Zstd,
    Gzip,
    Deflate,
}

impl Coding {
    fn name(self) -> &'static str {
        match self {
            Self::Zstd => "zstd",
            Self::Gzip => "gzip",
            Self::Deflate => "deflate",
        }
    }

    /// The coding with the highest weight in `Accept-Encoding`, and among equals the fastest.
    fn preferred(headers: &HeaderMap) -> Option<Self> {
        let lists = headers.get_all(header::ACCEPT_ENCODING).into_iter().filter_map(|list| list.to_str().ok());
        let weights = Vec::from_iter(lists.flat_map(|list| list.split(',')).filter_map(weighted));
        let weight_of = |name: &str| weights.iter().find(|it| it.0.eq_ignore_ascii_case(name)).map(|it| it.1);
        let weigh = |coding: Self| (coding, weight_of(coding.name()).or_else(|| weight_of("*")).unwrap_or(0.0));
        // The last of several maxima wins.
        let all = [Self::Deflate, Self::Gzip, Self::Zstd].map(weigh);
        let (best, weight) = all.into_iter().max_by(|a, b| a.1.total_cmp(&b.1))?;
        (weight > 0.0 && weight >= weight_of("identity").unwrap_or(0.0)).then_some(best)
    }
}

/// Parses `gzip` or `gzip;q=0.5`.
fn weighted(item: &str) -> Option<(&str, f32)> {
    let Some((name, parameter)) = item.split_once(';') else { return Some((item.trim(), 1.0)) };
    let weight = parameter.trim().strip_prefix(['q', 'Q'])?.strip_prefix('=')?.parse().ok()?;
    (0.0..=1.0).contains(&weight).then_some((name.trim(), weight))
}

/// Middleware. The [`Claim`] among the extensions of a response pays for its compression.
pub(super) async fn compress(request: Request, next: Next) -> Response {
    let coding = Coding::preferred(request.headers());
    let (mut parts, body) = next.run(request).await.into_parts();
    let claim = parts.extensions.remove::<Claim>();
    let has_type = |kind: &str| parts.headers.get(header::CONTENT_TYPE).is_some_and(|other| other == kind);
    // Events must not wait for a full turn.
    let has_events = has_type("text/event-stream");
    let is_compressed = has_type(SERIES_PAGE) || parts.headers.contains_key(header::CONTENT_ENCODING);
    let is_short = body.size_hint().upper().is_some_and(|bytes| bytes < MIN_BYTES);
    if has_events || is_short || is_compressed {
        return Response::from_parts(parts, body);
    }
    parts.headers.append(header::VARY, HeaderValue::from_static("accept-encoding"));
    let Some(coding) = coding else { return Response::from_parts(parts, body) };
    parts.headers.remove(header::CONTENT_LENGTH);
    parts.headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static(coding.name()));
    let answer =
        Answer { frames: body.into_data_stream(), rest_of_frame: Bytes::new(), claim, coding, compressor: None };
    let body = match answer.next_chunk().await {
        Ok((whole, None)) => whole.into(),
        first => {
            let (first, rest) = first.map_or_else(|error| (Err(error), None), |(chunk, rest)| (Ok(chunk), rest));
            let rest = stream::try_unfold(rest, async |rest: Option<Answer>| match rest {
                Some(rest) => rest.next_chunk().await.map(Some),
                None => Ok(None),
            });
            Body::from_stream(stream::iter([first]).chain(rest))
        }
    };
    Response::from_parts(parts, body)
}

/// What is not yet compressed of an answer.
struct Answer {
    frames: BodyDataStream,
    rest_of_frame: Bytes,
    claim: Option<Claim>,
    coding: Coding,
    /// `None` until the first turn.
    compressor: Option<Compressor>,
}

impl Answer {
    /// The next compressed bytes, and the rest unless they are the last.
    async fn next_chunk(mut self) -> io::Result<(Vec<u8>, Option<Self>)> {
        let mut compressor = self.compressor.take().map_or_else(|| Compressor::idle_or_new(self.coding), Ok)?;
        let mut chunk = Vec::new();
        while chunk.len() < BODY_CHUNK_BYTES {
            let is_last = self.read_turn(&mut compressor.input).await?;
            let turn = async move { compressor.compress(is_last, &mut chunk).map(|()| (compressor, chunk)) };
            (compressor, chunk) = compute(self.claim.as_ref(), turn).await??;
            if is_last {
                compressor.release();
                return Ok((chunk, None));
            }
        }
        Ok((chunk, Some(Self { compressor: Some(compressor), ..self })))
    }

    /// Appends up to [`TURN_BYTES`]. Returns whether the answer has ended.
    async fn read_turn(&mut self, input: &mut Vec<u8>) -> io::Result<bool> {
        let end = input.len() + TURN_BYTES;
        while input.len() < end {
            if self.rest_of_frame.is_empty() {
                let Some(frame) = self.frames.try_next().await.map_err(io::Error::other)? else { return Ok(true) };
                self.rest_of_frame = frame;
            }
            input.extend_from_slice(&self.rest_of_frame.split_to(self.rest_of_frame.len().min(end - input.len())));
        }
        Ok(false)
    }
}

struct Compressor {
    coding: Coding,
    encoder: Encoder,
    /// New bytes go at the end. Before them are those that the encoder still refers to.
    input: Vec<u8>,
    output: Box<[u8]>,
}

enum Encoder {
    Zstd(CCtx<'static>),
    Deflate(Box<deflate::Encoder>),
}

impl Compressor {
    fn idle_or_new(coding: Coding) -> io::Result<Self> {
        if let Some(idle) = IDLE.lock().extract_if(.., |idle| idle.coding == coding).next() {
            return Ok(idle);
        }
        let deflate = |format| Encoder::Deflate(Box::new(deflate::Encoder::new(format, Level::FASTEST)));
        let encoder = match coding {
            Coding::Gzip => deflate(Format::Gzip),
            Coding::Deflate => deflate(Format::Zlib),
            Coding::Zstd => {
                let mut context = CCtx::try_create().ok_or(io::ErrorKind::OutOfMemory)?;
                context.set_parameter(CParameter::CompressionLevel(ZSTD_LEVEL)).map_err(zstd_error)?;
                Encoder::Zstd(context)
            }
        };
        Ok(Self { coding, encoder, input: Vec::new(), output: vec![0; BODY_CHUNK_BYTES].into() })
    }

    /// Keeps the compressor for another answer. Its stream must have ended.
    fn release(mut self) {
        self.input.clear();
        let mut idle = IDLE.lock();
        if idle.len() == MAX_IDLE {
            idle.remove(0);
        }
        idle.push(self);
    }

    fn compress(&mut self, is_last: bool, out: &mut Vec<u8>) -> io::Result<()> {
        let Self { encoder, input, output, .. } = self;
        match encoder {
            Encoder::Deflate(encoder) => loop {
                let progress = encoder.compress(input, output, if is_last { Flush::Finish } else { Flush::None });
                out.extend_from_slice(progress.output);
                if !progress.full {
                    let unneeded = encoder.make_room(input);
                    input.truncate(input.len() - unneeded);
                    return Ok(());
                }
            },
            Encoder::Zstd(context) => {
                let directive =
                    if is_last { ZSTD_EndDirective::ZSTD_e_end } else { ZSTD_EndDirective::ZSTD_e_continue };
                let mut rest = InBuffer::around(input);
                loop {
                    let mut room = OutBuffer::around(&mut **output);
                    let unflushed = context.compress_stream2(&mut room, &mut rest, directive).map_err(zstd_error)?;
                    out.extend_from_slice(room.as_slice());
                    if rest.pos() == input.len() && (!is_last || unflushed == 0) {
                        input.clear();
                        return Ok(());
                    }
                }
            }
        }
    }
}

fn zstd_error(code: usize) -> io::Error {
    io::Error::other(format!("compress a response: {}", zstd_safe::get_error_name(code)))
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use axum::Router;
    use axum::routing::get;
    use tower::ServiceExt;
    use xxhash_rust::xxh3::xxh3_64;

    use super::*;

    async fn fetch(body: Body, kind: &'static str, accepted: &str) -> Response {
        let body = std::sync::Arc::new(Mutex::new(body));
        let handler = move || std::future::ready(([(header::CONTENT_TYPE, kind)], std::mem::take(&mut *body.lock())));
        let router = Router::new().route("/", get(handler)).layer(axum::middleware::from_fn(compress));
        let request = Request::builder().header(header::ACCEPT_ENCODING, accepted).body(Body::empty()).unwrap();
        router.oneshot(request).await.unwrap()
    }

    /// `None` if the body fails.
    async fn decoded(response: Response) -> Option<Vec<u8>> {
        let coding = response.headers()[header::CONTENT_ENCODING].clone();
        let (sent, mut plain) = (axum::body::to_bytes(response.into_body(), usize::MAX).await.ok()?, Vec::new());
        match coding.to_str().unwrap() {
            "gzip" => flate2::read::GzDecoder::new(&*sent).read_to_end(&mut plain).unwrap(),
            "deflate" => flate2::read::ZlibDecoder::new(&*sent).read_to_end(&mut plain).unwrap(),
            _ => zstd::Decoder::new(&*sent).unwrap().read_to_end(&mut plain).unwrap(),
        };
        Some(plain)
    }

    #[tokio::test]
    async fn an_answer_arrives_whole_or_fails() {
        // Noise fills the buffer of a compressor, and the text after it refers to earlier turns.
        let noise = (0..40_000u32).flat_map(|n| xxh3_64(&n.to_le_bytes()).to_le_bytes());
        let all = Bytes::from_iter(noise.chain((0..80_000u32).flat_map(|n| format!("{:09},", n % 999).into_bytes())));
        for coding in ["zstd", "gzip", "deflate"] {
            for len in [0, 1, TURN_BYTES, all.len(), 2000] {
                let body = |fails: bool| {
                    let frames = (0..len).step_by(100_000).map(|at| Ok(all.slice(at..len.min(at + 100_000))));
                    let frames = Vec::from_iter(frames.chain(fails.then(|| Err(io::Error::other("aborted")))));
                    Body::from_stream(stream::iter(frames))
                };
                assert!(decoded(fetch(body(true), "application/json", coding).await).await.is_none());
                let response = fetch(body(false), "application/json", coding).await;
                assert_eq!(response.body().size_hint().exact().is_some(), len < TURN_BYTES, "{len} as {coding}");
                assert!(decoded(response).await.unwrap() == all[..len], "{len} as {coding}");
            }
        }
    }

    #[tokio::test]
    async fn the_client_chooses_the_coding_of_long_answers() {
        for (accepted, kind, len, expected) in [
            ("gzip, deflate, br, zstd", "text/plain", 2000, Some("zstd")),
            ("deflate,GZIP", "text/plain", 2000, Some("gzip")),
            ("zstd;q=0.5, deflate; q=0.6, gzip;q=x", "text/plain", 2000, Some("deflate")),
            ("*, zstd;q=0", "text/plain", 2000, Some("gzip")),
            ("gzip;q=0", "text/plain", 2000, None),
            ("gzip;q=0.5, identity", "text/plain", 2000, None),
            ("snappy", "text/plain", 2000, None),
            ("gzip", "text/plain", 1000, None),
            ("gzip", "text/event-stream", 2000, None),
            ("gzip", SERIES_PAGE, 2000, None),
        ] {
            let response = fetch(vec![b'7'; len].into(), kind, accepted).await;
            let coding = response.headers().get(header::CONTENT_ENCODING).map(|name| name.to_str().unwrap());
            assert_eq!(coding, expected, "{accepted}");
            assert_eq!(response.body().size_hint().lower() < len as u64, expected.is_some(), "{accepted}");
        }
    }
}
