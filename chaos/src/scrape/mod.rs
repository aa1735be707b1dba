//! The profile `scrape`: three nodes scrape targets and add up OTLP deltas, under faults.
//!
//! *Terms:* a *tick* is a time at which a target is due. Its ticks are one interval apart, whichever node scrapes it.
//!
//! *Invariants:* the targets always answer, and no series ends. So each stale marker is false.
//!
//! *Not here:* acknowledged remote writes (`crate::run`).

mod deltas;
mod judge;
mod run;
mod targets;

pub use run::{NAME, NODES, Profile, run};
