//! Parses and runs PromQL test scripts (the `.test` files of Prometheus' `promqltest`).
//!
//! *Invariants:* each eval passes or fails independently; a parse error fails the entire script.
//!
//! *Not here:* the scripts (shared test data), which of them have to pass (`tests/promql/conformance.rs`).

pub mod compare;
pub(crate) mod nhcb;
pub(crate) mod parse;
pub mod run;

pub use run::{EvalOutcome, Storage, options, run_script, run_script_in_pieces, run_script_on, run_script_with};
