//! The series and the write requests that `metrolith load` generates.
//!
//! They are in this crate because it is optimised for speed, and that of the command line is not.
//!
//! *Invariants:* a node runs none of it.
//!
//! *Not here:* sending and verifying them (`cli::load`).

mod encode;
mod templates;
mod workload;

pub use encode::RequestEncoder;
pub use workload::Workload;
