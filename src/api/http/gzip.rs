//! Compresses JSON answers of usual size with gzip in one piece, which takes less than half the time of a stream.
//!
//! *Invariants:* at most [`MAX_WHOLE_BYTES`] and one chunk are held. A longer answer passes unchanged, errors included.
//!
//! *Not here:* longer answers and other encodings, which the compression layer around this one streams.

use std::cell::RefCell;

use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use futures::{StreamExt, stream};
use libdeflater::{CompressionLvl, Compressor};

use super::body::{compute, streamed};
use super::reply::{ApiError, ErrorType};
use metrolith_query::Claim;

/// Compressing this much takes a few milliseconds.
const MAX_WHOLE_BYTES: usize = 1 << 20;

/// As in the compression layer: gzip's header and trailer would outweigh the gain.
const MIN_BYTES: usize = 32;

/// A shorter answer fits one packet with its headers anyway, so it is only wrapped in gzip's format.
const MIN_COMPRESSED_BYTES: usize = 1024;

thread_local! {
    static WRAPPER: RefCell<Compressor> = RefCell::new(Compressor::new(CompressionLvl::new(0).unwrap_or_default()));
    // Setting up a compressor costs more than compressing a small answer.
    static COMPRESSOR: RefCell<Compressor> = RefCell::new(Compressor::new(CompressionLvl::new(1).unwrap_or_default()));
}

/// Middleware inside the compression layer.
pub(super) async fn compress_whole(request: Request, next: Next) -> Response {
    let wants_gzip = prefers_gzip(request.headers());
    let response = next.run(request).await;
    let headers = response.headers();
    let is_json = headers.get(header::CONTENT_TYPE).is_some_and(|kind| kind == "application/json");
    if !wants_gzip || !is_json || headers.contains_key(header::CONTENT_ENCODING) {
        return response;
    }
    let (mut parts, body) = response.into_parts();
    let plain = match read_whole(body).await {
        Ok(plain) => plain,
        Err(body) => return Response::from_parts(parts, body),
    };
    let claim = parts.extensions.remove::<Claim>();
    let compressed = match compute(claim.as_ref(), async move { gzip(&plain).ok_or(plain) }).await {
        Ok(Ok(compressed)) => compressed,
        Ok(Err(plain)) => return Response::from_parts(parts, plain.into()),
        Err(e) => return ApiError::new(ErrorType::Internal, format!("compress response: {e}")).into_response(),
    };
    parts.headers.remove(header::CONTENT_LENGTH);
    parts.headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    parts.headers.append(header::VARY, HeaderValue::from_static("accept-encoding"));
    Response::from_parts(parts, compressed.into())
}

/// Whether the client lists gzip, and neither weights nor anything better.
fn prefers_gzip(headers: &HeaderMap) -> bool {
    let mut lists = headers.get_all(header::ACCEPT_ENCODING).iter();
    let (Some(Ok(list)), None) = (lists.next().map(HeaderValue::to_str), lists.next()) else { return false };
    let codings = || list.split(',').map(str::trim);
    codings().any(|coding| coding == "gzip") && codings().all(|coding| matches!(coding, "gzip" | "deflate" | "br"))
}

/// The whole content, or else a body that yields the same as `body`.
async fn read_whole(body: Body) -> Result<Bytes, Body> {
    let (mut rest, mut chunks, mut len) = (body.into_data_stream(), Vec::<Bytes>::new(), 0);
    let mut error = None;
    while len <= MAX_WHOLE_BYTES && error.is_none() {
        match rest.next().await {
            Some(Ok(chunk)) => {
                len += chunk.len();
                chunks.push(chunk);
            }
            Some(Err(e)) => error = Some(Err(e)),
            None if chunks.len() == 1 => return Ok(chunks.remove(0)),
            None => return Ok(chunks.concat().into()),
        }
    }
    Err(streamed(stream::iter(chunks.into_iter().map(Ok).chain(error)).chain(rest)))
}

/// `None` if the content is too short, or would grow.
fn gzip(plain: &[u8]) -> Option<Vec<u8>> {
    if plain.len() < MIN_BYTES {
        return None;
    }
    let mut out = vec![0; plain.len() + MIN_BYTES];
    let compressor = if plain.len() < MIN_COMPRESSED_BYTES { &WRAPPER } else { &COMPRESSOR };
    let len = compressor.with_borrow_mut(|compressor| compressor.gzip_compress(plain, &mut out)).ok()?;
    out.truncate(len);
    out.shrink_to_fit();
    Some(out)
}

#[cfg(test)]
mod tests {
    use std::io::{self, Read};

    use axum::Router;
    use axum::routing::get;
    use tower::ServiceExt;

    use super::*;

    const CHUNK: &[u8] = &[b'7'; 64 << 10];

    /// Whether an answer of `chunks` is compressed, and its content; `None` if reading it fails.
    async fn answer(chunks: usize, fails: bool, accepted: &str) -> (bool, Option<Vec<u8>>) {
        let handler = move || async move {
            let content = std::iter::repeat_n(Bytes::from_static(CHUNK), chunks).map(Ok);
            let body = streamed(stream::iter(content.chain(fails.then(|| Err(io::Error::other("aborted"))))));
            ([(header::CONTENT_TYPE, "application/json")], body)
        };
        let router = Router::new().route("/", get(handler)).layer(axum::middleware::from_fn(compress_whole));
        let request = Request::builder().header(header::ACCEPT_ENCODING, accepted).body(Body::empty()).unwrap();
        let response = router.oneshot(request).await.unwrap();
        let is_compressed = response.headers().contains_key(header::CONTENT_ENCODING);
        let Ok(body) = axum::body::to_bytes(response.into_body(), usize::MAX).await else {
            return (is_compressed, None);
        };
        let mut plain = Vec::new();
        match is_compressed {
            true => drop(flate2::read::GzDecoder::new(&*body).read_to_end(&mut plain).unwrap()),
            false => plain.extend_from_slice(&body),
        }
        (is_compressed, Some(plain))
    }

    #[tokio::test]
    async fn an_answer_arrives_whole_or_fails() {
        for (chunks, accepted, is_compressed) in [
            (0, "gzip", false),
            (1, "gzip", true),
            (16, "gzip, deflate", true),
            (17, "gzip", false),
            (1, "gzip;q=0", false),
            (1, "gzip, deflate, br, zstd", false),
        ] {
            assert!(answer(chunks, false, accepted).await == (is_compressed, Some(CHUNK.repeat(chunks))), "{chunks}");
            assert!(answer(chunks, true, accepted).await == (false, None), "{chunks}");
        }
    }

    #[test]
    fn short_answers_are_valid_gzip() {
        for plain in [MIN_BYTES, MIN_COMPRESSED_BYTES - 1, MIN_COMPRESSED_BYTES].map(|len| &CHUNK[..len]) {
            let mut found = Vec::new();
            flate2::read::GzDecoder::new(&*gzip(plain).unwrap()).read_to_end(&mut found).unwrap();
            assert_eq!(found, plain);
        }
    }
}
