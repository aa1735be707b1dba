//! Alerting: evaluates each rule once per cluster, writes the agreed results and notifies Alertmanagers.
//!
//! *Terms:*
//! - *slot*: a time at which a rule group is evaluated.
//! - *step*: consecutive rules of a group that do not read each other's results.
//! - *decision*: the alerting group's log entry that commits the results of one step. Large results are split into
//!   several entries that precede the decision (`replicated::parts`).
//! - *owner*: the node that currently evaluates a rule group.
//!
//! *Flow:*
//! 1. The owner evaluates a step and proposes the results (`ruler`).
//! 2. The state machine accepts one decision per step (`replicated`).
//! 3. The current owner writes the decided samples to the shards (`ruler`) and sends alerts (`notify`), to external
//!    Alertmanagers or to the built-in one (`alertmanager`).
//!
//! *Invariants:* only decided results are written. Only they are sent, except by a node without a majority. Ownership
//! avoids duplicate work; correctness does not depend on it.
//!
//! *Not here:* rule semantics (`rules`), HTTP (`api`).

pub mod alertmanager;
pub(crate) mod delivery;
mod ha_head_start;
pub mod ha_tracker;
pub mod messages;
pub mod metrics;
pub mod notify;
pub mod replicated;
pub mod ruler;

pub use metrics::Metrics;
pub use replicated::client::Client;
pub use replicated::definition::{Definition, GroupKey, GroupOrigin};
pub use replicated::machine::{AlertingStateHandle, Machine};
pub use ruler::supervisor::Ruler;
