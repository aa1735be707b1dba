//! Reads a request's body into memory, and decompresses it.
//!
//! *Invariants:* the limit holds both before and after decompression. Memory is reserved at the gate before it is filled.
//!
//! *Not here:* dumps, which are streamed (`dumps`); the compression formats (`ingest::decode`).

use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::{HeaderMap, StatusCode};
use bytes::BytesMut;
use futures::StreamExt;

use super::failure::WriteFailure;
use crate::http::server::grpc::is_grpc;
use metrolith_ingest::decode::{Compressed, Compression};
use metrolith_ingest::limits::gate::WritePermit;
use metrolith_model::error::Kind;

/// Timeout for receiving the request body.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).and_then(|value| value.to_str().ok())
}

/// Reads the body as it was sent. `limit` is `write.max_body_bytes`.
pub(super) async fn read(
    headers: &HeaderMap,
    body: Body,
    limit: usize,
    permit: &mut WritePermit<'_>,
) -> Result<Bytes, WriteFailure> {
    let read_error = |e: axum::Error| WriteFailure::new(Kind::Invalid, format!("read body: {e}"));
    let read_all = async {
        let declared = header_text(headers, "content-length").and_then(|text| text.parse().ok()).unwrap_or(0);
        check_length(declared, limit)?;
        permit.grow(declared)?;
        // Each chunk is copied at once: however short, it would pin a whole buffer of the connection.
        let (mut chunks, mut buffer) = (body.into_data_stream(), BytesMut::with_capacity(declared));
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk.map_err(read_error)?;
            let length = buffer.len() + chunk.len();
            check_length(length, limit)?;
            if length > declared {
                permit.grow(chunk.len())?;
            }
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
    limit: usize,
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
    let Some(encoding) = encoding.filter(|name| !name.is_empty() && !name.eq_ignore_ascii_case("identity")) else {
        return Ok(body);
    };
    let compressed = Compressed::new(Compression::of_header(encoding)?, &body, limit)?;
    permit.grow(compressed.expected_len())?;
    let mut plain = Vec::new();
    let length = compressed.decompress(&mut plain, |more| permit.grow(more).map_err(WriteFailure::from))?;
    plain.truncate(length);
    Ok(plain.into())
}

fn check_length(length: usize, limit: usize) -> Result<(), WriteFailure> {
    if length <= limit {
        return Ok(());
    }
    let message = format!("read body: longer than write.max_body_bytes ({limit})");
    Err(WriteFailure::with_status(StatusCode::PAYLOAD_TOO_LARGE, message))
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;
    use metrolith_ingest::limits::gate::{Gate, GateOptions};
    use metrolith_ingest::metrics::Metrics;

    const LIMIT: usize = 100_000;

    /// The length of the decompressed body, or the status.
    async fn read_with(headers: &[(&str, &str)], body: &[u8]) -> Result<usize, u16> {
        let options = GateOptions { inflight_bytes: 1, head_bytes: 1, backlog_bytes: 1 };
        let gate = Gate::new(options, Metrics::register(&mut Default::default()));
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.insert(name.parse::<axum::http::HeaderName>().unwrap(), value.parse().unwrap());
        }
        let result = read_decompressed(&map, body.to_vec().into(), LIMIT, &mut gate.empty_permit()).await;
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
