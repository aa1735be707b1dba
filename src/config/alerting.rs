//! Alertmanager configuration, in the format of Prometheus' `alerting` section.
//!
//! *Invariants:* unknown fields, and fields that would have no effect, are rejected. Secrets are never printed.
//!
//! *Not here:* sending (`alerting::notify`), applying relabelling (`alerting::relabel`).

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use serde::de::IntoDeserializer;
use serde::{Deserialize, Deserializer};

use super::value::SettingValue;
use crate::model::regexp::Pattern;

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

/// One relabelling rule, as in Prometheus' `relabel_config`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Relabel {
    /// Labels whose values are joined to form the source value.
    pub source_labels: Vec<String>,
    /// Separator between the joined values.
    pub separator: String,
    /// Pattern that must match the entire source value.
    pub regex: String,
    /// The label that is set.
    pub target_label: String,
    /// The value written to the target label.
    pub replacement: String,
    /// Modulus of the `hashmod` action.
    pub modulus: u64,
    #[serde(deserialize_with = "action")]
    pub action: RelabelAction,
}

impl Default for Relabel {
    fn default() -> Self {
        Self {
            source_labels: Vec::new(),
            separator: ";".into(),
            regex: "(.*)".into(),
            target_label: String::new(),
            replacement: "$1".into(),
            modulus: 0,
            action: RelabelAction::Replace,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RelabelAction {
    /// Sets the target label to the replacement.
    Replace,
    /// Drops label sets that do not match.
    Keep,
    /// Drops label sets that match.
    Drop,
    /// Drops label sets whose target label differs from the source value.
    KeepEqual,
    /// Drops label sets whose target label equals the source value.
    DropEqual,
    /// Copies labels whose names match.
    LabelMap,
    /// Removes labels whose names match.
    LabelDrop,
    /// Removes labels whose names do not match.
    LabelKeep,
    /// Sets the target label to the source value in lower case.
    Lowercase,
    /// Sets the target label to the source value in upper case.
    Uppercase,
    /// Sets the target label to the hash of the source value, modulo `modulus`.
    HashMod,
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
        let is_address = |target: &&String| !target.contains('/') && !target.is_empty();
        if let Some(target) = self.static_configs.iter().flat_map(|config| &config.targets).find(|t| !is_address(t)) {
            return Some(format!("static_configs: {target:?} is not a valid host:port"));
        }
        for dns in &self.dns_sd_configs {
            if dns.kind != DnsKind::Srv && dns.port == 0 {
                let names = dns.names.join(", ");
                return Some(format!("dns_sd_configs of {names}: a port is required, only SRV records have one"));
            }
        }
        self.relabel_configs.iter().chain(&self.alert_relabel_configs).find_map(Relabel::validation_error)
    }
}

impl Relabel {
    fn validation_error(&self) -> Option<String> {
        let needs_target_label = matches!(
            self.action,
            RelabelAction::Replace
                | RelabelAction::KeepEqual
                | RelabelAction::DropEqual
                | RelabelAction::Lowercase
                | RelabelAction::Uppercase
                | RelabelAction::HashMod
        );
        if needs_target_label && self.target_label.is_empty() {
            return Some(format!("relabel configuration for {:?} action requires 'target_label' value", self.action));
        }
        if self.action == RelabelAction::HashMod && self.modulus == 0 {
            return Some("relabel configuration for hashmod requires non-zero modulus".into());
        }
        Pattern::new(&self.regex).err().map(|e| format!("regex: {e}"))
    }
}

/// Parses an action case-insensitively, as Prometheus does.
fn action<'de, D: Deserializer<'de>>(de: D) -> Result<RelabelAction, D::Error> {
    RelabelAction::deserialize(String::deserialize(de)?.to_lowercase().into_deserializer())
}

fn duration<'de, D: Deserializer<'de>>(de: D) -> Result<Duration, D::Error> {
    let mut duration = Duration::ZERO;
    duration.set(&String::deserialize(de)?).map_err(serde::de::Error::custom)?;
    Ok(duration)
}
