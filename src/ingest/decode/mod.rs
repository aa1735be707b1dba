//! Decodes a write request into a [`Batch`](metrolith_model::Batch).
//!
//! *Invariants:* any input yields a batch or an error, without panicking or exceeding the memory limits. A batch holds
//! only canonical label sets and valid histograms; rejected rows are counted in its `Rejections`.
//!
//! *Not here:* limits of tenants and time (`ingest::limits::admit`), HTTP (`api`).

mod assembly;
mod compression;
mod decoder;
mod error;
pub mod exposition;
mod histogram;
pub mod influx;
mod labels;
pub mod otlp;
mod pool;
mod protocol;
mod v1;
mod v2;

pub use compression::{ACCEPTED_ENCODINGS, Compressed, Compression};
pub use decoder::{DecodeLimits, Decoder};
pub use error::DecodeError;
pub use pool::{DecoderPool, PooledDecoder};
pub use protocol::{UnsupportedMedia, WriteProtocol};
pub use wire::{WireError, WireErrorKind};

use metrolith_formats::proto::wire;

#[cfg(test)]
mod tests;
