//! Alertmanager configuration, in the format of Prometheus' `alerting` section.
//!
//! *Invariants:* unknown fields are rejected. Secrets are never printed.
//!
//! *Not here:* sending (`alerting::notify`), the parts that other sections share (`http`, `discovery`, `relabel`).

use std::path::PathBuf;
use std::time::Duration;

use serde::Deserialize;

use crate::de::duration;
use crate::discovery::{SourceConfig, validate_addresses};
use crate::http::Expandable;
use crate::inline::{expand_discovery, expand_http, with_discovery};
pub(crate) use crate::relabel::Relabel;
use metrolith_model::TenantId;

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Alerting {
    /// Relabelling applied to alerts before they are sent to any Alertmanager.
    pub alert_relabel_configs: Vec<Relabel>,
    pub alertmanagers: Vec<Alertmanagers>,
}

with_discovery! {
    /// A set of Alertmanagers with the same connection settings.
    pub struct Alertmanagers {
        /// `http` or `https`.
        pub scheme: String = "http".into(),
        /// Prepended to `/api/v2/alerts`.
        pub path_prefix: String = "/".into(),
        /// Timeout of each request.
        #[serde(deserialize_with = "duration")]
        pub timeout: Duration = Duration::from_secs(10),
        /// Only `v2` is supported.
        pub api_version: String = "v2".into(),
        /// The tenants whose alerts go here. Empty means all tenants that no entry names.
        pub tenants: Vec<String>,
        /// Relabelling applied to Alertmanager targets; dropped targets receive no alerts.
        pub relabel_configs: Vec<Relabel>,
        /// Relabelling applied to alerts sent to this set.
        pub alert_relabel_configs: Vec<Relabel>,
    }
}

impl Alerting {
    /// The strings in which environment variables are expanded. Relabelling is excluded, because it uses the same
    /// syntax for capture groups.
    pub(crate) fn expandable_strings_mut(&mut self) -> Vec<&mut String> {
        self.alertmanagers.iter_mut().flat_map(|config| config.expandable().texts).collect()
    }

    /// All file paths in the Alertmanager settings.
    pub fn files_mut(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        self.alertmanagers.iter_mut().flat_map(|config| config.expandable().files)
    }

    /// Returns the first validation error, if any.
    pub fn validation_error(&self) -> Option<String> {
        let relabel_error = self.alert_relabel_configs.iter().find_map(Relabel::validation_error);
        relabel_error
            .map(|reason| format!("alert_relabel_configs: {reason}"))
            .or_else(|| self.alertmanagers.iter().find_map(Alertmanagers::validation_error))
    }
}

impl Alertmanagers {
    /// Whether the entry names any address, or a way to find some.
    pub fn has_targets(&self) -> bool {
        self.sources().iter().any(|source| match source {
            SourceConfig::Static(lists) => lists.iter().any(|list| !list.targets.is_empty()),
            SourceConfig::Dns(dns) => !dns.names.is_empty(),
            _ => true,
        })
    }

    fn expandable(&mut self) -> Expandable<'_> {
        let mut values = Expandable::default();
        values.texts.extend([&mut self.scheme, &mut self.path_prefix]);
        values.texts.extend(&mut self.tenants);
        expand_discovery!(self, values);
        expand_http!(self, values);
        values
    }

    fn validation_error(&self) -> Option<String> {
        if !["http", "https"].contains(&self.scheme.as_str()) {
            return Some(format!("scheme: expected http or https, got {:?}", self.scheme));
        }
        if self.api_version != "v2" {
            return Some(format!("api_version: only v2 is supported, got {:?}", self.api_version));
        }
        if let Some(reason) = self.tenants.iter().find_map(|name| TenantId::new(name).err()) {
            return Some(format!("tenants: {reason}"));
        }
        if let Err(reason) = self.http_config().validate() {
            return Some(reason);
        }
        let sources = self.sources().iter().try_for_each(SourceConfig::validate);
        if let Err(reason) = validate_addresses(&self.static_configs).and(sources) {
            return Some(reason);
        }
        self.relabel_configs.iter().chain(&self.alert_relabel_configs).find_map(Relabel::validation_error)
    }
}
