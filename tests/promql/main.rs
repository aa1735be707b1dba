//! PromQL against Prometheus' scripts and the reference evaluator: in memory, through storage and across nodes.

#![allow(clippy::unwrap_used, reason = "test code, helpers included")]

mod conformance;
mod equivalence;
mod pieces;
mod random;
mod reads_anywhere;
mod reference;
mod scripts;
mod storage;
