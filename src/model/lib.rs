//! The data that all other crates pass around: labels, samples, histograms, chunks, errors and the syntax of PromQL.
//!
//! *Invariants:* no I/O, no clock and no async code.
//!
//! *Not here:* evaluating queries (`promql`), wire formats (`wire`).

pub mod error;

pub mod codec;

pub mod model;

pub mod promql;

pub mod chunk;
