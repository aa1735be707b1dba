//! A scrape job: its settings, and what is derived from them once for all its targets.
//!
//! *Invariants:* a job never changes. A reload makes a new one.
//!
//! *Not here:* defaults and validation (`config::scrape`), the job's targets (`target`).

use std::sync::Arc;

use tokio::sync::Semaphore;

use crate::lane::CONCURRENT_WRITES;
use metrolith_config::Config;
use metrolith_config::relabel::NameScheme;
use metrolith_config::scrape::{Protocol, ScrapeConfig};
use metrolith_config::value::SettingValue;
use metrolith_env::work::cores;
use metrolith_ingest::relabel::Relabeller;
use metrolith_model::{Labels, LabelsBuilder, TenantId};

// The labels through which discovery and relabelling override the job's settings for one target.
pub(crate) const SCHEME: &str = "__scheme__";
pub(crate) const METRICS_PATH: &str = "__metrics_path__";
pub(crate) const PARAM_PREFIX: &str = "__param_";
pub(crate) const INTERVAL: &str = "__scrape_interval__";
pub(crate) const TIMEOUT: &str = "__scrape_timeout__";
pub(crate) const NATIVE_HISTOGRAMS: &str = "__scrape_native_histograms__";
pub(crate) const ALWAYS_CLASSIC: &str = "__always_scrape_classic_histograms__";
pub(crate) const CONVERT_TO_NHCB: &str = "__convert_classic_histograms_to_nhcb__";

/// The default order of preference. Protobuf is asked for only to get native histograms or start timestamps.
static PROTOCOLS: [Protocol; 5] = [
    Protocol::PrometheusProto,
    Protocol::OpenMetricsText1,
    Protocol::OpenMetricsText0,
    Protocol::PrometheusText1,
    Protocol::PrometheusText0,
];

pub struct Job {
    pub name: String,
    pub tenant: TenantId,
    /// See [`ScrapeConfig::digest`].
    pub digest: u64,
    /// The value of the `Accept` header.
    pub accept: String,
    pub target_relabeller: Relabeller,
    pub metric_relabeller: Relabeller,
    /// Whether metric and label names must be legacy names.
    pub has_legacy_names: bool,
    pub extra_scrape_metrics: bool,
    pub config: Arc<ScrapeConfig>,
    /// This node's name, if every node scrapes the job's targets.
    pub node: Option<String>,
    pub(crate) keeps_start_timestamps: bool,
    /// The job's places in the node's queue of small bodies.
    pub(crate) parse_turns: Semaphore,
    /// Its places in the tenant's queue of writes.
    pub(crate) write_turns: Arc<Semaphore>,
    default_labels: Labels,
}

impl Job {
    /// Cannot fail for a validated configuration.
    pub fn new(config: &Arc<ScrapeConfig>) -> Result<Self, String> {
        let names = config.name_scheme();
        Ok(Self {
            name: config.job_name.clone(),
            tenant: TenantId::new(&config.tenant)?,
            digest: config.digest(),
            accept: accept_header(config, config.scrape_native_histograms == Some(true)),
            target_relabeller: Relabeller::with_names(&config.relabel_configs, names)?,
            metric_relabeller: Relabeller::with_names(&config.metric_relabel_configs, names)?,
            has_legacy_names: names == NameScheme::Legacy,
            extra_scrape_metrics: config.extra_scrape_metrics.unwrap_or_default(),
            node: None,
            keeps_start_timestamps: false,
            parse_turns: Semaphore::new(cores()),
            write_turns: Arc::new(Semaphore::new(CONCURRENT_WRITES)),
            default_labels: default_labels(config),
            config: Arc::clone(config),
        })
    }

    /// Applies the settings of the node that scrapes.
    pub(crate) fn on_node(mut self, node: &Config) -> Self {
        self.node = self.config.every_node.then(|| node.node_name.clone());
        if node.scrape_start_timestamps {
            self.keeps_start_timestamps = true;
            // Go's client library exposes them only in protobuf, unless it is told otherwise.
            self.accept = accept_header(&self.config, true);
        }
        self
    }

    /// Reads one entry of `scrape_configs`.
    pub fn from_yaml(text: &str) -> Result<Self, String> {
        Self::new(&Arc::new(ScrapeConfig::from_yaml(text)?))
    }

    /// The labels of a target before relabelling.
    pub fn discovered_labels(&self, mut from_source: LabelsBuilder) -> Labels {
        self.add_default_labels(&mut from_source);
        from_source.build()
    }

    pub(crate) fn add_default_labels(&self, labels: &mut LabelsBuilder) {
        for (name, value) in self.default_labels.iter() {
            if labels.get(name).is_empty() {
                labels.set(name, value);
            }
        }
    }
}

fn default_labels(config: &ScrapeConfig) -> Labels {
    let flag = |setting: Option<bool>| if setting == Some(true) { "true" } else { "false" };
    let mut labels = LabelsBuilder::new();
    labels
        .set("job", &config.job_name)
        .set(SCHEME, &config.scheme)
        .set(METRICS_PATH, &config.metrics_path)
        .set(INTERVAL, &config.scrape_interval.show())
        .set(TIMEOUT, &config.scrape_timeout.show())
        .set(NATIVE_HISTOGRAMS, flag(config.scrape_native_histograms))
        .set(ALWAYS_CLASSIC, flag(config.always_scrape_classic_histograms))
        .set(CONVERT_TO_NHCB, flag(config.convert_classic_histograms_to_nhcb));
    for (name, values) in &config.params {
        if let Some([first, ..]) = values.as_deref() {
            labels.set(&format!("{PARAM_PREFIX}{name}"), first);
        }
    }
    labels.build()
}

fn accept_header(config: &ScrapeConfig, prefers_protobuf: bool) -> String {
    let default = if prefers_protobuf { &PROTOCOLS[..] } else { &PROTOCOLS[1..] };
    let types = config.scrape_protocols.as_deref().unwrap_or(default).iter().map(|protocol| match protocol {
        Protocol::PrometheusText1 | Protocol::OpenMetricsText1 => {
            format!("{};escaping={}", protocol.media_type(), config.escaping().name())
        }
        _ => protocol.media_type().to_owned(),
    });
    let weighted = types.chain(["*/*".to_owned()]).zip((1..=PROTOCOLS.len() + 1).rev());
    weighted.map(|(media_type, weight)| format!("{media_type};q=0.{weight}")).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use metrolith_config::scrape::Scraping;

    fn describe(job: &Job) -> Value {
        let label = |name| job.default_labels.get(name);
        json!({
            "accept": job.accept,
            "always_classic": label(ALWAYS_CLASSIC) == "true",
            "body_size_limit": job.config.body_size_limit,
            "extra_scrape_metrics": job.extra_scrape_metrics,
            "honor_timestamps": job.config.honor_timestamps,
            "metrics_path": label(METRICS_PATH),
            "name_validation": if job.has_legacy_names { "legacy" } else { "utf8" },
            "native": label(NATIVE_HISTOGRAMS) == "true",
            "nhcb": label(CONVERT_TO_NHCB) == "true",
            "sample_limit": job.config.sample_limit,
            "scheme": label(SCHEME),
            "scrape_interval": label(INTERVAL),
            "scrape_timeout": label(TIMEOUT),
        })
    }

    #[test]
    fn settings_resolve_as_in_prometheus() {
        let Some(shared) = metrolith_fixtures::shared() else { return };
        let cases = std::fs::read_to_string(shared.join("ingest/testdata/scrape_config.json")).unwrap();
        for case in serde_json::from_str::<Vec<Value>>(&cases).unwrap() {
            match Scraping::from_yaml(case["config"].as_str().unwrap()) {
                Ok(scraping) => {
                    assert_eq!(describe(&Job::new(scraping.first_job()).unwrap()), case["result"], "{case}")
                }
                Err(error) => assert!(case["error"].is_string() && error.contains("line "), "{case}: {error}"),
            }
        }
    }
}
