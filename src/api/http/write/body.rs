//! Reads a request's body into memory, and decompresses it.
//!
//! *Invariants:* the limit holds both before and after decompression. Memory is reserved at the gate as it is filled.
//!
//! *Not here:* dumps, which are streamed (`dumps`); remote write's snappy, which has pooled buffers (`ingest::decode`).

use std::io::Read;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::{HeaderMap, StatusCode};
use bytes::BytesMut;
use futures::StreamExt;

use super::failure::WriteFailure;
use crate::http::server::grpc::is_grpc;
use metrolith_ingest::limits::gate::WritePermit;
use metrolith_model::error::Kind;

/// Timeout for receiving the request body.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// Other tasks get a turn after this much is decompressed, which takes less than a millisecond.
const STEP_BYTES: usize = 256 << 10;
const SNAPPY_STREAM_MAGIC: &[u8] = b"\xff\x06\x00\x00sNaPpY";

/// A number of bytes, and the name of the setting that it comes from.
pub(super) type Limit<'a> = (usize, &'a str);

pub(super) fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).and_then(|value| value.to_str().ok())
}

/// Reads the body as it was sent.
pub(super) async fn read(
    headers: &HeaderMap,
    body: Body,
    limit: Limit<'_>,
    permit: &mut WritePermit<'_>,
) -> Result<Bytes, WriteFailure> {
    let read_error = |e: axum::Error| WriteFailure::new(Kind::Invalid, format!("read body: {e}"));
    let read_all = async {
        if let Some(length) = header_text(headers, "content-length").and_then(|text| text.parse().ok()) {
            check_length("read", length, limit)?;
            permit.grow(length)?;
            return axum::body::to_bytes(body, limit.0).await.map_err(read_error);
        }
        let (mut chunks, mut buffer) = (body.into_data_stream(), BytesMut::new());
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk.map_err(read_error)?;
            check_length("read", buffer.len() + chunk.len(), limit)?;
            permit.grow(chunk.len())?;
            buffer.extend_from_slice(&chunk);
        }
        Ok(buffer.freeze())
    };
    let timed_out =
        |_| WriteFailure::new(Kind::Unavailable, format!("read body: timed out after {} s", BODY_TIMEOUT.as_secs()));
    tokio::time::timeout(BODY_TIMEOUT, read_all).await.map_err(timed_out)?
}

/// Reads the body and undoes its `Content-Encoding`. Of a gRPC request, returns its one message.
pub(super) async fn read_decompressed(
    headers: &HeaderMap,
    body: Body,
    limit: Limit<'_>,
    permit: &mut WritePermit<'_>,
) -> Result<Bytes, WriteFailure> {
    let body = read(headers, body, limit, permit).await?;
    let (body, encoding) = match body.first_chunk::<5>().copied() {
        _ if !is_grpc(headers) => (body, header_text(headers, "content-encoding")),
        Some([compressed @ (0 | 1), length @ ..]) if u32::from_be_bytes(length) as usize == body.len() - 5 => {
            (body.slice(5..), header_text(headers, "grpc-encoding").filter(|_| compressed == 1))
        }
        _ => return Err(WriteFailure::new(Kind::Invalid, "read body: expected exactly one gRPC message")),
    };
    match encoding.unwrap_or_default().to_ascii_lowercase().as_str() {
        "" | "identity" => Ok(body),
        encoding => decompress(encoding, &body, limit, permit).await.map(Bytes::from),
    }
}

async fn decompress(
    encoding: &str,
    body: &[u8],
    limit: Limit<'_>,
    permit: &mut WritePermit<'_>,
) -> Result<Vec<u8>, WriteFailure> {
    let invalid = |e: std::io::Error| WriteFailure::new(Kind::Invalid, format!("decompress body as {encoding}: {e}"));
    let mut input: Box<dyn Read + Send + '_> = match encoding {
        "gzip" | "x-gzip" => Box::new(flate2::bufread::MultiGzDecoder::new(body)),
        "deflate" | "zlib" => Box::new(flate2::bufread::ZlibDecoder::new(body)),
        "zstd" => Box::new(zstd::Decoder::with_buffer(body).map_err(invalid)?),
        // Senders use this name for both of snappy's formats.
        "snappy" | "x-snappy-framed" if body.starts_with(SNAPPY_STREAM_MAGIC) => {
            Box::new(snap::read::FrameDecoder::new(body))
        }
        "snappy" => {
            let length = snap::raw::decompress_len(body).map_err(|e| invalid(e.into()))?;
            check_length("decompress", length, limit)?;
            permit.grow(length)?;
            return snap::raw::Decoder::new().decompress_vec(body).map_err(|e| invalid(e.into()));
        }
        _ => {
            let message = format!("unknown encoding {encoding:?}: use gzip, zstd, deflate, snappy or none");
            return Err(WriteFailure::with_status(StatusCode::UNSUPPORTED_MEDIA_TYPE, message));
        }
    };
    let mut plain = Vec::with_capacity(STEP_BYTES.min(body.len() * 16));
    loop {
        let added = Read::take(&mut input, STEP_BYTES as u64).read_to_end(&mut plain).map_err(invalid)?;
        check_length("decompress", plain.len(), limit)?;
        permit.grow(added)?;
        if added < STEP_BYTES {
            return Ok(plain);
        }
        tokio::task::yield_now().await;
    }
}

fn check_length(action: &str, length: usize, (limit, setting): Limit<'_>) -> Result<(), WriteFailure> {
    if length <= limit {
        return Ok(());
    }
    let message = format!("{action} body: longer than {setting} ({limit})");
    Err(WriteFailure::with_status(StatusCode::PAYLOAD_TOO_LARGE, message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_ingest::limits::gate::{Gate, GateOptions};
    use metrolith_ingest::metrics::Metrics;

    const LIMIT: usize = STEP_BYTES + 10;

    /// The length of the decompressed body, or the status.
    async fn read_with(headers: &[(&str, &str)], body: &[u8]) -> Result<usize, u16> {
        let options = GateOptions { inflight_bytes: 1, head_bytes: 1, backlog_bytes: 1 };
        let gate = Gate::new(options, Metrics::register(&mut Default::default()));
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.insert(name.parse::<axum::http::HeaderName>().unwrap(), value.parse().unwrap());
        }
        let result = read_decompressed(&map, body.to_vec().into(), (LIMIT, "limit"), &mut gate.empty_permit()).await;
        result.map(|plain| plain.len()).map_err(|e| e.status.as_u16())
    }

    fn encodings(plain: &[u8]) -> [(&'static str, Vec<u8>); 5] {
        fn all(mut input: impl Read) -> Vec<u8> {
            let mut bytes = Vec::new();
            input.read_to_end(&mut bytes).unwrap();
            bytes
        }
        [
            ("GZIP", all(flate2::read::GzEncoder::new(plain, flate2::Compression::fast()))),
            ("deflate", all(flate2::read::ZlibEncoder::new(plain, flate2::Compression::fast()))),
            ("zstd", zstd::encode_all(plain, 1).unwrap()),
            ("snappy", snap::raw::Encoder::new().compress_vec(plain).unwrap()),
            ("snappy", all(snap::read::FrameEncoder::new(plain))),
        ]
    }

    #[tokio::test]
    async fn the_limit_holds_after_decompression_and_a_cut_body_is_refused() {
        for (length, expected) in [(LIMIT, Ok(LIMIT)), (LIMIT + 1, Err(413))] {
            assert_eq!(read_with(&[], &vec![0; length]).await, expected);
            for (encoding, body) in encodings(&vec![0; length]) {
                assert_eq!(read_with(&[("content-encoding", encoding)], &body).await, expected, "{encoding}");
            }
        }
        for (encoding, body) in encodings(b"cpu usage=1234567890") {
            assert_eq!(
                read_with(&[("content-encoding", encoding)], &body[..body.len() - 7]).await,
                Err(400),
                "{encoding}"
            );
        }
        assert_eq!(read_with(&[("content-encoding", "br")], b"x").await, Err(415));
    }

    #[tokio::test]
    async fn a_grpc_request_has_one_message() {
        let headers = [("content-type", "application/grpc"), ("grpc-encoding", "gzip")];
        let [(_, gzip), ..] = encodings(b"abc");
        assert_eq!(read_with(&headers, &[&[1, 0, 0, 0, gzip.len() as u8][..], &gzip[..]].concat()).await, Ok(3));
        assert_eq!(read_with(&headers, &[0, 0, 0, 0, 1, 7]).await, Ok(1));
        assert_eq!(read_with(&headers, &[0; 10]).await, Err(400));
        assert_eq!(read_with(&headers, &[]).await, Err(400));
    }
}
