//! Errors that make an entire write request unreadable.
//!
//! *Invariants:* every variant describes the problem and its location. None is retryable.
//!
//! *Not here:* single bad series (`ingest::outcome`).

use std::fmt;

use super::wire::WireError;
use metrolith_model::error::{HasKind, Kind};

/// Why a request could not be read.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// The declared decompressed size exceeds the limit.
    #[error("decompress write request: it declares {declared} bytes, the limit is {limit} (write.max_body_bytes)")]
    TooLarge { declared: usize, limit: usize },
    /// The declared decompressed size is impossible for a body of this length.
    #[error("decompress write request: {body} bytes of snappy cannot expand to the declared {declared} bytes")]
    Inflated {
        declared: usize,
        /// Compressed size in bytes.
        body: usize,
    },
    #[error("decompress write request: not a snappy block: {0}")]
    Snappy(#[source] snap::Error),
    /// The protobuf message is invalid or exceeds a decoding limit.
    #[error("decode write request: {}{error}", SeriesPrefix(*.series))]
    Malformed {
        /// Index of the series that contains the error.
        series: Option<usize>,
        error: WireError,
    },
}

impl HasKind for DecodeError {
    fn kind(&self) -> Kind {
        Kind::Invalid
    }
}

struct SeriesPrefix(Option<usize>);

impl fmt::Display for SeriesPrefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.map_or(Ok(()), |i| write!(f, "series {i}, "))
    }
}
