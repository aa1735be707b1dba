//! Reports on what tenants store (`usage`, `statistics`, `metric_series`) and ask (`top`, `metric_use`, `slow`), and
//! what that costs (`tenant_load`, `daily_load`).
//!
//! *Not here:* limits (`query::jobs`), the node's own metrics (`query::metrics`).

pub mod daily_load;
pub(crate) mod metric_series;
pub mod metric_use;
pub mod reads;
pub mod reduction;
pub mod slow;
pub mod statistics;
mod tally;
pub mod tenant_load;
pub mod top;
pub mod usage;
