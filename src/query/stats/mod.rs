//! Reports on what tenants store (`usage`, `statistics`, `metric_series`) and ask (`top`, `metric_use`, `slow`).
//!
//! *Not here:* limits (`query::jobs`), the node's own metrics (`query::metrics`).

pub(crate) mod metric_series;
pub mod metric_use;
pub mod reads;
pub mod reduction;
pub mod slow;
pub mod statistics;
pub mod top;
pub mod usage;
