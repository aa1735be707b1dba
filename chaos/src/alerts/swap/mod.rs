//! The profile `swap`: Metrolith takes the place of one Prometheus, while its twin only restarts.
//!
//! *Flow:*
//! 1. Both get the same days of history, and run until their pagers have the firing alerts.
//! 2. Both stop. One starts again, and Metrolith starts with the other's flags, file and directory.
//! 3. The import hangs at the oldest block until an alert that nobody sends has expired. One incident begins, one ends.
//! 4. The node is killed, and finishes the import after its restart.
//! 5. Prometheus starts on its old files, and `metrolith compare` checks the history against it.
//!
//! *Invariants:* both pagers hear the same of each alert, in the same order. Prometheus' files do not change.
//!
//! *Not here:* the days after (`super::twin`).

mod history;
mod run;

pub use run::{NAME, run};
