//! The settings on which nodes must agree, because otherwise a result depends on the node that a request reaches.
//!
//! *Not here:* sizes, paths and addresses, which may suit each machine; the settings of scrape jobs, which `scrape`
//! compares.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use xxhash_rust::xxh3::xxh3_64;

use metrolith_config::scrape::Jobs;
use metrolith_config::{Config, LiveConfig, LoadedConfig, Role};
use metrolith_model::time_zone;

/// Prefixes of keys.
const OF_ALL_NODES: [&str; 12] = [
    "sending.max_backlog",
    "archive.",
    "limits.",
    "tenant_",
    "replace_after",
    "small_tenant_series",
    "write.influx_bare_value",
    "write.influx_bucket_label",
    "compaction.part_series",
    "store.gc_age",
    "query.lookback_delta",
    "query.features",
];
const OF_RULERS: [&str; 10] = [
    "operator.",
    "builtin_alerts",
    "scrape_tenant",
    "scrape_start_timestamps",
    "rule_files_tenant",
    "evaluation_interval",
    "rule_query_offset",
    "pushgateway.interval",
    "alertmanager.retention",
    "alertmanager.max_total_alerts_bytes",
];

/// Begins the keys for what a ruler's file gives it to do. Each ruler has this key itself, unless its release is older.
pub(super) const WORK: &str = "has ";

/// Keeps the hashes until the configuration changes: by a reload, or with the capacity of the cluster.
#[derive(Default)]
pub(super) struct SharedSettings {
    source: Weak<LoadedConfig>,
    hashes: HashMap<String, u64>,
}

impl SharedSettings {
    pub(super) fn current(&mut self, config: &LiveConfig) -> HashMap<String, u64> {
        let source = Arc::downgrade(&config.reloaded());
        if !self.source.ptr_eq(&source) {
            *self = Self { source, hashes: shared_settings(config) };
        }
        self.hashes.clone()
    }
}

/// The hash of each such setting, by key. This formats the overrides of all tenants.
fn shared_settings(config: &LiveConfig) -> HashMap<String, u64> {
    let is_ruler = config.role_set.has(Role::Rule);
    let prefixes = || OF_ALL_NODES.iter().chain(OF_RULERS.iter().filter(|_| is_ruler));
    let shared = config.describe().into_iter().filter(|s| prefixes().any(|prefix| s.key.starts_with(prefix)));
    let labels =
        is_ruler.then(|| ("external_labels".to_owned(), format!("{:?}", config.reloaded().config.external_labels)));
    let zone = is_ruler.then(|| ("TZ".to_owned(), time_zone::LOCAL.iana_name().unwrap_or_default().to_owned()));
    let values = shared
        .map(|s| (s.key, s.value))
        .chain(labels)
        .chain(zone)
        .chain(work_of(&config.reloaded().config).into_iter().filter(|_| is_ruler).map(|key| (key, String::new())))
        .chain([("remote_write".to_owned(), config.reloaded().config.scraping.remote_write.summary())])
        .chain([("remote_read".to_owned(), config.reloaded().config.scraping.remote_read.summary())])
        // The path may suit the machine, but a node without the file serves everybody.
        .chain([("web_config_file".to_owned(), config.web_config_file.is_empty().to_string())])
        .chain([("overrides".to_owned(), config.overrides_summary())]);
    values.map(|(key, value)| (key, xxh3_64(value.as_bytes()))).collect()
}

fn work_of(config: &Config) -> Vec<String> {
    let jobs = Jobs::of(config);
    let shared = jobs.iter().filter(|job| !job.every_node);
    let mut work = Vec::from_iter(shared.map(|job| format!("{WORK}the job {} (tenant {})", job.job_name, job.tenant)));
    let has_file = !config.alertmanager.config_file.is_empty();
    work.extend(has_file.then(|| format!("{WORK}alertmanager.config_file")));
    work.extend((!config.alerting.alertmanagers.is_empty()).then(|| format!("{WORK}alerting.alertmanagers")));
    work.push(WORK.to_owned());
    work
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_agrees_with_one_that_starts_after_the_cluster_has_grown() {
        let config = LiveConfig::from(Config::load(None, &|_| None, &[]).unwrap());
        let mut settings = SharedSettings::default();
        let before = settings.current(&config);
        config.set_series_capacity(|| 9_000_000);
        assert_ne!(settings.current(&config), before);
        assert_eq!(settings.current(&config), SharedSettings::default().current(&config));
    }

    #[test]
    fn nodes_differ_in_having_a_web_configuration_but_not_in_its_path() {
        let [none, one, other] = ["", "a.yml", "b.yml"].map(|path| {
            let mut config = Config::default();
            path.clone_into(&mut config.web_config_file);
            shared_settings(&config.into())
        });
        assert!(none != one && one == other);
    }

    #[test]
    fn every_prefix_names_a_setting() {
        let settings = shared_settings(&Config::default().into());
        for prefix in OF_ALL_NODES.iter().chain(&OF_RULERS) {
            assert!(settings.keys().any(|key| key.starts_with(prefix)), "{prefix}");
        }
    }
}
