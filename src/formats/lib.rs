//! The messages that travel: protobuf types, and the text and protobuf formats of scraped targets.
//!
//! *Invariants:* it converts bytes, and does no I/O.
//!
//! *Not here:* decoding write requests (`ingest::decode`), other systems' files (`transfer`).

pub mod exposition;
pub mod known;
pub mod proto;
