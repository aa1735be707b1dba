//! Encodes series into the files of a block. Start with `writer`.
//!
//! *Invariants:* equal input gives equal bytes.
//!
//! *Not here:* the rows of each kind of file, which lie beside their decoders in `block`; uploads (`store`).

pub(super) mod encoding;
pub(super) mod finished;
pub(super) mod index_encoder;
pub(super) mod options;
pub(super) mod postings_writer;
pub(super) mod sink;
pub(super) mod spool;
pub(super) mod varints;
#[cfg(any(test, feature = "testkit"))]
pub(super) mod version_1;
pub(super) mod writer;
