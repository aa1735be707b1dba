//! Alertmanager configuration, in the format of Prometheus' `alerting` section.
//!
//! *Invariants:* unknown fields are rejected. Secrets are never printed.
//!
//! *Not here:* sending (`alerting::notify`), the parts that other sections share (`http`, `discovery`, `relabel`).

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use serde::Deserialize;

use super::de::{duration, optional_path};
pub(crate) use super::discovery::{DnsConfig, StaticConfig};
use super::http::{Authorization, BasicAuth, Expandable, Header, HttpConfig, OAuth2, ProxyConfig, Secret, TlsConfig};
pub(crate) use super::relabel::Relabel;
use crate::model::TenantId;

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
    /// The tenants whose alerts go here. Empty means all tenants that no entry names.
    pub tenants: Vec<String>,
    pub follow_redirects: bool,
    /// Whether HTTP/2 is offered.
    pub enable_http2: bool,
    pub static_configs: Vec<StaticConfig>,
    /// DNS names that are resolved periodically.
    pub dns_sd_configs: Vec<DnsConfig>,
    pub basic_auth: Option<BasicAuth>,
    /// A bearer token or other `Authorization` header.
    pub authorization: Option<Authorization>,
    pub bearer_token: Secret,
    #[serde(deserialize_with = "optional_path")]
    pub bearer_token_file: Option<PathBuf>,
    pub oauth2: Option<OAuth2>,
    pub http_headers: BTreeMap<String, Header>,
    pub tls_config: TlsConfig,
    pub proxy_url: Secret,
    pub no_proxy: String,
    pub proxy_from_environment: bool,
    pub proxy_connect_header: BTreeMap<String, Vec<Secret>>,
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
            tenants: Vec::new(),
            follow_redirects: true,
            enable_http2: true,
            static_configs: Vec::new(),
            dns_sd_configs: Vec::new(),
            basic_auth: None,
            authorization: None,
            bearer_token: Secret::default(),
            bearer_token_file: None,
            oauth2: None,
            http_headers: BTreeMap::new(),
            tls_config: TlsConfig::default(),
            proxy_url: Secret::default(),
            no_proxy: String::new(),
            proxy_from_environment: false,
            proxy_connect_header: BTreeMap::new(),
            relabel_configs: Vec::new(),
            alert_relabel_configs: Vec::new(),
        }
    }
}

impl Alerting {
    /// The strings in which environment variables are expanded. Relabelling is excluded, because it uses the same
    /// syntax for capture groups.
    pub(super) fn expandable_strings_mut(&mut self) -> Vec<&mut String> {
        self.alertmanagers.iter_mut().flat_map(|config| config.expandable().texts).collect()
    }

    /// All file paths in the Alertmanager settings.
    pub fn files_mut(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        self.alertmanagers.iter_mut().flat_map(|config| config.expandable().files)
    }

    pub(super) fn warnings(&self) -> impl Iterator<Item = String> {
        let warnings = self.alertmanagers.iter().flat_map(|config| config.http_config().warnings());
        warnings.map(|warning| format!("alerting: {warning}"))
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
    /// Whether the entry names any address or DNS name.
    pub(crate) fn has_targets(&self) -> bool {
        self.static_configs.iter().any(|list| !list.targets.is_empty())
            || self.dns_sd_configs.iter().any(|dns| !dns.names.is_empty())
    }

    pub(crate) fn http_config(&self) -> HttpConfig {
        HttpConfig {
            basic_auth: self.basic_auth.clone(),
            authorization: self.authorization.clone(),
            bearer_token: self.bearer_token.clone(),
            bearer_token_file: self.bearer_token_file.clone(),
            oauth2: self.oauth2.clone(),
            http_headers: self.http_headers.clone(),
            tls_config: self.tls_config.clone(),
            proxy: ProxyConfig {
                url: self.proxy_url.clone(),
                no_proxy: self.no_proxy.clone(),
                from_environment: self.proxy_from_environment,
                connect_header: self.proxy_connect_header.clone(),
            },
            follow_redirects: self.follow_redirects,
            enable_http2: self.enable_http2,
        }
    }

    fn expandable(&mut self) -> Expandable<'_> {
        let mut values = Expandable::default();
        values.texts.extend([&mut self.scheme, &mut self.path_prefix, &mut self.proxy_url.0, &mut self.no_proxy]);
        for static_config in &mut self.static_configs {
            values.texts.extend(static_config.targets.iter_mut().chain(static_config.labels.values_mut()));
        }
        values.texts.extend(self.dns_sd_configs.iter_mut().flat_map(|dns| &mut dns.names));
        values.texts.extend(&mut self.tenants);
        values.tls(&mut self.tls_config);
        self.basic_auth.iter_mut().for_each(|basic| values.basic_auth(basic));
        self.authorization.iter_mut().for_each(|auth| values.authorization(auth));
        self.oauth2.iter_mut().for_each(|oauth2| values.oauth2(oauth2));
        self.http_headers.values_mut().for_each(|header| values.header(header));
        values.text_or_file(&mut self.bearer_token.0, &mut self.bearer_token_file);
        values.secrets(self.proxy_connect_header.values_mut().flatten());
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
        if let Some(reason) = super::discovery::validation_error(&self.static_configs, &self.dns_sd_configs) {
            return Some(reason);
        }
        self.relabel_configs.iter().chain(&self.alert_relabel_configs).find_map(Relabel::validation_error)
    }
}
