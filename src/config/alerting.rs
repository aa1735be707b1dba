//! Alertmanager configuration, in the format of Prometheus' `alerting` section.
//!
//! *Invariants:* unknown fields, and fields that would have no effect, are rejected. Secrets are never printed.
//!
//! *Not here:* sending (`alerting::notify`), applying relabelling (`relabel`).

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use serde::Deserialize;

use super::de::duration;
pub(crate) use super::discovery::{DnsConfig, StaticConfig};
pub(crate) use super::relabel::Relabel;

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Alerting {
    /// Relabelling applied to alerts before they are sent to any Alertmanager.
    pub alert_relabel_configs: Vec<Relabel>,
    pub alertmanagers: Vec<Alertmanagers>,
}

/// A set of Alertmanagers with the same connection settings.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Alertmanagers {
    /// `http` or `https`.
    pub scheme: String,
    /// Prepended to `/api/v2/alerts`.
    pub path_prefix: String,
    /// Timeout of each request.
    #[serde(deserialize_with = "duration")]
    pub timeout: Duration,
    /// Only `v2` is supported.
    pub api_version: String,
    pub follow_redirects: bool,
    /// Whether HTTP/2 is offered.
    pub enable_http2: bool,
    pub static_configs: Vec<StaticConfig>,
    /// DNS names that are resolved periodically.
    pub dns_sd_configs: Vec<DnsConfig>,
    pub basic_auth: Option<BasicAuth>,
    /// A bearer token or other `Authorization` header.
    pub authorization: Option<Authorization>,
    pub tls_config: TlsConfig,
    /// Relabelling applied to Alertmanager targets; dropped targets receive no alerts.
    pub relabel_configs: Vec<Relabel>,
    /// Relabelling applied to alerts sent to this set.
    pub alert_relabel_configs: Vec<Relabel>,
}

impl Default for Alertmanagers {
    fn default() -> Self {
        Self {
            scheme: "http".into(),
            path_prefix: "/".into(),
            timeout: Duration::from_secs(10),
            api_version: "v2".into(),
            follow_redirects: true,
            enable_http2: true,
            static_configs: Vec::new(),
            dns_sd_configs: Vec::new(),
            basic_auth: None,
            authorization: None,
            tls_config: TlsConfig::default(),
            relabel_configs: Vec::new(),
            alert_relabel_configs: Vec::new(),
        }
    }
}

impl Alerting {
    /// The strings in which environment variables are expanded. Relabelling is excluded, because it uses the same
    /// syntax for capture groups.
    pub(super) fn expandable_strings_mut(&mut self) -> Vec<&mut String> {
        let mut texts = Vec::new();
        for config in &mut self.alertmanagers {
            texts.extend([&mut config.scheme, &mut config.path_prefix]);
            for static_config in &mut config.static_configs {
                texts.extend(static_config.targets.iter_mut().chain(static_config.labels.values_mut()));
            }
            texts.extend(config.dns_sd_configs.iter_mut().flat_map(|dns| &mut dns.names));
            texts.extend(config.basic_auth.iter_mut().flat_map(|basic| [&mut basic.username, &mut basic.password.0]));
            texts.extend(config.authorization.iter_mut().flat_map(|auth| [&mut auth.kind, &mut auth.credentials.0]));
        }
        texts
    }

    /// All file paths in the Alertmanager settings.
    pub fn files_mut(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        self.alertmanagers.iter_mut().flat_map(|config| {
            let TlsConfig { ca_file, cert_file, key_file, .. } = &mut config.tls_config;
            let password = config.basic_auth.as_mut().and_then(|basic| basic.password_file.as_mut());
            let credentials = config.authorization.as_mut().and_then(|auth| auth.credentials_file.as_mut());
            [ca_file.as_mut(), cert_file.as_mut(), key_file.as_mut(), password, credentials].into_iter().flatten()
        })
    }
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BasicAuth {
    pub username: String,
    pub password: Secret,
    /// File with the password, read before each request.
    pub password_file: Option<PathBuf>,
}

/// The value of the `Authorization` header.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Authorization {
    /// The scheme, such as `Bearer`.
    #[serde(rename = "type")]
    pub kind: String,
    pub credentials: Secret,
    /// File with the credentials, read before each request.
    pub credentials_file: Option<PathBuf>,
}

impl Default for Authorization {
    fn default() -> Self {
        Self { kind: "Bearer".into(), credentials: Secret::default(), credentials_file: None }
    }
}

/// A string that is redacted in debug output.
#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(transparent)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<secret>")
    }
}

/// TLS settings for connections to Alertmanagers.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TlsConfig {
    /// PEM file with the CAs to trust instead of the system's.
    pub ca_file: Option<PathBuf>,
    /// PEM file with the client certificate.
    pub cert_file: Option<PathBuf>,
    /// PEM file with the client's private key.
    pub key_file: Option<PathBuf>,
    /// Disables verification of the server certificate.
    pub insecure_skip_verify: bool,
}

impl Alerting {
    /// Returns the first validation error, if any.
    pub fn validation_error(&self) -> Option<String> {
        let relabel_error = self.alert_relabel_configs.iter().find_map(Relabel::validation_error);
        relabel_error
            .map(|reason| format!("alert_relabel_configs: {reason}"))
            .or_else(|| self.alertmanagers.iter().find_map(Alertmanagers::validation_error))
    }
}

impl Alertmanagers {
    fn validation_error(&self) -> Option<String> {
        if !["http", "https"].contains(&self.scheme.as_str()) {
            return Some(format!("scheme: expected http or https, got {:?}", self.scheme));
        }
        if self.api_version != "v2" {
            return Some(format!("api_version: only v2 is supported, got {:?}", self.api_version));
        }
        if self.basic_auth.is_some() && self.authorization.is_some() {
            return Some("at most one of basic_auth and authorization may be set".into());
        }
        if let Some(reason) = super::discovery::validation_error(&self.static_configs, &self.dns_sd_configs) {
            return Some(reason);
        }
        self.relabel_configs.iter().chain(&self.alert_relabel_configs).find_map(Relabel::validation_error)
    }
}
