//! Runs reads within limits of concurrency, time and memory.
//!
//! *Flow:* `job` lists a read as `active`, waits for one of the `permits`, and runs it under a `budget`, to which
//! reads of blocks `charge` their memory. A `batch` runs several queries as one job.
//!
//! *Not here:* what a job reads (`storage::source`), what it has cost (`query::stats`).

pub mod active;
pub mod batch;
pub mod budget;
pub(crate) mod charge;
pub mod job;
pub(crate) mod permits;
pub(crate) mod small;
