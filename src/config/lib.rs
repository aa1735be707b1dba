//! Reads and checks the settings, and sets up the process's own logs and metrics from them.
//!
//! *Invariants:* a setting has one definition, from which its key, flag, variable and documentation derive.
//!
//! *Not here:* rule files and `alertmanager.yml` (`notify`).

pub mod yaml;

pub mod ignored;

pub mod config;

pub mod telemetry;

use metrolith_model::{error, model, promql};
use metrolith_wire::memory;
