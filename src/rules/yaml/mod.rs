//! YAML parsing for rule files, with source positions and the error messages of Prometheus's YAML library.
//!
//! *Invariants:* aliases share their target instead of copying it, so they cannot inflate the parsed tree.
//!
//! *Not here:* the schemas (`rules::file`, `rules::unit_test`).

mod decode;
mod document;

pub(crate) use decode::{Fields, YamlDecoder};
pub(crate) use document::{YamlNode, YamlPosition, parse};
