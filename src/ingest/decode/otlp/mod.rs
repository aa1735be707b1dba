//! Translates OpenTelemetry's metrics into series, as Prometheus does, and keeps their senders apart.
//!
//! *Terms:* a *resource* is a process or host, and a *scope* a library in it. A *point* is the value of a metric with
//! some *attributes* at one time. It becomes one sample, or several for a classic histogram or a summary.
//!
//! *Flow:*
//! 1. `json` transcodes a JSON request to protobuf.
//! 2. `translator` walks the message, which `messages` and `attributes` read in place.
//! 3. `names`, `sender` and `labels` name each point, and `rows` appends its series to the batch.
//! 4. `report` tells the sender which points were lost.
//!
//! *Invariants:* a float sample with string or integer attributes causes no allocation.
//!
//! *Not here:* adding up deltas, which the shards do (`model::delta`); HTTP and gRPC (`api::http`).

mod attributes;
mod json;
mod labels;
mod messages;
mod names;
mod native;
mod report;
mod request;
mod rows;
mod sender;
mod translator;

pub use report::PartialSuccess;
pub use request::decode_arbitrary;
pub use request::{Encoding, OtlpError, decode};
pub use translator::Options;

#[cfg(test)]
mod tests;
