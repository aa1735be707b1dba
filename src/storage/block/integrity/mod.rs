//! Verifies the bytes of stored files, and reads a damaged copy again from the bucket.
//!
//! *Flow:* `stored` says how a file is verified: by its `checksums`, or by the hash in its block's name (`hashed`).
//! `verified` hands out ranges that it has read from the `copies` and checked.
//!
//! *Not here:* quarantining a damaged block (`compact`).

pub mod checksums;
pub(super) mod copies;
pub(super) mod hashed;
pub(super) mod stored;
pub(super) mod verified;
