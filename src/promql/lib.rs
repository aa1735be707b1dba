//! Plans and evaluates PromQL.
//!
//! *Invariants:* it reads samples only through `promql::source::Source`.
//!
//! *Not here:* the syntax (`model`); heads, blocks, caches and other nodes (`query`).

pub mod promql;

use metrolith_model::{codec, error, model};
