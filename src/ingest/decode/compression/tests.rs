//! Every format at the limit, and zstd frames whose headers cannot be trusted.

use proptest::prelude::*;

use super::Compression::{Deflate, Gzip, Snappy, Zstd};
use super::*;

const LIMIT: usize = 300_000;

/// Returns the content or the error, and the bytes that were reserved. Checks that no others were allocated.
fn decompress(announced: Compression, body: &[u8]) -> (Result<Vec<u8>, String>, usize) {
    let (mut buffer, mut reserved) = (Vec::new(), 0);
    let length = Compressed::new(announced, body, LIMIT).and_then(|compressed| {
        reserved = compressed.expected_len();
        compressed.decompress(&mut buffer, |more| {
            reserved += more;
            Ok(())
        })
    });
    assert!(buffer.capacity() <= reserved && reserved <= LIMIT, "{} bytes, {reserved} reserved", buffer.capacity());
    (length.map(|length| buffer[..length].to_vec()).map_err(|e| e.to_string()), reserved)
}

fn too_large() -> Result<Vec<u8>, String> {
    Err(format!("decompress body: longer than write.max_body_bytes ({LIMIT})"))
}

fn all(mut input: impl Read) -> Vec<u8> {
    let mut bytes = Vec::new();
    input.read_to_end(&mut bytes).unwrap();
    bytes
}

fn encodings(plain: &[u8]) -> Vec<(Compression, Vec<u8>)> {
    let gzip = |plain: &[u8]| all(flate2::read::GzEncoder::new(plain, flate2::Compression::fast()));
    let with_size = |plain: &[u8]| zstd::bulk::compress(plain, 1).unwrap();
    let without_size = |plain: &[u8]| zstd::encode_all(plain, 1).unwrap();
    let block = snap::raw::Encoder::new().compress_vec(plain).unwrap();
    let skippable = [&MAGIC_SKIPPABLE_START.to_le_bytes()[..], &[1, 0, 0, 0, 7]].concat();
    let (start, end) = plain.split_at(plain.len() / 5);
    vec![
        (Gzip, gzip(plain)),
        (Gzip, [gzip(start), gzip(end)].concat()),
        (Deflate, all(flate2::read::ZlibEncoder::new(plain, flate2::Compression::fast()))),
        (Snappy, block.clone()),
        (Snappy, all(snap::read::FrameEncoder::new(plain))),
        (Zstd, with_size(plain)),
        (Zstd, without_size(plain)),
        (Zstd, [skippable, with_size(start), without_size(end)].concat()),
        // From the disk queue of a vmagent that has negotiated again.
        (Zstd, block),
        (Snappy, with_size(plain)),
    ]
}

/// A zstd frame of `blocks` times 100,000 sevens, with a window of `2^window_log` bytes.
fn frame(window_log: u8, declared: Option<u32>, blocks: u32) -> Vec<u8> {
    let mut frame = MAGICNUMBER.to_le_bytes().to_vec();
    frame.push(if declared.is_some() { 0x80 } else { 0 });
    frame.push((window_log - 10) << 3);
    frame.extend(declared.into_iter().flat_map(u32::to_le_bytes));
    for number in 1..=blocks {
        let run_header = (100_000 << 3) | 0b10 | u32::from(number == blocks);
        frame.extend(&run_header.to_le_bytes()[..3]);
        frame.push(7);
    }
    frame
}

#[test]
fn every_format_is_read_up_to_the_limit_and_no_further() {
    for length in [1, LIMIT / 3, LIMIT, LIMIT + 1, 10 * LIMIT] {
        let plain = Vec::from_iter((0..length).map(|n| (n / 1000) as u8));
        let expected = if length <= LIMIT { Ok(plain.clone()) } else { too_large() };
        for (number, (announced, body)) in encodings(&plain).into_iter().enumerate() {
            assert!(decompress(announced, &body).0 == expected, "{length} bytes in encoding {number}");
        }
    }
}

#[test]
fn a_cut_body_is_refused() {
    for (announced, body) in encodings(b"cpu usage=1234567890") {
        let error = decompress(announced, &body[..body.len() - 7]).0.unwrap_err();
        assert!(error.starts_with(&format!("decompress body as {}: ", announced.name())), "{error}");
    }
    for announced in [Snappy, Zstd, Gzip] {
        assert!(decompress(announced, &[]).0.is_err(), "{announced:?}");
    }
}

#[test]
fn impossible_declared_lengths_are_refused_before_anything_is_reserved() {
    assert_eq!(decompress(Snappy, &[0xff, 0xff, 0xff, 0xff, 0x0f]), (too_large(), 0));
    assert_eq!(decompress(Zstd, &frame(20, Some(u32::MAX), 1)), (too_large(), 0));
    // Within the limit, but far more than four bytes can hold.
    let (result, reserved) = decompress(Snappy, &[0x80, 0x80, 0x10, 0x00]);
    assert!(result.unwrap_err().contains("cannot expand") && reserved == 0);
}

#[test]
fn a_huge_window_costs_no_memory() {
    assert_eq!(decompress(Zstd, &frame(31, Some(100_000), 1)), (Ok(vec![7; 100_000]), 100_000));
    assert_eq!(decompress(Zstd, &frame(31, None, 3)).0, Ok(vec![7; LIMIT]));
    assert_eq!(decompress(Zstd, &frame(31, None, 100_000)).0, too_large());
}

#[test]
fn a_wrong_content_size_is_refused() {
    for declared in [0, 10, 99_999, 100_001, LIMIT as u32] {
        let error = decompress(Zstd, &frame(20, Some(declared), 1)).0.unwrap_err();
        assert!(error.starts_with("decompress body as zstd: "), "{declared}: {error}");
    }
    assert_eq!(decompress(Zstd, &frame(20, Some(10), 1000)).0, too_large());
}

#[test]
fn the_limit_counts_all_frames_together() {
    let one = frame(20, Some(100_000), 1);
    assert_eq!(decompress(Zstd, &one.repeat(3)).0, Ok(vec![7; LIMIT]));
    assert_eq!(decompress(Zstd, &one.repeat(4)).0, too_large());
}

#[test]
fn a_refused_reservation_ends_the_work() {
    let (body, mut buffer) = (frame(20, None, 3), Vec::new());
    let compressed = Compressed::new(Zstd, &body, LIMIT).unwrap();
    let result = compressed.decompress(&mut buffer, |_| Err(crate::IngestError::Stopping));
    assert!(matches!(result, Err(crate::IngestError::Stopping)));
    assert_eq!(buffer.capacity(), compressed.expected_len());
}

proptest! {
    #[test]
    fn a_damaged_body_stays_within_its_reservation(at: prop::sample::Index, byte: u8) {
        for (announced, mut body) in encodings(&b"cpu usage=1234567890".repeat(20)) {
            *at.get_mut(&mut body) = byte;
            let _ = decompress(announced, &body);
        }
    }
}
