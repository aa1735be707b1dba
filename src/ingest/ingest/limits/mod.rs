//! Admission of writes: the node's capacity, tenants' rates and series limits, HA pairs, and label and time checks.

#[doc(hidden)]
pub mod admit;
mod claims;
mod counter;
mod explosion;
#[doc(hidden)]
pub mod gate;
#[doc(hidden)]
pub mod group_quota;
#[doc(hidden)]
pub mod ha;
mod load;
mod moved_series;
pub(super) mod own_series;
mod push_window;
mod quota_queue;
#[doc(hidden)]
pub mod rates;
pub(crate) mod reserve;
#[doc(hidden)]
pub mod sender_clocks;
pub mod series_budget;
#[doc(hidden)]
pub mod series_quota;
pub(crate) mod tenant_label;
