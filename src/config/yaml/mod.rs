//! YAML for settings, rules and receivers, in the dialect of Prometheus's Go library.
//!
//! That library descends from libyaml. It accepts much that YAML 1.2 forbids, and real files rely on it, so a parser
//! that follows the specification cannot read them. Harmless forms that only YAML 1.2 or JSON allow are accepted too.
//!
//! *Flow:* `cursor` reads characters, `scalar` and `scanner` make tokens of them, `parser` builds the trees of
//! `document`, and `tree` walks them. `deserialize` reads settings through serde. `decode` reads rule files, with
//! promtool's error messages. `emit` writes YAML.
//!
//! *Invariants:* aliases share their target instead of copying it, so they cannot inflate the parsed tree.
//!
//! *Not here:* the schemas (`config`, `rules`, `alertmanager`).

mod cursor;
mod decode;
mod deserialize;
mod document;
mod emit;
mod error;
mod parser;
mod scalar;
mod scanner;
mod spaces;
#[cfg(test)]
mod tests;
mod tree;

pub use cursor::{Dialect, read_text};
pub use decode::{Fields, YamlDecoder};
pub use deserialize::{Use, from_node, from_node_with_uses};
pub(crate) use document::parse_whole;
pub use document::{YamlKind, YamlNode, YamlPosition};
pub use emit::to_yaml;
pub(crate) use error::Mismatch;
pub use parser::{Documents, parse};
pub(crate) use spaces::find_false_space;
pub use spaces::with_false_space;
pub use tree::{Entry, Node, parse_bounded};
