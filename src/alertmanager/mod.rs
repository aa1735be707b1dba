//! Alertmanager's semantics: its configuration, routing, muting, templates, and the clients of its receivers.
//!
//! *Invariants:* fingerprints, group keys and deduplication keys equal upstream's byte for byte, so that incidents
//! which upstream opened close after a migration. The caller passes the time.
//!
//! *Not here:* replicated state and the tasks that notify (`alerting::alertmanager`), the HTTP API (`api`).

pub(crate) mod alert;
pub(crate) mod config;
pub(crate) mod dedup;
pub(crate) mod inhibit;
pub(crate) mod inhibit_rule;
pub(crate) mod intervals;
pub(crate) mod match_index;
pub(crate) mod matcher;
pub(crate) mod mute;
pub(crate) mod receivers;
pub(crate) mod route;
pub(crate) mod section;
pub(crate) mod silence;
pub(crate) mod template;
