//! The nodes of a run, and their reported status.
//!
//! *Invariants:* clients send to `targets`, which lists the nodes as of the last `publish_targets`, reachable or not.
//!
//! *Not here:* a single process (`node`), fault injection (`faults`).

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::Value;
use tokio::time::Instant;

use crate::api::Api;
use crate::node::{Node, Setup, signal};
use crate::violation_error;

/// How long a node may take to become ready, or a cluster to stabilise.
pub const STABILISE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a graceful shutdown may take.
const STOP_TIMEOUT: Duration = Duration::from_secs(40);

/// The node URLs that clients send to.
pub type Targets = Arc<Mutex<Vec<String>>>;

/// The nodes of a run.
pub struct Cluster {
    pub setup: Setup,
    /// The nodes by address slot.
    pub nodes: BTreeMap<usize, Node>,
    pub targets: Targets,
    api: Api,
    /// Number of times an address slot was reused; gives the new node a unique name.
    generation: usize,
}

impl Cluster {
    /// Creates a cluster without nodes.
    pub fn new(setup: Setup, api: Api) -> Self {
        Self { setup, nodes: BTreeMap::new(), targets: Targets::default(), api, generation: 0 }
    }

    /// Adds a node at a free address, starts it and waits until it is ready.
    pub async fn add(&mut self, slot: usize) -> Result<()> {
        let node = self.new_node(slot);
        self.nodes.insert(slot, node);
        self.start(&[slot]).await?;
        self.publish_targets();
        Ok(())
    }

    /// Creates a node with a new identity in an address slot.
    pub fn new_node(&mut self, slot: usize) -> Node {
        let join = self.nodes.values().filter(|node| node.slot != slot).map(|node| node.grpc.clone()).collect();
        let generation = if self.setup.dir.join(format!("n{slot}.log")).exists() {
            self.generation += 1;
            self.generation
        } else {
            0
        };
        Node::new(&self.setup, slot, generation, join)
    }

    /// The lowest unused address slot.
    pub fn free_slot(&self) -> usize {
        (0..=self.nodes.len()).find(|slot| !self.nodes.contains_key(slot)).unwrap_or(self.nodes.len())
    }

    /// The binaries of the newer and the older release.
    pub fn releases(&self) -> Result<(PathBuf, PathBuf)> {
        let older = self.setup.older.clone().context("no binary of an older release is set")?;
        Ok((self.setup.binary.clone(), older))
    }

    /// Returns each node's protocol level. Nodes announce their levels after startup, so this waits until all nodes
    /// report the same list of levels, and nodes with the same binary have the same level.
    pub async fn protocol_levels(&self) -> Result<BTreeMap<String, u64>> {
        let deadline = Instant::now() + STABILISE_TIMEOUT;
        loop {
            let mut reported = BTreeSet::new();
            for node in self.nodes.values() {
                let status = self.api.status(&node.url).await?;
                reported.insert(levels(&status));
            }
            if let (Some(levels), 1) = (reported.first(), reported.len())
                && self.levels_match_binaries(levels)
            {
                return Ok(levels.clone());
            }
            if Instant::now() > deadline {
                return Err(violation_error!(
                    "nodes do not report the protocol levels of their binaries: {reported:?}"
                ));
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    /// Whether nodes that run the same binary have the same level.
    fn levels_match_binaries(&self, levels: &BTreeMap<String, u64>) -> bool {
        let mut level_by_binary = BTreeMap::new();
        self.nodes.values().all(|node| {
            let level = levels.get(&node.name);
            level.is_some() && *level_by_binary.entry(&node.binary).or_insert(level) == level
        })
    }

    /// Publishes the current node URLs to the clients.
    pub fn publish_targets(&self) {
        let urls = self.nodes.values().map(|node| node.url.clone()).collect();
        *self.targets.lock().unwrap_or_else(PoisonError::into_inner) = urls;
    }

    /// Starts stopped nodes together and waits until they are ready.
    pub async fn start(&mut self, slots: &[usize]) -> Result<()> {
        for slot in slots {
            let setup = self.setup.clone();
            self.node(*slot)?.start(&setup)?;
        }
        for slot in slots {
            self.ready(*slot).await?;
        }
        Ok(())
    }

    /// Waits until a node is ready.
    pub async fn ready(&mut self, slot: usize) -> Result<()> {
        let deadline = Instant::now() + STABILISE_TIMEOUT;
        let api = self.api.clone();
        let node = self.node(slot)?;
        while !api.ready(&node.url).await {
            if let Some(status) = node.exit_status() {
                return Err(violation_error!("{} exited during startup: {status}", node.name));
            }
            if Instant::now() > deadline {
                return Err(violation_error!("{} is not ready after {STABILISE_TIMEOUT:?}", node.name));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }

    /// Kills nodes simultaneously and reaps their processes.
    pub async fn kill(&mut self, slots: &[usize]) -> Result<()> {
        for slot in slots {
            self.node(*slot)?.check_running()?;
        }
        self.signal(slots, "KILL").await?;
        for slot in slots {
            self.node(*slot)?.wait(STOP_TIMEOUT).await?;
        }
        Ok(())
    }

    /// Stops a node gracefully.
    pub async fn stop(&mut self, slot: usize) -> Result<()> {
        self.stop_together(&[slot]).await
    }

    /// Stops nodes gracefully and simultaneously.
    pub async fn stop_together(&mut self, slots: &[usize]) -> Result<()> {
        self.signal(slots, "TERM").await?;
        for slot in slots {
            let node = self.node(*slot)?;
            let status = node.wait(STOP_TIMEOUT).await?;
            if status != "exit status: 0" {
                return Err(violation_error!("{} exited with {status} after SIGTERM", node.name));
            }
        }
        Ok(())
    }

    /// Sends a signal to several nodes simultaneously.
    pub async fn signal(&mut self, slots: &[usize], name: &str) -> Result<()> {
        let mut nodes: Vec<&mut Node> =
            self.nodes.iter_mut().filter(|(slot, _)| slots.contains(slot)).map(|(_, node)| node).collect();
        signal(&mut nodes, name).await
    }

    pub fn node(&mut self, slot: usize) -> Result<&mut Node> {
        self.nodes.get_mut(&slot).with_context(|| format!("there is no node at address {slot}"))
    }

    /// The clock offset that a node reports, in seconds.
    pub async fn clock_offset(&self, slot: usize) -> Result<f64> {
        let node = self.nodes.get(&slot).with_context(|| format!("there is no node at address {slot}"))?;
        self.api.metric(&node.url, "metrolith_clock_offset_seconds").await
    }

    /// The URLs of the nodes that are running.
    pub fn running_urls(&self) -> Vec<String> {
        self.nodes.values().filter(|node| node.is_running()).map(|node| node.url.clone()).collect()
    }

    /// The address slots in use.
    pub fn slots(&self) -> Vec<usize> {
        self.nodes.keys().copied().collect()
    }

    /// The number of groups each node leads, by address slot, as reported by the reachable nodes.
    pub async fn leader_counts(&self) -> BTreeMap<usize, usize> {
        let mut leaders: BTreeMap<String, u64> = BTreeMap::new();
        let mut ids: BTreeMap<u64, usize> = BTreeMap::new();
        for node in self.nodes.values() {
            let Ok(status) = self.api.status(&node.url).await else { continue };
            for entry in list(&status, "nodes") {
                let slot = self.nodes.values().find(|n| entry["name"] == n.name.as_str());
                if let (Some(id), Some(slot)) = (entry["id"].as_u64(), slot) {
                    ids.insert(id, slot.slot);
                }
            }
            for group in list(&status, "groups") {
                if let (Some(name), Some(leader)) = (group["group"].as_str(), group["leader"].as_u64()) {
                    leaders.insert(name.to_owned(), leader);
                }
            }
        }
        let mut leader_counts = BTreeMap::new();
        for slot in leaders.values().filter_map(|id| ids.get(id)) {
            *leader_counts.entry(*slot).or_default() += 1;
        }
        leader_counts
    }

    /// Waits until every shard's membership matches its placement, according to every node that hosts a replica of it.
    pub async fn wait_until_stable(&mut self) -> Result<()> {
        let deadline = Instant::now() + STABILISE_TIMEOUT;
        loop {
            let mut reason = None;
            for node in self.nodes.values_mut() {
                node.check_running()?;
            }
            for node in self.nodes.values() {
                reason = match self.api.status(&node.url).await {
                    Ok(status) => {
                        instability_reason(&status, self.nodes.len()).map(|text| format!("{}: {text}", node.name))
                    }
                    Err(e) => Some(format!("{}: {e:#}", node.name)),
                };
                if reason.is_some() {
                    break;
                }
            }
            let Some(reason) = reason else { return Ok(()) };
            if Instant::now() > deadline {
                return Err(violation_error!("the cluster did not stabilise within {STABILISE_TIMEOUT:?}: {reason}"));
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    /// Requests a cluster change, trying the running nodes until one accepts it.
    pub async fn request_change(&self, path: &str, form: &[(&str, &str)]) -> Result<()> {
        let deadline = Instant::now() + STABILISE_TIMEOUT;
        loop {
            let mut error = anyhow::anyhow!("no node is running");
            for node in self.nodes.values().filter(|node| node.is_running() && !node.paused) {
                match self.api.admin(&node.url, &format!("cluster/{path}"), form, Duration::from_secs(20)).await {
                    Ok(()) => return Ok(()),
                    Err(e) => error = e,
                }
            }
            if Instant::now() > deadline {
                return Err(error);
            }
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
    }

    /// Flushes every node to the bucket.
    pub async fn flush(&self) -> Result<()> {
        for node in self.nodes.values() {
            let result = self.api.admin(&node.url, "flush", &[], STABILISE_TIMEOUT).await;
            result.with_context(|| format!("flush of {}", node.name))?;
        }
        Ok(())
    }

    /// Waits until a node holds no shard replicas.
    pub async fn wait_until_drained(&self, name: &str) -> Result<()> {
        let deadline = Instant::now() + STABILISE_TIMEOUT;
        loop {
            let mut remaining_groups = BTreeSet::new();
            for node in self.nodes.values() {
                let Ok(status) = self.api.status(&node.url).await else { continue };
                let id = list(&status, "nodes").find(|n| n["name"] == name).map(|n| n["id"].clone());
                let includes_node = |replicas: &Value| {
                    replicas.as_array().into_iter().flatten().any(|r| Some(&r["node"]) == id.as_ref())
                };
                // Skip meta: every node keeps its meta replica until it is removed.
                let shards = list(&status, "groups").filter(|group| group["shard"].is_u64());
                let hosted_groups =
                    shards.filter(|group| includes_node(&group["replicas"]) || includes_node(&group["members"]));
                remaining_groups.extend(hosted_groups.map(|group| group["group"].to_string()));
            }
            if remaining_groups.is_empty() {
                return Ok(());
            }
            if Instant::now() > deadline {
                return Err(violation_error!(
                    "{name} still holds {remaining_groups:?} {STABILISE_TIMEOUT:?} after it was drained"
                ));
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
}

fn list<'a>(status: &'a Value, name: &str) -> impl Iterator<Item = &'a Value> {
    status[name].as_array().into_iter().flatten()
}

/// The protocol levels by node name; 0 if a node announces none. Earlier releases report the level only as part of the
/// version string.
fn levels(status: &Value) -> BTreeMap<String, u64> {
    let level = |node: &Value| {
        let version = node["version"].as_str().unwrap_or_default();
        let announced = || version.split_once("+level.").and_then(|(_, level)| level.parse().ok());
        node["protocolLevel"].as_u64().or_else(announced).unwrap_or(0)
    };
    list(status, "nodes").map(|node| (node["name"].as_str().unwrap_or_default().to_owned(), level(node))).collect()
}

/// Describes why a cluster of `nodes` nodes is not stable yet, or returns `None` if it is.
fn instability_reason(status: &Value, nodes: usize) -> Option<String> {
    let listed_nodes = list(status, "nodes").count();
    if listed_nodes != nodes {
        return Some(format!("{listed_nodes} nodes are listed, expected {nodes}"));
    }
    let active = list(status, "nodes").filter(|node| node["status"] == "active").count() as u64;
    let min_replicas = status["replication"].as_u64().unwrap_or(3).min(active);
    // Round down to an odd number.
    let min_replicas = if min_replicas.is_multiple_of(2) { min_replicas.saturating_sub(1) } else { min_replicas };
    let ids = |replicas: &Value| -> BTreeSet<String> {
        replicas.as_array().into_iter().flatten().map(|r| r["replica"].to_string()).collect()
    };
    let unstable_group = list(status, "groups").filter(|group| group["shard"].is_u64()).find(|group| {
        let replicas = ids(&group["replicas"]);
        let is_local = !group["members"].is_null();
        let is_stable = ids(&group["members"]) == replicas && !group["leader"].is_null();
        (replicas.len() as u64) < min_replicas || (is_local && !is_stable)
    });
    unstable_group.map(ToString::to_string)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_group_with_missing_members_is_not_stable() {
        let status_with = |members: &[u64]| {
            let replicas = |ids: &[u64]| ids.iter().map(|id| json!({"replica": id, "node": id})).collect::<Vec<_>>();
            json!({"replication": 3, "nodes": [{"status": "active"}, {"status": "active"}, {"status": "active"}],
                "groups": [{"shard": 0, "replicas": replicas(&[1, 2, 3]), "members": replicas(members), "leader": 1}]})
        };
        assert_eq!(instability_reason(&status_with(&[1, 2, 3]), 3), None);
        assert!(instability_reason(&status_with(&[1, 2]), 3).is_some());
        assert!(instability_reason(&status_with(&[1, 2, 3]), 2).is_some());
    }
}
