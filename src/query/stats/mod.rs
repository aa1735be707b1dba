//! Reports on what tenants store (`usage`, `statistics`, `metric_series`) and ask (`top`, `last_queried`, `slow`).
//!
//! *Not here:* limits (`query::jobs`), the node's own metrics (`query::metrics`).

pub(crate) mod last_queried;
pub(crate) mod metric_series;
pub mod slow;
#[doc(hidden)]
pub mod statistics;
pub(crate) mod top;
pub(crate) mod usage;
