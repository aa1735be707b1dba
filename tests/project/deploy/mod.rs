//! Checks `deploy/` against the program: flags, ports, paths, users and metrics.

mod bootstrap;
mod compose;
mod helm;
mod image;
mod kubernetes;
mod monitoring;
mod systemd;

use std::path::PathBuf;

use metrolith::config::{Config, docs};
use serde_json::Value;

use crate::support;

/// The HTTP and gRPC ports.
const PORTS: [u64; 2] = [9009, 9095];
/// The user id that owns the data in a container.
const USER: u64 = 65532;
const DATA: &str = "/var/lib/metrolith";

/// A path below `deploy/`.
fn path(name: &str) -> PathBuf {
    support::root().join("deploy").join(name)
}

fn text(name: &str) -> String {
    std::fs::read_to_string(path(name)).unwrap_or_else(|e| panic!("deploy/{name}: {e}"))
}

/// All documents of a YAML file.
fn yaml(name: &str) -> Vec<Value> {
    let text = text(name);
    let documents = text.split("\n---\n");
    documents.map(|part| serde_saphyr::from_str(part).unwrap_or_else(|e| panic!("deploy/{name}: {e}"))).collect()
}

/// Returns the value at a JSON pointer; panics with the pointer if it is missing.
fn at<'a>(value: &'a Value, pointer: &str) -> &'a Value {
    value.pointer(pointer).unwrap_or_else(|| panic!("{pointer} is missing in {value:#}"))
}

fn string<'a>(value: &'a Value, pointer: &str) -> &'a str {
    at(value, pointer).as_str().unwrap_or_else(|| panic!("{pointer} is not a string in {value:#}"))
}

fn list<'a>(value: &'a Value, pointer: &str) -> &'a [Value] {
    at(value, pointer).as_array().unwrap_or_else(|| panic!("{pointer} is not a list in {value:#}"))
}

fn strings(value: &Value, pointer: &str) -> Vec<String> {
    list(value, pointer)
        .iter()
        .map(|v| v.as_str().unwrap_or_else(|| panic!("{v} is not a string")).to_owned())
        .collect()
}

/// Loads the configuration for a `serve` command line. Panics on an unknown flag or an invalid value.
fn load_config(arguments: &[String], file: Option<&str>) -> Config {
    let (command, arguments) = arguments.split_first().unwrap();
    assert_eq!(command, "serve");
    let known = docs::flags();
    let (mut flags, mut has_config_flag) = (Vec::new(), false);
    let mut rest = arguments.iter();
    while let Some(argument) = rest.next() {
        let flag = argument.strip_prefix("--").unwrap_or_else(|| panic!("{argument:?} is not a flag"));
        let (flag, value) = match flag.split_once('=') {
            Some((flag, value)) => (flag, value),
            None => (flag, rest.next().unwrap_or_else(|| panic!("--{flag} has no value")).as_str()),
        };
        if flag == "config" {
            has_config_flag = true;
            continue;
        }
        let key = known.iter().find(|(_, name, _)| name == flag).unwrap_or_else(|| panic!("serve has no --{flag}"));
        flags.push((key.0.clone(), value.to_owned()));
    }
    assert_eq!(
        has_config_flag,
        file.is_some(),
        "--config must be passed if and only if a file is mounted: {arguments:?}"
    );
    let loaded = Config::load(file.map(path).as_deref(), &|_| None, &flags).unwrap();
    assert!(loaded.warnings.is_empty(), "{:?}", loaded.warnings);
    loaded.config
}

/// Asserts that the nodes share their cluster settings and have distinct identities.
fn assert_one_cluster(nodes: &[Config]) {
    let join: Vec<&str> = nodes[0].join.split(',').collect();
    for (node, listed) in nodes.iter().zip(&join) {
        assert_eq!(node.join, nodes[0].join, "only nodes with the same list form a cluster");
        assert_eq!(node.grpc_advertise, *listed, "a node finds itself in the list by its advertised address");
        assert_eq!((&node.bucket, node.data_dir.to_str()), (&nodes[0].bucket, Some(DATA)));
        assert!(node.bucket.starts_with("s3://"), "{}", node.bucket);
        assert_eq!(
            [node.http, node.grpc].map(|a| (a.ip().is_unspecified(), u64::from(a.port()))),
            PORTS.map(|p| (true, p))
        );
    }
    assert_eq!(join.len(), nodes.len());
    let names: std::collections::BTreeSet<&String> = nodes.iter().map(|node| &node.node_name).collect();
    assert_eq!(names.len(), nodes.len(), "a cluster refuses a second node of the same name");
}

/// Asserts that an image is pinned to a version.
fn assert_pinned(image: &str) {
    let (name, tag) = image.rsplit_once(':').unwrap_or_else(|| panic!("{image} has no tag"));
    assert!(!name.is_empty() && !tag.contains('/') && tag != "latest", "{image}");
    // Distroless images have no version tags, so a tag such as `nonroot` is accepted for them.
    assert!(tag.starts_with(|c: char| c.is_ascii_digit()) || tag.len() > 4, "{image}");
    assert!(name.ends_with("/cc-debian12") || tag.contains(|c: char| c.is_ascii_digit()), "{image}");
}

/// Asserts that the server has a route for `path`.
fn assert_is_route(path: &str) {
    let routes = concat!(
        include_str!("../../../src/api/http/mod.rs"),
        include_str!("../../../src/api/http/write/mod.rs"),
        include_str!("../../../src/api/http/query/mod.rs"),
        include_str!("../../../src/api/http/status/mod.rs"),
        include_str!("../../../src/api/http/admin/mod.rs")
    );
    assert!(routes.contains(&format!(".route({path:?}, ")), "the server has no {path}");
}

/// Returns the sum of a node's memory limits, in bytes.
fn max_memory_usage(config: &Config) -> u64 {
    let Config { head, query, store, write, .. } = config;
    let caches = store.cache_memory_bytes.0 + query.results_cache_bytes.0;
    head.max_memory_bytes.0 + query.max_total_bytes.0 + caches + write.max_inflight_bytes.0
}

/// Returns a node's maximum disk usage in bytes: block cache, flush backlog, and the log before and during truncation.
fn max_disk_usage(config: &Config) -> u64 {
    config.store.cache_disk_bytes.0 + config.flush.max_backlog_bytes.0 + 4 * config.raft.snapshot_log_bytes.0
}
