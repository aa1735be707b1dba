//! Runs reads within limits of concurrency, time and memory, and shares the node among tenants and users.
//!
//! *Flow:* `job` lists a read as `active`, waits for one of the `slots`, and runs it on the node's `cores` under a
//! `budget`, to which reads of blocks `charge` their memory. All three go by the `accounts` of its `origin`, which the
//! `scheduler` opens. A `batch` runs several queries as one job.
//!
//! *Not here:* what a job reads (`storage::source`), what it has cost (`query::stats`).

pub mod accounts;
pub mod active;
pub mod batch;
pub mod budget;
pub(crate) mod charge;
mod cores;
pub mod job;
pub mod origin;
pub mod scheduler;
pub(crate) mod slots;
pub(crate) mod small;
