//! The node's settings of the built-in Alertmanager.
//!
//! *Not here:* the limits of tenants (`settings`), the contents of `config_file` (`alertmanager::config`).

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use ipnet::IpNet;

use crate::section::section;
use crate::value::{ByteSize, LIST_SEPARATOR, SettingValue};

const HOUR: Duration = Duration::from_secs(3600);

section! {
    /// The built-in Alertmanager.
    pub struct Alertmanager {
        /// An `alertmanager.yml`, relative to the configuration file. It turns the Alertmanager on, and serves every
        /// tenant that has no configuration of its own. Give all nodes the same file.
        config_file: String = String::new();
        /// Turns the Alertmanager on without a `config_file`, for the configurations that tenants upload.
        enabled: bool = false;
        /// How long expired silences are kept, and resolved alerts that a receiver has not heard of yet.
        retention: Duration = 120 * HOUR, within Duration::from_secs(60), 24 * 365 * HOUR;
        /// Maximum size of the alerts of all tenants, which every node holds in memory; 0 is unlimited. A tenant may
        /// fill half of what the others leave, and always 128 KiB.
        max_total_alerts_bytes: ByteSize = ByteSize::mib(2048);
    }
}

impl Alertmanager {
    pub fn is_on(&self) -> bool {
        self.enabled || self.file().is_some()
    }

    pub fn file(&self) -> Option<&Path> {
        (!self.config_file.is_empty()).then(|| Path::new(&self.config_file))
    }
}

/// IP networks. A single address is a network of its own.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Networks(pub Vec<IpNet>);

impl SettingValue for Networks {
    fn set(&mut self, text: &str) -> Result<(), String> {
        let parse = |item: &str| {
            let network = item.parse().or_else(|_| item.parse::<IpAddr>().map(IpNet::from));
            network.map_err(|_| format!("expected an address or a network such as 10.0.0.0/8, got {item:?}"))
        };
        let items = text.split([',', LIST_SEPARATOR]).map(str::trim).filter(|item| !item.is_empty());
        self.0 = items.map(parse).collect::<Result<_, _>>()?;
        Ok(())
    }

    fn show(&self) -> String {
        self.0.iter().map(IpNet::to_string).collect::<Vec<_>>().join(",")
    }

    fn kind(&self) -> &'static str {
        "list of networks"
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;
    use metrolith_model::TenantId;

    #[test]
    fn the_file_is_relative_to_the_configuration_and_networks_are_lists() {
        let dir = tempfile::tempdir().unwrap();
        let text = "alertmanager: {config_file: am.yml}\n\
                    overrides: {a: {alertmanager_allowed_networks: [192.0.2.0/24, '::1']}}";
        std::fs::write(dir.path().join("m.yaml"), text).unwrap();
        let config = Config::load(Some(&dir.path().join("m.yaml")), &|_| None, &[]).unwrap().config;
        assert_eq!(config.alertmanager.file(), Some(&*dir.path().join("am.yml")));
        let networks = &config.limits_of(&TenantId::new("a").unwrap()).alertmanager_allowed_networks;
        assert_eq!(networks.show(), "192.0.2.0/24,::1/128");
        assert!(Networks::default().set("example.com").is_err());
    }
}
