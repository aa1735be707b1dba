//! Alertmanager's semantics: its configuration, routing, muting, templates, and the clients of its receivers.
//!
//! *Invariants:* fingerprints, group keys and deduplication keys equal upstream's byte for byte, so that incidents
//! which upstream opened close after a migration. The caller passes the time.
//!
//! *Not here:* replicated state and the tasks that notify (`alerting::alertmanager`), the HTTP API (`api`).

pub mod alert;
pub mod config;
pub mod dedup;
pub mod inhibit;
pub(crate) mod inhibit_rule;
pub(crate) mod intervals;
pub mod match_index;
pub mod matcher;
pub mod mute;
pub mod receivers;
pub mod route;
pub mod section;
pub mod silence;
pub mod template;
