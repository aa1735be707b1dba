//! Reads and writes the formats of other systems: Prometheus' blocks and logs, and dumps of samples.
//!
//! *Invariants:* it converts bytes, and talks to no node.
//!
//! *Not here:* the commands `import` and `export` (`metrolith::cli`).

pub mod transfer;

use metrolith_model::{chunk, codec, model};
use metrolith_storage::block;
use metrolith_wire::{exposition, memory};
