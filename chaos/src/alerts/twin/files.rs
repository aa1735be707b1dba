//! The configuration that the sides share, and the little that each adds.
//!
//! *Invariants:* the only tuned setting in Metrolith's file is the series limit, which the whole day fits.
//!
//! *Not here:* the runner's own rules (`rules`).

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::{Value, json};

use super::plan::Profile;
use super::rules;
use super::world::{ADDED_JOB, DISCOVERY_INTERVAL, FILE_JOB, MONITOR_JOB, NODE_JOB, ROLLOUT_JOB, discovery_url};

/// With the old and the new pods of the rollout, the tenant uses over nine tenths of it.
pub const SERIES_LIMIT: usize = 2700;
/// The external label that names the host, as in a pair of Prometheus servers.
pub const REPLICA_LABEL: &str = "replica";

pub struct Files {
    profile: Profile,
    dir: PathBuf,
    world: SocketAddr,
    rule_files: Vec<PathBuf>,
    /// The number of edits so far.
    edition: usize,
}

impl Files {
    pub fn new(profile: Profile, dir: &Path, world: SocketAddr) -> Result<Self> {
        let mut files = Self { profile, dir: dir.to_owned(), world, rule_files: mixins(profile)?, edition: 0 };
        files.rule_files.push(files.write_rules()?);
        let kubeconfig = json!({
            "current-context": "twin",
            "contexts": [{"name": "twin", "context": {"cluster": "twin", "user": "twin"}}],
            "clusters": [{"name": "twin", "cluster": {"server": format!("http://{world}")}}],
            "users": [{"name": "twin", "user": {}}],
        });
        files.write("kubeconfig", &kubeconfig)?;
        Ok(files)
    }

    /// Changes the rules, and from now on includes [`ADDED_JOB`].
    pub fn edit(&mut self) -> Result<()> {
        self.edition += 1;
        self.write_rules().map(drop)
    }

    pub fn write(&self, name: &str, content: &Value) -> Result<PathBuf> {
        let path = self.dir.join(name);
        std::fs::write(&path, content.to_string()).with_context(|| format!("writing {}", path.display()))?;
        Ok(path)
    }

    /// Prometheus gets the monitor as a job of its file, as it would from the operator.
    pub fn prometheus(&self, receiver: SocketAddr, alertmanager: &str) -> Value {
        let mut config = self.shared(receiver, Some(MONITOR_JOB));
        config["alerting"]["alertmanagers"] = json!([{"static_configs": [{"targets": [alertmanager]}]}]);
        config
    }

    /// Writes the configuration of a side of Metrolith.
    pub fn write_metrolith(&self, side: &str, receiver: SocketAddr, routing: &Value) -> Result<PathBuf> {
        let mut config = self.shared(receiver, None);
        config["alertmanager"] = json!({"config_file": self.write(&format!("{side}-routing.yml"), routing)?});
        config["operator"] = json!({"enabled": true, "kubeconfig_file": self.dir.join("kubeconfig")});
        config["limits"] = json!({"max_global_series_per_user": SERIES_LIMIT});
        self.write(&format!("{side}.yml"), &config)
    }

    fn write_rules(&self) -> Result<PathBuf> {
        self.write("rules.yml", &rules::file(self.profile, self.edition))
    }

    fn shared(&self, receiver: SocketAddr, further_job: Option<&str>) -> Value {
        let added = (self.edition > 0).then_some(ADDED_JOB);
        let jobs = [FILE_JOB, NODE_JOB, ROLLOUT_JOB].into_iter().chain(added).chain(further_job).map(|job| {
            let discovery = json!({"url": discovery_url(self.world, job), "refresh_interval": DISCOVERY_INTERVAL});
            json!({"job_name": job, "http_sd_configs": [discovery]})
        });
        let (interval, labels) = (self.profile.text(1), json!({REPLICA_LABEL: "${HOSTNAME}"}));
        json!({
            "global": {"scrape_interval": interval, "evaluation_interval": interval, "external_labels": labels},
            "scrape_configs": jobs.collect::<Value>(),
            "rule_files": self.rule_files,
            "alerting": {"alert_relabel_configs": [{"action": "labeldrop", "regex": REPLICA_LABEL}]},
            "remote_write": [{"url": format!("http://{receiver}/api/v1/write")}],
        })
    }
}

fn mixins(profile: Profile) -> Result<Vec<PathBuf>> {
    let shared = PathBuf::from(std::env::var_os("METROLITH_SHARED").unwrap_or_else(|| "../shared".into()));
    if shared.as_os_str() == "none" {
        println!("SKIPPED the public mixins: METROLITH_SHARED is none");
        return Ok(Vec::new());
    }
    let dir = shared.join("rules/testdata/mixins");
    if !dir.is_dir() {
        crate::skip(&format!("the public mixins, which are not in {}: set METROLITH_SHARED", dir.display()))?;
        return Ok(Vec::new());
    }
    Ok(vec![dir.canonicalize()?.join(if profile.shares_machine { "node-exporter.yaml" } else { "*.yaml" })])
}
