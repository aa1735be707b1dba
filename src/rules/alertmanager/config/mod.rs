//! An `alertmanager.yml` with its templates: read into a [`Source`], and compiled into a [`Config`], to which
//! AlertmanagerConfigs may add (`objects`).
//!
//! *Invariants:* compiling reads no file, so every node can compile a replicated source. A compiled configuration
//! never changes, and every receiver and time interval that its routes name exists.
//!
//! *Not here:* the settings of integrations (`receivers`), the node's settings (`metrolith_config::alertmanager`).

mod compiled;
mod objects;
mod receiver;
mod routing;
mod source;
#[cfg(test)]
mod tests;

pub use compiled::Config;
pub use objects::{Object, ObjectTrust, Rights};
pub use receiver::Receiver;
pub use source::Source;

pub use super::section::Trust;
