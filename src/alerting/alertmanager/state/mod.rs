//! The Alertmanager's share of the alerting group: configurations, alerts, silences and the records of groups.
//!
//! *Flow:* `handle` applies an entry (`commands`, with `alerts` and `groups`) to the state (`data`), and tells its
//! subscribers what changed (`feed`).
//!
//! *Invariants:* applying an entry reads no clock and no setting, and neither routes nor matches: the entry carries
//! times and limits. The state has its own lock, so rules never wait for its readers.
//!
//! *Not here:* proposing (`service`, `dispatch`).

mod alerts;
#[cfg(any(test, feature = "testkit"))]
pub mod arbitrary;
mod codec;
mod commands;
mod cow_map;
mod data;
mod feed;
mod groups;
mod handle;
mod snapshot;
#[cfg(test)]
pub(crate) mod tests;

pub(crate) use alerts::{Arrival, footprint, is_near};
pub(crate) use codec::{encode_alert, encode_object};
pub(crate) use commands::is_command;
pub use data::TenantState;
pub(crate) use data::{Objects, State, StoredConfig};
pub(crate) use feed::{Changes, Feed, TenantChanges};
pub(crate) use handle::StateHandle;
