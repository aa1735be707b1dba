//! The alerting group: one Raft group for state that changes many times a second.
//!
//! It holds rule groups with their decided results and alerts, the elected replicas of HA pairs, failed writes, pushed
//! metrics, scrape jobs and external labels. `format.md` describes its entries and snapshots.
//!
//! *Flow:* `client` proposes a `command`. On every replica, `machine` lets `dispatch` apply it to the `state`, which
//! `snapshot` saves. `liveness` keeps the list of live nodes, from which `owners` derives who evaluates what.
//!
//! *Invariants:* applying depends on the entry and the state alone. Nothing here imports `alerting::ruler`.
//!
//! *Not here:* evaluating rules (`alerting::ruler`), the Alertmanager's part of the state (`alerting::alertmanager`).

pub(crate) mod alert;
mod arrangement;
pub(crate) mod arrivals;
pub mod client;
pub(crate) mod codec;
pub mod command;
pub(crate) mod defaults;
pub mod definition;
pub(crate) mod delta;
pub mod dispatch;
pub(crate) mod elected;
pub(crate) mod elections;
mod external_labels;
pub(crate) mod failed_writes;
pub(crate) mod failed_writes_client;
pub(crate) mod file_commands;
mod if_version;
pub(crate) mod inheritance;
mod late;
mod late_period;
pub(crate) mod level;
pub mod liveness;
pub mod log;
pub(crate) mod machine;
pub(crate) mod missed_slots;
pub(crate) mod open_alerts;
pub(crate) mod open_alerts_command;
pub mod owners;
pub(crate) mod parts;
pub(crate) mod pending_parts;
pub mod pushed;
pub(crate) mod pushed_command;
pub(crate) mod removed_rules;
mod rewind;
pub(crate) mod scrape_jobs;
pub(crate) mod sections;
pub(crate) mod sender;
pub(crate) mod served_tenants;
mod shard_outages;
pub mod snapshot;
mod standbys;
pub mod state;
mod succession;
#[cfg(test)]
mod tests;
