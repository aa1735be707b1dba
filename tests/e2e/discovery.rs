//! Service discovery against a real Kubernetes API server, a real Consul, and moto for EC2.
//!
//! *Invariants:* the servers listen on loopback only. Every job drops its targets, or has the test as its proxy.

mod consul;
mod ec2;
pub(crate) mod kubernetes;
mod operator;
mod others;
mod routing;

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::http::Api;
use crate::support::node::{Node, Setup};
use crate::support::program::Program;
use crate::support::until;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

type Target = BTreeMap<String, String>;

/// Runs a program in `dir`, without the environment's proxies and settings.
pub(crate) fn run(program: &Path, dir: &Path, flags: &str) -> Program {
    let mut command = Command::new(program);
    command.args(flags.split_whitespace()).current_dir(dir).env_clear();
    Program::start(program.file_name().unwrap().to_str().unwrap(), dir, command)
}

fn job(name: &str, mechanism: &str, source: Value) -> Value {
    let rules = json!([{"action": "labeldrop", "regex": "__address__"}, {"action": "drop"}]);
    json!({"job_name": name, format!("{mechanism}_sd_configs"): [source], "relabel_configs": rules})
}

async fn start_node(dir: &Path, config: &Value) -> Node {
    configure_node(dir, config).start().await
}

fn configure_node(dir: &Path, config: &Value) -> Setup {
    let file = dir.join("metrolith.yaml");
    std::fs::write(&file, config.to_string()).unwrap();
    Setup::new(dir).flag("config", file.to_str().unwrap())
}

/// The labels that discovery gave each target of a job, without the prefix `__meta_<mechanism>_`.
async fn targets(api: &Api, job: &str) -> Vec<Target> {
    let (_, body) = api.get(&format!("/api/v1/targets?state=dropped&scrapePool={job}")).await.unwrap();
    let body: Value = serde_json::from_str(&body).unwrap();
    let label = |(name, value): (&String, &Value)| {
        let name = match name.as_str() {
            "__address__" | "instance" => name,
            name => name.strip_prefix("__meta_")?.split_once('_')?.1,
        };
        Some((name.to_owned(), value.as_str().filter(|value| !value.is_empty())?.to_owned()))
    };
    let targets = body["data"]["droppedTargets"].as_array().into_iter().flatten();
    targets.map(|target| target["discoveredLabels"].as_object().unwrap().iter().filter_map(label).collect()).collect()
}

/// Waits until a label has these distinct values among the targets of a job.
async fn await_values(api: &Api, job: &str, label: &str, expected: &[&str]) {
    until(&format!("{label} of {job} to be {expected:?}"), TIMEOUT, || async {
        let mut values: Vec<_> = targets(api, job).await.into_iter().filter_map(|mut t| t.remove(label)).collect();
        values.sort();
        values.dedup();
        (values == expected).then_some(())
    })
    .await;
}

async fn await_text(api: &Api, path: &str, text: &str) {
    let poll = || async { api.get(path).await.unwrap().1.contains(text).then_some(()) };
    until(&format!("{text} in {path}"), TIMEOUT, poll).await;
}

async fn await_failing_sources(api: &Api, mechanism: &str, count: usize) {
    await_text(api, "/metrics", &format!("metrolith_discovery_failing_sources{{mechanism=\"{mechanism}\"}} {count}\n"))
        .await;
}

pub(crate) async fn send(request: reqwest::RequestBuilder) {
    let response = request.send().await.unwrap();
    assert!(response.status().is_success(), "{}", response.text().await.unwrap());
}

fn line(target: &Target) -> String {
    target.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
}
