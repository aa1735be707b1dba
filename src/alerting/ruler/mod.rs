//! The ruler: loads rule groups, evaluates those that this node owns, and writes their decided results.
//!
//! *Flow:*
//! 1. `rule_files` proposes this node's groups, and `supervisor` runs a `group_task` for each group that it owns.
//! 2. The task `waits` for a slot's samples, runs the `evaluation` and proposes the results.
//! 3. `writer` takes decided results to the shards, through the group's `write_queue`.
//!
//! *Invariants:* only decided results are written, except by `backfill`.
//!
//! *Not here:* deciding (`alerting::replicated`), sending alerts (`alerting::notify`).

pub(crate) mod awaited_history;
pub(crate) mod backfill;
pub(crate) mod carried_alerts;
pub(crate) mod evaluation;
pub(crate) mod for_state;
pub(crate) mod grace;
pub(crate) mod group_task;
pub(crate) mod pace;
pub(crate) mod posted;
pub(crate) mod prefetch;
pub(crate) mod queries;
pub(crate) mod rule_files;
pub(crate) mod rule_settings;
pub(crate) mod running_scrapes;
pub(crate) mod stale_markers;
pub(crate) mod supervisor;
pub(crate) mod template_cache;
pub(crate) mod waits;
pub(crate) mod write_queue;
pub(crate) mod writer;
