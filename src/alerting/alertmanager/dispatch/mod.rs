//! Groups the stored alerts and notifies their receivers, once per cluster.
//!
//! *Terms:*
//! - *tick*: a time at which a group is due: after `group_wait`, then every `group_interval`.
//! - *flush*: the work of one tick. It reports the alerts as they were at the tick, however late it runs.
//! - *record*: a group's replicated part: its last flush and its notification log.
//! - *claim*: a flush that is decided but not finished. It stays with its node even if the group gets a new owner.
//! - *unconfirmed*: an alert that a claim lists as new to a receiver, until the sender records what happened. If the
//!   sender dies first, the receiver is owed both the page and the resolution.
//! - *alone*: without a majority for so long that the node notifies by itself.
//!
//! *Flow:*
//! 1. Every node routes the alerts that change into groups (`tenants`, `index`).
//! 2. At a tick (`timing`, `schedule`), the group's owner (`standing`) works out who must hear what (`plan`).
//! 3. It commits a claim, sends (`flush`, `lanes`), and commits the outcome (`recorder`).
//!
//! *Invariants:* ticks and plans follow from the replicated state, so any node can continue any group. A flush that
//! has nothing to send, and no resolved alert to drop, writes nothing.
//!
//! *Not here:* storing alerts and silences (`service`), the requests to receivers (`alertmanager::receivers`).

mod acknowledgements;
mod context;
mod dispatcher;
mod flush;
mod index;
mod lanes;
mod message;
mod metrics;
mod no_majority;
mod plan;
mod recorder;
mod schedule;
mod standing;
mod tenants;
mod test_notification;
mod timing;
mod view;

pub use context::Context;
pub use dispatcher::{Dispatcher, stay_withdrawn};
pub use metrics::Metrics;
pub use timing::record_of;
pub use view::View;
