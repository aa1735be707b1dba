//! Chunk decoding errors.
//!
//! *Invariants:* every variant means that the bytes are corrupt.

use crate::error::{HasKind, Kind};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The data ends within the header, or before the content that the header declares.
    #[error("read chunk: data is truncated in {part} ({len} bytes available)")]
    Truncated {
        /// The number of bytes available.
        len: usize,
        /// The part of the chunk that was being read.
        part: &'static str,
    },
    /// The first byte names no chunk kind that this release knows.
    #[error("read chunk: unknown kind byte {0:#04x}; if a newer release wrote it, upgrade this node")]
    UnknownKind(u8),
    /// The content violates the format.
    #[error("read chunk: {0}")]
    Malformed(&'static str),
}

impl HasKind for Error {
    fn kind(&self) -> Kind {
        Kind::Corrupt
    }
}
