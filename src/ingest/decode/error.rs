//! Errors that make an entire write request unreadable.
//!
//! *Invariants:* every variant describes the problem and its location. None is retryable.
//!
//! *Not here:* single bad series (`ingest::outcome`).

use std::{fmt, io};

use super::Compression;
use super::wire::WireError;
use metrolith_model::error::{HasKind, Kind};

/// Why a request could not be read.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    #[error("decompress body: longer than write.max_body_bytes ({limit})")]
    TooLarge { limit: usize },
    #[error("decompress body as {}: {error}", .announced.name())]
    Corrupt { announced: Compression, error: io::Error },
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
