//! Alerting: evaluates each rule once per cluster, writes the agreed results and notifies Alertmanagers.
//!
//! *Terms:*
//! - *slot*: a time at which a rule group is evaluated.
//! - *step*: consecutive rules of a group that do not read each other's results.
//! - *decision*: the alerting group's log entry that commits the results of one step. Large results are sent ahead of
//!   it (`parts`).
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

pub mod backfill;
pub mod client;
pub mod codec;
pub mod command;
pub mod definition;
pub mod delta;
pub mod elections;
pub mod evaluation;
pub mod group_task;
pub mod log;
pub mod machine;
pub mod metrics;
pub mod notify;
pub mod owners;
pub mod parts;
pub mod relabel;
pub mod rule_files;
pub mod ruler;
pub mod state;
pub mod template_cache;
#[cfg(test)]
mod tests;
pub mod writer;

pub use client::Client;
pub use definition::{Definition, GroupKey, Origin};
pub use machine::{AlertingStateHandle, Machine};
pub use metrics::Metrics;
pub use ruler::Ruler;
pub use state::State;
