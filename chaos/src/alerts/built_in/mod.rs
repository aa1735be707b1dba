//! The profile `alertmanager`: the built-in Alertmanager and three upstream ones get the same alerts, silences and faults.
//!
//! *Terms:*
//! - *system*: Metrolith, or the upstream Alertmanagers. Each has a webhook of its own.
//! - *host*: a network namespace with one member of each system.
//! - *outage*: a period in which a host is dead, paused or without a majority.
//!
//! *Invariants:* both systems have the same judge. Only Metrolith's findings decide the verdict.
//!
//! *Not here:* how soon rules fire (`super::judge`).

pub(super) mod faults;
mod judge;
mod profile;
mod run;
mod silences;

pub use profile::{NAME, NODES, Profile};
pub use run::run;
