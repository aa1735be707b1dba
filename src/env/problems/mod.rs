//! What is wrong, as far as this node knows. Every module reports to one register, from which the log line, the
//! finding with its metric, and the built-in alert derive.
//!
//! *Terms:* a *finding* is the problems of one kind and node that have lasted, with what to do about them.
//!
//! *Not here:* periodic checks and the cluster's verdict (`health`), sending alerts (`alerting::notify`).

pub mod kinds;
mod problem;
mod register;
#[cfg(test)]
mod tests;

pub use problem::{DEFAULT_HOLD, MAINTENANCE_FACTOR, Problem, list};
pub use register::{Entry, Register, Source, TICK};
