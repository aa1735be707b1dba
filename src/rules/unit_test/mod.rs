//! Unit tests for rules, in the format of `promtool test rules`.
//!
//! *Invariants:* a test passes exactly when it passes in promtool.
//!
//! *Not here:* file access and printing (`cli::rules`).

mod cases;
mod report;
mod run;
#[cfg(test)]
mod tests;

pub use cases::read;
pub use run::{RunOptions, run};
