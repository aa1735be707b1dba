//! YAML for rule files, in the dialect of Prometheus's Go library and with its positions and error messages.
//!
//! That library descends from libyaml. It accepts much that YAML 1.2 forbids, and rule files rely on it, so a parser
//! that follows the specification cannot read them. Harmless forms that only YAML 1.2 or JSON allow are accepted too.
//!
//! *Flow:* `cursor` reads characters, `scalar` and `scanner` make tokens of them, `parser` builds the trees of
//! `document`, and `decode` reads typed fields. `emit` writes YAML.
//!
//! *Invariants:* aliases share their target instead of copying it, so they cannot inflate the parsed tree.
//!
//! *Not here:* the schemas (`rules::file`, `rules::unit_test`).

mod cursor;
mod decode;
mod document;
mod emit;
mod parser;
mod scalar;
mod scanner;
#[cfg(test)]
mod tests;

pub(crate) use cursor::read_text;
pub(crate) use decode::{Fields, YamlDecoder};
pub(crate) use document::{YamlKind, YamlNode, YamlPosition};
pub(crate) use emit::to_yaml;
pub(crate) use parser::{Documents, parse};
