//! Watches a cluster as an operator does: through the API behind the web UI, `cluster status`, the metrics, and a
//! Prometheus with the shipped alerts.
//!
//! *Invariants:* a node's findings count only if all three places show the same.
//!
//! *Not here:* what each fault should raise (`run`, `crate::alerts`).

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::time::{Instant, sleep};

use crate::alerts::Tool;
use crate::api::Api;
use crate::node::Setup;
use crate::{hosts, violation_error};

const RULES: [&str; 2] =
    [include_str!("../../../deploy/compose/alerts.yml"), include_str!("../../../deploy/compose/majority.yml")];
/// For a finding to appear, and for it to clear.
const BOUND: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// It fires on retries within three minutes, so without its `for` it outlasts every election.
const LINGERING_ALERT: &str = "MetrolithWritesNotTaken";

#[derive(Clone, Copy)]
pub struct Expectation {
    /// Every node that answers must show one of these.
    pub kinds: &'static [&'static str],
    /// The number of nodes that cannot answer.
    pub down: usize,
}

pub struct Observer {
    api: Api,
    binary: PathBuf,
    nodes: Vec<String>,
    prometheus_url: String,
    pub prometheus: Tool,
}

impl Observer {
    pub fn start(setup: &Setup, nodes: usize) -> Result<Self> {
        let mut files = Vec::new();
        for (number, rules) in RULES.iter().enumerate() {
            // Waiting out each `for` would take hours. The unit tests of the rules cover it.
            let lines: Vec<&str> = rules.lines().filter(|line| !line.trim_start().starts_with("for:")).collect();
            let file = setup.dir.join(format!("shipped-{number}.yml"));
            std::fs::write(&file, lines.join("\n"))?;
            files.push(file);
        }
        let targets: Vec<String> = (0..nodes).map(|slot| setup.hosts.addresses(slot).0).collect();
        let config = json!({
            "global": {"scrape_interval": "3s", "evaluation_interval": "2s"},
            "rule_files": files,
            "scrape_configs": [{"job_name": "metrolith", "static_configs": [{"targets": targets}]}],
        });
        let address = std::net::TcpListener::bind((setup.hosts.bucket(), 0))?.local_addr()?;
        let args = [&format!("--web.listen-address={address}"), "--storage.tsdb.path=data"];
        Ok(Self {
            api: Api::new()?,
            binary: setup.binary.clone(),
            nodes: targets.iter().map(|target| format!("http://{target}")).collect(),
            prometheus_url: format!("http://{address}"),
            prometheus: Tool::start_on(Vec::new(), "prometheus", &setup.dir.join("monitor"), &config, &args)?,
        })
    }

    /// Returns the expected findings of all nodes, and how long they and their alerts took.
    pub async fn wait_for(&self, expected: Expectation) -> Result<(Vec<Value>, Duration)> {
        within_bound(&format!("{:?} to appear", expected.kinds), async || self.check(expected).await).await
    }

    pub async fn wait_until_healthy(&self) -> Result<Duration> {
        Ok(within_bound("all findings and alerts to clear", async || self.check_healthy().await).await?.1)
    }

    pub async fn check_healthy(&self) -> Result<()> {
        let firing = self.firing().await?;
        ensure!(firing.is_empty(), "{firing:?} fire");
        for url in &self.nodes {
            let findings = self.findings(url, &self.api.metrics(url).await?).await?;
            ensure!(findings.is_empty(), "{url} has {}", json!(findings));
        }
        Ok(())
    }

    async fn check(&self, expected: Expectation) -> Result<Vec<Value>> {
        let (firing, mut found, mut down) = (self.firing().await?, Vec::new(), 0);
        ensure!(!firing.is_empty(), "no alert fires");
        ensure!(expected.down < 2 || firing.contains("MetrolithMajorityDown"), "only {firing:?} fire");
        for url in &self.nodes {
            let Ok(metrics) = self.api.metrics(url).await else {
                down += 1;
                continue;
            };
            let findings = self.findings(url, &metrics).await?;
            let finding = findings.iter().find(|finding| expected.kinds.contains(&text(finding, "kind")));
            let finding = finding.with_context(|| format!("{url} has only {}", json!(findings)))?;
            ensure!(firing.contains(text(finding, "alert")), "only {firing:?} fire");
            found.push(finding.clone());
        }
        ensure!(down == expected.down, "{down} nodes do not answer");
        Ok(found)
    }

    async fn findings(&self, url: &str, metrics: &str) -> Result<Vec<Value>> {
        let findings =
            self.api.status(url).await?["findings"].as_array().context("the status has no findings")?.clone();
        let series = |finding: &Value| {
            let [kind, severity, node] = ["kind", "severity", "node"].map(|field| text(finding, field));
            format!(r#"metrolith_health_finding{{kind="{kind}",severity="{severity}",node_name="{node}"}}"#)
        };
        let raised = metrics.lines().filter(|line| line.starts_with("metrolith_health_finding"));
        let raised: BTreeSet<String> = raised.filter_map(|line| Some(line.strip_suffix(" 1.0")?.to_owned())).collect();
        ensure!(
            raised == findings.iter().map(series).collect(),
            "the metrics of {url} differ from its API: {raised:?}"
        );
        let output = hosts::run(Command::new(&self.binary).args(["cluster", "status", "--url", url]), None).await?;
        let headlines =
            output.lines().filter_map(|line| line.strip_prefix("WARNING ").or(line.strip_prefix("CRITICAL ")));
        let is_same =
            headlines.filter_map(|line| line.split(':').next()).eq(findings.iter().map(|found| text(found, "kind")));
        ensure!(is_same, "`cluster status` differs from the API of {url}: {output}");
        Ok(findings)
    }

    async fn firing(&self) -> Result<BTreeSet<String>> {
        let data = self.api.get(&self.prometheus_url, "alerts", &[], BOUND).await?;
        let firing = data["alerts"].as_array().into_iter().flatten().filter(|alert| alert["state"] == "firing");
        let names = firing.map(|alert| text(&alert["labels"], "alertname"));
        Ok(names.filter(|name| *name != LINGERING_ALERT).map(str::to_owned).collect())
    }
}

fn text<'a>(object: &'a Value, field: &str) -> &'a str {
    object[field].as_str().unwrap_or_default()
}

async fn within_bound<T>(what: &str, check: impl AsyncFn() -> Result<T>) -> Result<(T, Duration)> {
    let start = Instant::now();
    loop {
        match check().await {
            Ok(found) => return Ok((found, start.elapsed())),
            Err(e) if start.elapsed() + POLL_INTERVAL > BOUND => {
                return Err(violation_error!("waited {BOUND:?} for {what}: {e:#}"));
            }
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    }
}
