//! The profile `paging`: the whole chain from the scrape to the pager, beside two Prometheus servers with three
//! Alertmanagers.
//!
//! *Invariants:* both systems have the same targets, rules, routes and judge. Only clock steps spare upstream, because
//! libfaketime does not reach Go programs.
//!
//! *Not here:* the faults that the profile `alertmanager` has too (`super::built_in`).

mod judge;
mod run;
mod targets;

pub use run::{NAME, Profile, run};
