//! Errors from reading and writing blocks.
//!
//! *Invariants:* malformed bytes give [`Error::Corrupt`]; object store failures give [`Error::Store`]; invalid writer
//! input, which is a bug in the caller, gives [`Error::Input`].
//!
//! *Not here:* retries, quarantine (`store`).

use metrolith_model::error::{HasKind, Kind};

/// A failure to write or read a block.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file is malformed.
    #[error("read block file {path}: {reason}")]
    Corrupt { path: String, reason: String },
    /// The object store failed.
    #[error("fetch block file {path}: {source}")]
    Store {
        path: String,
        #[source]
        source: object_store::Error,
    },
    /// The writer received series or timestamps out of order, or invalid options.
    #[error("write block {block}: {reason}")]
    Input { block: String, reason: String },
    /// The Parquet encoder failed, or a temporary file.
    #[error("encode block {block}: {source}")]
    Encode {
        block: String,
        #[source]
        source: parquet::errors::ParquetError,
    },
    /// The caller's `AllocationCheck` callback rejected an allocation, for example because of a query's memory limit.
    #[error("{0}")]
    Refused(#[source] metrolith_model::error::Error),
}

impl HasKind for Error {
    fn kind(&self) -> Kind {
        match self {
            Self::Corrupt { .. } => Kind::Corrupt,
            Self::Store { source: object_store::Error::NotFound { .. }, .. } => Kind::NotFound,
            Self::Refused(e) => e.kind(),
            Self::Store { .. } => Kind::Unavailable,
            Self::Input { .. } | Self::Encode { .. } => Kind::Internal,
        }
    }
}

pub type Result<T> = std::result::Result<T, Error>;
