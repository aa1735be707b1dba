//! One entry of `scrape_configs`, in the format of Prometheus' `scrape_config`, plus `tenant`.
//!
//! *Invariants:* `Debug` shows no secret. Environment variables are never expanded in relabelling rules, where
//! `${name}` is a capture group.
//!
//! *Not here:* what the settings do (`scrape`).

use std::collections::BTreeMap;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64;

use super::global::{Global, validate_timeout};
use super::values::{Escaping, Protocol, choice, scalar, size, validate_protocols};
use crate::discovery::{SourceConfig, validate_addresses};
use crate::http::{Expandable, within};
use crate::inline::{expand_discovery, expand_http, with_discovery};
use crate::relabel::{NameScheme, Relabel};
use metrolith_model::TenantId;

with_discovery! {
    /// A scrape job. A limit of 0 means none.
    pub struct ScrapeConfig {
        pub job_name: String,
        /// The tenant that owns the job's targets and samples.
        pub tenant: String,
        #[serde(deserialize_with = "scalar")]
        pub scrape_interval: Duration,
        #[serde(deserialize_with = "scalar")]
        pub scrape_timeout: Duration,
        pub scheme: String = "http".into(),
        pub metrics_path: String = "/metrics".into(),
        pub params: BTreeMap<String, Option<Vec<String>>>,
        /// The formats to ask for, the preferred one first.
        pub scrape_protocols: Option<Vec<Protocol>>,
        /// The format of a response whose `Content-Type` is missing or unknown.
        #[serde(deserialize_with = "choice")]
        pub fallback_scrape_protocol: Option<Protocol>,
        pub enable_compression: bool = true,
        /// Each node discovers and scrapes the targets for itself.
        pub every_node: bool,
        pub honor_labels: bool,
        pub honor_timestamps: bool = true,
        pub track_timestamps_staleness: bool,
        #[serde(deserialize_with = "size")]
        pub body_size_limit: usize,
        #[serde(deserialize_with = "scalar")]
        pub sample_limit: usize,
        #[serde(deserialize_with = "scalar")]
        pub target_limit: usize,
        #[serde(deserialize_with = "scalar")]
        pub label_limit: usize,
        #[serde(deserialize_with = "scalar")]
        pub label_name_length_limit: usize,
        #[serde(deserialize_with = "scalar")]
        pub label_value_length_limit: usize,
        #[serde(deserialize_with = "scalar")]
        pub keep_dropped_targets: usize,
        #[serde(deserialize_with = "scalar")]
        pub native_histogram_bucket_limit: usize,
        #[serde(deserialize_with = "scalar")]
        pub native_histogram_min_bucket_factor: f64,
        pub scrape_native_histograms: Option<bool>,
        /// The alias is its name in Prometheus 2.
        #[serde(alias = "scrape_classic_histograms")]
        pub always_scrape_classic_histograms: Option<bool>,
        pub convert_classic_histograms_to_nhcb: Option<bool>,
        pub extra_scrape_metrics: Option<bool>,
        #[serde(deserialize_with = "choice")]
        pub metric_name_validation_scheme: Option<NameScheme>,
        #[serde(deserialize_with = "choice")]
        pub metric_name_escaping_scheme: Option<Escaping>,
        /// Has no effect.
        pub scrape_failure_log_file: String,
        pub relabel_configs: Vec<Relabel>,
        pub metric_relabel_configs: Vec<Relabel>,
        /// A group of targets without these labels is skipped before relabelling, and not listed as dropped.
        #[serde(skip)]
        pub required_labels: Vec<(String, String)>,
    }
}

impl ScrapeConfig {
    pub fn name_scheme(&self) -> NameScheme {
        self.metric_name_validation_scheme.unwrap_or_default()
    }

    pub fn escaping(&self) -> Escaping {
        self.metric_name_escaping_scheme.unwrap_or(match self.name_scheme() {
            NameScheme::Utf8 => Escaping::AllowUtf8,
            NameScheme::Legacy => Escaping::Underscores,
        })
    }

    /// A hash that is equal on nodes with the same settings. It covers no secret and no directory.
    pub fn digest(&self) -> u64 {
        let mut portable = self.clone();
        for file in portable.expandable().files {
            *file = file.file_name().unwrap_or_default().into();
        }
        // Earlier releases lack these settings, and must agree on a job without them.
        let unset = [
            " every_node: false,",
            " docker_sd_configs: [],",
            " ec2_sd_configs: [],",
            " dockerswarm_sd_configs: [],",
            " prometheus_sd_configs: [],",
            " required_labels: [],",
            " watches_all: false,",
        ];
        xxh3_64(unset.iter().fold(format!("{portable:?}"), |text, setting| text.replace(setting, "")).as_bytes())
    }

    /// The files that the job names and that do not exist, without patterns.
    pub(super) fn missing_files(&mut self) -> Vec<String> {
        let missing = self.expandable().files.into_iter().filter(|file| !file.exists());
        missing.map(|file| file.display().to_string()).filter(|name| !name.contains(['*', '?', '['])).collect()
    }

    /// The first file of the node that the job reads.
    pub fn first_file(&mut self) -> Option<String> {
        self.expandable().files.first().map(|file| file.display().to_string())
    }

    pub(super) fn expandable(&mut self) -> Expandable<'_> {
        let mut values = Expandable::default();
        values.texts.extend([&mut self.job_name, &mut self.tenant, &mut self.scheme, &mut self.metrics_path]);
        values.texts.extend(self.params.values_mut().flatten().flatten());
        expand_http!(self, values);
        expand_discovery!(self, values);
        values
    }

    /// Fills in what the job does not set. As in Prometheus, a job cannot lift a global limit with 0.
    pub(super) fn inherit(&mut self, global: &Global, tenant: &TenantId) {
        fill(&mut self.tenant, tenant.as_str().to_owned());
        fill(&mut self.scrape_interval, global.interval());
        fill(&mut self.scrape_timeout, global.timeout().min(self.scrape_interval));
        fill(&mut self.scrape_protocols, global.scrape_protocols.clone());
        fill(&mut self.body_size_limit, global.body_size_limit);
        fill(&mut self.sample_limit, global.sample_limit);
        fill(&mut self.target_limit, global.target_limit);
        fill(&mut self.label_limit, global.label_limit);
        fill(&mut self.label_name_length_limit, global.label_name_length_limit);
        fill(&mut self.label_value_length_limit, global.label_value_length_limit);
        fill(&mut self.keep_dropped_targets, global.keep_dropped_targets);
        fill(&mut self.scrape_native_histograms, global.scrape_native_histograms);
        fill(&mut self.always_scrape_classic_histograms, global.always_scrape_classic_histograms);
        fill(&mut self.convert_classic_histograms_to_nhcb, global.convert_classic_histograms_to_nhcb);
        fill(&mut self.extra_scrape_metrics, global.extra_scrape_metrics);
        // A validation scheme of the job's own brings its own default for escaping.
        if self.metric_name_validation_scheme.is_none() {
            self.metric_name_validation_scheme = global.metric_name_validation_scheme;
            fill(&mut self.metric_name_escaping_scheme, global.metric_name_escaping_scheme);
        }
    }

    pub(super) fn validate(&self) -> Result<(), String> {
        if self.job_name.is_empty() {
            return Err("job_name is required".into());
        }
        TenantId::new(&self.tenant).map_err(within("tenant"))?;
        validate_timeout(self.scrape_timeout, self.scrape_interval)?;
        validate_protocols(self.scrape_protocols.as_deref())?;
        if self.name_scheme() == NameScheme::Legacy && self.escaping() == Escaping::AllowUtf8 {
            return Err("metric_name_escaping_scheme allow-utf-8 needs metric_name_validation_scheme utf8".into());
        }
        if self.native_histogram_min_bucket_factor.is_nan() {
            return Err("native_histogram_min_bucket_factor must be a number, such as 1.1".into());
        }
        self.http_config().validate_strictly()?;
        self.sources().iter().try_for_each(SourceConfig::validate)?;
        // Rules may turn a URL into an address, as they do for the blackbox exporter.
        if self.relabel_configs.is_empty() {
            validate_addresses(&self.static_configs)?;
        }
        Relabel::validate_all(&self.relabel_configs, self.name_scheme()).map_err(within("relabel_configs"))?;
        Relabel::validate_all(&self.metric_relabel_configs, self.name_scheme())
            .map_err(within("metric_relabel_configs"))
    }
}

fn fill<T: Default + PartialEq>(setting: &mut T, inherited: T) {
    if *setting == T::default() {
        *setting = inherited;
    }
}
