//! Admission of writes: the node's capacity, tenants' rates and series limits, HA pairs, and label and time checks.

pub mod admit;
mod claims;
mod counter;
#[cfg(test)]
mod default_budgets;
mod explosion;
pub mod gate;
pub mod group_quota;
pub mod ha;
mod load;
mod moved_series;
pub(crate) mod own_series;
mod push_window;
mod quota_queue;
pub mod rates;
pub(crate) mod reserve;
pub mod sender_clocks;
pub mod series_budget;
pub mod series_quota;
pub(crate) mod tenant_label;
