//! Which nodes authenticate to the others.
//!
//! A node with a secret or certificates says so in its version string, as in `0.4.0+level.15.auth.1`, which all releases
//! store unchanged.
//!
//! *Invariants:* a node of 0.3.0 or earlier counts as one without, whatever its settings.
//!
//! *Not here:* what follows from it (`node::trust`).

use super::cluster::Node;
use super::protocol;
use metrolith_config::{Config, GrpcTls};

const IDENTIFIER: &str = "auth";

/// Adds to the version that a node announces whether it authenticates.
pub fn with_credentials(version: String, config: &Config) -> String {
    let has_none = config.cluster_secret_file.is_empty() && config.grpc_tls == GrpcTls::default();
    if has_none { version } else { format!("{version}.{IDENTIFIER}.1") }
}

impl Node {
    pub fn authenticates(&self) -> bool {
        protocol::number_after(IDENTIFIER, &self.version) > 0
    }
}
