//! Random queries and data, and the comparison of two evaluators' results.

pub(crate) mod answers;
pub(crate) mod data;
pub(crate) mod joins;
pub(crate) mod query;
