//! Admission of writes: the node's capacity, tenants' rates and series limits, HA pairs, and label and time checks.

pub mod admit;
pub mod gate;
pub mod ha;
pub mod rates;
pub mod sender_clocks;
pub mod series_budget;
pub mod series_quota;
