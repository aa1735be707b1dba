//! Admission of writes: the node's capacity, tenants' rates and series limits, HA pairs, and label and time checks.

pub(crate) mod admit;
mod claims;
mod explosion;
pub(crate) mod gate;
pub(crate) mod group_quota;
pub(crate) mod ha;
mod load;
mod moved_series;
pub(super) mod own_series;
mod push_window;
mod quota_queue;
pub(crate) mod rates;
pub(crate) mod reserve;
pub(crate) mod sender_clocks;
pub mod series_budget;
pub(crate) mod series_quota;
pub(crate) mod tenant_label;
