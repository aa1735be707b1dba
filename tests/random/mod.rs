//! Random queries and data, and the comparison of two evaluators' results.

pub mod answers;
pub mod data;
pub mod query;
