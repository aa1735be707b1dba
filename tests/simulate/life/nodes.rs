//! The nodes of a life, and their settings.

use std::fs;
use std::path::{Path, PathBuf};

use futures::FutureExt;
use metrolith::testkit::programs;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::life::{Dice, Life};
use crate::machine::Host;
use crate::receivers::ADDRESS;
use crate::wire::request;

/// The tenant of the alert and of the scraped samples.
pub(crate) const OPERATIONS: &str = "operations";

pub(crate) struct Node {
    /// What differs from the settings of the life.
    pub(crate) settings: Value,
    /// `None` while it is meant to be stopped.
    pub(crate) host: Option<&'static Host>,
}

pub(crate) fn http(node: usize) -> String {
    format!("192.0.2.1:{}", 10_000 + node)
}

fn grpc(node: usize) -> String {
    format!("192.0.2.1:{}", 20_000 + node)
}

/// Draws the settings that all nodes share, and writes the files that they name.
pub(crate) fn draw_settings(dice: &Dice, home: &Path, archive_interval_ms: i64) -> Value {
    let file =
        |name: &str, content: Value| fs::write(home.join(name), content.to_string()).map(|()| home.join(name)).unwrap();
    let hash = |token: &str| String::from_iter(Sha256::digest(token).iter().map(|byte| format!("{byte:02x}")));
    let mut settings = json!({
        "enable_admin_api": true,
        "builtin_alerts": false,
        "shards": dice.among(&[1, 2, 2, 3]),
        "cluster_secret_file": file("cluster.secret", json!(hash("cluster"))),
        "web_config_file": file("web.yml", json!({
            "bearer_tokens": {"operator": hash("operator"), "restricted": hash("restricted")},
            "access": {
                "operator": {"roles": ["admin", "read", "write"], "all_tenants": true},
                "restricted": {"roles": ["read"], "tenants": ["a"], "selectors": ["{i='0'}"]},
            },
        })),
        "alertmanager": {"config_file": file("alertmanager.yml", json!({
            "route": {"receiver": "pager", "group_wait": "1s", "group_interval": "2s"},
            "receivers": [{"name": "pager", "webhook_configs": [{"url": format!("http://{ADDRESS}/pager")}]}],
        }))},
        "rule_files": ["rules.yml"],
        "rule_files_tenant": OPERATIONS,
        "scrape_tenant": OPERATIONS,
        "scrape_configs": [{"job_name": "target", "scrape_interval": "15s", "static_configs": [{"targets": [ADDRESS]}]}],
        "remote_write": [{"url": format!("http://{ADDRESS}/mirror"), "tenant": "a", "mirror": true}],
        "self_monitoring": {"enabled": false},
        "archive": {"interval": format!("{archive_interval_ms}ms"), "key_file": file("key", hash("key").into())},
        "raft": {"segment_bytes": dice.among(&["64KiB", "1MiB"]), "quiesce_after": dice.among(&["0s", "5s", "30s"])},
        "flush": {"check_interval": dice.among(&["1s", "15s"]), "late_interval": dice.among(&["0s", "5m"])},
        "compaction": {"check_interval": dice.among(&["10s", "5m"]), "quiet_period": dice.among(&["0s", "30m"]), "concurrency": dice.among(&[1, 2])},
        "store": {"cache_disk_bytes": 0, "gc_interval": dice.among(&["30s", "6h"])},
        "query": {"threads": 1, "results_cache_bytes": dice.among(&["0", "64MiB", "64MiB"]), "samples_per_node": dice.among(&[100, 10_000_000])},
    });
    settings["limits"] = dice.among(&[
        json!({}),
        json!({"retention": "2y"}),
        json!({"rollups": false}),
        json!({"retention": "35d", "retention_1h": "2y"}),
        json!({"retention": "2y", "retention_rules": [{"match": "r", "keep": "35d", "keep_1h": "2y"}]}),
    ]);
    settings["limits"]["out_of_order_time_window"] = "1y".into();
    settings["limits"]["accept_ha_samples"] = true.into();
    settings["small_tenant_series"] = dice.among(&[0, 1, 1, 10_000]).into();
    settings
}

impl Life {
    pub(crate) fn data_dir(&self, node: usize) -> PathBuf {
        self.home.join(format!("n{node}"))
    }

    pub(crate) fn add_node(&mut self, mut settings: Value) -> usize {
        let node = self.nodes.len();
        (settings["node_name"], settings["data_dir"]) = (json!(format!("n{node}")), json!(self.data_dir(node)));
        (settings["http"], settings["grpc"]) = (json!(http(node)), json!(grpc(node)));
        self.nodes.push(Node { settings, host: None });
        node
    }

    fn write_settings(&self, node: usize) -> PathBuf {
        let (mut settings, file) = (self.settings.clone(), self.data_dir(node).with_extension("yml"));
        settings.as_object_mut().unwrap().extend(self.nodes[node].settings.as_object().unwrap().clone());
        if self.members.len() > 1 && self.members.contains(&node) {
            settings["join"] = Vec::from_iter(self.members.iter().copied().map(grpc)).join(",").into();
        }
        fs::write(&file, settings.to_string()).unwrap();
        let rule =
            json!({"alert": "Down", "expr": format!("vector(1) == {}", u8::from(self.incident.is_open)), "for": "5s"});
        let rules = json!({"groups": [{"name": "pager", "interval": "5s", "query_offset": "0s", "rules": [rule]}]});
        fs::write(self.home.join("rules.yml"), rules.to_string()).unwrap();
        file
    }

    pub(crate) fn launch(&mut self, node: usize) {
        // A node binds this socket long before it serves it.
        let socket = self.world.listen(&grpc(node));
        let program = programs::serve(self.write_settings(node)).inspect(move |_| drop(socket)).boxed_local();
        self.nodes[node].host = Some(self.scheduler.start(&format!("n{node}"), program));
    }

    pub(crate) fn start(&mut self, nodes: &[usize]) {
        nodes.iter().for_each(|node| self.launch(*node));
        self.await_ready(nodes);
    }

    pub(crate) fn await_ready(&mut self, nodes: &[usize]) {
        nodes.iter().for_each(|node| drop(self.call_on(*node, &request("GET /-/ready", "a", ""))));
    }

    pub(crate) fn kill(&mut self, nodes: &[usize]) {
        for host in nodes.iter().filter_map(|node| self.nodes[*node].host.take()) {
            self.scheduler.kill(host);
        }
        self.collect_acknowledgement();
    }

    /// Starts a new cluster on empty disks.
    pub(crate) fn found(&mut self, count: usize, take_over: &str) {
        let settings = json!({"bucket": self.bucket, "take_over_bucket": take_over});
        (self.members, self.copies) = ((0..count).map(|_| self.add_node(settings.clone())).collect(), 3);
        self.start(&self.members.clone());
    }

    pub(crate) fn reload(&mut self) {
        for node in self.members.clone() {
            self.write_settings(node);
            self.call_on(node, &request("POST /-/reload", "a", ""));
        }
    }
}
