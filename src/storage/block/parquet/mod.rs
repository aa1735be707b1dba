//! Parquet's footers and pages, read directly where the `parquet` crate is too slow or trusts its input.
//!
//! *Invariants:* a size that a file declares is checked before anything is allocated for it.
//!
//! *Not here:* what the columns mean (`block::schema`), checksums (`block::integrity`).

pub(super) mod columns;
mod delta;
pub(super) mod leaf_writer;
pub(super) mod leaves;
mod levels;
pub(super) mod outline;
pub(super) mod page_buffer;
pub(super) mod page_compressor;
pub(super) mod pages;
pub(super) mod size_checks;
pub(super) mod sparse;
pub(super) mod thrift;
