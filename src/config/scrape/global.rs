//! Prometheus' `global` section: the defaults of scrape jobs, and second names of three top-level settings.
//!
//! *Not here:* how a job inherits from it (`job`).

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Deserialize;

use super::values::{Escaping, Protocol, choice, scalar, size, validate_protocols};
use crate::environment::{Variables, expand, expand_like_prometheus};
use crate::http::within;
use crate::relabel::NameScheme;
use crate::settings::Config;
use crate::storage::Adoption;
use crate::value::SettingValue;
use metrolith_model::cold::CollectTree;

pub const DEFAULT_INTERVAL: Duration = Duration::from_secs(60);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// A zero means that the setting is not set.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Global {
    evaluation_interval: Option<String>,
    rule_query_offset: Option<String>,
    external_labels: BTreeMap<String, Option<String>>,
    // These two are `ignored`.
    query_log_file: String,
    scrape_failure_log_file: String,
    #[serde(deserialize_with = "scalar")]
    scrape_interval: Duration,
    #[serde(deserialize_with = "scalar")]
    scrape_timeout: Duration,
    pub scrape_protocols: Option<Vec<Protocol>>,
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
    pub scrape_native_histograms: Option<bool>,
    pub always_scrape_classic_histograms: Option<bool>,
    pub convert_classic_histograms_to_nhcb: Option<bool>,
    pub extra_scrape_metrics: Option<bool>,
    #[serde(deserialize_with = "choice")]
    pub metric_name_validation_scheme: Option<NameScheme>,
    #[serde(deserialize_with = "choice")]
    pub metric_name_escaping_scheme: Option<Escaping>,
}

impl Global {
    pub(super) fn interval(&self) -> Duration {
        if self.scrape_interval.is_zero() { DEFAULT_INTERVAL } else { self.scrape_interval }
    }

    pub(super) fn timeout(&self) -> Duration {
        if self.scrape_timeout.is_zero() { DEFAULT_TIMEOUT.min(self.interval()) } else { self.scrape_timeout }
    }

    /// Applies Prometheus' feature flags, unless the section decides.
    pub(crate) fn adopt(&mut self, adoption: Adoption) {
        if adoption.adds_scrape_metrics {
            self.extra_scrape_metrics.get_or_insert(true);
        }
        // Which form of histograms Prometheus has stored under the flag depends on its release, so scrape both.
        if adoption.adds_native_histograms && self.scrape_native_histograms.is_none() {
            self.scrape_native_histograms = Some(true);
            self.always_scrape_classic_histograms.get_or_insert(true);
        }
    }

    /// Validates the section, and copies to `config` what it has in common with the top level. `lines` has the keys
    /// that the file sets, and gains the copied ones. Returns warnings.
    pub(crate) fn apply(
        &self,
        config: &mut Config,
        lines: &mut BTreeMap<String, u64>,
        variables: Variables<'_>,
    ) -> Result<Vec<String>, String> {
        validate_timeout(self.timeout(), self.interval())?;
        validate_protocols(self.scrape_protocols.as_deref())?;
        let has_legacy_names = self.metric_name_validation_scheme == Some(NameScheme::Legacy);
        if has_legacy_names && !config.otlp.translation_strategy.escapes() {
            return Err("metric_name_validation_scheme legacy needs an otlp.translation_strategy that escapes".into());
        }
        let own_line = lines.get("global").copied().unwrap_or_default();
        let mut claim = |key: &str, differs: bool| match lines.insert(key.to_owned(), own_line) {
            Some(line) if differs => Err(format!("{key} has another value in line {line}: remove one of the two")),
            _ => Ok(()),
        };
        for (key, text, setting) in [
            ("evaluation_interval", &self.evaluation_interval, &mut config.evaluation_interval),
            ("rule_query_offset", &self.rule_query_offset, &mut config.rule_query_offset),
        ] {
            let Some(text) = text else { continue };
            let mut value = Duration::ZERO;
            expand(text, variables).and_then(|text| value.set(&text)).map_err(within(key))?;
            if !(value.is_zero() && key == "evaluation_interval") {
                claim(key, *setting != value)?;
                *setting = value;
            }
        }
        let mut warnings = Vec::new();
        let labels = self.expanded_labels(variables, &mut warnings);
        if !labels.is_empty() {
            claim("external_labels", !config.external_labels.is_empty() && config.external_labels != labels)?;
            config.external_labels = labels;
        }
        Ok(warnings)
    }

    fn expanded_labels(&self, variables: Variables<'_>, warnings: &mut Vec<String>) -> BTreeMap<String, String> {
        let labels = self.external_labels.iter().map(|(name, text)| {
            let (value, problems) = expand_like_prometheus(text.as_deref().unwrap_or_default(), variables);
            warnings.extend(problems.iter().map(|problem| format!("external_labels: {name}: {problem}")));
            (name.clone(), value)
        });
        labels.filter(|(_, value)| !value.is_empty()).collect_tree()
    }
}

pub fn validate_timeout(timeout: Duration, interval: Duration) -> Result<(), String> {
    if timeout > interval {
        return Err(format!("scrape_timeout {} is greater than scrape_interval {}", timeout.show(), interval.show()));
    }
    Ok(())
}
