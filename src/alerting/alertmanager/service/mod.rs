//! What the API and the ruler call: posting alerts, changing silences and configurations, and reading them.
//!
//! *Terms:* a node is *cut off* once a proposal or a read has found no majority for five seconds. It then *holds* posted
//! alerts in its *overlay*, and proposes them when it is back.
//!
//! *Invariants:* success means committed, except for alerts on a node that is cut off. With a majority, a read on any
//! node sees every acknowledged change; without one, it still answers.
//!
//! *Not here:* the effects of commands (`state`), notifications (`dispatch`), HTTP (`api`).

mod compiled;
mod configs;
mod expiry;
mod handle;
mod intake;
mod majority;
mod metrics;
mod objects;
mod overlay;
mod rates;
mod silences;

pub use compiled::Compiled;
pub use handle::Service;
pub use metrics::Metrics;
pub use objects::{Basis, Offer};
pub use silences::SilenceConflict;
