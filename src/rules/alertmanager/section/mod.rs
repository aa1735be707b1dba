//! Reads the settings of an `alertmanager.yml` strictly.
//!
//! *Invariants:*
//! - Every error names its line, and none quotes a value that may be a secret.
//! - A key that no reader asks for is an error.
//! - Every path and proxy passes the checks of the configuration's [`Trust`].
//!
//! *Not here:* YAML's syntax (`yaml`), what the settings mean (`config`, `receivers`).

mod http;
mod mapping;
mod reading;
mod trust;

pub use mapping::to_json;
pub(crate) use mapping::{SecretSource, Section, read};
pub use trust::Trust;
