//! The profiles `twin` and `twin-short`: an ordinary day, on which Metrolith must be no worse than Prometheus.
//!
//! *Terms:*
//! - *side*: one node, three nodes, or the *twin*, which is Prometheus with Alertmanager.
//! - *interval*: the time between two scrapes, and between two evaluations. Plans and rules count in intervals.
//! - *allowance*: two scrapes and two evaluations, by which Metrolith may be later than the twin.
//! - *outage*: the observed time from the signal that stops a side until all its processes are ready again.
//!
//! *Invariants:* all sides have the same jobs, rules and routes, and get each event at the same moment.
//!
//! *Not here:* faults of networks and clocks (`super::paging`).

mod files;
mod judge;
mod plan;
mod remote_write;
mod rules;
mod run;
mod side;
mod world;

pub use plan::Profile;
pub use run::{NODES, has_tools, run};
