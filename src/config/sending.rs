//! Prometheus' section `remote_write`, and the bounds of its backlog.
//!
//! *Invariants:* `Debug` shows no secret.
//!
//! *Not here:* sending (`sending`).

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use url::Url;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::ByteSize;
use crate::aws::AwsLogin;
use crate::de::duration;
use crate::discovery::http_url;
use crate::environment::Variables;
use crate::http::{Expandable, Header, Secret, within};
use crate::inline::{expand_http, with_defaults, with_http_config};
use crate::relabel::{NameScheme, Relabel};
use crate::section::section;
use metrolith_model::TenantId;

const V1: &str = "prometheus.WriteRequest";
const V2: &str = "io.prometheus.write.v2.Request";

section! {
    /// The samples that wait for the destinations of `remote_write`.
    pub struct Sending {
        /// How long samples wait for a destination before they are dropped. A large backlog waits in the bucket.
        max_backlog: Duration = Duration::from_secs(6 * 3600), within Duration::from_secs(10), Duration::from_secs(48 * 3600);
        /// Memory for waiting samples on one node. It fills only while the bucket is down too; they are then dropped.
        max_memory_bytes: ByteSize = ByteSize::mib(512), within ByteSize::kib(64), ByteSize::gib(3);
    }
}

/// Which samples of a tenant are sent on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Sent {
    /// Those of scrapes and rules.
    Own,
    All,
}

/// The section `remote_write`.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct RemoteWrite {
    pub destinations: Vec<Arc<DestinationConfig>>,
}

with_http_config! {
    pub struct DestinationConfig {
        pub url: Secret,
        /// By default, a hash of the URL and of the number of earlier entries with that URL.
        pub name: String,
        /// Identifies its position in the queues (`sending/format.md`).
        #[serde(skip)]
        pub key: String,
        /// The tenant whose samples are sent.
        pub tenant: String,
        /// Also sends what the tenant receives.
        pub mirror: bool,
        #[serde(deserialize_with = "duration")]
        pub remote_timeout: Duration = Duration::from_secs(30),
        headers: BTreeMap<String, Secret>,
        pub write_relabel_configs: Vec<Relabel>,
        protobuf_message: String = V1.into(),
        send_exemplars: Option<bool>,
        send_native_histograms: Option<bool>,
        pub queue_config: QueueConfig,
        pub metadata_config: MetadataConfig,
        pub sigv4: Option<SigV4>,
        /// Has no effect.
        round_robin_dns: bool,
        failed_request_logging: bool,
    }
}

with_defaults! {
    pub struct QueueConfig {
        /// The requests that a node has in flight.
        pub max_shards: u16 = 50,
        pub max_samples_per_send: usize = 2000,
        #[serde(deserialize_with = "duration")]
        pub batch_send_deadline: Duration = Duration::from_secs(5),
        #[serde(deserialize_with = "duration")]
        pub min_backoff: Duration = Duration::from_millis(30),
        #[serde(deserialize_with = "duration")]
        pub max_backoff: Duration = Duration::from_secs(5),
        /// Without it, samples wait unless the receiver refuses only some series.
        pub retry_on_http_429: Option<bool>,
        #[serde(deserialize_with = "duration")]
        pub sample_age_limit: Duration,
        // These have no effect.
        capacity: u64,
        min_shards: u64,
        max_retries: u64,
    }
}

with_defaults! {
    pub struct MetadataConfig {
        pub send: bool = true,
        #[serde(deserialize_with = "duration")]
        pub send_interval: Duration = Duration::from_secs(60),
        pub max_samples_per_send: usize = 2000,
    }
}

with_defaults! {
    pub struct SigV4 {
        region: String,
        access_key: String,
        secret_key: Secret,
        profile: String,
        role_arn: String,
        external_id: Secret,
        pub service_name: String = "aps".into(),
    }
}

impl SigV4 {
    pub fn login(&self) -> AwsLogin {
        let Self { region, access_key, secret_key, profile, role_arn, external_id, .. } = self.clone();
        AwsLogin { region, access_key, secret_key, profile, role_arn, external_id }
    }
}

/// The entries as they are written, each with its line.
#[derive(Debug, Default)]
pub(crate) struct RawRemoteWrite(pub Vec<(usize, DestinationConfig)>);

impl RawRemoteWrite {
    pub(crate) fn load(
        self,
        directory: &Path,
        tenant: &TenantId,
        variables: Variables<'_>,
    ) -> Result<RemoteWrite, String> {
        let mut section = RemoteWrite::default();
        for (line, mut config) in self.0 {
            let expanded = config.expandable().resolve(directory, variables);
            let added = expanded.and_then(|()| section.add(config, tenant));
            added.map_err(|reason| format!("line {line}: remote_write: {reason}"))?;
        }
        Ok(section)
    }
}

impl RemoteWrite {
    pub fn sent_of(&self, tenant: &str) -> Option<Sent> {
        self.of(tenant).map(|config| if config.mirror { Sent::All } else { Sent::Own }).max()
    }

    pub fn has_mirror(&self) -> bool {
        self.destinations.iter().any(|config| config.mirror)
    }

    pub fn of(&self, tenant: &str) -> impl Iterator<Item = &Arc<DestinationConfig>> {
        self.destinations.iter().filter(move |config| config.tenant == tenant)
    }

    /// A text that is equal on nodes which make the same requests of the same samples.
    pub fn summary(&self) -> String {
        let line = |to: &Arc<DestinationConfig>| {
            let selection = (&to.tenant, to.mirror, &to.write_relabel_configs, to.sends_histograms());
            format!("{:?}", (&to.name, to.shown_url(), selection, to.queue_config.max_samples_per_send))
        };
        self.destinations.iter().map(line).collect()
    }

    fn add(&mut self, mut config: DestinationConfig, tenant: &TenantId) -> Result<(), String> {
        if config.tenant.is_empty() {
            config.tenant = tenant.to_string();
        }
        add_headers(std::mem::take(&mut config.headers), &mut config.http_headers);
        config.validate()?;
        if config.name.is_empty() {
            let url = config.shown_url();
            let earlier = self.of(&config.tenant).filter(|other| other.shown_url() == url).count();
            config.name = format!("{:06x}", xxh3_64_with_seed(url.as_bytes(), earlier as u64) >> 40);
        }
        if self.of(&config.tenant).any(|other| other.name == config.name) {
            return Err(format!("another entry has the name {:?}", config.name));
        }
        config.key = config.position_key();
        self.destinations.push(Arc::new(config));
        Ok(())
    }
}

/// Adds the `headers` of an entry to its `http_headers`.
pub(crate) fn add_headers(headers: BTreeMap<String, Secret>, all: &mut BTreeMap<String, Header>) {
    for (name, value) in headers {
        // A tenant's name would be hidden wherever it occurs in an error.
        let is_secret = !name.eq_ignore_ascii_case("x-scope-orgid");
        let header = all.entry(name).or_default();
        if is_secret { header.secrets.push(value) } else { header.values.push(value.0) }
    }
}

impl DestinationConfig {
    pub fn is_v2(&self) -> bool {
        self.protobuf_message == V2
    }

    pub fn sends_exemplars(&self) -> bool {
        self.send_exemplars.unwrap_or(self.mirror)
    }

    pub fn sends_histograms(&self) -> bool {
        self.is_v2() || self.send_native_histograms.unwrap_or(self.mirror)
    }

    /// The URL without its login and parameters.
    pub fn shown_url(&self) -> String {
        Url::parse(&self.url.0).map(|url| url.origin().ascii_serialization() + url.path()).unwrap_or_default()
    }

    fn position_key(&self) -> String {
        let headers = self.http_headers.values().flat_map(|header| &header.secrets);
        let tokens = self.authorization.iter().map(|login| &login.credentials).chain([&self.bearer_token, &self.url]);
        let secrets = Vec::from_iter(headers.chain(tokens).map(|secret| &secret.0));
        let logins = (&self.basic_auth, &self.authorization, &self.bearer_token_file, &self.oauth2, &self.sigv4);
        let account = format!("{:?}", (&self.http_headers, logins, &self.tls_config.cert_file, secrets));
        let selection = format!("{:?}", (self.mirror, &self.write_relabel_configs));
        // The hashes are too short to identify a secret.
        let [url, account, selection] =
            [self.shown_url(), account, selection].map(|text| xxh3_64_with_seed(text.as_bytes(), 0) >> 40);
        format!("{}\0{url:x}\0{account:x}\0{selection:x}", self.name)
    }

    fn expandable(&mut self) -> Expandable<'_> {
        let mut values = Expandable::default();
        values.texts.extend([&mut self.url.0, &mut self.name, &mut self.tenant]);
        values.secrets(self.headers.values_mut());
        if let Some(SigV4 { region, access_key, secret_key, profile, role_arn, external_id, .. }) = &mut self.sigv4 {
            values.texts.extend([region, access_key, profile, role_arn]);
            values.secrets([secret_key, external_id]);
        }
        expand_http!(self, values);
        values
    }

    fn validate(&self) -> Result<(), String> {
        http_url(&self.url.0).ok_or("url: expected a URL such as https://example.com/api/v1/write")?;
        TenantId::new(&self.tenant).map_err(within("tenant"))?;
        if ![V1, V2].contains(&self.protobuf_message.as_str()) {
            return Err(format!("protobuf_message: expected {V1} or {V2}"));
        }
        let (queue, metadata) = (&self.queue_config, &self.metadata_config);
        let zeros = [
            ("remote_timeout", self.remote_timeout.is_zero()),
            ("max_shards", queue.max_shards == 0),
            ("max_samples_per_send", queue.max_samples_per_send.min(metadata.max_samples_per_send) == 0),
        ];
        if let Some((key, _)) = zeros.iter().find(|(_, is_zero)| *is_zero) {
            return Err(format!("{key} must not be 0"));
        }
        if let Some(sigv4) = &self.sigv4 {
            if self.basic_auth.is_some() || self.authorization.is_some() || self.oauth2.is_some() {
                return Err("at most one of basic_auth, authorization, oauth2 and sigv4 may be set".into());
            }
            sigv4.login().validate().map_err(within("sigv4"))?;
        }
        Relabel::validate_all(&self.write_relabel_configs, NameScheme::Utf8)
            .map_err(within("write_relabel_configs"))?;
        self.http_config().validate_strictly()
    }
}
