//! The built-in Alertmanager: its state in the alerting group, and the tasks that notify.
//!
//! *Invariants:* `apply` neither routes nor matches, so replicas of different releases agree. A duplicate notification
//! is preferred to a missing one.
//!
//! *Not here:* routing, muting, templates and receivers (`metrolith_rules::alertmanager`), the HTTP API (`api`).

pub mod dispatch;
pub mod messages;
pub mod service;
pub mod state;
