//! The HTTP API of an in-process node: writes, rejections, reads and error messages.

#![allow(clippy::unwrap_used, reason = "test code, helpers included")]

mod access;
mod access_matrix;
mod across_tenants;
mod advice;
mod alertmanager;
mod alerts;
mod answers;
mod backfills;
mod caching;
mod cluster;
mod connections;
mod deleting;
mod discovery;
mod duplicates;
mod estimated;
mod evaluating;
mod events;
mod exemplars;
mod explaining;
mod federation;
mod first_reads;
mod generations;
mod grafana;
mod ha_pairs;
mod histogram_rollups;
mod issuers;
mod label_access;
mod large_heads;
mod lateness;
mod limits;
mod logged_history;
mod moved_series;
mod operating;
mod origins;
mod precedence;
mod prometheus_tools;
mod pushing;
mod query_costs;
mod query_load;
mod reading;
mod repeated_reads;
mod requests;
mod restoring;
mod retention;
mod rollups;
mod rule_sources;
mod senders;
mod series_limits;
mod session;
mod small_tenants;
mod targets;
mod team_access;
mod teams;
mod tenant_limits;
mod tenants;
mod top_queries;
mod ui;
mod undoing;
mod usage;
mod versions;
mod ways;
mod writing;

use std::path::Path;
use std::time::Duration;

use metrolith::config::{Config, Limits};
use metrolith::env::{Clock, SystemClock};
use metrolith::model::TenantId;
use metrolith::node::RunningNode;
use metrolith::telemetry;
use reqwest::{Client, Response};
use serde_json::Value;

/// An in-process node and its client.
struct TestNode {
    node: RunningNode,
    url: String,
    client: Client,
}

/// A fully read HTTP response.
#[derive(Debug)]
struct Reply {
    status: u16,
    headers: reqwest::header::HeaderMap,
    body: String,
}

impl TestNode {
    /// Starts a node with its data below `dir`, resuming from any existing data.
    async fn start(dir: &Path) -> Self {
        Self::start_with(dir, &[], &[]).await
    }

    /// Like `start`, with settings (dotted key and value) and per-tenant limits.
    async fn start_with(dir: &Path, settings: &[(&str, &str)], overrides: &[(&str, Limits)]) -> Self {
        Self::try_start(dir, settings, overrides).await.unwrap()
    }

    async fn try_start(dir: &Path, settings: &[(&str, &str)], overrides: &[(&str, Limits)]) -> anyhow::Result<Self> {
        let mut config = Config::load(None, &|_| None, &Self::flags(dir, settings)).unwrap().config;
        config.overrides.extend(overrides.iter().map(|(t, limits)| (TenantId::new(t).unwrap(), limits.clone())));
        Self::start_from(config).await
    }

    fn flags(dir: &Path, settings: &[(&str, &str)]) -> Vec<(String, String)> {
        let data = dir.join("data").display().to_string();
        let any_port = "127.0.0.1:0";
        let fixed =
            [("data_dir", data.as_str()), ("http", any_port), ("grpc", any_port), ("self_monitoring.enabled", "false")];
        let small = [("shards", "3"), ("store.cache_disk_bytes", "0"), ("enable_admin_api", "true")];
        // A test that names a number of shards wants its few series in all of them.
        let spread = settings.iter().any(|(name, _)| *name == "shards").then_some(&("small_tenant_series", "0"));
        fixed.iter().chain(&small).chain(spread).chain(settings).map(|(k, v)| (k.to_string(), v.to_string())).collect()
    }

    async fn start_from(config: Config) -> anyhow::Result<Self> {
        let node = RunningNode::start(config, telemetry::RootRegistry::new()).await?;
        let url = format!("http://{}", node.address());
        Ok(Self { node, url, client: Client::builder().no_proxy().build().unwrap() })
    }

    /// Starts a node that has the directory `dir`, and a stateless querier beside it.
    async fn with_querier(dir: &Path, settings: &[(&str, &str)], token: &str) -> [Self; 2] {
        let bucket = format!("file://{}/bucket", dir.display());
        let secret = dir.join("cluster.secret").display().to_string();
        std::fs::write(&secret, "0123456789abcdef".repeat(2)).unwrap();
        let settings = [settings, &[("bucket", &bucket), ("cluster_secret_file", &secret)]].concat();
        let holder = Self::start_with(dir, &settings, &[]).await;
        let status = holder.client.get(format!("{}/api/v1/cluster", holder.url)).bearer_auth(token);
        let status = Reply::of(status.send().await.unwrap()).await.json();
        let own =
            [("join", status["data"]["nodes"][0]["grpc"].as_str().unwrap()), ("roles", "query"), ("node_name", "q")];
        [holder, Self::start_with(&dir.join("q"), &[&settings[..], &own].concat(), &[]).await]
    }

    async fn stop(self) {
        drop(self.client);
        self.node.stop().await.unwrap();
    }

    /// Fetches `path` verbatim.
    async fn get(&self, path: &str) -> Reply {
        Reply::of(self.client.get(format!("{}{path}", self.url)).send().await.unwrap()).await
    }

    /// Sends a GET request to `/api/v1/<path>` with URL parameters.
    async fn api_get(&self, path: &str, parameters: &[(&str, &str)]) -> Reply {
        self.api_get_as(None, path, parameters).await
    }

    async fn api_get_as(&self, tenant: Option<&str>, path: &str, parameters: &[(&str, &str)]) -> Reply {
        let mut get = self.client.get(format!("{}/api/v1/{path}", self.url)).query(parameters);
        if let Some(tenant) = tenant {
            get = get.header("X-Scope-OrgID", tenant);
        }
        Reply::of(get.send().await.unwrap()).await
    }

    /// The `data` of a successful GET request to `/api/v1/<path>`.
    async fn data_as(&self, tenant: Option<&str>, path: &str, parameters: &[(&str, &str)]) -> Value {
        let reply = self.api_get_as(tenant, path, parameters).await;
        assert_eq!(reply.status, 200, "{path}: {}", reply.body);
        reply.json()["data"].take()
    }

    /// Creates or replaces a rule group through the configuration API.
    async fn set_rule_group(&self, tenant: &str, yaml: &str) {
        // A new cluster answers 503 until it has created the alerting group.
        for _ in 0..600 {
            let post = self.client.post(format!("{}/config/v1/rules/tests", self.url)).header("X-Scope-OrgID", tenant);
            let reply = Reply::of(post.body(yaml.to_owned()).send().await.unwrap()).await;
            if reply.status != 503 {
                return assert_eq!(reply.status, 202, "{}", reply.body);
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        panic!("the configuration API stays unavailable");
    }

    /// Posts a form to `/api/v1/<path>`.
    async fn post_form(&self, path: &str, form: &[(&str, &str)]) -> Reply {
        Reply::of(self.client.post(format!("{}/api/v1/{path}", self.url)).form(form).send().await.unwrap()).await
    }

    /// The `result` of an instant query, as JSON text.
    async fn instant(&self, query: &str, t: i64) -> String {
        self.instant_as(None, query, t).await
    }

    async fn instant_as(&self, tenant: Option<&str>, query: &str, t: i64) -> String {
        let reply = self.api_get_as(tenant, "query", &[("query", query), ("time", &seconds(t))]).await;
        assert_eq!(reply.status, 200, "{query}: {}", reply.body);
        reply.json()["data"]["result"].to_string()
    }

    /// Runs a compaction pass and returns its summary.
    async fn compact(&self) -> Value {
        let summary = self.post_form("admin/compact", &[]).await.json()["data"].clone();
        assert_eq!(summary["failed"], 0, "{summary}");
        summary
    }

    async fn flush(&self) {
        let reply = self.client.post(format!("{}/api/v1/admin/flush", self.url)).send().await.unwrap();
        assert_eq!(reply.status(), 204);
    }
}

impl Reply {
    async fn of(response: Response) -> Self {
        let (status, headers) = (response.status().as_u16(), response.headers().clone());
        Self { status, headers, body: response.text().await.unwrap() }
    }

    fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|e| panic!("{e}: {}", self.body))
    }

    fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }
}

fn now_ms() -> i64 {
    SystemClock::new().now_ms()
}

/// Formats milliseconds as the API's decimal seconds.
fn seconds(ms: i64) -> String {
    let text = format!("{}.{:03}", ms / 1000, ms % 1000);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}
