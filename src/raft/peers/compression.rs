//! Compression of payloads between nodes: snappy for log entries and sections, zstd for payloads with labels.
//!
//! *Invariants:* a payload is sent compressed only if that saves an eighth. A declared length is checked against a
//! limit before it is allocated.
//!
//! *Not here:* the encoding of payloads (`raft::wire`, `ingest::forward::rows`, `query::remote::wire`).

use std::cell::RefCell;
use std::io;

use bytes::Bytes;
use snap::raw::{Decoder, Encoder, decompress_len};
use zstd::bulk::{Compressor, Decompressor};

use super::MESSAGE_BYTES;
use metrolith_formats::proto::v1::RequestPayload;

/// Payloads up to this size fit in one packet and are not compressed.
const COMPRESSION_THRESHOLD: usize = 1024;

/// This level already shrinks labels to a tenth; higher ones are slower than the network.
const ZSTD_LEVEL: i32 = 1;

thread_local! {
    // Reused, because creating a context costs as much as compressing a small request.
    static COMPRESSOR: RefCell<io::Result<Compressor<'static>>> = RefCell::new(Compressor::new(ZSTD_LEVEL));
    static SNAPPY: RefCell<Encoder> = RefCell::new(Encoder::new());
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// Returns the compressed payload if it saves an eighth. On `None`, even after an error, callers send the original.
fn if_smaller<E>(original: &[u8], compressed: Result<Vec<u8>, E>) -> Option<Vec<u8>> {
    compressed.ok().filter(|compressed| compressed.len() < original.len() / 8 * 7)
}

/// Returns `None` if `data` should be sent uncompressed.
pub fn compress_zstd(data: &[u8]) -> Option<Vec<u8>> {
    COMPRESSOR.with_borrow_mut(|zstd| if_smaller(data, zstd.as_mut().ok()?.compress(data)))
}

/// Decompresses `data`; fails if the output exceeds `max_bytes`. The caller must limit `max_bytes`, which is allocated.
pub fn decompress_zstd(data: &[u8], max_bytes: usize) -> io::Result<Vec<u8>> {
    DECOMPRESSOR.with_borrow_mut(|zstd| zstd.decompress(data, max_bytes))
}

/// Compresses a request's payload with snappy.
pub(super) fn compress_request(mut request: RequestPayload) -> RequestPayload {
    if let Some((payload, uncompressed)) = compressible_payload(&mut request)
        && payload.len() > COMPRESSION_THRESHOLD
        && let Some(compressed) = if_smaller(payload, SNAPPY.with_borrow_mut(|snappy| snappy.compress_vec(payload)))
    {
        *uncompressed = payload.len() as u64;
        *payload = compressed.into();
    }
    request
}

/// Decompresses a request's payload, if it is compressed.
pub fn decompress_request(mut request: RequestPayload) -> Result<RequestPayload, String> {
    if let Some((payload, uncompressed)) = compressible_payload(&mut request)
        && *uncompressed > 0
    {
        let length = decompress_len(payload).map_err(|e| e.to_string())?;
        if length as u64 != *uncompressed || length > MESSAGE_BYTES {
            return Err(format!("decompressed size is {length}, should be {uncompressed} and at most {MESSAGE_BYTES}"));
        }
        *payload = Decoder::new().decompress_vec(payload).map_err(|e| e.to_string())?.into();
        *uncompressed = 0;
    }
    Ok(request)
}

/// Returns a request's compressible payload and the field for its uncompressed length.
fn compressible_payload(payload: &mut RequestPayload) -> Option<(&mut Bytes, &mut u64)> {
    match payload {
        RequestPayload::Raft(message) => Some((&mut message.body, &mut message.uncompressed_bytes)),
        RequestPayload::Append(request) if !request.section.is_empty() => {
            Some((&mut request.section, &mut request.uncompressed_bytes))
        }
        RequestPayload::Append(_)
        | RequestPayload::Statuses(_)
        | RequestPayload::Queries(_)
        | RequestPayload::Quota(_)
        | RequestPayload::Health(_)
        | RequestPayload::Recovery(_)
        | RequestPayload::Scrape(_)
        | RequestPayload::Retention(_)
        | RequestPayload::ApplyDeletes(_)
        | RequestPayload::Rates(_)
        | RequestPayload::Arrivals(_)
        | RequestPayload::NodeReport(_)
        | RequestPayload::TenantLoad(_)
        | RequestPayload::Settings(_)
        | RequestPayload::Flush(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_formats::proto::v1::{AppendRequest, RaftMessage, StatusRequest};

    fn raft(body: Vec<u8>) -> RequestPayload {
        RequestPayload::Raft(RaftMessage { group: 3, to: 9, body: body.into(), uncompressed_bytes: 0 })
    }

    /// Small integer sample values, encoded as in the log.
    fn values() -> Vec<u8> {
        (0..4000).flat_map(|n| f64::from(n % 50).to_le_bytes()).collect()
    }

    fn payload(request: &RequestPayload) -> (Bytes, u64) {
        let mut request = request.clone();
        let (payload, uncompressed) = compressible_payload(&mut request).unwrap();
        (payload.clone(), *uncompressed)
    }

    #[test]
    fn large_requests_are_compressed_and_round_trip() {
        let append = AppendRequest { group: 7, shards: 12, section: values().into(), ..AppendRequest::default() };
        for request in [raft(values()), RequestPayload::Append(append)] {
            let compressed = compress_request(request.clone());
            let (bytes, uncompressed) = payload(&compressed);
            assert!(bytes.len() * 3 < values().len(), "{}", bytes.len());
            assert_eq!(uncompressed, values().len() as u64);
            assert_eq!(decompress_request(compressed).unwrap(), request);
        }
    }

    #[test]
    fn small_or_incompressible_requests_are_unchanged() {
        let rows = AppendRequest { rows: values().into(), uncompressed_bytes: 5, ..AppendRequest::default() };
        let noise: Vec<u8> =
            (0..1000u32).flat_map(|n| xxhash_rust::xxh3::xxh3_64(&n.to_le_bytes()).to_le_bytes()).collect();
        let statuses = RequestPayload::Statuses(StatusRequest { groups: vec![1; 9000] });
        for request in [raft(vec![0; COMPRESSION_THRESHOLD]), raft(noise), RequestPayload::Append(rows), statuses] {
            assert_eq!(compress_request(request.clone()), request);
            assert_eq!(decompress_request(request.clone()).unwrap(), request);
        }
    }

    #[test]
    fn wrong_lengths_are_rejected_before_allocating() {
        let RequestPayload::Raft(good) = compress_request(raft(values())) else { unreachable!() };
        let decompress = |body: Bytes, uncompressed_bytes| {
            decompress_request(RequestPayload::Raft(RaftMessage { body, uncompressed_bytes, ..good.clone() }))
        };
        assert!(decompress(good.body.clone(), 7).unwrap_err().contains("should be 7"));
        assert!(decompress(good.body.slice(..99), good.uncompressed_bytes).is_err());
        assert!(decompress(Bytes::new(), 5).is_err());
        // The header claims a length of 4 GiB minus one byte.
        let huge = Bytes::from_static(&[0xff, 0xff, 0xff, 0xff, 0x0f, 0]);
        assert!(decompress(huge, u64::from(u32::MAX)).unwrap_err().contains("at most"));
    }
}
