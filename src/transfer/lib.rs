//! The file formats of other systems, for moving history in and out.
//!
//! *Terms:*
//! - *TSDB block*: a block in the format of Prometheus, Thanos, Mimir and Cortex.
//! - *dump*: a text or binary stream of samples in any order: OpenMetrics, or an export of VictoriaMetrics.
//!
//! *Invariants:* all input comes from outside. Malformed bytes give an [`Error`] that names the file and the place,
//! never a panic, and memory use is bounded by the size of the input.
//!
//! *Not here:* Metrolith's own blocks (`storage::block`), committing an import (`ingest::import`), the commands
//! (`cli`).

mod compression;
pub mod dump;
mod error;
pub mod export;
pub mod rollups;
pub mod tsdb;

pub use compression::{decompressed, decompressed_body, window_bytes};
pub use error::Error;

use metrolith_model::{Columns, Labels};

/// A series with its samples.
#[derive(Debug, Clone, PartialEq)]
pub struct Series {
    pub labels: Labels,
    pub samples: Columns,
}
