//! Kernels of PromQL functions. They operate on slices and single values, independently of any query.
//!
//! *Invariants:* kernels are pure. Float kernels perform the same operations in the same order as Prometheus,
//! except for those in `hours`, which read hourly summaries, and those in `lanes`, for long windows.
//!
//! *Not here:* names and types (`signature`), evaluation over series (`exec`).

pub mod histogram_extended;
pub(crate) mod histogram_hours;
pub mod histogram_range;
pub mod hours;
pub mod kahan;
pub mod label;
mod lanes;
pub mod math;
pub mod over_time;
pub mod quantile;
pub mod rate;
pub mod regression;
pub(crate) mod sliding;
pub mod time;
pub mod window;
