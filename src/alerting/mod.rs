//! Alerting: evaluates each rule once per cluster, writes the agreed results and notifies Alertmanagers.
//!
//! *Terms:*
//! - *slot*: a time at which a rule group is evaluated.
//! - *step*: consecutive rules of a group that do not read each other's results.
//! - *decision*: the alerting group's log entry that commits the results of one step. Large results are split into
//!   several entries that precede the decision (`parts`).
//! - *owner*: the node that currently evaluates a rule group.
//!
//! *Flow:*
//! 1. The owner evaluates a step (`evaluation`) and proposes the results (`client`).
//! 2. The state machine accepts one decision per step (`machine`, `state`).
//! 3. The current owner writes the decided samples to the shards (`writer`) and sends alerts (`notify`).
//!
//! Separate jobs evaluate recording rules over the time before they existed (`backfill`).
//!
//! *Invariants:* only decided results are written or sent. Ownership avoids duplicate work; correctness does not depend
//! on it.
//!
//! *Not here:* rule semantics (`rules`), HTTP (`api`).

pub(crate) mod alert;
pub(crate) mod alertmanager;
pub(crate) mod arrivals;
pub(crate) mod backfill;
pub(crate) mod client;
pub(crate) mod codec;
pub(crate) mod command;
pub(crate) mod defaults;
pub(crate) mod definition;
pub(crate) mod delivery;
pub(crate) mod delta;
pub(crate) mod dispatch;
pub(crate) mod elected;
pub(crate) mod elections;
pub(crate) mod evaluation;
pub(crate) mod failed_writes;
pub(crate) mod failed_writes_client;
pub(crate) mod file_commands;
pub(crate) mod for_state;
pub(crate) mod group_task;
pub(crate) mod ha_tracker;
pub(crate) mod inheritance;
pub(crate) mod level;
pub(crate) mod liveness;
pub(crate) mod log;
pub(crate) mod machine;
pub(crate) mod metrics;
pub(crate) mod missed_slots;
pub(crate) mod notify;
pub(crate) mod open_alerts;
pub(crate) mod open_alerts_command;
pub(crate) mod owners;
pub(crate) mod pace;
pub(crate) mod parts;
pub(crate) mod pending_parts;
pub(crate) mod pushed;
pub(crate) mod pushed_command;
pub(crate) mod queries;
pub(crate) mod removed_rules;
pub(crate) mod rule_files;
pub(crate) mod rule_settings;
pub(crate) mod ruler;
pub(crate) mod running_scrapes;
pub(crate) mod scrape_jobs;
pub(crate) mod sections;
pub(crate) mod sender;
pub(crate) mod served_tenants;
pub(crate) mod snapshot;
pub(crate) mod stale_markers;
pub(crate) mod state;
pub(crate) mod template_cache;
#[cfg(test)]
mod tests;
pub(crate) mod waits;
pub(crate) mod write_queue;
pub(crate) mod writer;

pub(crate) use client::Client;
pub(crate) use definition::{Definition, GroupKey, GroupOrigin};
pub(crate) use machine::{AlertingStateHandle, Machine};
pub(crate) use metrics::Metrics;
pub(crate) use ruler::Ruler;
