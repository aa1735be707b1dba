//! Service discovery settings, in the format of Prometheus' `static_configs` and `*_sd_configs`.
//!
//! *Not here:* finding targets (`discovery`).

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Deserialize;

use super::de::duration;

/// A fixed list of targets.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StaticConfig {
    /// Addresses in the form `host:port`.
    pub targets: Vec<String>,
    /// Target labels, available to relabelling.
    pub labels: BTreeMap<String, String>,
}

/// DNS-based discovery of targets.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DnsConfig {
    pub names: Vec<String>,
    #[serde(rename = "type")]
    pub kind: DnsKind,
    /// Port for A and AAAA records; SRV records carry their own.
    pub port: u16,
    #[serde(deserialize_with = "duration")]
    pub refresh_interval: Duration,
}

/// The DNS record type to query.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum DnsKind {
    Srv,
    A,
    Aaaa,
}

impl Default for DnsConfig {
    fn default() -> Self {
        Self { names: Vec::new(), kind: DnsKind::Srv, port: 0, refresh_interval: Duration::from_secs(30) }
    }
}

pub(super) fn validation_error(static_configs: &[StaticConfig], dns_configs: &[DnsConfig]) -> Option<String> {
    let is_address = |target: &&String| !target.contains('/') && !target.is_empty();
    if let Some(target) = static_configs.iter().flat_map(|config| &config.targets).find(|t| !is_address(t)) {
        return Some(format!("static_configs: {target:?} is not a valid host:port"));
    }
    for dns in dns_configs {
        if dns.kind != DnsKind::Srv && dns.port == 0 {
            let names = dns.names.join(", ");
            return Some(format!("dns_sd_configs of {names}: a port is required, only SRV records have one"));
        }
    }
    None
}
