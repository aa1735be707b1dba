//! The alert profiles: conditions begin and end under faults, and the alerts are judged where a person would get them.
//!
//! ```text
//! exporter → Prometheus → load balancer → three nodes → gateway → Alertmanager → webhook
//! ```
//!
//! *Terms:*
//! - *condition*: a series of the exporter. It *holds* while its value is 1.
//! - *episode*: faults that are in effect together. In episode N, condition N begins and condition N - 1 ends.
//! - *lag*: the time from a sample's timestamp to its acknowledgement.
//! - *slack*: the time that a profile adds to every bound.
//!
//! *Invariants:* faults last until the alerts have arrived or are overdue, so healing never helps an alert through.
//!
//! *Not here:* acknowledged samples (`crate::run`). `built_in`, `paging`, `swap` and `twin` have judges of their own.

pub mod built_in;
mod faults;
mod gateway;
mod groups;
mod judge;
mod observations;
pub mod paging;
mod profile;
mod receiver;
mod recorded;
mod run;
mod sender;
pub mod swap;
mod tool;
pub mod twin;

pub use profile::Profile;
pub use run::run;
pub use tool::Tool;

/// The address of the runner's own servers.
const HOST: &str = "127.0.0.1";
