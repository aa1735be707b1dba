//! Messages as the archive and the outbox store them in the bucket: one zstd frame with a checksum.

use std::io::{self, Read};

use bytes::Bytes;
use prost::Message;

const MAX_DECOMPRESSED_BYTES: u64 = 2 << 30;

pub fn compress(content: &[u8]) -> io::Result<Bytes> {
    // The objects live for hours. Level 1 makes them a third smaller, and takes over twice the time.
    let mut compressor = zstd::bulk::Compressor::new(-5)?;
    compressor.include_checksum(true)?;
    compressor.compress(content).map(Bytes::from)
}

pub(crate) fn decompress(stored: &[u8]) -> io::Result<Bytes> {
    let mut content = Vec::new();
    match zstd::Decoder::new(stored)?.take(MAX_DECOMPRESSED_BYTES).read_to_end(&mut content)? as u64 {
        MAX_DECOMPRESSED_BYTES => Err(io::ErrorKind::FileTooLarge.into()),
        _ => Ok(content.into()),
    }
}

pub fn decode<M: Message + Default>(stored: &[u8]) -> io::Result<M> {
    M::decode(decompress(stored)?).map_err(io::Error::other)
}
