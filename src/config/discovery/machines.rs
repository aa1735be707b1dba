//! The settings for discovering Docker's containers, a Swarm's tasks and EC2's instances.
//!
//! *Invariants:* `Debug` shows no secret.
//!
//! *Not here:* the requests (`discovery::docker`, `discovery::swarm`, `discovery::ec2`).

use std::path::PathBuf;
use std::time::Duration;

use serde::Deserialize;
use url::Url;

use super::{http_url, server_url};
use crate::aws::AwsLogin;
use crate::de::{duration, or_default};
use crate::http::{Expandable, Secret, TlsConfig};
use crate::inline::{expand_http, with_http_config};

/// A condition that the server applies. One of the values must match.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Filter {
    pub name: String,
    #[serde(default, deserialize_with = "or_default")]
    pub values: Vec<String>,
}

with_http_config! {
    /// The running containers of one Docker daemon.
    pub struct DockerConfig {
        /// `unix:///var/run/docker.sock`, or a URL with the scheme `tcp`, `http` or `https`.
        pub host: Secret,
        /// The port of a container that exposes none.
        pub port: u16 = 80,
        pub filters: Vec<Filter>,
        /// The address of a container in the host's network.
        pub host_networking_host: String = "localhost".into(),
        /// Whether a container in several networks has targets only in the first by name.
        pub match_first_network: bool = true,
        #[serde(deserialize_with = "duration")]
        pub refresh_interval: Duration = Duration::from_secs(60),
    }
}

with_http_config! {
    /// The nodes, services or tasks of a Docker Swarm.
    pub struct SwarmConfig {
        /// The daemon of a manager, as in [`DockerConfig`].
        pub host: Secret,
        /// Required.
        pub role: Option<SwarmRole>,
        /// The port of a node, and of a service or task that publishes none.
        pub port: u16 = 80,
        pub filters: Vec<Filter>,
        #[serde(deserialize_with = "duration")]
        pub refresh_interval: Duration = Duration::from_secs(60),
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SwarmRole {
    Nodes,
    Services,
    Tasks,
}

with_http_config! {
    /// The EC2 instances of one region.
    pub struct Ec2Config {
        /// By default, that of the environment or of this instance.
        pub region: String,
        pub endpoint: Secret,
        pub access_key: String,
        pub secret_key: Secret,
        pub profile: String,
        pub role_arn: String,
        pub external_id: Secret,
        pub port: u16 = 80,
        pub filters: Vec<Filter>,
        #[serde(deserialize_with = "duration")]
        pub refresh_interval: Duration = Duration::from_secs(60),
    }
}

impl DockerConfig {
    /// The URL of the daemon, and the Unix socket at which it listens instead.
    pub fn daemon(&self) -> Result<(Url, Option<PathBuf>), String> {
        daemon(&self.host, &self.tls_config)
    }

    pub(super) fn validate(&self) -> Result<(), String> {
        self.daemon().and(self.http_config().validate_strictly())
    }
}

impl SwarmConfig {
    /// As [`DockerConfig::daemon`].
    pub fn daemon(&self) -> Result<(Url, Option<PathBuf>), String> {
        daemon(&self.host, &self.tls_config)
    }

    pub fn role(&self) -> Result<SwarmRole, String> {
        self.role.ok_or_else(|| "role is required: nodes, services or tasks".into())
    }

    pub(super) fn validate(&self) -> Result<(), String> {
        self.daemon().and(self.role()).and(self.http_config().validate_strictly())
    }
}

fn daemon(host: &Secret, tls: &TlsConfig) -> Result<(Url, Option<PathBuf>), String> {
    let (url, socket) = match host.0.split_once("://") {
        Some(("unix", path)) if !path.is_empty() => (http_url("http://localhost"), Some(path.into())),
        Some(("tcp", address)) => {
            let scheme = if *tls == Default::default() { "http" } else { "https" };
            (server_url(scheme, address), None)
        }
        _ => (http_url(&host.0), None),
    };
    Ok((url.ok_or("host: expected unix:///var/run/docker.sock, or a URL such as tcp://docker:2375")?, socket))
}

impl Ec2Config {
    pub fn login(&self) -> AwsLogin {
        AwsLogin {
            region: self.region.clone(),
            access_key: self.access_key.clone(),
            secret_key: self.secret_key.clone(),
            profile: self.profile.clone(),
            role_arn: self.role_arn.clone(),
            external_id: self.external_id.clone(),
        }
    }

    /// `None` stands for the endpoint of the region.
    pub fn url(&self) -> Result<Option<Url>, String> {
        let url = |text| server_url("https", text).ok_or("endpoint: expected a URL such as https://ec2.example.com");
        Ok(Some(self.endpoint.0.as_str()).filter(|text| !text.is_empty()).map(url).transpose()?)
    }

    pub(super) fn validate(&self) -> Result<(), String> {
        if let Some(filter) = self.filters.iter().find(|filter| filter.values.is_empty()) {
            return Err(format!("filters: {:?} has no values", filter.name));
        }
        self.login().validate().and(self.url()).and(self.http_config().validate_strictly())
    }
}

impl<'a> Expandable<'a> {
    pub(crate) fn docker(&mut self, config: &'a mut DockerConfig) {
        self.texts.extend([&mut config.host.0, &mut config.host_networking_host]);
        self.texts.extend(config.filters.iter_mut().flat_map(|filter| &mut filter.values));
        expand_http!(config, self);
    }

    pub(crate) fn swarm(&mut self, config: &'a mut SwarmConfig) {
        self.texts.push(&mut config.host.0);
        self.texts.extend(config.filters.iter_mut().flat_map(|filter| &mut filter.values));
        expand_http!(config, self);
    }

    pub(crate) fn ec2(&mut self, config: &'a mut Ec2Config) {
        self.secrets([&mut config.endpoint, &mut config.secret_key, &mut config.external_id]);
        self.texts.extend([&mut config.region, &mut config.access_key, &mut config.profile, &mut config.role_arn]);
        self.texts.extend(config.filters.iter_mut().flat_map(|filter| &mut filter.values));
        expand_http!(config, self);
    }
}
