//! The outcome of a failed attempt to send alerts.
//!
//! *Not here:* sending (`notify`), the replicated record of attempts (`log`).

pub enum DeliveryError {
    /// A permanent failure.
    Refused(String),
    /// A retry may succeed.
    Failed(String),
}
