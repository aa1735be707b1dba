//! Service discovery settings, in the format of Prometheus' `static_configs` and `*_sd_configs`.
//!
//! *Invariants:* neither `Debug` nor a validation error shows a secret.
//!
//! *Not here:* finding targets (`discovery`).

mod machines;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Deserializer};
use url::{Position, Url};

use crate::de::{duration, optional_path, or_default};
use crate::http::{Expandable, Secret, without_login};
use crate::inline::{expand_http, with_defaults, with_http_config};
pub use machines::{DockerConfig, Ec2Config};
pub use machines::{Filter, SwarmConfig, SwarmRole};
use metrolith_model::cold::CollectTree;

/// One source of targets.
#[derive(Debug, Clone, PartialEq)]
pub enum SourceConfig {
    Static(Vec<StaticConfig>),
    File(FileConfig),
    Http(Box<HttpSdConfig>),
    Dns(DnsConfig),
    Kubernetes(Box<KubernetesConfig>),
    Consul(Box<ConsulConfig>),
    Docker(Box<DockerConfig>),
    Ec2(Box<Ec2Config>),
    Swarm(Box<SwarmConfig>),
    Prometheus(Box<PrometheusSdConfig>),
}

/// A fixed list of targets. Files and HTTP discovery have the same format.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a group with targets and labels")]
pub struct StaticConfig {
    /// Addresses in the form `host:port`.
    #[serde(deserialize_with = "or_default")]
    pub targets: Vec<String>,
    /// Target labels, available to relabelling.
    #[serde(deserialize_with = "labels")]
    pub labels: BTreeMap<String, String>,
}

with_defaults! {
    /// Lists of targets in files.
    pub struct FileConfig {
        /// Patterns, with wildcards in the last element only.
        pub files: Vec<PathBuf>,
        /// How often files are read although they look unchanged.
        #[serde(deserialize_with = "duration")]
        pub refresh_interval: Duration = Duration::from_secs(300),
    }
}

with_http_config! {
    /// A list of targets at a URL.
    pub struct HttpSdConfig {
        pub url: Secret,
        /// Also the timeout of a request.
        #[serde(deserialize_with = "duration")]
        pub refresh_interval: Duration = Duration::from_secs(60),
    }
}

with_http_config! {
    /// The targets that a Prometheus has discovered for one of its jobs, and drops.
    pub struct PrometheusSdConfig {
        /// The URL below which `/api/v1` lies.
        pub url: Secret,
        pub job: String,
        /// Also the timeout of a request.
        #[serde(deserialize_with = "duration")]
        pub refresh_interval: Duration = Duration::from_secs(30),
    }
}

with_defaults! {
    /// DNS-based discovery of targets.
    pub struct DnsConfig {
        pub names: Vec<String>,
        #[serde(rename = "type")]
        pub kind: DnsKind = DnsKind::Srv,
        /// The port of the targets, except for SRV records, which carry their own.
        pub port: u16,
        #[serde(deserialize_with = "duration")]
        pub refresh_interval: Duration = Duration::from_secs(30),
    }
}

/// The DNS record type to query.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum DnsKind {
    #[serde(alias = "srv")]
    Srv,
    #[serde(alias = "a")]
    A,
    #[serde(alias = "aaaa")]
    Aaaa,
    #[serde(alias = "mx")]
    Mx,
    #[serde(alias = "ns")]
    Ns,
}

with_http_config! {
    /// The objects of a Kubernetes cluster: by default, of the one in which this process runs.
    pub struct KubernetesConfig {
        /// Required.
        pub role: Option<KubernetesRole>,
        pub api_server: Secret,
        #[serde(deserialize_with = "optional_path")]
        pub kubeconfig_file: Option<PathBuf>,
        pub namespaces: Namespaces,
        pub selectors: Vec<Selector>,
        pub attach_metadata: AttachMetadata,
        /// Picks its namespaces from watches of the whole cluster, which all such sources share.
        #[serde(skip)]
        pub watches_all: bool,
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KubernetesRole {
    Node,
    Pod,
    Service,
    Endpoints,
    EndpointSlice,
    Ingress,
}

/// None means all.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Namespaces {
    pub own_namespace: bool,
    pub names: Vec<String>,
}

/// Filters that the API server applies to the objects of one role.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Selector {
    pub role: KubernetesRole,
    #[serde(default)]
    pub label: String,
    #[serde(default)]
    pub field: String,
}

/// The related objects whose metadata a target gets.
#[derive(Debug, Clone, Copy, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AttachMetadata {
    pub node: bool,
    pub namespace: bool,
    pub deployment: bool,
    pub job: bool,
    pub cronjob: bool,
}

with_http_config! {
    /// The instances of services in Consul's catalog.
    pub struct ConsulConfig {
        /// `host:port`, or a URL.
        pub server: Secret = Secret("localhost:8500".into()),
        pub scheme: String = "http".into(),
        pub path_prefix: String,
        pub token: Secret,
        /// By default, that of the agent.
        pub datacenter: String,
        pub namespace: String,
        pub partition: String,
        /// The older form of `basic_auth`.
        pub username: String,
        pub password: Secret,
        /// Empty means all.
        pub services: Vec<String>,
        /// An instance must have all of them.
        pub tags: Vec<String>,
        pub tag_separator: String = ",".into(),
        #[serde(deserialize_with = "labels")]
        pub node_meta: BTreeMap<String, String>,
        /// An expression that selects services of the catalog.
        pub filter: String,
        /// An expression that selects instances.
        pub health_filter: String,
        pub allow_stale: bool = true,
        /// The least time between two queries for the same thing.
        #[serde(deserialize_with = "duration")]
        pub refresh_interval: Duration = Duration::from_secs(30),
    }
}

impl SourceConfig {
    pub fn mechanism(&self) -> &'static str {
        match self {
            Self::Static(_) => "static",
            Self::File(_) => "file",
            Self::Http(_) => "http",
            Self::Dns(_) => "dns",
            Self::Kubernetes(_) => "kubernetes",
            Self::Consul(_) => "consul",
            Self::Docker(_) => "docker",
            Self::Ec2(_) => "ec2",
            Self::Swarm(_) => "dockerswarm",
            Self::Prometheus(_) => "prometheus",
        }
    }

    /// The mechanism and whom it asks, without secrets and local paths. Sources that can share watches have the same.
    pub fn upstream(&self) -> String {
        let origin = |url: Result<Url, String>| url.map(|url| url.origin().ascii_serialization()).unwrap_or_default();
        let server = match self {
            Self::Static(_) | Self::File(_) => String::new(),
            Self::Http(config) => origin(config.url()),
            Self::Dns(config) => config.names.join(", "),
            Self::Kubernetes(config) => origin(config.api_url()),
            Self::Consul(config) => origin(config.url()),
            Self::Docker(config) => origin(config.daemon().map(|(url, _)| url)),
            Self::Ec2(config) => config.region.clone(),
            Self::Swarm(config) => origin(config.daemon().map(|(url, _)| url)),
            Self::Prometheus(config) => origin(config.targets_url()),
        };
        format!("{} {server}", self.mechanism()).trim_end().to_owned()
    }

    /// An error starts with the name of the list.
    pub fn validate(&self) -> Result<(), String> {
        let result = match self {
            Self::Static(_) => Ok(()),
            Self::File(config) => config.validate(),
            Self::Http(config) => config.url().and(config.http_config().validate_strictly()),
            Self::Dns(config) if config.kind != DnsKind::Srv && config.port == 0 => {
                let names = config.names.join(", ");
                return Err(format!("dns_sd_configs of {names}: a port is required, only SRV records have one"));
            }
            Self::Dns(_) => Ok(()),
            Self::Kubernetes(config) => config.validate(),
            Self::Consul(config) => config.validate(),
            Self::Docker(config) => config.validate(),
            Self::Ec2(config) => config.validate(),
            Self::Swarm(config) => config.validate(),
            Self::Prometheus(config) if config.job.is_empty() => Err("job is required".into()),
            Self::Prometheus(config) => config.targets_url().and(config.http_config().validate_strictly()),
        };
        result.map_err(|reason| format!("{}_sd_configs: {reason}", self.mechanism()))
    }
}

impl FileConfig {
    fn validate(&self) -> Result<(), String> {
        if self.files.is_empty() {
            return Err("files is required".into());
        }
        for file in &self.files {
            let name = file.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
            if ![".json", ".yml", ".yaml"].iter().any(|ending| name.ends_with(ending)) {
                return Err(format!("{file:?} must end with .json, .yml or .yaml"));
            }
            if file.parent().is_some_and(|directory| directory.to_string_lossy().contains('*')) {
                return Err(format!("{file:?} may have a * only in its last element"));
            }
            glob::Pattern::new(&name).map_err(|e| format!("{file:?} is not a valid pattern: {}", e.msg))?;
        }
        Ok(())
    }
}

impl HttpSdConfig {
    pub(crate) fn url(&self) -> Result<Url, String> {
        http_url(&self.url.0).ok_or_else(|| "url: expected a URL such as https://example.com/targets".into())
    }

    /// The URL as it was written, unless it has a login.
    pub fn shown_url(&self) -> String {
        let with_login = self.url().ok().filter(|url| url.authority().contains('@'));
        with_login
            .map_or_else(|| self.url.0.clone(), |url| format!("{}://{}", url.scheme(), &url[Position::BeforeHost..]))
    }
}

impl PrometheusSdConfig {
    pub fn targets_url(&self) -> Result<Url, String> {
        let mut url = http_url(&self.url.0).ok_or("url: expected a URL such as http://prometheus:9090")?;
        url.set_path(&format!("{}/api/v1/targets", url.path().trim_end_matches('/')));
        url.query_pairs_mut().append_pair("scrapePool", &self.job);
        Ok(url)
    }
}

impl KubernetesConfig {
    pub fn role(&self) -> Result<KubernetesRole, String> {
        self.role.ok_or_else(|| "role is required: node, pod, service, endpoints, endpointslice or ingress".into())
    }

    /// Without a scheme, `api_server` uses TLS if there are settings for it, as in Kubernetes' own client.
    pub fn api_url(&self) -> Result<Url, String> {
        let scheme = if self.tls_config == Default::default() { "http" } else { "https" };
        server_url(scheme, &self.api_server.0)
            .ok_or_else(|| "api_server: expected a URL such as https://k8s:6443".into())
    }

    fn validate(&self) -> Result<(), String> {
        let role = self.role()?;
        let has_server = !self.api_server.0.is_empty();
        if has_server && self.kubeconfig_file.is_some() {
            return Err("at most one of api_server and kubeconfig_file may be set".into());
        }
        if self.namespaces.own_namespace && (has_server || self.kubeconfig_file.is_some()) {
            return Err("own_namespace works only inside the cluster, without api_server and kubeconfig_file".into());
        }
        if has_server {
            self.api_url().and(self.http_config().validate_strictly())?;
        } else if self.http_config() != Self::default().http_config() {
            return Err("HTTP client settings need api_server; those for the targets belong one level up".into());
        }
        let name = |role: KubernetesRole| format!("{role:?}").to_lowercase();
        for (at, selector) in self.selectors.iter().enumerate() {
            if !role.reads(selector.role) {
                return Err(format!("selectors: the role {} takes none for {}", name(role), name(selector.role)));
            }
            if self.selectors[..at].iter().any(|earlier| earlier.role == selector.role) {
                return Err(format!("selectors: there are two for {}; join them with a comma", name(selector.role)));
            }
        }
        Ok(())
    }
}

impl KubernetesRole {
    /// Whether targets of this role take labels from objects of the other.
    fn reads(self, other: Self) -> bool {
        self == other
            || matches!(
                (self, other),
                (Self::Pod, Self::Node) | (Self::Endpoints | Self::EndpointSlice, Self::Pod | Self::Service)
            )
    }
}

impl ConsulConfig {
    /// The URL below which `/v1` lies.
    pub fn url(&self) -> Result<Url, String> {
        let url = server_url(&self.scheme, &self.server.0);
        let mut url = url.ok_or("server: expected host:port, and the scheme http or https")?;
        if !self.path_prefix.is_empty() {
            url.set_path(&self.path_prefix);
        }
        Ok(url)
    }

    pub fn has_login(&self) -> bool {
        !self.username.is_empty() || !self.password.0.is_empty()
    }

    fn validate(&self) -> Result<(), String> {
        if self.has_login() && self.basic_auth.is_some() {
            return Err("at most one of username with password, and basic_auth may be set".into());
        }
        if !self.token.0.is_empty() && (self.authorization.is_some() || self.oauth2.is_some()) {
            return Err("at most one of token, authorization and oauth2 may be set".into());
        }
        self.url().and(self.http_config().validate_strictly())
    }
}

impl<'a> Expandable<'a> {
    pub(crate) fn static_list(&mut self, list: &'a mut StaticConfig) {
        self.texts.extend(list.targets.iter_mut().chain(list.labels.values_mut()));
    }

    pub(crate) fn http_sd(&mut self, config: &'a mut HttpSdConfig) {
        self.texts.push(&mut config.url.0);
        expand_http!(config, self);
    }

    pub(crate) fn prometheus_sd(&mut self, config: &'a mut PrometheusSdConfig) {
        self.texts.extend([&mut config.url.0, &mut config.job]);
        expand_http!(config, self);
    }

    pub(crate) fn kubernetes(&mut self, config: &'a mut KubernetesConfig) {
        self.text_or_file(&mut config.api_server.0, &mut config.kubeconfig_file);
        self.texts.extend(&mut config.namespaces.names);
        self.texts.extend(config.selectors.iter_mut().flat_map(|selector| [&mut selector.label, &mut selector.field]));
        expand_http!(config, self);
    }

    pub(crate) fn consul(&mut self, config: &'a mut ConsulConfig) {
        self.secrets([&mut config.server, &mut config.token, &mut config.password]);
        self.texts.extend([&mut config.scheme, &mut config.path_prefix, &mut config.username, &mut config.filter]);
        self.texts.extend([&mut config.datacenter, &mut config.namespace, &mut config.partition]);
        self.texts.push(&mut config.health_filter);
        self.texts.extend(config.services.iter_mut().chain(&mut config.tags).chain(config.node_meta.values_mut()));
        expand_http!(config, self);
    }
}

/// Catches a URL in place of an address.
pub(crate) fn validate_addresses(lists: &[StaticConfig]) -> Result<(), String> {
    match lists.iter().flat_map(|list| &list.targets).find(|target| target.contains('/') || target.is_empty()) {
        Some(target) => {
            let advice = http_url(target).map(|url| {
                let (host, port) = (url.host_str().unwrap_or_default(), url.port_or_known_default().unwrap_or(80));
                format!(": write \"{host}:{port}\", and set scheme and the path (metrics_path) beside static_configs")
            });
            Err(format!(
                "static_configs: {:?} is not a valid host:port{}",
                without_login(target),
                advice.unwrap_or_default()
            ))
        }
        None => Ok(()),
    }
}

pub(crate) fn http_url(text: &str) -> Option<Url> {
    Url::parse(text).ok().filter(|url| ["http", "https"].contains(&url.scheme()))
}

fn server_url(default_scheme: &str, server: &str) -> Option<Url> {
    if server.contains("://") { http_url(server) } else { http_url(&format!("{default_scheme}://{server}")) }
}

/// Reads a missing value as the empty string.
fn labels<'de, D: Deserializer<'de>>(de: D) -> Result<BTreeMap<String, String>, D::Error> {
    let labels: BTreeMap<String, Option<String>> = or_default(de)?;
    Ok(labels.into_iter().map(|(name, value)| (name, value.unwrap_or_default())).collect_tree())
}
